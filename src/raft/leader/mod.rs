//! Operations that only the Raft leader can perform. `handle` calls them directly on the leader, and `rpc` calls them
//! for a request that a follower has forwarded.
//!
//! `requests` commits commands and confirms reads, and `read_index` lets concurrent reads share a confirmation.
//! `membership` and `promotion` change the members. `call` runs a request of the controller without the log.

pub(super) mod call;
pub(super) mod membership;
mod promotion;
pub(super) mod read_index;
pub(super) mod requests;
