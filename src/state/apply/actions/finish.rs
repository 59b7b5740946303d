//! Records how actions of a rollout end: they are done or reverted, have failed, or have stopped early.
//!
//! In a cache, slots change their owner when the action begins. The action then stays in flight for the overlap. If it
//! must finish sooner, its overlap goes on without it.

use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, ActionState, Address, Arrival, Cause, CauseCode, NodeId, NodeState, PlanId,
    Rejection, Rollout, SlotSet,
};

use super::begin::check_roles;
use super::{direction_in_flight, is_in, reject, resolve, set_progress, unchanged, with_merged};
use crate::state::apply::action_outcomes::{Direction, apply_failure, apply_stop, apply_success};
use crate::state::apply::active::{active_rollout, active_rollout_mut, end_when_idle};
use crate::state::apply::{Context, Outcome, TEXT_MAX_BYTES, nodes};
use crate::state::{ActionBatch, AuditEvent, Cluster, Overlap};

/// Marks actions in flight, and those that were merged into them, as done or reverted. `arrivals` says how many keys
/// each move has delivered, so that any later leader can detect their loss.
///
/// A mover passes `undone` as `Some(true)` if it has reverted the actions, and `Some(false)` if it has executed them.
/// The executor passes `None`, which accepts either.
pub(in crate::state::apply) fn finish(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    ids: &[ActionId],
    undone: Option<bool>,
    arrivals: &[(ActionId, Arrival)],
) -> Result<Outcome, Rejection> {
    let (actions, rollout) = resolve(cluster, context, id, &with_merged(cluster, id, ids), "finish")?;
    for action in &actions {
        check_reported_direction(rollout, action.id, undone)?;
    }
    let already_finished = [ActionState::Done, ActionState::Reverted];
    let pending: Vec<_> = actions.iter().filter(|action| !is_in(rollout, action.id, &already_finished)).collect();
    if pending.is_empty() {
        return Ok(unchanged(id));
    }
    let rollout = active_rollout(cluster, id, "finish")?;
    let mut steps = Vec::new();
    for action in pending {
        steps.push((action, direction_in_flight(rollout, action.id)?));
    }

    // The events come first, because a removed node has no address once its action is complete.
    let mut audit = Vec::new();
    for direction in [Direction::Forward, Direction::Reverse] {
        let batch: Vec<_> = steps.iter().filter(|(_, own)| *own == direction).map(|(action, _)| *action).collect();
        if !batch.is_empty() {
            audit.push(AuditEvent::ActionsFinished(ActionBatch::new(&batch, direction == Direction::Reverse)));
        }
    }
    for (action, direction) in &steps {
        audit.extend(membership_event(cluster, action, *direction));
    }

    for (action, direction) in steps {
        // An abort or a rollback does not wait for the overlap of a cache move, so the overlap must outlast the action.
        if active_rollout(cluster, id, "finish")?.finishes_early(action.id) {
            keep_overlap(cluster, context, id, action)?;
        }
        complete(cluster, context, id, action, direction)?;
        record_arrival(active_rollout_mut(cluster, id)?, action, arrivals);
    }
    Ok(end_when_idle(cluster, context, id, audit))
}

/// Checks `undone`, which says whether the caller has reverted the action or executed it, against the action's state.
/// Otherwise a delayed report of the execution could mark the revert as finished, or vice versa.
fn check_reported_direction(rollout: &Rollout, action: ActionId, undone: Option<bool>) -> Result<(), Rejection> {
    use ActionState as S;
    let reason = match (undone, rollout.state_of(action)) {
        (Some(false), Some(S::Reverting)) => "reported as completed, but it is already being reverted",
        (Some(false), Some(S::Reverted)) => "reported as completed, but it was already reverted",
        (Some(true), Some(S::Begun)) => "reported as reverted, but it is still being executed",
        (Some(true), Some(S::Done)) => "reported as reverted, but no revert was started",
        _ => return Ok(()),
    };
    Err(reject(action, reason.to_owned()))
}

