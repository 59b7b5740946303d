//! Decides how many slots each shard should own. This is the first step of a plan, and later steps choose the slots.
//!
//! 1. `index` validates the input, and `feasibility` checks that the shards' slot limits can be met.
//! 2. `quota` computes each shard's share.
//! 3. `goal` turns the shares into bands. `targets` picks counts within them that need the fewest moves. `budget` does
//!    that if the moves are limited, and `scope` for a request without a goal, of which `resizes` says what it asks of
//!    each shard.
//!
//! `gain` ranks moves by how much they improve the balance, for the order of the plan's actions.

mod adjustments;
mod budget;
mod feasibility;
pub(crate) mod gain;
pub(crate) mod goal;
pub(crate) mod index;
pub(crate) mod quota;
pub(crate) mod resizes;
pub(crate) mod scope;
pub(crate) mod targets;
