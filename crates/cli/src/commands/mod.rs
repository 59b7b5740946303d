//! One module per top-level command of `slotkeeper`. Each module defines the command's arguments and its entry point,
//! which `dispatch` in the crate root calls.

pub mod rollout;
pub mod plan;
pub mod cluster;
pub mod compare;
pub mod apply;
pub mod audit;
mod cert;
pub mod check;
pub mod config;
pub mod init;
pub mod login;
pub mod maintenance;
pub mod member;
pub mod node;
pub mod shard;
pub mod slot;
pub mod snapshot;
pub mod status;
pub mod token;
pub mod topology;
pub mod whoami;
