//! A plan's proof of how many slots must move. The planner writes it, and the verifier checks it.

use serde::{Deserialize, Serialize};

use crate::domain::ShardId;

/// The numbers that prove a lower bound on slot moves. Any plan that brings every shard into its allowed range of slot
/// counts must move at least `max(surplus, deficit − unassigned, 0)` slots.
///
/// For example, two shards own 8,192 slots each, a third is added, and each may end with 5,461 or 5,462. The surplus
/// is 2 × 2,730 = 5,460 and the deficit is 5,461, so at least 5,461 slots must move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The total number of slots that shards must give up to get down to their maximum slot counts (`Band::hi`).
    pub surplus: u32,
    /// The total number of slots that shards must receive to reach their minimum slot counts (`Band::lo`).
    pub deficit: u32,
    /// Slots without an owner.
    pub unassigned: u32,
    /// The allowed slot counts of each shard, sorted by shard id.
    pub bands: Vec<Band>,
}

/// The range `lo..=hi` in which a shard's slot count must lie to meet the plan's goal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Band {
    /// The shard.
    pub shard: ShardId,
    /// Minimum slot count.
    pub lo: u32,
    /// Maximum slot count.
    pub hi: u32,
}
