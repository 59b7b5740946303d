//! Adds the actions that repair a Redis cluster to a plan.
//!
//! The finished plan repairs in this order:
//!
//! 1. Reconnect the nodes that do not know each other (`CLUSTER MEET`).
//! 2. Replace the lost primaries.
//! 3. Give each damaged slot one owner, which collects its keys.
//! 4. Collect or delete stray keys.
//! 5. Attach replicas to their primaries again.
//! 6. Make the servers forget dead nodes that are not on record (`CLUSTER FORGET`).
//!
//! A plan that was not asked to repair, but gives up a primary, needs some of these repairs too. Suppose that A dies
//! while it moves slot 5 to B, and the plan gives A's slots to C. B still has some keys of slot 5, so the plan must
//! also move those to C.
//!
//! The functions take the unfinished plan as `body` and return it with more actions. `cluster` is the recorded cluster
//! with the changes of the request already applied. `facts.returning` lists the returning servers.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Address, Check, Finding, FindingCode, NodeId, NodeRepair, NodeState, PlanBody, ShardId, Slot,
};
use slotkeeper_planner as planner;
use slotkeeper_planner::Facts;

use crate::controller::planning::task::Strategy;
use crate::controller::{Cluster, Edit};

/// The most faults that a plan names.
const FAULTS_MAX: usize = 10;

