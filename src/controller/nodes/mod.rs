//! Operations that query or change the data nodes.

pub(super) mod address;
pub(super) mod departure;
pub(super) mod import;
mod lifecycle;
mod migration;
pub(super) mod monitor;
pub(super) mod slot_stats;
pub(super) mod status;
pub(super) mod survey;
pub(super) mod takeover;
