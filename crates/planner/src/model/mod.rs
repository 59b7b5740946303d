//! Decides how many slots each shard should own, from its ideal share of the slots and the range of counts that the
//! goal accepts.

mod budget;
mod feasibility;
pub(super) mod gain;
pub(super) mod goal;
pub(super) mod index;
pub(super) mod quota;
pub(super) mod scope;
pub(super) mod targets;
