//! Connections to Redis and Valkey servers.

pub(super) mod fence;
pub(crate) mod hold;
pub(super) mod connection;
pub(super) mod error;
pub(super) mod last_keys;
mod log;
mod outages;
pub(super) mod pool;
pub(crate) mod reply;
mod stream;
pub(crate) mod tcp;
pub(crate) mod tls;