/// Returns the audit event that names the server, if completing the action makes one join or leave.
pub(super) fn membership_event(cluster: &Cluster, action: &Action, direction: Direction) -> Option<AuditEvent> {
    let address = |node| Some(Address::from(&cluster.nodes.get::<NodeId>(node)?.value));
    match (&action.kind, direction) {
        (ActionKind::Join { node, .. }, Direction::Forward) => {
            Some(AuditEvent::NodeJoined { node: node.clone(), address: address(node)? })
        }
        (ActionKind::Join { node, .. }, Direction::Reverse) | (ActionKind::Remove { node }, Direction::Forward) => {
            Some(AuditEvent::NodeLeft { node: node.clone(), address: address(node)? })
        }
        _ => None,
    }
}

/// Lets the overlap of a cache move continue although its action is about to finish. Finishing removes the slots from
/// `Cluster::moving`, and clients would then stop looking for values on the previous owner.
fn keep_overlap(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId, action: &Action) -> Result<(), Rejection> {
    let rollout = active_rollout(cluster, id, "finish")?;
    let until = rollout.actions[&action.id].since.plus_ms(cluster.plans[id].plan.limits.overlap_ms);
    let is_needed = until > context.now || rollout.awaits_values(action);
    if !cluster.driver.capabilities().moves_data && is_needed {
        let moves = cluster.moving.iter().filter(|moving| action.kind.ranges().contains(&moving.range));
        cluster.ownership.overlaps.extend(moves.map(|moving| Overlap { moving: moving.clone(), until }));
    }
    Ok(())
}

/// Marks an in-flight action as done or reverted and applies its result.
pub(super) fn complete(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: &Action,
    direction: Direction,
) -> Result<(), Rejection> {
    // If the action moves a replica to another shard, `came_from` is its former shard. The forward run records that,
    // and the revert uses it.
    let came_from = active_rollout(cluster, id, "finish")?.actions[&action.id].came_from.clone();
    if let (ActionKind::Remove { node }, Direction::Forward) = (&action.kind, direction) {
        nodes::remove_departed(cluster, node)?;
    }
    let came_from = apply_success(cluster, action, direction, came_from.as_ref());
    set_progress(cluster, context, id, action.id, direction.finished_state(), |progress| {
        progress.came_from = came_from;
        progress.moved = SlotSet::new();
        progress.error = None;
    })
}

/// Records the keys that have arrived in the slots of `part`, which have just changed their owner.
fn record_arrival(rollout: &mut Rollout, part: &Action, arrivals: &[(ActionId, Arrival)]) {
    let arrival = arrivals.iter().find(|(id, _)| *id == part.id).map(|(_, arrival)| arrival);
    if let (Some(arrival), ActionKind::MoveSlots { .. }) = (arrival, &part.kind) {
        let counts = arrival.keys.iter().map(|(_, keys)| *keys);
        rollout.arrived_keys = counts.fold(rollout.arrived_keys, u64::saturating_add);
    }
    // The leader compares this evidence with the servers to detect lost keys.
    rollout.evidence.add_arrival(part, arrival);
}

/// Finishes the actions in flight, to make way for urgent work. Does nothing if the driver moves data. With the other
/// drivers, the slots have their new owners already, and their overlaps continue.
pub(in crate::state::apply) fn finish_early(
    cluster: &mut Cluster,
    context: &Context<'_>,
) -> Result<Outcome, Rejection> {
    let Some(record) = cluster.active_plan().cloned() else { return Ok(Outcome::default()) };
    let id = &record.plan.id;
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    let in_flight: Vec<ActionId> = rollout.in_flight().collect();
    if in_flight.is_empty() || cluster.driver.capabilities().moves_data {
        return Ok(Outcome::default());
    }
    for action in in_flight.iter().filter_map(|action| record.plan.body.action(*action)) {
        // `finishes_early` is true for the moves that an abort or a rollback cuts short. `finish` keeps their overlap
        // itself, and it must not be stored twice.
        if !rollout.finishes_early(action.id) {
            keep_overlap(cluster, context, id, action)?;
        }
    }
    // The rollout must not end before its overlaps do. Its end removes the drained nodes, which clients still read.
    active_rollout_mut(cluster, id)?.overlap_ends_at = record.find_overlap_end();
    finish(cluster, context, id, &in_flight, None, &[])
}

