//! The parts of the planner that concern only Redis Cluster. A plan for another kind of cluster does not use them.
//!
//! The controller reads `facts` from the servers. `preflight` checks a plan against them, `full_shards` finds the
//! shards that run out of memory, and `migration_time` estimates how long moves take. `repair` plans the repair of
//! slots.

pub(crate) mod facts;
pub(crate) mod full_shards;
pub(crate) mod migration_time;
pub(crate) mod preflight;
pub(crate) mod repair;
