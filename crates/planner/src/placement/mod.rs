//! Groups a list of servers into shards of equal size, so that the cluster survives the loss of any host or zone.
//!
//! The controller calls [`place`] when a user gives only a list of servers and a replica count. Some of the servers may
//! already be in shards. A Redis cluster survives the loss of a host or a zone if every shard has a server outside it,
//! and a majority of the primaries is outside it. Within that, as few servers as possible should change their shard or
//! role, because each change costs a full sync or a switchover.
//!
//! A *layout* is one grouping: it says which servers form each shard, with the primary first. The members of a shard
//! are the servers that it has today, and a server is *new* if it is in no shard.
//!
//! 1. `members` chooses the servers of each shard.
//! 2. `primaries` chooses which of them is the primary. The layout is now safe whenever a safe one exists.
//! 3. `search` looks for an equally safe layout with fewer changes.
//!
//! A shard that continues keeps a server that has its keys: its primary if that is listed, or else one of its replicas.
//! `docs/internals/planner.md` has the order of the goals, and explains why the construction succeeds.

mod members;
mod model;
mod order;
mod primaries;
mod search;
#[cfg(test)]
mod tests;

use slotkeeper_core::domain::{Host, Zone};

use self::model::Model;
pub use self::order::order_replica_moves;

/// A list of servers, and the shards that they are in now.
#[derive(Clone, Copy, Debug)]
pub struct PlacementInput<'a> {
    /// The servers. Their number is a multiple of `shard_size`.
    pub servers: &'a [Server<'a>],
    /// The existing shards, each of which has one of the servers.
    pub shards: &'a [ShardRank],
    /// The number of servers in each shard, including the primary. At least 1.
    pub shard_size: usize,
    /// Whether a failover needs the votes of a majority of the primaries.
    pub has_elections: bool,
    /// Whether servers may change their roles only to make the cluster safer.
    pub may_rearrange: bool,
}

/// A listed server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Server<'a> {
    /// The machine.
    pub host: &'a Host,
    /// The zone. By default, it is that of another server on the host, or else the host counts as a zone.
    pub zone: Option<&'a Zone>,
    /// The index of its present shard in [`PlacementInput::shards`], or `None` for a new server.
    pub shard: Option<usize>,
    /// Whether it is the primary of that shard.
    pub is_primary: bool,
}

/// The reasons to keep an existing shard, the strongest first. If there are too many shards, the lowest are drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardRank {
    /// Whether it has slots that cannot move.
    pub has_pins: bool,
    /// The number of slots that a drain would move.
    pub slots: u32,
    /// Whether no earlier request has begun to drain it.
    pub is_active: bool,
}

/// A shard of the resulting layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacedShard {
    /// The index in [`PlacementInput::shards`] of the shard that it continues, or `None` for a new shard.
    pub existing: Option<usize>,
    /// Indexes into [`PlacementInput::servers`]. The primary comes first.
    pub servers: Vec<usize>,
}

/// Returns the shards that the servers should form. An existing shard that none of them continues must be drained.
///
/// # Panics
/// Panics if `input` violates the conditions on its fields.
#[must_use]
pub fn place(input: &PlacementInput<'_>) -> Vec<PlacedShard> {
    let model = Model::new(input);
    let mut layout = members::choose(&model);
    primaries::choose(&model, &mut layout);
    if input.may_rearrange { search::improve(&model, layout) } else { layout }
}