/// Completes the actions for slots that no node serves: assignments, and promotions that replace a lost primary. It
/// runs at the start of a rollout whose driver moves no data. These actions ignore limits and time windows, because a
/// delay would only prolong the outage.
pub(in crate::state::apply) fn restore_service(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
) -> Result<Option<AuditEvent>, Rejection> {
    let plan = Arc::clone(&cluster.plans[id].plan);
    let is_urgent = |action: &&Action| match &action.kind {
        ActionKind::AssignSlots { .. } => true,
        ActionKind::Promote { shard, from, to } => {
            cluster.nodes[from].value.state == NodeState::Lost
                && cluster.has_joined(to)
                && cluster.shards[shard].value.replicas.contains(to)
        }
        _ => false,
    };
    let urgent: Vec<_> = plan.body.actions.iter().filter(is_urgent).collect();
    for action in &urgent {
        finish_at_once(cluster, context, id, action)?;
    }
    Ok((!urgent.is_empty()).then(|| AuditEvent::ActionsFinished(ActionBatch::new(&urgent, false))))
}

/// Completes all actions that have not begun, in the order of the plan. The driver must run its plans at once.
pub(in crate::state::apply) fn finish_pending(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
) -> Result<Vec<AuditEvent>, Rejection> {
    let plan = Arc::clone(&cluster.plans[id].plan);
    let rollout = active_rollout(cluster, id, "finish")?;
    let pending: Vec<_> = plan.body.actions.iter().filter(|action| rollout.is_pending(action.id)).collect();
    if pending.is_empty() {
        return Ok(Vec::new());
    }
    let mut audit = vec![AuditEvent::ActionsFinished(ActionBatch::new(&pending, false))];
    for action in pending {
        check_roles(cluster, id, action, Direction::Forward)?;
        audit.extend(membership_event(cluster, action, Direction::Forward));
        finish_at_once(cluster, context, id, action)?;
    }
    Ok(audit)
}

/// Applies an action that has not begun and needs no command, and marks it as done.
fn finish_at_once(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId, action: &Action) -> Result<(), Rejection> {
    let came_from = apply_success(cluster, action, Direction::Forward, None);
    set_progress(cluster, context, id, action.id, ActionState::Done, |progress| {
        progress.attempts = 1;
        progress.by = Some(context.by.principal.id());
        progress.came_from = came_from;
    })
}

/// Records the failure of an action in flight, and of those that were merged into it.
pub(in crate::state::apply) fn fail(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: ActionId,
    error: &Cause,
) -> Result<Outcome, Rejection> {
    let (actions, _) = resolve(cluster, context, id, &with_merged(cluster, id, &[action]), "fail")?;
    let mut events = Vec::new();
    for action in &actions {
        events.push(fail_one(cluster, context, id, action, error)?);
    }
    Ok(end_when_idle(cluster, context, id, events))
}

fn fail_one(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: &Action,
    error: &Cause,
) -> Result<AuditEvent, Rejection> {
    let rollout = active_rollout(cluster, id, "fail")?;
    let direction = direction_in_flight(rollout, action.id)?;
    let state = match direction {
        Direction::Forward => ActionState::Failed,
        // After a failed revert, the action is as it was before: done, or stopped with some of its slots moved.
        Direction::Reverse if rollout.actions[&action.id].moved.is_empty() => ActionState::Done,
        Direction::Reverse => ActionState::Stopped,
    };
    let is_left_to_repair = error.code == CauseCode::ActionIncomplete && !rollout.is_aborting();
    if is_left_to_repair {
        // This entry says which keys the Redis target has taken. The repair returns those keys to the source, and the
        // leader's next check for lost keys would then miss them on the target.
        active_rollout_mut(cluster, id)?.evidence.claims.remove(&action.id);
    }
    apply_failure(cluster, action, direction);
    let error = error.truncated(TEXT_MAX_BYTES).for_action(action.id);
    set_progress(cluster, context, id, action.id, state, |progress| progress.error = Some(error.clone()))?;
    Ok(AuditEvent::ActionFailed {
        action: action.id,
        slots: action.kind.touched(),
        reverting: direction == Direction::Reverse,
        error,
    })
}

