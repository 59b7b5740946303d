//! What a plan depends on besides its task: what the servers report, and which shards have lost their data.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{NodeId, ShardId, ShardState, Slot};
use slotkeeper_planner::Facts;

use super::roles::will_join;
use crate::controller::Cluster;
use crate::controller::redis::repair_actions;

/// Live node data collected for a plan.
#[derive(Debug, Default)]
pub struct Observations {
    /// What the servers report, and how that differs from the recorded topology.
    pub facts: Facts,
    /// The slots that need repair, with the shard that should own each.
    pub repairs: BTreeMap<Slot, ShardId>,
    /// The nodes that need repair.
    pub nodes: repair_actions::NodeFindings,
}

/// Returns the shards that are draining, and of which no node has the data. Their slots cannot be migrated, so a plan
/// assigns them to other shards.
pub fn lost_shards(cluster: &Cluster) -> BTreeSet<ShardId> {
    // A server that returns under a new ID takes over the shard's slots, with whichever keys it has.
    let returns = |node: &NodeId| cluster.continues_drain(&cluster.nodes[node].value) && will_join(cluster, node);
    let is_lost = |node: &NodeId| !cluster.may_hold_data(node) && !returns(node);
    let shards = cluster.shards.values().map(|shard| &shard.value);
    let lost = shards.filter(|shard| shard.state == ShardState::Draining && shard.nodes().all(is_lost));
    lost.map(|shard| shard.id.clone()).collect()
}
