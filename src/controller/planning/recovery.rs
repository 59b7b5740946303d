//! Adds repairs to a plan, in this order: addresses, primaries, owners, keys, replicas, members.
//!
//! A plan that gives up a primary needs them too: the servers migrate no key while a dead primary owns slots, and its
//! slots cannot be reassigned without regard for the keys that had already left it.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Address, Check, Finding, FindingCode, NodeId, NodeRepair, NodeState, PlanBody, ShardId, Slot,
};
use slotkeeper_planner::{self as planner, Facts};

use super::task::Strategy;
use crate::controller::{Cluster, Edit};

/// The most faults that a plan names.
const FAULTS_MAX: usize = 10;

/// The nodes that need a repair.
#[derive(Debug, Default)]
pub struct NodeFindings {
    pub repairs: BTreeSet<(NodeRepair, NodeId)>,
    /// The nodes that a peer has forgotten, or that have forgotten their peers.
    pub unmet: BTreeSet<NodeId>,
    /// The nodes at whose address a peer has found another server, as it does after a reset.
    pub replaced: BTreeSet<NodeId>,
}

/// Returns whether the primary of a shard is marked as lost.
pub fn has_lost_primary(cluster: &Cluster) -> bool {
    cluster.shards.values().any(|shard| cluster.nodes[&shard.value.primary].value.state == NodeState::Lost)
}

/// Returns a note for each thing that a repair has found wrong. `cluster` has the changes of the repair.
pub fn describe_faults(cluster: &Cluster, facts: &Facts) -> Vec<Check> {
    let mut faults = Vec::new();
    // The changes hide these faults from the drift, because no lost node counts as drift.
    for edit in cluster.list_edits() {
        match edit {
            Edit::AddNode { address, .. } => faults.push(Finding::Restarted(address.to_string())),
            Edit::SetState { node, to: NodeState::Lost, .. } => {
                let address = Address::from(&cluster.nodes[&node].value);
                if !address.is_former() {
                    faults.push(Finding::GivenUp(address.to_string()));
                }
            }
            _ => {}
        }
    }
    for drift in facts.drift.iter().filter(|drift| drift.node.as_ref().is_none_or(|node| !cluster.is_lost(node))) {
        faults.push(Finding::Fault(Box::new(drift.finding.clone())));
    }
    faults.into_iter().take(FAULTS_MAX).map(Check::from).collect()
}

/// Adds the repairs of nodes. Unless the request is a full repair, adds only those that the plan cannot do without.
pub fn add_node_repairs(
    body: PlanBody,
    cluster: &Cluster,
    strategy: &Strategy,
    found: &NodeFindings,
    facts: &Facts,
) -> PlanBody {
    let (is_full, discards_stray_keys) = match *strategy {
        Strategy::Repair { discards_stray_keys } | Strategy::Recovery { discards_stray_keys } => {
            (true, discards_stray_keys)
        }
        _ => (false, false),
    };
    let is_clean_up = *strategy == Strategy::CleanUp;
    let promoted: BTreeSet<&NodeId> = body
        .actions
        .iter()
        .filter_map(|action| match &action.kind {
            ActionKind::Promote { to, .. } => Some(to),
            _ => None,
        })
        .collect();
    let clear = if discards_stray_keys { NodeRepair::DiscardKeys } else { NodeRepair::CollectKeys };
    let holders = facts.nodes.iter().filter(|(_, node)| node.stray_keys.found() > 0 && !node.lost);
    // A replica can give up keys only once it is promoted. Any other promoted node has the keys of its new slots.
    let holders = holders.filter(|(id, node)| node.is_replica() == promoted.contains(id));
    let mut repairs = found.repairs.clone();
    repairs.extend(holders.map(|(id, _)| (clear, id.clone())));
    repairs.extend(facts.returning.iter().map(|id| (NodeRepair::Reattach, id.clone())));
    repairs.extend(found.unmet.iter().filter(|_| is_full).map(|id| (NodeRepair::Meet, id.clone())));
    // The repair of a slot collects its keys from every primary, including stray keys.
    let repaired = body.repaired_slots();
    let exposes_keys = |node: &NodeId| repaired.iter().any(|slot| facts.nodes[node].foreign_slots.contains(slot));
    let mut waves: BTreeMap<NodeRepair, Vec<ActionKind>> = BTreeMap::new();
    for (repair, node) in repairs {
        // The topology may have changed since the nodes were queried.
        let is_recorded = cluster.nodes.contains_key(&node);
        let is_needed = match repair {
            NodeRepair::Meet => is_recorded,
            NodeRepair::CollectKeys | NodeRepair::DiscardKeys => is_recorded && (is_full || exposes_keys(&node)),
            NodeRepair::Reattach => is_recorded && is_full && !cluster.is_primary(&node) && !promoted.contains(&node),
            NodeRepair::Forget => !is_recorded && (is_full || is_clean_up && found.replaced.contains(&node)),
        };
        if is_needed {
            waves.entry(repair).or_default().push(ActionKind::RepairNode { node, repair });
        }
    }
    let body = planner::with_leading_waves(body, Vec::from_iter(waves.remove(&NodeRepair::Meet)));
    planner::with_trailing_waves(body, waves.into_values().collect())
}

