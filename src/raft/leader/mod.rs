//! Operations that run on the leader.

pub(super) mod call;
pub(super) mod membership;
mod promotion;
pub(super) mod read_index;
pub(super) mod requests;
