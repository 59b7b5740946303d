//! Keeps or discards a plan's edits to nodes and shards when its rollout ends.
//!
//! The start of a rollout edits the recorded cluster: it adds nodes, marks others as draining, or changes the weight of
//! shards.
//!
//! Suppose that a plan replaces shard A by a new shard B. Its edits add B and mark A as draining, and its actions join
//! B and move the slots. [`close_undo_log`] ends this in one of three ways:
//!
//! - After a success, the edits stay, and the drained nodes that the plan was to remove are removed.
//! - A rollback has moved the slots back. The edits are undone: B is removed, and A is active again.
//! - An abort stops halfway, and leaves the slots where they are. B owns some, so it stays. A still owns some too, so
//!   it is active again.
//!
//! Nothing here can fail, so a rollout can always end.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{NodeId, NodeState, PlanId, PlanState, Shard, ShardId, ShardState, ShortfallCode};

use super::{ChangeLog, nodes};
use crate::state::{AuditEvent, Cluster, Edit, UndoLog};

/// How a rollout has ended without completing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Abort,
    Rollback,
}

/// Keeps the edits of plan `id` if it has completed, and discards them otherwise. Its rollout must have just ended.
pub(super) fn close_undo_log(cluster: &mut Cluster, id: &PlanId) -> Vec<AuditEvent> {
    let state = cluster.plans[id].state();
    if state.is_complete() {
        cluster.undo = UndoLog::default();
        return remove_drained_nodes(cluster, id);
    }
    let ending = if state == PlanState::Aborted { Ending::Abort } else { Ending::Rollback };
    let changes = discard_edits(cluster, ending);
    retire_founded_shards(cluster, id, ending);
    let audit = changes.iter().map(|change| AuditEvent::ChangeDiscarded { change: change.clone() }).collect();
    cluster.record_mut(id).expect("the plan exists").discarded = Arc::new(changes);
    audit
}

/// Takes the shards that plan `id` has added out of service, with the nodes that other plans have given them since. A
/// later request would otherwise fill them. An abort keeps those that have slots.
fn retire_founded_shards(cluster: &mut Cluster, id: &PlanId, ending: Ending) {
    let record = Arc::clone(&cluster.plans[id]);
    for id in record.list_founded_shards() {
        let Some(shard) = cluster.shards.get(id).map(|shard| shard.value.clone()) else { continue };
        let has_slots = cluster.table.count_of(id) > 0;
        let has_other_active_shard =
            cluster.shards.values().any(|other| other.value.id != *id && other.value.state == ShardState::Active);
        if has_slots && (ending == Ending::Abort || !has_other_active_shard) {
            continue;
        }
        for node in shard.replicas.iter().chain([&shard.primary]) {
            if !cluster.is_lost(node) {
                nodes::set_node_state(cluster, node, NodeState::Draining);
            }
            if ending == Ending::Rollback && !has_slots && !cluster.needs_plan_to_remove(node) {
                // The removal is refused if a replica stays. The primary then stays too, as draining.
                _ = nodes::remove(cluster, node, None, &mut ChangeLog::default());
            }
        }
    }
}

/// Removes the nodes that leave with the success of plan `id`, without an action of their own.
fn remove_drained_nodes(cluster: &mut Cluster, id: &PlanId) -> Vec<AuditEvent> {
    let mut log = ChangeLog::default();
    let mut leaving = cluster.plans[id].plan.intent.remove.clone();
    // Replicas must go before their primaries, and a failover can have swapped the roles since the plan was made.
    leaving.sort_by_key(|node| cluster.is_primary(node));
    let mut staying = Vec::new();
    for node in leaving {
        // The removal is refused if slots or replicas still depend on the node.
        if nodes::remove(cluster, &node, None, &mut log).is_err() {
            staying.push(node);
        }
    }
    // The user must learn that a node has stayed, unless a follow-up plan will remove it.
    if let Some(node) = staying.iter().find_map(|node| cluster.nodes.get(node))
        && cluster.plans[id].follow_up().is_none()
    {
        let message = format!("{} stays, because its shard has come to depend on it; drain it again", node.value);
        cluster.record_mut(id).expect("the plan exists").shortfalls.push(ShortfallCode::Drift.with(message));
    }
    log.audit
}

/// Undoes the edits that need not be kept, and returns them.
fn discard_edits(cluster: &mut Cluster, ending: Ending) -> Vec<Edit> {
    let edits = cluster.list_edits();
    cluster.undo = UndoLog::default();
    let counts = cluster.table.shards().iter().zip(cluster.table.counts());
    let owners: BTreeSet<&ShardId> = counts.filter(|(_, count)| *count > 0).map(|(shard, _)| shard).collect();
    let unfinished_replacements = list_unfinished_replacements(cluster, &edits);
    let mut discarded = Vec::new();
    for edit in edits {
        if unfinished_replacements.contains(&edit) || !must_keep(cluster, &edit, &owners, ending) {
            discarded.push(edit);
        }
    }
    // The additions are listed first, and must be undone last. That marks their nodes as draining, which undoing
    // another edit could overwrite.
    for edit in discarded.iter().rev() {
        undo(cluster, edit);
    }
    match ending {
        Ending::Rollback => remove_added_nodes(cluster, &discarded),
        // The other added nodes stay as draining, so that a later plan need not join them again.
        Ending::Abort => remove_added_nodes(cluster, &unfinished_replacements),
    }
    discarded
}

