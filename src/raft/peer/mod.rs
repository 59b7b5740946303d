//! Communication with other members. The request handlers are in `rpc`.

pub(super) mod auth;
pub(super) mod client;
mod connector;
pub(crate) mod heartbeat_pause;
pub(super) mod log_reversion;
pub(super) mod network;
pub(super) mod outgoing;
pub(super) mod signature;
pub(super) mod snapshot;
pub(super) mod transport;
