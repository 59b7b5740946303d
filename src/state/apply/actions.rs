//! Records the progress of *actions*. An action is one step of a plan, such as moving a batch of slots.
//!
//! The leader's executor commits the beginning of an action before it touches a server, and the result afterwards. A
//! new leader may repeat a begin or a finish, so a repetition is accepted and changes nothing. Progress is stored in
//! the *rollout*, which is the execution of one plan.
//!
//! With the `manual` driver, external programs called *movers* do the executor's work. A mover *claims* an action by
//! beginning it. Each claim gets a higher *fencing number*, with which the data nodes can refuse an earlier mover.
//!
//! ```text
//! pending ── begin ──► Begun ── finish ──► Done ── begin ──► Reverting ── finish ──► Reverted
//! ```
//!
//! The second half happens only in a rollback. An action is *in flight* while it is `Begun` or `Reverting`. It can then
//! also fail, or stop with only some of its slots moved. `effect` applies each step to the slot table and the shards.
//!
//! A cache differs in two ways. Its slots change their owner when the action begins. During the *overlap* that follows,
//! clients that miss on the new owner also try the previous one, while the leader moves the remaining values.
//!
//! The capability `observes_nodes` is true only for the driver `redis`, `moves_data` for `redis` and `manual`,
//! `external_movers` for `manual`, and `caches_values` for `cache`.
//!
//! A *job* is one driver call. Several moves can be *merged* into one job, which has the ID of the first. A rollout's
//! *cause* is the message that tells operators why it waits. Most handlers end with `end_when_idle`, which completes a
//! pause, an abort or a rollback if its last action has just ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, ActionProgress, ActionState, Address, Arrival, Cause, CauseCode, Epoch, NodeId,
    NodeState, PlanId, Rejection, Role, Rollout, RolloutState, ShardId, SlotSet, ValueHandling, Version, opens_at,
    plural,
};

use super::active::{active_rollout, active_rollout_mut, end_when_idle};
use super::effect::{Direction, apply_failure, apply_start, apply_stop, apply_success};
use super::roles::{find_blocker, is_overtaken};
use super::staleness::invalid_plan_state;
use super::{Context, Outcome, TEXT_MAX_BYTES, nodes};
use crate::state::{ActionBatch, AuditEvent, Cluster, Overlap};

const MINUTE_MS: u64 = 60_000;

/// Starts several slot moves between the same two shards as one job, which the driver transfers together. Rejects moves
/// that have already started, so that a job in flight never gains or loses slots.
pub(super) fn begin_merged(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    ids: &[ActionId],
) -> Result<Outcome, Rejection> {
    let (actions, rollout) = resolve(cluster, context, id, ids, "begin")?;
    let first = &actions[0];
    let can_merge = |action: &Action| {
        matches!(action.kind, ActionKind::MoveSlots { .. })
            && (action.kind.source(), action.kind.target()) == (first.kind.source(), first.kind.target())
            && rollout.is_queued(action.id)
    };
    if !cluster.driver.capabilities().observes_nodes || !actions.iter().all(can_merge) {
        return Err(Rejection::invalid("actions", &"only pending moves between the same two servers can be merged"));
    }
    begin(cluster, context, id, ids, Some(first.id))
}

