//! Operations that query the data nodes.

pub(super) mod address;
pub(super) mod hold;
mod identify;
pub(super) mod import;
mod leader_call;
pub(super) mod membership;
mod migration;
pub(super) mod monitor;
pub(super) mod readings;
mod returning;
pub(super) mod slot_stats;
pub(super) mod status;
mod succession;
pub(super) mod survey;
pub(super) mod takeover;
