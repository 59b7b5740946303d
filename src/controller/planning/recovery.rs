//! Adds the repairs that a plan needs when it gives up a primary.
//!
//! They cannot be a plan of their own: the servers migrate no key while a dead primary owns slots, and its slots cannot
//! be reassigned without regard for the keys that had already left it.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionKind, DriftKind, NodeId, NodeRepair, NodeState, PlanBody, ShardId, Slot};
use slotkeeper_planner::{self as planner, Facts};

use crate::controller::Cluster;

/// Returns whether the primary of a shard is marked as lost.
pub fn has_lost_primary(cluster: &Cluster) -> bool {
    cluster.shards.values().any(|shard| cluster.nodes[&shard.value.primary].value.state == NodeState::Lost)
}

/// Prepends the actions that reconnect nodes, on which all others depend.
pub fn add_meets<'a>(body: PlanBody, repairs: impl IntoIterator<Item = &'a (NodeRepair, NodeId)>) -> PlanBody {
    let meets = repairs.into_iter().filter(|(repair, _)| *repair == NodeRepair::Meet).cloned();
    let wave = meets.map(|(repair, node)| ActionKind::RepairNode { node, repair }).collect();
    planner::with_leading_waves(body, vec![wave])
}

/// Appends `repairs`, and a repair of each slot that `body` takes from a lost shard and a running node has a part of.
pub fn add_slot_repairs(
    body: PlanBody,
    cluster: &Cluster,
    repairs: &BTreeMap<Slot, ShardId>,
    facts: &Facts,
) -> PlanBody {
    let recorded = repairs.iter().filter(|(slot, owner)| cluster.table.owner(**slot) == Some(*owner));
    let mut slots: BTreeMap<Slot, &ShardId> = recorded.map(|(slot, owner)| (*slot, owner)).collect();
    slots.extend(body.reassigned_slots().into_iter().filter(|(slot, _)| facts.leaving_lost_shards.contains(*slot)));
    let mut slots: Vec<(Slot, ShardId)> = slots.into_iter().map(|(slot, owner)| (slot, owner.clone())).collect();
    slots.sort_by_cached_key(|(slot, _)| !is_unserved(*slot, facts));
    planner::with_repairs(body, slots)
}

/// Returns whether no running node owns `slot`, which keeps the cluster down for all other repairs.
fn is_unserved(slot: Slot, facts: &Facts) -> bool {
    let mut kinds = facts.drift.iter().filter(|drift| drift.slots.contains(slot)).map(|drift| drift.kind);
    let may_have_dead_owner = facts.entering_lost_shards.contains(slot);
    kinds.any(|kind| kind == DriftKind::Uncovered || kind == DriftKind::ForeignClaim && may_have_dead_owner)
}