/// The nodes that need a repair.
#[derive(Debug, Default)]
pub struct NodeFindings {
    /// The repairs that the drift calls for, each with its node.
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

/// Adds the repairs of nodes (steps 1 and 4 to 6). A full repair gets all of them, and any other request only those
/// that its plan cannot do without.
pub fn add_node_repairs(
    body: PlanBody,
    cluster: &Cluster,
    strategy: &Strategy,
    found: &NodeFindings,
    facts: &Facts,
) -> PlanBody {
    let is_full_repair = is_full_repair(strategy);
    let mut promoted = BTreeSet::new();
    for action in &body.actions {
        if let ActionKind::Promote { to, .. } = &action.kind {
            promoted.insert(to);
        }
    }

    // Each kind of repair becomes one wave.
    let repaired_slots = body.repaired_slots();
    let mut waves: BTreeMap<NodeRepair, Vec<ActionKind>> = BTreeMap::new();
    for (repair, node) in list_possible_repairs(strategy, found, facts, &promoted) {
        let is_needed = match repair {
            // The topology may have changed since the nodes were queried. Only a node that is not in it may be
            // forgotten, and only one that is in it can be repaired.
            NodeRepair::Forget if cluster.nodes.contains_key(&node) => false,
            // `CleanUp` repairs only what an interrupted plan has left behind. If that plan was removing a node, it may
            // have reset the server before all peers had forgotten the node.
            NodeRepair::Forget => match strategy {
                Strategy::CleanUp { forgets_failed_nodes } => *forgets_failed_nodes || found.replaced.contains(&node),
                _ => is_full_repair,
            },
            _ if !cluster.nodes.contains_key(&node) => false,
            NodeRepair::Meet => true,
            // The repair of a slot collects its keys from every primary, including stray keys. If the plan repairs a
            // slot in which this node has stray keys (`foreign_slots`), it must therefore say what happens to them.
            NodeRepair::CollectKeys | NodeRepair::DiscardKeys => {
                is_full_repair || repaired_slots.iter().any(|slot| facts.nodes[&node].foreign_slots.contains(slot))
            }
            // A node that is or becomes the primary of its shard must not be made a replica.
            NodeRepair::Reattach => is_full_repair && !cluster.is_primary(&node) && !promoted.contains(&node),
        };
        if is_needed {
            waves.entry(repair).or_default().push(ActionKind::RepairNode { node, repair });
        }
    }
    // All other actions need nodes that know each other. The remaining waves come last, in the order of `NodeRepair`.
    let body = planner::with_leading_waves(body, Vec::from_iter(waves.remove(&NodeRepair::Meet)));
    planner::with_trailing_waves(body, waves.into_values().collect())
}

/// Returns whether the request is for a repair of everything, unlike a clean-up or a plan that gives up a primary.
const fn is_full_repair(strategy: &Strategy) -> bool {
    matches!(strategy, Strategy::Repair { .. } | Strategy::Recovery { .. })
}

/// Returns every repair of a node that the plan could make. `promoted` has the nodes that it makes primaries.
fn list_possible_repairs(
    strategy: &Strategy,
    found: &NodeFindings,
    facts: &Facts,
    promoted: &BTreeSet<&NodeId>,
) -> BTreeSet<(NodeRepair, NodeId)> {
    let mut repairs = found.repairs.clone();
    let discards_stray_keys = matches!(
        strategy,
        Strategy::Repair { discards_stray_keys: true } | Strategy::Recovery { discards_stray_keys: true }
    );
    let key_repair = if discards_stray_keys { NodeRepair::DiscardKeys } else { NodeRepair::CollectKeys };
    for (id, node) in &facts.nodes {
        // Only a primary can migrate or delete keys, so a server that runs as a replica must be promoted first. If a
        // server already runs as a primary and the plan promotes it, its keys only seem stray: they belong to the slots
        // that it takes over.
        let can_clear_keys = if node.is_replica() { promoted.contains(id) } else { !promoted.contains(id) };
        if node.stray_keys.found() > 0 && !node.lost && can_clear_keys {
            repairs.insert((key_repair, id.clone()));
        }
    }
    // A server that returns with its keys becomes a replica again, unless it is to be the primary.
    repairs.extend(facts.returning.iter().map(|id| (NodeRepair::Reattach, id.clone())));
    if is_full_repair(strategy) {
        repairs.extend(found.unmet.iter().map(|id| (NodeRepair::Meet, id.clone())));
    }
    repairs
}

/// Appends a repair for each damaged slot. `repairs` has the slots that have drift, each with its intended owner.
///
/// The repair of a slot closes its `MIGRATING` and `IMPORTING` marks, and moves all of its keys to one owner.
pub fn add_slot_repairs(
    body: PlanBody,
    cluster: &Cluster,
    repairs: &BTreeMap<Slot, ShardId>,
    facts: &Facts,
) -> PlanBody {
    let mut owners: BTreeMap<Slot, &ShardId> = BTreeMap::new();
    for (slot, owner) in repairs {
        // Skip a repair whose owner the slot table does not confirm.
        if cluster.table.owner(*slot) == Some(owner) {
            owners.insert(*slot, owner);
        }
    }
    // `leaving_lost_shards` has the slots of lost shards that another node claims or has open, like slot 5 in the
    // example above. That node may have some of their keys. If a server of the lost shard returns with the other keys,
    // the slot stays with that shard, which collects them.
    for slot in facts.leaving_lost_shards.iter() {
        if let Some(owner) = cluster.table.owner(slot)
            && facts.returning.iter().any(|node| cluster.shards.containing(node) == Some(owner))
        {
            owners.insert(slot, owner);
        }
    }
    // If the plan gives such a slot to another shard, that shard collects the keys.
    for (slot, new_owner) in body.reassigned_slots() {
        if facts.leaving_lost_shards.contains(slot) {
            owners.insert(slot, new_owner);
        }
    }
    let mut slots: Vec<(Slot, ShardId)> = owners.into_iter().map(|(slot, owner)| (slot, owner.clone())).collect();
    // The unserved slots come first, because the cluster is down for all other repairs until they have an owner.
    slots.sort_by_cached_key(|(slot, _)| !is_unserved(*slot, facts));
    planner::with_repairs(body, slots)
}

/// Returns whether no running node owns `slot`: either no node claims it, or a dead node may do so.
fn is_unserved(slot: Slot, facts: &Facts) -> bool {
    facts.drift.iter().filter(|drift| drift.slots.contains(slot)).any(|drift| match drift.code() {
        FindingCode::Uncovered => true,
        // Another node than the recorded owner claims the slot. `entering_lost_shards` has the slots that a lost shard
        // claims or was receiving, so no node serves the slot if it is among them.
        FindingCode::ForeignClaim => facts.entering_lost_shards.contains(slot),
        _ => false,
    })
}

/// Adds a switchover to each replica that has stray keys, because only a primary can migrate or delete them.
pub fn add_key_promotions(promotions: &mut Vec<ActionKind>, cluster: &Cluster, facts: &Facts) {
    for (id, _) in facts.nodes.iter().filter(|(_, node)| node.is_replica_with_stray_keys()) {
        let Some(home) = cluster.shard_of(id).map(|shard| &shard.value) else { continue };
        let has_promotion =
            promotions.iter().any(|kind| matches!(kind, ActionKind::Promote { shard, .. } if *shard == home.id));
        if home.primary != *id && !has_promotion {
            promotions.push(ActionKind::Promote { shard: home.id.clone(), from: home.primary.clone(), to: id.clone() });
        }
    }
}

/// Returns a note for the reviewers about each fault that a repair has found. `cluster` has the changes of the repair.
pub fn describe_faults(cluster: &Cluster, facts: &Facts) -> Vec<Check> {
    let mut faults = Vec::new();
    // The repair records a restarted server as a new node, and a dead one as lost. Neither then shows as drift, so
    // these faults are read from the changes.
    for edit in cluster.list_edits() {
        match edit {
            Edit::AddNode { address, .. } => faults.push(Finding::Restarted(address.to_string())),
            Edit::SetState { node, to: NodeState::Lost, .. } => {
                let address = Address::from(&cluster.nodes[&node].value);
                // If a restarted server has taken this node's address, the node has only a placeholder (`is_former`).
                // The `AddNode` of that server reports the fault.
                if !address.is_former() {
                    faults.push(Finding::GivenUp(address.to_string()));
                }
            }
            _ => {}
        }
    }
    for drift in &facts.drift {
        let is_about_lost_node = drift.node.as_ref().is_some_and(|node| cluster.is_lost(node));
        if !is_about_lost_node {
            faults.push(Finding::Fault(Box::new(drift.finding.clone())));
        }
    }
    faults.into_iter().take(FAULTS_MAX).map(Check::from).collect()
}
