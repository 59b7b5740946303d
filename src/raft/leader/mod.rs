//! Operations that run on the leader.

pub(super) mod call;
pub(super) mod membership;
pub(super) mod read_index;
pub(super) mod requests;