/// Starts the actions `ids`. If `job` names one of them, the others are merged into that action: they finish or fail
/// with it, and the group counts once against the concurrency limits.
pub(super) fn begin(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    ids: &[ActionId],
    job: Option<ActionId>,
) -> Result<Outcome, Rejection> {
    let (actions, rollout) = resolve(cluster, context, id, ids, "begin")?;
    // A rollout that was restored from a backup accepts no starts until it is resumed. This includes repeated starts,
    // because an action recorded as in flight may have finished after the backup was taken.
    if rollout.restored {
        return Err(reject(actions[0].id, "the rollout was restored and not resumed".to_owned()));
    }
    let has_movers = cluster.driver.capabilities().external_movers;
    // The executor may repeat any start after a leader change. For a mover, each start is a new claim.
    let already_started: &[ActionState] = if has_movers {
        &[]
    } else if rollout.state == RolloutState::RollingBack {
        &[ActionState::Reverting, ActionState::Reverted]
    } else {
        &[ActionState::Begun, ActionState::Done]
    };
    let pending: Vec<_> = actions.iter().filter(|action| !is_in(rollout, action.id, already_started)).collect();
    if pending.is_empty() {
        return Ok(unchanged(id));
    }
    let direction = check_may_begin(cluster, context, id, &pending)?;

    let overlap_ms = cluster.plans[id].plan.limits.overlap_ms;
    let mut in_flight = InFlightCounts::of(cluster, id);
    // The fencing number of a claim is the topology version after this command. A new claim always raises the epoch.
    let fence = has_movers.then(|| Version { epoch: Epoch(cluster.epoch.0 + 1), ..cluster.version() });
    if has_movers {
        // A claim shows that the rollout goes on. Only the error of an interrupted attempt stays visible.
        active_rollout_mut(cluster, id)?.cause.take_if(|cause| cause.code != CauseCode::ActionWaiting);
    }
    let mut completed = 0;
    let mut audit = Vec::new();
    for action in &pending {
        // With the `manual` driver, a failover can already have done what the action was to do. It then finishes at
        // once.
        if is_overtaken(cluster, &action.kind, direction) {
            set_progress(cluster, context, id, action.id, direction.finished_state(), |progress| {
                progress.error = None;
            })?;
            active_rollout_mut(cluster, id)?.cause.take_if(|cause| cause.action == Some(action.id));
            completed += 1;
            continue;
        }
        // Blockers are checked inside the loop, because the earlier actions of this batch can add or remove them.
        let record = &cluster.plans[id];
        let rollout = record.rollout.as_ref().expect("`resolve` checked that the plan has a rollout");
        // A *blocker* is a node that has another role than the action needs, or has not joined.
        if let Some(reason) = find_blocker(cluster, &record.plan.body, rollout, action, direction) {
            return Err(reject(action.id, reason));
        }
        let merged_into = job.filter(|job| *job != action.id);
        if merged_into.is_none() {
            in_flight.admit(action, direction)?;
        }
        // With `cache` and `none`, an action that has no overlap to wait for is complete as soon as it has begun.
        let is_immediate = apply_start(cluster, action, direction, overlap_ms);
        set_progress(cluster, context, id, action.id, direction.in_flight_state(), |progress| {
            if direction == Direction::Forward {
                progress.attempts += 1;
            }
            progress.by = Some(context.by.principal.id());
            progress.merged_into = merged_into;
            progress.fence = fence;
        })?;
        if is_immediate {
            audit.extend(membership_event(cluster, action, direction));
            complete(cluster, context, id, action, direction)?;
            in_flight.release(action, direction);
            completed += 1;
        } else {
            mark_values_unmoved(cluster, id, action)?;
        }
    }

    let batch = ActionBatch::new(&pending, direction == Direction::Reverse);
    let event =
        if completed == pending.len() { AuditEvent::ActionsFinished(batch) } else { AuditEvent::ActionsStarted(batch) };
    audit.insert(0, event);
    Ok(end_when_idle(cluster, context, id, audit))
}

/// Checks that the rollout may begin the `pending` actions now, and returns the direction in which they run.
fn check_may_begin(
    cluster: &Cluster,
    context: &Context<'_>,
    id: &PlanId,
    pending: &[&Action],
) -> Result<Direction, Rejection> {
    let rollout = active_rollout(cluster, id, "begin")?;
    let first = pending[0].id;
    let direction = match rollout.state {
        RolloutState::Running => Direction::Forward,
        RolloutState::RollingBack => Direction::Reverse,
        state => return Err(reject(first, format!("the rollout is {}", state.as_str()))),
    };
    // An urgent plan has set this rollout aside, or is waiting for its actions in flight to end.
    if cluster.is_interrupted(id) || cluster.must_yield() {
        return Err(reject(first, "the rollout yields to urgent work".to_owned()));
    }
    for action in pending {
        check_startable(rollout, action.id, direction)?;
    }
    // Rollbacks ignore the plan's time windows. `opens_at` returns the next opening if all of them are closed.
    if direction == Direction::Forward
        && let Some(opens) = opens_at(cluster.plans[id].windows(), context.now)
    {
        let minutes = usize::try_from(opens.since_ms(context.now).div_ceil(MINUTE_MS)).expect("a week at most");
        let reason = format!("outside of the plan's time windows; they open in {}", plural(minutes, "minute"));
        return Err(reject(first, reason));
    }
    Ok(direction)
}

