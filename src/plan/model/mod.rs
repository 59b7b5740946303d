//! The balancing model: exact shares, bands, and the number of slots that each shard should own.

mod budget;
mod feasibility;
pub(super) mod gain;
pub(super) mod goal;
pub(super) mod index;
pub(super) mod quota;
pub(super) mod targets;
