//! Finds out what remains of a rollout after urgent work, such as the replacement of a dead node, has interrupted it.
//!
//! Suppose that a plan moves slots from shard A to shards B and C, and that C dies and is given up. The moves to B are
//! still valid, even after a failover of B, because moves name shards and not nodes. The remaining moves to C become
//! obsolete: the rollout skips them, and a follow-up plan does what the user's request still needs. The finished moves
//! to C become obsolete too, so that a rollback leaves them out. No action is ever added or changed, so the approval of
//! the plan covers all that runs.
//!
//! Both entry points simulate the actions on a copy of the cluster:
//!
//! - [`adapt`] marks the obsolete actions. It runs when an interrupted rollout continues, and after a change without a
//!   plan.
//! - [`predict_end`] gives the cluster on which a plan that waits behind the rollout will start.
//!
//! The functions that they call, such as [`can_run`] and [`can_revert`], tell whether a single action is still
//! possible. They treat each node that is not lost as live.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, ActionState, Cause, CauseCode, NodeId, NodeRepair, NodeState, PlanId, PlanVerb,
    Rejection, Rollout, RolloutDirection, ShardId, ShardState, plural,
};

use super::action_outcomes::{Direction, apply_success};
use super::active::active_rollout_mut;
use super::discard::close_undo_log;
use super::{ChangeLog, Context, actions, nodes, rollout};
use crate::state::{AuditEvent, Cluster, Edit, FollowUp, PlanRecord};

