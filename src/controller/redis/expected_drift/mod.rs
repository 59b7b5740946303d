//! Tells the effects of the controller's own work from faults. Performs no I/O.
//!
//! A rollout causes drift on purpose: it opens slots, changes roles and removes nodes. A maintenance lets an operator
//! stop a node. The code that compares the servers with the topology asks this module what to tolerate, so that planned
//! work raises no alarm.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Action, ActionKind, Activity, Drift, Finding, FindingCode, NodeId, PlanState, Remedy, Rollout, ShardId, Slot,
    WrongRole,
};
use slotkeeper_driver::drift::ExpectedChanges;

use crate::controller::Cluster;

/// Returns whether a rollout runs, and the leader has recorded no obstacle (`cause`) for it. It then changes the nodes'
/// views of the cluster all the time, and checks them itself.
pub(in crate::controller) fn is_progressing(cluster: &Cluster) -> bool {
    let Some(record) = cluster.active_plan() else { return false };
    let has_cause = record.rollout.as_ref().is_some_and(|rollout| rollout.cause.is_some());
    matches!(record.state(), PlanState::Running(Activity::Moving | Activity::RollingBack)) && !has_cause
}

/// Removes the items of `drift` that a maintenance or a rollout explains, or is about to end.
pub(super) fn remove_planned_drift(cluster: &Cluster, drift: &mut Vec<Drift>) {
    let faulty_nodes: BTreeSet<NodeId> = drift.iter().filter_map(|item| item.node.clone()).collect();
    drift.retain(|item| !is_planned_outage(cluster, item) && !is_leaving_spare(cluster, item, &faulty_nodes));
}

/// Returns whether `drift` is about a spare replica that follows another shard, and that a rollout will remove anyway.
///
/// Redis moves a spare replica to a primary that has none, also out of a shard that is being drained. Nobody needs to
/// act on that while the drained shard has another replica that works.
fn is_leaving_spare(cluster: &Cluster, drift: &Drift, faulty_nodes: &BTreeSet<NodeId>) -> bool {
    let Some(node) = &drift.node else { return false };
    let follows_other_shard = matches!(drift.finding, Finding::WrongRole { role: WrongRole::FollowsOtherShard(_), .. });
    // Another remedy means that the node is still needed, for example as the last copy of a dead primary's keys.
    let needs_only_removal = matches!(drift.remedy, Remedy::Remove(_));
    if !follows_other_shard || !needs_only_removal || cluster.find_rollout_that_removes(node).is_none() {
        return false;
    }
    let Some(shard) = cluster.shard_of(node) else { return false };
    shard.value.replicas.iter().any(|replica| !faulty_nodes.contains(replica) && !cluster.is_lost(replica))
}

/// Returns whether `drift` is what a node causes while it is in maintenance or leaves the cluster.
fn is_planned_outage(cluster: &Cluster, drift: &Drift) -> bool {
    let Some(node) = &drift.node else { return false };
    if !matches!(drift.code(), FindingCode::Unreachable | FindingCode::UnhealthyNode | FindingCode::MarkedFailed) {
        return false;
    }
    // The removal may have ended while the nodes were being queried.
    cluster.may_be_down(node) || !cluster.nodes.contains_key(node) || is_leaving(cluster, node)
}

/// Returns whether a rollout is removing the node without an obstacle. It then resets the server, and pauses it for a
/// few seconds so that its clients leave.
pub(in crate::controller) fn is_leaving(cluster: &Cluster, node: &NodeId) -> bool {
    // A blocked rollout may be waiting for this very node, so its outage must be reported.
    let is_at_work = cluster.active_plan().is_some_and(|record| !record.state().is_blocked());
    if !is_at_work {
        return false;
    }
    actions_in_flight(cluster)
        .any(|action| matches!(&action.kind, ActionKind::Remove { node: removed } if removed == node))
}

/// Returns what drift detection should tolerate: the slots and node roles that running actions are changing, and the
/// nodes that were removed.
pub(super) fn expected_changes(cluster: &Cluster) -> ExpectedChanges {
    // A node imports slots for a moment while a repair takes the keys that it should not have.
    let collected = actions_in_flight(cluster).filter_map(|action| match &action.kind {
        ActionKind::RepairNode { node, repair } if repair.clears_keys() => Some(node.clone()),
        _ => None,
    });
    ExpectedChanges {
        collected: collected.collect(),
        busy: find_busy_slots(cluster),
        stopped: cluster.reserved_nodes().into_iter().filter(|node| cluster.may_be_down(node)).collect(),
        removed: cluster.removed.iter().cloned().collect(),
        roles: actions_in_flight(cluster).flat_map(|action| action.kind.nodes()).cloned().collect(),
        membership: changing_members(cluster).cloned().collect(),
    }
}

/// Returns the nodes that are joining or leaving now.
fn changing_members(cluster: &Cluster) -> impl Iterator<Item = &NodeId> {
    actions_in_flight(cluster).filter(|action| action.kind.changes_membership()).flat_map(|action| action.kind.nodes())
}

/// Like [`expected_changes`], but also tolerates the slot owners and node roles that changed between `before` and
/// `after`, the cluster's states before and after the nodes were queried.
pub(super) fn expected_changes_between(before: &Cluster, after: &Cluster) -> ExpectedChanges {
    let mut expected_changes = expected_changes(after);
    // The nodes reply at different moments, so each reply can show `before`, `after` or any state between them.
    for (slot, shards) in find_busy_slots(before) {
        expected_changes.busy.entry(slot).or_default().extend(shards);
    }
    for slot in before.table.differing_slots(&after.table) {
        let owners = [before, after].into_iter().filter_map(|cluster| cluster.table.owner(slot).cloned());
        expected_changes.busy.entry(slot).or_default().extend(owners);
    }
    expected_changes.roles.extend(actions_in_flight(before).flat_map(|action| action.kind.nodes()).cloned());
    expected_changes.membership.extend(changing_members(before).cloned());
    let roles_before = node_roles(before);
    for (node, role) in node_roles(after) {
        if roles_before.get(node).is_some_and(|role_before| *role_before != role) {
            expected_changes.roles.insert(node.clone());
        }
    }
    expected_changes
}

/// Returns each node's shard and whether the node is its primary.
fn node_roles(cluster: &Cluster) -> BTreeMap<&NodeId, (&ShardId, bool)> {
    let shards = cluster.shards.values().map(|shard| &shard.value);
    shards.flat_map(|shard| shard.nodes().map(move |node| (node, (&shard.id, shard.primary == *node)))).collect()
}

fn actions_in_flight(cluster: &Cluster) -> impl Iterator<Item = &Action> {
    cluster.active_plan().into_iter().flat_map(|record| {
        let ids = record.rollout.iter().flat_map(Rollout::in_flight);
        ids.filter_map(move |id| record.plan.body.action(id))
    })
}

/// Returns the slots of the actions in flight, with the shards that may currently claim each.
fn find_busy_slots(cluster: &Cluster) -> BTreeMap<Slot, BTreeSet<ShardId>> {
    let mut busy = BTreeMap::new();
    for action in actions_in_flight(cluster) {
        let shards: BTreeSet<ShardId> = action.kind.source().into_iter().chain(action.kind.target()).cloned().collect();
        for slot in action.kind.ranges().iter().flat_map(|range| range.slots()) {
            busy.insert(slot, shards.clone());
        }
        if let ActionKind::RepairSlot { slot, .. } = &action.kind {
            // Any shard may claim a slot that is being repaired.
            busy.insert(*slot, cluster.shards.keys().cloned().collect());
        }
    }
    busy
}

#[cfg(test)]
mod tests;
