//! Connects the replicated state to the planner.

pub(super) mod desired;
pub(super) mod draft;
pub(super) mod explain;
mod history;
mod scope;
pub(super) mod recovery;
pub(super) mod revert;
pub(super) mod roles;
pub(super) mod task;
