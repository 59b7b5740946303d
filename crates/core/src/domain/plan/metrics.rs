//! The report of a plan that balances load.
//!
//! It has each shard's load before and after the plan, the range that the tolerance allows, and how close the plan
//! comes. The values only inform the reviewer, so the plan's digest does not cover them. The verifier recomputes them.

use serde::{Deserialize, Serialize};

use crate::domain::{LoadMetric, ShardId, Slot, Tolerance};

/// One shard's load before and after.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardLoad {
    /// The shard.
    pub shard: ShardId,
    /// Current load.
    pub before: u64,
    /// Load after the rollout.
    pub after: u64,
    /// The least load that the tolerance allows for this shard.
    pub lo: u64,
    /// The most load that the tolerance allows for this shard.
    pub hi: u64,
    /// This shard's part of the lower bound on the slots that must leave their shards. With `k` moves, a shard loses at
    /// most the load of its `k` largest slots, which gives the fewest moves that bring it down to `hi`. Only the sum
    /// over all shards is a bound, so this need not match the number of slots that the shard gives up.
    pub shed: u32,
    /// Like `shed`, but the sum is a lower bound on the number of slots that shards must receive.
    pub fill: u32,
}

/// A slot with so much load that it alone would overload any shard that may own it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotSlot {
    /// The slot.
    pub slot: Slot,
    /// The load.
    pub load: u64,
    /// The owner after the rollout.
    pub shard: ShardId,
}

/// The result of load balancing, with the proof of a lower bound on the number of moved slots. The bound is the sum of
/// `ShardLoad::shed`, or the sum of `ShardLoad::fill` minus the unassigned slots, whichever is larger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadReport {
    /// The balanced metric.
    pub metric: LoadMetric,
    /// Total load of the cluster.
    pub total: u64,
    /// The requested tolerance.
    pub requested: Tolerance,
    /// The largest relative deviation of a shard's load from its fair share before the rollout, rounded up.
    pub before: Tolerance,
    /// Like `before`, but after the rollout.
    pub reached: Tolerance,
    /// A limit on the achievable balance: no assignment of slots can make `reached` smaller than this.
    pub floor: Tolerance,
    /// Explains why the requested tolerance was not reached and what would help.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreached: Option<String>,
    /// Slots whose load alone is too high for any eligible shard, highest load first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hot: Vec<HotSlot>,
    /// Every shard, sorted by id.
    pub shards: Vec<ShardLoad>,
}

/// Optional metrics attached to a plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanMetrics {
    /// The result of load balancing. Present if the goal is to balance load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<LoadReport>,
}

impl PlanMetrics {
    /// Whether no metrics are present.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.load.is_none()
    }
}
