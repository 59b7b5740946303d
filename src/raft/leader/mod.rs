//! Operations that only the Raft leader can perform. `forwarding` calls them directly on the leader, and `rpc` calls
//! them for a request that a follower has forwarded.
//!
//! `requests` commits commands and confirms reads, and `read_index` lets concurrent reads share a confirmation.
//! `change` defines and applies the changes of the membership. `call` runs a request of the controller without the log.

pub(super) mod call;
pub(super) mod change;
pub(super) mod read_index;
pub(super) mod reconcile;
pub(super) mod requests;
pub(super) mod term;
pub(super) mod transfer;
