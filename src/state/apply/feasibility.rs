//! Tells whether an action of a running plan can still be executed or undone, after urgent work such as a failover has
//! changed the cluster. A node is *lost* if it was declared dead, and *live* otherwise.

use slotkeeper_core::domain::{Action, ActionKind, ActionState, NodeId, NodeRepair, Rollout, ShardId, ShardState};

use crate::state::{Cluster, PlanRecord};

/// Returns whether the nodes, shards and slots that `action` names are still as it needs them.
pub(super) fn can_run(cluster: &Cluster, rollout: &Rollout, action: &Action) -> bool {
    match &action.kind {
        ActionKind::MoveSlots { from, to, .. } => {
            has_live_node(cluster, from) && has_live_node(cluster, to) && has_expected_owners(cluster, rollout, action)
        }
        ActionKind::AssignSlots { to, .. } => {
            has_live_node(cluster, to) && has_expected_owners(cluster, rollout, action)
        }
        ActionKind::Join { node, replica_of } => {
            // `replica_of` is `None` if the node joins as the primary of a new shard.
            let has_primary = replica_of.as_ref().is_none_or(|shard| has_live_node(cluster, shard));
            // A join that has stopped during the first copy has made its node a member already.
            let has_stopped = rollout.state_of(action.id).is_some() && cluster.has_joined(node);
            (cluster.unjoined.contains_key(node) || has_stopped) && !cluster.is_lost(node) && has_primary
        }
        ActionKind::Promote { shard, from, to } => can_promote(cluster, shard, from, to),
        ActionKind::SetReplicaOf { node, shard } => {
            can_follow(cluster, node, shard) && cluster.shards.containing(node) != Some(shard)
        }
        ActionKind::RepairSlot { slot, owner } => {
            // A repair may assign a slot without an owner, but must not take one from another shard.
            has_live_node(cluster, owner) && cluster.table.owner(*slot).is_none_or(|present| present == owner)
        }
        // The servers may forget only a node that is not in the topology.
        ActionKind::RepairNode { node, repair: NodeRepair::Forget } => !cluster.nodes.contains_key(node),
        ActionKind::RepairNode { node, .. } => cluster.nodes.contains_key(node),
        ActionKind::Remove { node } => can_leave(cluster, node),
    }
}

/// Returns whether a rollback could still undo `action`.
pub(super) fn can_revert(cluster: &Cluster, record: &PlanRecord, action: &Action) -> bool {
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    match &action.kind {
        // The way back needs the same two shards in service. `can_run` checks that, and its check of the owners follows
        // the move's progress: it expects the slots that have moved on the target.
        ActionKind::MoveSlots { .. } => can_run(cluster, rollout, action),
        ActionKind::AssignSlots { from, .. } => {
            // The slots return to `from`, or become unassigned if there is none.
            from.as_ref().is_none_or(|from| cluster.shards.contains_key(from)) && can_run(cluster, rollout, action)
        }
        ActionKind::Join { node, replica_of } => {
            // Undoing a join makes the node leave again, so it must still exist and be alive.
            let Some(shard) = cluster.shard_of(node).map(|shard| &shard.value) else { return false };
            if cluster.is_lost(node) {
                return false;
            }
            let is_needed_for_slots = replica_of.is_none() || shard.primary == *node;
            if is_needed_for_slots && keeps_slots_after_rollback(cluster, record, &shard.id) {
                return false;
            }
            // A mover takes out one node at a time, so a primary cannot leave if another plan has given it replicas.
            let planned = record.plan.nodes.get(&shard.id).map_or(&[][..], Vec::as_slice);
            let has_other_replica = shard.replicas.iter().any(|id| planned.iter().all(|known| known.id != *id));
            shard.primary != *node || !has_other_replica || cluster.driver.capabilities().changes_membership
        }
        ActionKind::Promote { shard, from, to } => can_promote(cluster, shard, to, from),
        ActionKind::SetReplicaOf { node, shard } => {
            let came_from = rollout.actions[&action.id].came_from.as_ref();
            cluster.shards.containing(node) == Some(shard)
                && came_from.is_some_and(|came_from| can_follow(cluster, node, came_from))
        }
        // A rollback changes nothing for these.
        ActionKind::RepairSlot { owner, .. } => cluster.shards.contains_key(owner),
        ActionKind::RepairNode { .. } | ActionKind::Remove { .. } => true,
    }
}

/// Returns whether `shard` is new with the plan of `record`, and has slots that a rollback cannot return: another plan
/// has brought them, or their former owner is gone.
fn keeps_slots_after_rollback(cluster: &Cluster, record: &PlanRecord, shard: &ShardId) -> bool {
    if record.list_founded_shards().all(|founded| founded != shard) {
        return false;
    }
    let mut returnable = 0;
    for action in record.plan.body.actions.iter().filter(|action| action.kind.target() == Some(shard)) {
        if can_revert(cluster, record, action) {
            let slots = action.kind.ranges().iter().flat_map(|range| range.slots());
            returnable += slots.filter(|slot| cluster.table.owner(*slot) == Some(shard)).count();
        }
    }
    cluster.table.count_of(shard) as usize > returnable
}

/// Returns whether the shard exists, and has a node that is not lost.
pub(super) fn has_live_node(cluster: &Cluster, shard: &ShardId) -> bool {
    cluster.shards.get(shard).is_some_and(|shard| shard.value.nodes().any(|node| !cluster.is_lost(node)))
}

/// Returns whether each slot of `action` belongs to the shard with which the rollout has left it.
pub(super) fn has_expected_owners(cluster: &Cluster, rollout: &Rollout, action: &Action) -> bool {
    let progress = rollout.actions.get(&action.id);
    let state = progress.map(|progress| progress.state);
    // Either shard can own the slots of an action in flight. In Redis Cluster they change their owner at its end, and
    // in a cache fleet at its start.
    if state.is_some_and(ActionState::is_in_flight) {
        return true;
    }
    action.kind.ranges().iter().flat_map(|range| range.slots()).all(|slot| {
        let has_moved =
            state == Some(ActionState::Done) || progress.is_some_and(|progress| progress.moved.contains(slot));
        let expected = if has_moved { action.kind.target() } else { action.kind.source() };
        cluster.table.owner(slot) == expected
    })
}

/// Returns whether `from` is still the primary of the shard, and `to` is a live replica of it.
fn can_promote(cluster: &Cluster, shard: &ShardId, from: &NodeId, to: &NodeId) -> bool {
    let Some(shard) = cluster.shards.get(shard).map(|shard| &shard.value) else { return false };
    shard.primary == *from && shard.replicas.contains(to) && !cluster.is_lost(to)
}

/// Returns whether `node` is a live replica, and `shard` has a node that it could follow.
fn can_follow(cluster: &Cluster, node: &NodeId, shard: &ShardId) -> bool {
    let is_replica = cluster.nodes.contains_key(node) && !cluster.is_primary(node);
    is_replica && !cluster.is_lost(node) && has_live_node(cluster, shard)
}

/// Returns whether the node is drained and can be removed. A live node must stay while its draining shard still has
/// slots.
pub(super) fn can_leave(cluster: &Cluster, node: &NodeId) -> bool {
    let Some(shard) = cluster.shard_of(node).map(|shard| &shard.value) else { return false };
    let keeps_slots = shard.state == ShardState::Draining && cluster.table.count_of(&shard.id) > 0;
    cluster.is_drained(node) && (cluster.is_lost(node) || !keeps_slots)
}