/// Brings the active rollout in line with the present cluster.
///
/// Two kinds of action become obsolete: those that have yet to run and no longer can, and those that have run and can
/// no longer be undone. Returns the audit events of a warning if there are any.
///
/// # Errors
/// Fails if an action in flight has become impossible.
pub(super) fn adapt(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Vec<AuditEvent>, Rejection> {
    // `record` and `before` keep the rollout as it is now. The changes below go to a copy of the record in `cluster`.
    let record = Arc::clone(&cluster.plans[id]);
    let before = record.rollout.as_ref().expect("the active plan has a rollout");
    prune_undo_log(cluster, &record);
    forget_replaced_nodes(cluster, id)?;

    let impossible = run_remaining_actions(&mut cluster.clone(), &record);
    let mut obsolete = list_irreversible(cluster, &record);
    obsolete.extend(&impossible);
    if obsolete.is_empty() {
        return Ok(Vec::new());
    }
    // An action that is running on the servers cannot be skipped. This can only happen after a change without a plan,
    // because an interrupted rollout has nothing in flight. The error rejects that change.
    if before.in_flight().any(|action| obsolete.contains(&action)) {
        return Err(cluster.refuse_during(&record));
    }
    for action in &obsolete {
        mark_obsolete(cluster, context, id, *action)?;
    }
    // An action that was already done has only lost its rollback.
    let skips_work = obsolete.iter().any(|action| before.state_of(*action) != Some(ActionState::Done));
    // The leader and a maintenance find out by themselves what their plans have left undone.
    let is_user_request = !record.plan.author.is_system() && !cluster.is_for_maintenance(id);
    if skips_work && is_user_request {
        // Make the leader plan the request again after the rollout. A follow-up that is already set is kept.
        let derivation = Arc::make_mut(&mut cluster.record_mut(id)?.derivation);
        derivation.expectation.get_or_insert_default().follow_up.get_or_insert(FollowUp::Remainder);
    }
    let count = plural(cluster.plans[id].rollout.as_ref().map_or(0, |rollout| rollout.obsolete.len()), "action");
    let message = format!("{count} can no longer run or be rolled back, because urgent work has changed the cluster");
    Ok(rollout::warn(cluster, id, &Cause::new(CauseCode::ActionsObsolete, message))?.audit)
}

/// Makes the rollout skip `action`. It gets the state `Done`, so that the rollout can complete.
fn mark_obsolete(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId, action: ActionId) -> Result<(), Rejection> {
    let was_completed = active_rollout_mut(cluster, id)?.state_of(action) == Some(ActionState::Done);
    actions::set_progress(cluster, context, id, action, ActionState::Done, |progress| progress.error = None)?;
    let rollout = active_rollout_mut(cluster, id)?;
    rollout.obsolete.insert(action, was_completed);
    // Drop the record of the slots that the move's target was taking over. The leader would otherwise keep checking
    // them for lost keys.
    rollout.evidence.claims.remove(&action);
    Ok(())
}

/// Ends the active rollout of a copy of the cluster in the way in which it is heading. An abort leaves the actions as
/// they are, a rollback undoes them, and any other rollout runs the remaining ones.
pub(super) fn predict_end(copy: &mut Cluster, id: &PlanId) {
    let record = Arc::clone(&copy.plans[id]);
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    prune_undo_log(copy, &record);
    match rollout.direction {
        RolloutDirection::Forward => _ = run_remaining_actions(copy, &record),
        RolloutDirection::Rollback => revert_actions(copy, &record),
        RolloutDirection::Abort => {}
    }
    let ending = copy.record_mut(id).expect("the plan exists");
    ending.change_state(PlanVerb::SkipToEnd(rollout.direction), "end").expect("the rollout is unfinished");
    copy.active = None;
    // This keeps or undoes the plan's edits, according to the state that was just set.
    close_undo_log(copy, id);
}

/// Drops the entries of the undo log that urgent work has overwritten, so that a rollback does not undo that work.
///
/// For example, the plan drains an active node, and an urgent plan then marks that node as lost. A rollback must not
/// make it active again.
fn prune_undo_log(cluster: &mut Cluster, record: &PlanRecord) {
    // The nodes that still have the state which the plan has given them.
    let mut unchanged = BTreeSet::new();
    for edit in record.edits.iter() {
        let Edit::SetState { node, from, to } = edit else { continue };
        if cluster.nodes.get(node).is_some_and(|node| node.value.state == *to) {
            unchanged.insert(node.clone());
        } else if let Some(successor) = find_draining_successor(cluster, record, node) {
            // The plan was draining a node that died, and a repair has put a new, draining node in its place. If a
            // rollback calls the drain off, that successor must return to service with the rest of its shard.
            cluster.undo.states.insert(successor.clone(), *from);
            unchanged.insert(successor);
        }
    }
    let Cluster { undo, nodes, shards, .. } = cluster;
    undo.states.retain(|node, _| unchanged.contains(node));
    // `added` has the nodes that the plan has added, and `settings` the former settings of the shards it has changed.
    undo.added.retain(|node, ()| nodes.contains_key(node));
    undo.settings.retain(|shard, _| shards.contains_key(shard));
}

/// Returns the node that a repair has put in the place of `node`, which the plan of `record` drains. The successor has
/// the same address, and another ID.
fn find_draining_successor(cluster: &Cluster, record: &PlanRecord, node: &NodeId) -> Option<NodeId> {
    let planned = record.plan.nodes.values().flatten().find(|member| member.id == *node)?;
    let successor = &cluster.nodes[cluster.find_at(&planned.address)?].value;
    (successor.id != *node && successor.state == NodeState::Draining).then(|| successor.id.clone())
}

/// After the rollout, the leader verifies that the plan's expected nodes are running. This drops the nodes that urgent
/// work has taken out of a shard which is still in service, so that their absence does not fail the request.
fn forget_replaced_nodes(cluster: &mut Cluster, id: &PlanId) -> Result<(), Rejection> {
    let record = &cluster.plans[id];
    // Without an expectation, the leader verifies nothing.
    let Some(expectation) = &record.derivation.expectation else { return Ok(()) };
    let mut kept = expectation.nodes.clone();
    for (shard, members) in &record.plan.nodes {
        for member in members {
            let is_gone = !cluster.nodes.contains_key(&member.id) || cluster.is_lost(&member.id);
            if is_gone && has_live_node(cluster, shard) {
                kept.remove(&member.id);
            }
        }
    }
    if kept != expectation.nodes {
        Arc::make_mut(&mut cluster.record_mut(id)?.derivation).expectation.get_or_insert_default().nodes = kept;
    }
    Ok(())
}

/// Applies the actions that are not done to a copy of the cluster. Returns those that are impossible. The actions are
/// applied in plan order, so that each sees the effects of the earlier ones. Removals come last.
fn run_remaining_actions(copy: &mut Cluster, record: &PlanRecord) -> BTreeSet<ActionId> {
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    let mut impossible = BTreeSet::new();
    let mut removals = Vec::new();
    for action in &record.plan.body.actions {
        if rollout.state_of(action.id) == Some(ActionState::Done) {
            continue;
        }
        if let ActionKind::Remove { node } = &action.kind {
            removals.push((action.id, node));
        } else if can_run(copy, rollout, action) {
            apply_success(copy, action, Direction::Forward, None);
        } else {
            impossible.insert(action.id);
        }
    }
    // Replicas must go before their primaries, and a failover can have swapped the roles since the plan was made.
    removals.sort_by_key(|(_, node)| copy.is_primary(node));
    for (action, node) in removals {
        let before = copy.clone();
        if can_leave(copy, node) && nodes::remove(copy, node, None, &mut ChangeLog::default()).is_ok() {
            // This drops the removed node from the undo log, which may only name nodes that exist.
            copy.record_undo(&before);
        } else {
            impossible.insert(action);
        }
    }
    impossible
}

/// Undoes the actions that are in effect on a copy of the cluster.
fn revert_actions(copy: &mut Cluster, record: &PlanRecord) {
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    let irreversible = list_irreversible(copy, record);
    for action in record.plan.body.actions.iter().rev() {
        let state = rollout.state_of(action.id);
        let is_in_flight = state.is_some_and(ActionState::is_in_flight);
        // The prediction must not change with each attempt to undo an action, or the waiting plans keep going stale.
        let is_reverting = state == Some(ActionState::Reverting) && record.has_rules_of_18();
        // In a cache fleet, slots change their owner as soon as their move begins, so a move in flight is undone too.
        // Any other action is undone only if it has finished.
        let is_in_effect = match action.kind {
            ActionKind::MoveSlots { .. } => rollout.is_revertible(action.id) || is_in_flight,
            _ => rollout.is_revertible(action.id) || is_reverting,
        };
        if is_in_effect && !irreversible.contains(&action.id) && can_revert(copy, record, action) {
            // `came_from` is the shard to which a replica returns, if the action has moved one.
            apply_success(copy, action, Direction::Reverse, rollout.actions[&action.id].came_from.as_ref());
        }
    }
}

/// Returns the begun actions that a rollback must leave out. Either urgent work has given their slots to another shard,
/// or it has changed a node or a shard that their revert needs.
fn list_irreversible(cluster: &Cluster, record: &PlanRecord) -> BTreeSet<ActionId> {
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    // Suppose that the plan has emptied a shard and removed its node. `can_revert` would then fail for each move from
    // that shard, although no urgent work is to blame. Such a rollout cannot be rolled back anyway, so only the owners
    // of its slots are checked.
    let mut actions = record.plan.body.actions.iter();
    let has_removed =
        actions.any(|action| matches!(action.kind, ActionKind::Remove { .. }) && rollout.is_revertible(action.id));
    let mut irreversible = BTreeSet::new();
    for action in &record.plan.body.actions {
        // An action without a state has not begun.
        if rollout.state_of(action.id).is_none() || rollout.is_obsolete(action.id) {
            continue;
        }
        let may_be_reverted = rollout.is_revertible(action.id) && !has_removed;
        let is_effect_gone = !has_expected_owners(cluster, rollout, action);
        if is_effect_gone || (may_be_reverted && !can_revert(cluster, record, action)) {
            irreversible.insert(action.id);
        }
    }
    irreversible
}

/// Returns whether the nodes, shards and slots that `action` names are still as it needs them.
fn can_run(cluster: &Cluster, rollout: &Rollout, action: &Action) -> bool {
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
fn can_revert(cluster: &Cluster, record: &PlanRecord, action: &Action) -> bool {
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
fn has_live_node(cluster: &Cluster, shard: &ShardId) -> bool {
    cluster.shards.get(shard).is_some_and(|shard| shard.value.nodes().any(|node| !cluster.is_lost(node)))
}

/// Returns whether each slot of `action` belongs to the shard with which the rollout has left it.
fn has_expected_owners(cluster: &Cluster, rollout: &Rollout, action: &Action) -> bool {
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
fn can_leave(cluster: &Cluster, node: &NodeId) -> bool {
    let Some(shard) = cluster.shard_of(node).map(|shard| &shard.value) else { return false };
    let keeps_slots = shard.state == ShardState::Draining && cluster.table.count_of(&shard.id) > 0;
    cluster.is_drained(node) && (cluster.is_lost(node) || !keeps_slots)
}