/// Ends the move `job`, and those that were merged into it, before all slots have moved. All their slots except
/// `unmoved` change their owner. `arrivals` is as in `finish`.
///
/// A move in a Redis Cluster stops early, for example, for a pause. If a move of the slots 0-99 stops after slot 39,
/// the slots 0-39 get their new owner and the action is `Stopped`. A resume then moves 40-99, and a rollback returns
/// 0-39.
pub(in crate::state::apply) fn stop(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    job: ActionId,
    unmoved: &SlotSet,
    arrivals: &[(ActionId, Arrival)],
) -> Result<Outcome, Rejection> {
    let (parts, _) = resolve(cluster, context, id, &with_merged(cluster, id, &[job]), "stop")?;
    for part in &parts {
        let is_redis_cluster = cluster.driver.capabilities().observes_nodes;
        if is_redis_cluster && let ActionKind::Join { replica_of: Some(_), .. } = &part.kind {
            stop_join(cluster, context, id, part)?;
            continue;
        }
        if !is_redis_cluster || !matches!(part.kind, ActionKind::MoveSlots { .. }) {
            return Err(reject(part.id, "only a move between two servers can stop part of the way".to_owned()));
        }
        let direction = direction_in_flight(active_rollout(cluster, id, "stop")?, part.id)?;
        let arrived = part.filter_slots(|slot| !unmoved.contains(slot));
        apply_stop(cluster, part, &arrived, direction);
        record_arrival(active_rollout_mut(cluster, id)?, &arrived, arrivals);
        set_state_from_owners(cluster, context, id, part.id, direction)?;
    }
    let event = AuditEvent::ActionStopped { action: job, unmoved_slots: unmoved.len() };
    Ok(end_when_idle(cluster, context, id, vec![event]))
}

/// Records that a replica is a member, and has yet to finish its first copy. The action runs again to wait for that.
fn stop_join(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId, join: &Action) -> Result<(), Rejection> {
    if direction_in_flight(active_rollout(cluster, id, "stop")?, join.id)? == Direction::Reverse {
        return Err(reject(join.id, "the rollback of a join cannot stop part of the way".to_owned()));
    }
    apply_success(cluster, join, Direction::Forward, None);
    set_progress(cluster, context, id, join.id, ActionState::Stopped, |progress| progress.error = None)
}

/// Gives a move that has stopped the state that matches the owners of its slots.
fn set_state_from_owners(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: ActionId,
    direction: Direction,
) -> Result<(), Rejection> {
    let planned = &cluster.plans[id].plan.body.action(action).expect("`resolve` has found the action").kind;
    let slots = planned.ranges().iter().flat_map(|range| range.slots());
    let on_target: SlotSet = slots.filter(|slot| cluster.table.owner(*slot) == planned.target()).collect();
    let (state, moved) = if on_target.len() == planned.slots() {
        (ActionState::Done, SlotSet::new())
    } else if !on_target.is_empty() {
        (ActionState::Stopped, on_target)
    } else if direction == Direction::Reverse {
        (ActionState::Reverted, SlotSet::new())
    } else {
        // Nothing has moved, so the action is pending again.
        active_rollout_mut(cluster, id)?.actions.remove(action);
        return Ok(());
    };
    set_progress(cluster, context, id, action, state, |progress| {
        progress.moved = moved;
        progress.error = None;
    })
}