/// Appends `repairs`, and a repair of each slot that `body` takes from a lost shard and a running node has a part of.
pub fn add_slot_repairs(
    body: PlanBody,
    cluster: &Cluster,
    repairs: &BTreeMap<Slot, ShardId>,
    facts: &Facts,
) -> PlanBody {
    let has_heir = |shard: &ShardId| facts.returning.iter().any(|node| cluster.shards.containing(node) == Some(shard));
    let recorded = repairs.iter().filter(|(slot, owner)| cluster.table.owner(**slot) == Some(*owner));
    let mut slots: BTreeMap<Slot, &ShardId> = recorded.map(|(slot, owner)| (*slot, owner)).collect();
    slots.extend(
        facts
            .leaving_lost_shards
            .iter()
            .filter_map(|slot| Some((slot, cluster.table.owner(slot)?)))
            .filter(|(_, owner)| has_heir(owner)),
    );
    slots.extend(body.reassigned_slots().into_iter().filter(|(slot, _)| facts.leaving_lost_shards.contains(*slot)));
    let mut slots: Vec<(Slot, ShardId)> = slots.into_iter().map(|(slot, owner)| (slot, owner.clone())).collect();
    slots.sort_by_cached_key(|(slot, _)| !is_unserved(*slot, facts));
    planner::with_repairs(body, slots)
}

/// Returns whether no running node owns `slot`, which keeps the cluster down for all other repairs.
fn is_unserved(slot: Slot, facts: &Facts) -> bool {
    let mut kinds =
        facts.drift.iter().filter(|drift| drift.slots.contains(slot)).map(slotkeeper_core::domain::Drift::code);
    let may_have_dead_owner = facts.entering_lost_shards.contains(slot);
    kinds.any(|kind| kind == FindingCode::Uncovered || kind == FindingCode::ForeignClaim && may_have_dead_owner)
}

/// Adds a switchover to each replica that has stray keys, because only a primary can migrate or delete them.
pub fn add_key_promotions(promotions: &mut Vec<ActionKind>, cluster: &Cluster, facts: &Facts) {
    for (id, _) in facts.nodes.iter().filter(|(_, node)| node.is_replica_with_stray_keys()) {
        let Some(home) = cluster.shard_of(id).map(|shard| &shard.value).filter(|shard| shard.primary != *id) else {
            continue;
        };
        if !promotions.iter().any(|kind| matches!(kind, ActionKind::Promote { shard, .. } if *shard == home.id)) {
            promotions.push(ActionKind::Promote { shard: home.id.clone(), from: home.primary.clone(), to: id.clone() });
        }
    }
}