/// Returns the edits of each unfinished replacement of a replica. These are always undone, also after an abort.
///
/// Suppose that the replica at 10.0.0.5:6379 has restarted with a new node ID. The plan marks the old node as lost, and
/// gives its address to a new node. The rollout ends before the new node has joined. If the old node stayed lost and
/// without an address, nothing would watch 10.0.0.5:6379, or report the server there.
fn list_unfinished_replacements(cluster: &Cluster, edits: &[Edit]) -> Vec<Edit> {
    let mut unfinished = Vec::new();
    for edit in edits {
        let Edit::AddNode { node, address, .. } = edit else { continue };
        // This finds the node that has given up the address, and is now stored under a placeholder.
        let Some(replaced) = cluster.find_replaced_at(address) else { continue };
        if cluster.has_joined(node) || cluster.is_primary(replaced) {
            continue;
        }
        unfinished.push(edit.clone());
        unfinished.extend(find_state_edit(edits, replaced).cloned());
    }
    unfinished
}

fn find_state_edit<'a>(edits: &'a [Edit], id: &NodeId) -> Option<&'a Edit> {
    edits.iter().find(|edit| matches!(edit, Edit::SetState { node, .. } if node == id))
}

/// Whether undoing `edit` would drop a copy of data, or contradict the completed actions of an aborted rollout.
/// `owners` holds the shards that own at least one slot.
fn must_keep(cluster: &Cluster, edit: &Edit, owners: &BTreeSet<&ShardId>, ending: Ending) -> bool {
    match edit {
        Edit::AddNode { node, shard, .. } => {
            let holds_copy = owners.contains(shard) && cluster.has_joined(node);
            let is_cache_replica =
                !cluster.driver.capabilities().moves_data && cluster.shards[shard].value.primary != *node;
            match ending {
                Ending::Abort => holds_copy,
                // A new replica of a cache would otherwise remain although its plan was reverted.
                Ending::Rollback => holds_copy && !is_cache_replica,
            }
        }
        Edit::SetState { node, to, .. } => {
            ending == Ending::Abort && has_state_taken_effect(cluster, node, *to, owners)
        }
        Edit::SetShard { .. } => false,
        // The undo log does not record these, so they are always final.
        Edit::SetZone { .. } | Edit::SetAddress { .. } | Edit::RemoveNode { .. } => true,
    }
}

/// Whether an aborted rollout has come far enough for `node` to keep its new `state`.
fn has_state_taken_effect(cluster: &Cluster, node: &NodeId, state: NodeState, owners: &BTreeSet<&ShardId>) -> bool {
    let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
    let has_slots = owners.contains(&shard.id);
    let is_served_by_others = shard.state == ShardState::Active && shard.primary != *node;
    match state {
        // The node has returned to service.
        NodeState::Active => has_slots && cluster.has_joined(node),
        // The drain is complete.
        NodeState::Draining => is_served_by_others || !has_slots,
        // An abort does not take back the declaration that a node is dead.
        NodeState::Lost => true,
    }
}

/// Restores what one edit has replaced. An added node is only taken out of service here. `remove_added_nodes` removes
/// it afterwards if it can.
fn undo(cluster: &mut Cluster, edit: &Edit) {
    match edit {
        Edit::AddNode { node, .. } if cluster.nodes[node].value.state == NodeState::Lost => {}
        Edit::AddNode { node, .. } => nodes::set_node_state(cluster, node, NodeState::Draining),
        Edit::SetState { node, from, .. } => nodes::set_node_state(cluster, node, *from),
        Edit::SetShard { shard, from, .. } => {
            let value = Shard {
                weight: from.weight,
                min_slots: from.min_slots,
                max_slots: from.max_slots,
                // Slots may have moved since, and a shard can pin only those that it owns.
                pinned: cluster.owned_slots(shard, &from.pinned),
                ..cluster.shards[shard].value.clone()
            };
            cluster.shards.set(value);
        }
        Edit::SetZone { .. } | Edit::SetAddress { .. } | Edit::RemoveNode { .. } => {}
    }
}

/// Removes the added nodes, replicas first. An added node that is now the primary of a pre-existing replica is kept in
/// the draining state.
fn remove_added_nodes(cluster: &mut Cluster, edits: &[Edit]) {
    let mut replicas = BTreeSet::new();
    let mut primaries = BTreeSet::new();
    for edit in edits {
        let Edit::AddNode { node, shard, .. } = edit else { continue };
        if cluster.shards[shard].value.primary == *node {
            primaries.insert(node);
        } else {
            replicas.insert(node);
        }
    }
    for id in replicas.into_iter().chain(primaries) {
        // If the rollback had to skip the node's join, the server is still a member of the Redis cluster, and stays.
        if !cluster.needs_plan_to_remove(id) {
            // The removal is refused if slots or replicas depend on the node, which then stays as draining.
            _ = nodes::remove(cluster, id, None, &mut ChangeLog::default());
        }
    }
}