/// Notes that the leader must copy the cached values of a move that has just begun to their new owner. Does nothing
/// unless the cluster is a cache whose settings allow that.
fn mark_values_unmoved(cluster: &mut Cluster, id: &PlanId, action: &Action) -> Result<(), Rejection> {
    let overlap_ms = cluster.plans[id].plan.limits.overlap_ms;
    let handling = ValueHandling::of(cluster.policy.plain_keys, cluster.policy.health.probe, overlap_ms);
    if cluster.driver.capabilities().caches_values && handling == ValueHandling::Moved {
        let unmoved = &mut active_rollout_mut(cluster, id)?.unmoved_values;
        for range in action.kind.ranges() {
            unmoved.insert_range(*range);
        }
    }
    Ok(())
}

/// Checks that the state of one action allows it to begin in `direction`.
fn check_startable(rollout: &Rollout, action: ActionId, direction: Direction) -> Result<(), Rejection> {
    use ActionState as S;
    let reason = match (direction, rollout.state_of(action)) {
        (Direction::Forward, None | Some(S::Failed | S::Stopped)) => return Ok(()),
        (Direction::Reverse, _) if rollout.is_revertible(action) => return Ok(()),
        (Direction::Forward, Some(S::Begun)) | (Direction::Reverse, Some(S::Reverting)) => "already claimed",
        (Direction::Reverse, Some(S::Begun)) => "still in flight; finish it before reverting it",
        (Direction::Reverse, Some(S::Reverted)) => "already reverted",
        (Direction::Reverse, _) => "never completed, so there is nothing to revert",
        (Direction::Forward, Some(S::Done)) => "already completed",
        (Direction::Forward, _) => "currently being reverted",
    };
    Err(reject(action, reason.to_owned()))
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

/// Finishes the actions in flight, to make way for urgent work. Does nothing if the driver moves data. With the other
/// drivers, the slots have their new owners already, and their overlaps continue.
pub(super) fn finish_early(cluster: &mut Cluster, context: &Context<'_>) -> Result<Outcome, Rejection> {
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

/// Marks actions in flight, and those that were merged into them, as done or reverted. `arrivals` says how many keys
/// each move has delivered, so that any later leader can detect their loss.
///
/// A mover passes `undone` as `Some(true)` if it has reverted the actions, and `Some(false)` if it has executed them.
/// The executor passes `None`, which accepts either.
pub(super) fn finish(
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

/// Returns the direction in which an action is running. Fails if it is not in flight.
fn direction_in_flight(rollout: &Rollout, action: ActionId) -> Result<Direction, Rejection> {
    match rollout.state_of(action) {
        Some(ActionState::Begun) => Ok(Direction::Forward),
        Some(ActionState::Reverting) => Ok(Direction::Reverse),
        _ => Err(reject(action, "not in flight".to_owned())),
    }
}

/// Records the keys that have arrived in the slots of `part`, which have just changed their owner.
fn record_arrival(rollout: &mut Rollout, part: &Action, arrivals: &[(ActionId, Arrival)]) {
    let arrival = arrivals.iter().find(|(id, _)| *id == part.id).map(|(_, arrival)| arrival);
    if let (Some(arrival), ActionKind::MoveSlots { .. }) = (arrival, &part.kind) {
        let counts = arrival.keys.iter().map(|(_, keys)| *keys);
        rollout.arrived_keys = counts.fold(rollout.arrived_keys, u64::saturating_add);
    }
    // The *evidence* is what the leader compares with the servers to detect lost keys.
    rollout.evidence.add_arrival(part, arrival);
}

/// Ends the move `job`, and those that were merged into it, before all slots have moved. All their slots except
/// `unmoved` change their owner. `arrivals` is as in `finish`.
pub(super) fn stop(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    job: ActionId,
    unmoved: &SlotSet,
    arrivals: &[(ActionId, Arrival)],
) -> Result<Outcome, Rejection> {
    let (parts, _) = resolve(cluster, context, id, &with_merged(cluster, id, &[job]), "stop")?;
    for part in &parts {
        if !cluster.driver.capabilities().observes_nodes || !matches!(part.kind, ActionKind::MoveSlots { .. }) {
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

/// Returns the audit event that names the server, if completing the action makes one join or leave.
fn membership_event(cluster: &Cluster, action: &Action, direction: Direction) -> Option<AuditEvent> {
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

/// Records the failure of an action in flight, and of those that were merged into it.
pub(super) fn fail(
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
    // The move is given up half done, so that an urgent repair can run. Its entry in `evidence.claims`, which is
    // unrelated to the claims of movers, says which keys the Redis target has taken. The repair returns those keys to
    // the source. The leader's next check for lost keys would then miss them on the target, so the entry is dropped.
    if error.code == CauseCode::ActionIncomplete && rollout.state != RolloutState::Aborting {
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

/// Returns `ids` together with the actions that were merged into them.
fn with_merged(cluster: &Cluster, id: &PlanId, ids: &[ActionId]) -> Vec<ActionId> {
    let rollout = cluster.plans.get(id).and_then(|record| record.rollout.as_ref());
    rollout.map_or_else(|| ids.to_vec(), |rollout| rollout.with_merged(ids))
}

/// Completes the actions for slots that no node serves: assignments, and promotions that replace a lost primary. It
/// runs at the start of a rollout whose driver moves no data. These actions ignore limits and time windows, because a
/// delay would only prolong the outage.
pub(super) fn restore_service(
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
        apply_success(cluster, action, Direction::Forward, None);
        set_progress(cluster, context, id, action.id, ActionState::Done, |progress| {
            progress.attempts = 1;
            progress.by = Some(context.by.principal.id());
        })?;
    }
    Ok((!urgent.is_empty()).then(|| AuditEvent::ActionsFinished(ActionBatch::new(&urgent, false))))
}

/// Looks up the actions and their rollout, which may have ended, and checks that the caller may operate on them. Of a
/// move that has stopped earlier, returns only the [active part](Rollout::active_part).
///
/// `verb` names the operation in error messages. The value `begin` also turns on the check for other callers below.
pub(super) fn resolve<'a>(
    cluster: &'a Cluster,
    context: &Context<'_>,
    id: &PlanId,
    ids: &[ActionId],
    verb: &str,
) -> Result<(Vec<Action>, &'a Rollout), Rejection> {
    let record = cluster.record(id)?;
    if context.by.role == Role::Mover && !cluster.driver.capabilities().external_movers {
        let action = format!("{verb} actions of the driver {}", cluster.driver.as_str());
        return Err(Rejection::Forbidden { role: context.by.role.to_string(), action });
    }
    let rollout = record.rollout.as_ref().ok_or_else(|| invalid_plan_state(id, record.state, verb))?;
    let unique: BTreeSet<_> = ids.iter().collect();
    if ids.is_empty() || unique.len() != ids.len() {
        return Err(Rejection::invalid("actions", &"must be a non-empty list without duplicates"));
    }
    // Reject a start if another caller already has the action in flight, because the data would be moved twice. A mover
    // (an external program that moves data) may finish or fail only its own actions. An admin may finish or fail an
    // action that a mover abandoned.
    if verb == "begin" || context.by.role == Role::Mover {
        for id in ids {
            if let Some(progress) = rollout.actions.get(id)
                && progress.state.is_in_flight()
                && let Some(other) = &progress.by
                && *other != context.by.principal.id()
            {
                return Err(reject(*id, format!("already started by {other}")));
            }
        }
    }
    let mut actions = Vec::new();
    for id in ids {
        let action = record.plan.body.action(*id).ok_or_else(|| Rejection::not_found("action", id))?;
        actions.push(rollout.active_part(action).into_owned());
    }
    Ok((actions, rollout))
}

/// Marks an in-flight action as done or reverted and applies its result.
fn complete(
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

/// Sets an action's state and applies `change` to its progress.
pub(super) fn set_progress(
    cluster: &mut Cluster,
    context: &Context<'_>,
    plan: &PlanId,
    action: ActionId,
    state: ActionState,
    change: impl FnOnce(&mut ActionProgress),
) -> Result<(), Rejection> {
    let actions = &mut active_rollout_mut(cluster, plan)?.actions;
    let mut progress = actions.get(&action).cloned().unwrap_or_else(|| new_progress(context));
    // These two fields apply only while the action is in flight. `begin` sets them again in `change`.
    progress.merged_into = None;
    progress.fence = None;
    change(&mut progress);
    progress.state = state;
    progress.since = context.now;
    actions.insert(action, progress);
    Ok(())
}

/// Number of in-flight actions per source and target shard.
struct InFlightCounts {
    leaving: BTreeMap<ShardId, u32>,
    entering: BTreeMap<ShardId, u32>,
    per_source: u32,
    per_target: u32,
}

impl InFlightCounts {
    fn of(cluster: &Cluster, id: &PlanId) -> Self {
        let record = &cluster.plans[id];
        let limits = &record.plan.limits;
        let mut in_flight = Self {
            leaving: BTreeMap::new(),
            entering: BTreeMap::new(),
            per_source: limits.moves_per_source,
            per_target: limits.moves_per_target,
        };
        let rollout = record.rollout.as_ref().expect("`resolve` checked that the plan has a rollout");
        for direction in [Direction::Forward, Direction::Reverse] {
            let states = [direction.in_flight_state()];
            // Merged actions count once, under the ID of their job.
            let jobs = rollout.in_state(&states).filter(|id| rollout.job_of(*id) == *id);
            for action in jobs.filter_map(|id| record.plan.body.action(id)) {
                in_flight.count(action, direction, 1);
            }
        }
        in_flight
    }

    /// Counts an action as in flight. Fails if that exceeds the plan's concurrency limits.
    fn admit(&mut self, action: &Action, direction: Direction) -> Result<(), Rejection> {
        self.count(action, direction, 1);
        let (source, target) = direction.endpoints(&action.kind);
        if let Some(shard) = source
            && self.leaving[shard] > self.per_source
        {
            return Err(reject(
                action.id,
                format!("source shard {shard} already has {} in flight", plural(self.per_source as usize, "action")),
            ));
        }
        if let Some(shard) = target
            && self.entering[shard] > self.per_target
        {
            return Err(reject(
                action.id,
                format!("target shard {shard} already has {} in flight", plural(self.per_target as usize, "action")),
            ));
        }
        Ok(())
    }

    /// Takes back `admit` for an action that has finished at once.
    fn release(&mut self, action: &Action, direction: Direction) {
        self.count(action, direction, -1);
    }

    fn count(&mut self, action: &Action, direction: Direction, by: i32) {
        let (source, target) = direction.endpoints(&action.kind);
        for (counts, shard) in [(&mut self.leaving, source), (&mut self.entering, target)] {
            if let Some(shard) = shard {
                let count = counts.entry(shard.clone()).or_default();
                *count = count.saturating_add_signed(by);
            }
        }
    }
}

fn is_in(rollout: &Rollout, action: ActionId, states: &[ActionState]) -> bool {
    rollout.state_of(action).is_some_and(|state| states.contains(&state))
}

fn new_progress(context: &Context<'_>) -> ActionProgress {
    ActionProgress {
        state: ActionState::Begun,
        since: context.now,
        attempts: 0,
        error: None,
        came_from: None,
        by: None,
        merged_into: None,
        fence: None,
        moved: SlotSet::new(),
    }
}

/// Returns the outcome of an accepted command that had no effect.
fn unchanged(id: &PlanId) -> Outcome {
    let mut outcome = Outcome::default();
    outcome.receipt.plan = Some(id.clone());
    outcome
}

pub(super) fn reject(action: ActionId, reason: String) -> Rejection {
    Rejection::ActionRefused { action: action.to_string(), reason }
}
