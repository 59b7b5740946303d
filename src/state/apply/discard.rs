//! Resolves the pending changes when their plan ends. This never fails, so a plan can always be closed.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{ChangeLog, Outcome, nodes};
use crate::domain::{NodeId, NodeState, PlanId, PlanState, Shard, ShardId, ShardState};
use crate::state::{AuditEvent, Cluster, NODES_MAX, PendingChange, UndoLog};

/// Makes the pending changes final if the plan completed, and discards them otherwise. The plan must have just ended.
pub(super) fn resolve_pending(cluster: &mut Cluster, id: &PlanId) -> Vec<AuditEvent> {
    let state = cluster.plans[id].state;
    if cluster.plans[id].plan.body.is_repair() {
        return Vec::new();
    }
    let mut changes = cluster.pending_changes();
    cluster.undo = UndoLog::default();
    if matches!(state, PlanState::Succeeded | PlanState::CompletedWithDataLoss) {
        return Vec::new();
    }
    let aborted = state == PlanState::Aborted;
    let counts = cluster.table.shards().iter().zip(cluster.table.counts());
    let owners: BTreeSet<&ShardId> = counts.filter(|(_, count)| *count > 0).map(|(shard, _)| shard).collect();
    changes.retain(|change| !has_taken_effect(cluster, change, &owners, aborted));
    // In reverse, so that an added node ends as draining whatever happened to it later.
    for change in changes.iter().rev() {
        undo(cluster, change);
    }
    // After an abort, the added nodes stay so that the plan can be continued.
    if !aborted {
        remove_added_nodes(cluster, &changes);
    }
    let audit = changes.iter().map(|change| AuditEvent::ChangeDiscarded { change: change.clone() }).collect();
    cluster.record_mut(id).expect("the plan exists").discarded = Arc::new(changes);
    audit
}

/// Whether undoing the change would drop a copy of data or contradict the completed actions of an aborted rollout.
fn has_taken_effect(cluster: &Cluster, change: &PendingChange, owners: &BTreeSet<&ShardId>, aborted: bool) -> bool {
    match change {
        PendingChange::AddNode { node, shard, .. } => {
            let is_cache_replica =
                !cluster.driver.capabilities().moves_data && cluster.shards[shard].value.primary != *node;
            owners.contains(shard) && (aborted || !is_cache_replica)
        }
        PendingChange::SetState { node, to, .. } if aborted => {
            let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
            let is_replaced = shard.state == ShardState::Active && shard.primary != *node;
            match to {
                NodeState::Active => owners.contains(&shard.id),
                NodeState::Draining => is_replaced || !owners.contains(&shard.id),
                NodeState::Lost => true,
            }
        }
        PendingChange::SetState { .. } | PendingChange::SetShard { .. } => false,
    }
}

fn undo(cluster: &mut Cluster, change: &PendingChange) {
    match change {
        PendingChange::AddNode { node, .. } if cluster.nodes[node].value.state == NodeState::Lost => {}
        PendingChange::AddNode { node, .. } => nodes::set_node_state(cluster, node, NodeState::Draining),
        PendingChange::SetState { node, from, .. } => nodes::set_node_state(cluster, node, *from),
        PendingChange::SetShard { shard, from, .. } => {
            let value = Shard {
                weight: from.weight,
                min_slots: from.min_slots,
                max_slots: from.max_slots,
                pinned: cluster.owned_slots(shard, &from.pinned),
                ..cluster.shards[shard].value.clone()
            };
            cluster.shards.set(value);
        }
    }
}

/// Removes the added nodes, replicas first. One that has become the primary of an older node stays as draining.
fn remove_added_nodes(cluster: &mut Cluster, changes: &[PendingChange]) {
    let added = changes.iter().filter_map(|change| match change {
        PendingChange::AddNode { node, shard, .. } => Some((cluster.shards[shard].value.primary == *node, node)),
        _ => None,
    });
    for (_, id) in added.collect::<BTreeSet<_>>() {
        let node = cluster.nodes[id].value.clone();
        let is_removed = nodes::remove(cluster, id, None, &mut ChangeLog::default()).is_ok();
        if is_removed && cluster.driver.capabilities().observes_nodes && cluster.leaving.len() < NODES_MAX {
            cluster.leaving.push(node);
            nodes::add_tombstone(cluster, id);
        }
    }
}

/// Records that a server has left the Redis cluster. Repeating this has no effect.
pub(super) fn node_left(cluster: &mut Cluster, id: &NodeId) -> Outcome {
    let Some(index) = cluster.leaving.iter().position(|node| node.id == *id) else { return Outcome::default() };
    let event = AuditEvent::NodeLeft { node: id.clone(), address: (&cluster.leaving.remove(index)).into() };
    Outcome { subject: Some(id.to_string()), audit: vec![event], ..Outcome::default() }
}
