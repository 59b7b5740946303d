//! Communication with the other members of the Raft group, which are this member's peers. The handlers for their
//! requests are in `rpc`.
//!
//! An outgoing Raft message passes from openraft through `network`, `sender`, `client` and `transport` to a connection
//! of `connector`. `auth` and `signature` prove who sent it. `snapshot`, `outgoing` and `incoming` transfer snapshots.
//! `heartbeat_pause` and `log_reversion` handle a leader without a quorum and a follower that has lost entries.

pub(super) mod auth;
pub(super) mod client;
mod connector;
pub(super) mod handshakes;
pub(crate) mod heartbeat_pause;
pub(super) mod incoming;
mod log_reversion;
mod network;
mod new_address;
pub(super) mod outgoing;
mod sender;
pub(super) mod signature;
pub(super) mod snapshot;
pub(super) mod transport;
