//! Starting, finishing, stopping and failing actions. The executor may repeat a start or a finish.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, ActionProgress, ActionState, Address, Arrival, Cause, CauseCode, Epoch, Instant,
    Migrated, NodeId, NodeState, PlanId, Rejection, Role, Rollout, RolloutState, ShardId, SlotSet, ValueHandling,
    Version, opens_at, plural,
};

use super::active::{active_rollout, active_rollout_mut, end_when_idle, rollout_outcome};
use super::effect::{Direction, apply_failure, apply_start, apply_stop, apply_success};
use super::roles::{is_overtaken, membership_blocker, role_change_blocker};
use super::staleness::invalid_plan_state;
use super::{Context, Outcome, TEXT_MAX_BYTES, nodes};
use crate::state::{ActionBatch, AuditEvent, ClaimReport, Cluster, Overlap};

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
    use ActionState as S;
    let (actions, rollout) = resolve(cluster, context, id, ids, "begin")?;
    // A rollout that was restored from a backup accepts no starts until it is resumed. This includes repeated starts,
    // because an action recorded as in flight may have finished after the backup was taken.
    if rollout.restored {
        return Err(reject(actions[0].id, "the rollout was restored and not resumed".to_owned()));
    }
    let rolling_back = rollout.state == RolloutState::RollingBack;
    // The executor may repeat any start after a leader change. For a mover, each start is a new claim.
    let has_movers = cluster.driver.capabilities().external_movers;
    let already_started: &[S] = match (rolling_back, has_movers) {
        (false, false) => &[S::Begun, S::Done],
        (true, false) => &[S::Reverting, S::Reverted],
        (_, true) => &[],
    };
    let pending: Vec<_> = actions.iter().filter(|a| !is_in(rollout, a.id, already_started)).collect();
    if pending.is_empty() {
        return Ok(unchanged(id));
    }
    let rollout = active_rollout(cluster, id, "begin")?;
    let direction = match rollout.state {
        RolloutState::Running => Direction::Forward,
        RolloutState::RollingBack => Direction::Reverse,
        state => return Err(reject(pending[0].id, format!("the rollout is {}", state.as_str()))),
    };
    if cluster.is_interrupted(id) || cluster.must_yield() {
        return Err(reject(pending[0].id, "the rollout yields to urgent work".to_owned()));
    }
    pending.iter().try_for_each(|action| check_startable(rollout, action.id, direction))?;
    // Rollbacks ignore time windows.
    if direction == Direction::Forward
        && let Some(opens) = opens_at(cluster.plans[id].windows(), context.now)
    {
        let minutes = usize::try_from(opens.since_ms(context.now).div_ceil(60_000)).expect("a week at most");
        let reason = format!("outside of the plan's time windows; they open in {}", plural(minutes, "minute"));
        return Err(reject(pending[0].id, reason));
    }
    let overlap_ms = cluster.plans[id].plan.limits.overlap_ms;
    let mut in_flight = InFlightCounts::of(cluster, id);
    let mut completed = 0;
    let mut audit = Vec::new();
    let fence = has_movers.then(|| Version { epoch: Epoch(cluster.epoch.0 + 1), ..cluster.version() });
    active_rollout_mut(cluster, id)?.cause.take_if(|cause| has_movers && cause.code != CauseCode::ActionWaiting);
    for action in &pending {
        if is_overtaken(cluster, &action.kind, direction) {
            let state = if direction == Direction::Reverse { S::Reverted } else { S::Done };
            update(cluster, context, id, action.id, state, |progress| progress.error = None)?;
            active_rollout_mut(cluster, id)?.cause.take_if(|cause| cause.action == Some(action.id));
            completed += 1;
            continue;
        }
        let record = &cluster.plans[id];
        let rollout = record.rollout.as_ref().expect("`resolve` checked that the plan has a rollout");
        let blocker = membership_blocker(cluster, &action.kind, direction)
            .or_else(|| role_change_blocker(cluster, &record.plan.body, rollout, action, direction));
        if let Some(reason) = blocker {
            return Err(reject(action.id, reason));
        }
        let merged_into = job.filter(|job| *job != action.id);
        if merged_into.is_none() {
            in_flight.admit(action, direction)?;
        }
        let is_immediate = apply_start(cluster, action, direction, overlap_ms);
        let state = if direction == Direction::Reverse { S::Reverting } else { S::Begun };
        update(cluster, context, id, action.id, state, |progress| {
            progress.attempts += u32::from(direction == Direction::Forward);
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
            expect_values(cluster, id, action)?;
        }
    }
    let batch = ActionBatch::new(&pending, direction == Direction::Reverse);
    let event =
        if completed == pending.len() { AuditEvent::ActionsFinished(batch) } else { AuditEvent::ActionsStarted(batch) };
    audit.insert(0, event);
    Ok(end_when_idle(cluster, context, id, audit))
}

/// Notes that the leader must move the values of a cache move that has just begun, if it can.
fn expect_values(cluster: &mut Cluster, id: &PlanId, action: &Action) -> Result<(), Rejection> {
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

/// Applies the report of a mover, unless the claim with the number `fence` has ended.
pub(super) fn report_claim(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: ActionId,
    fence: Option<Version>,
    copied: Migrated,
    report: &ClaimReport,
) -> Result<Outcome, Rejection> {
    let (actions, rollout) = resolve(cluster, context, id, &[action], "report")?;
    if fence.is_none() && context.by.role == Role::Mover {
        return Err(Rejection::invalid("fence", &"a mover must send the fencing number of its claim"));
    }
    let claim = rollout.actions.get(&action).filter(|claim| claim.state.is_in_flight());
    let claim = claim.cloned().ok_or_else(|| reject(action, "not in flight".to_owned()))?;
    // A claim from before a restore may have ended since the backup.
    if let Some(fence) = fence.filter(|fence| claim.fence != Some(*fence) || fence.generation != cluster.generation) {
        return Err(reject(action, format!("the claim {fence} has ended")));
    }
    let rollout = active_rollout_mut(cluster, id)?;
    rollout.migrated.keys = rollout.migrated.keys.saturating_add(copied.keys);
    rollout.migrated.bytes = rollout.migrated.bytes.saturating_add(copied.bytes);
    let has_news = copied.keys > 0 || *report != ClaimReport::Working;
    rollout.cause.take_if(|cause| has_news && cause.code == CauseCode::ActionWaiting && cause.action == Some(action));
    match report {
        ClaimReport::Working => {
            rollout.actions.insert(action, ActionProgress { since: context.now, ..claim });
            Ok(rollout_outcome(cluster, id, vec![AuditEvent::ClaimsRenewed { actions: vec![action] }]))
        }
        ClaimReport::Done { undone } => finish(cluster, context, id, &[action], *undone, &[]),
        ClaimReport::Failed(error) => {
            fail(cluster, context, id, action, &Cause::new(CauseCode::MoverFailed, error.as_str()))
        }
        ClaimReport::Interrupted(error) => {
            let cause =
                Cause::new(CauseCode::ActionWaiting, error.as_str()).truncated(TEXT_MAX_BYTES).for_action(action);
            let cause = Some(rollout.cause.get_or_insert(cause).clone());
            release(cluster, context, id, &actions[0])?;
            Ok(end_when_idle(cluster, context, id, vec![AuditEvent::RolloutWaiting { cause }]))
        }
    }
}

impl Cluster {
    /// Returns why no remaining action of the active rollout can begin, or `None` if one can.
    #[must_use]
    pub fn find_claim_obstacle(&self) -> Option<String> {
        let record = self.active_plan()?;
        let (body, rollout) = (&record.plan.body, record.rollout.as_ref()?);
        let (direction, state) = match rollout.state {
            RolloutState::RollingBack => (Direction::Reverse, Some(ActionState::Done)),
            _ => (Direction::Forward, None),
        };
        let is_left = |action: &&Action| rollout.state_of(action.id) == state && !rollout.is_obsolete(action.id);
        let obstacles = body.actions.iter().filter(is_left).map(|action| {
            let reason = membership_blocker(self, &action.kind, direction)
                .or_else(|| role_change_blocker(self, body, rollout, action, direction))?;
            (!is_overtaken(self, &action.kind, direction)).then(|| format!("{} cannot begin: {reason}", action.id))
        });
        obstacles.collect::<Option<Vec<_>>>()?.into_iter().next()
    }

    /// Returns the actions in flight whose mover has not renewed its claim in time.
    #[must_use]
    pub fn find_expired_claims(&self, now: Instant) -> Vec<ActionId> {
        let rollout = self.active_plan().and_then(|record| record.rollout.as_ref());
        let Some(rollout) = rollout.filter(|rollout| !rollout.restored && self.driver.capabilities().external_movers)
        else {
            return Vec::new();
        };
        rollout
            .in_flight()
            .filter(|id| now.since_ms(rollout.actions[id].since) >= self.policy.claim_timeout_ms)
            .collect()
    }
}

/// Releases the expired claims, so that any mover can begin their actions again.
pub(super) fn expire_claims(cluster: &mut Cluster, context: &Context<'_>) -> Result<Outcome, Rejection> {
    let expired = cluster.find_expired_claims(context.now);
    let Some(plan) = cluster.active_plan().map(|record| Arc::clone(&record.plan)) else {
        return Ok(Outcome::default());
    };
    let mut audit = Vec::new();
    for action in expired.iter().filter_map(|id| plan.body.action(*id)) {
        audit.push(release(cluster, context, &plan.id, action)?);
    }
    Ok(if audit.is_empty() { Outcome::default() } else { end_when_idle(cluster, context, &plan.id, audit) })
}

/// Ends the claim on an action in flight, and returns the action to its state before the claim.
pub(super) fn release(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: &Action,
) -> Result<AuditEvent, Rejection> {
    let claim = active_rollout(cluster, id, "release")?.actions[&action.id].clone();
    if claim.state == ActionState::Reverting {
        apply_failure(cluster, action, Direction::Reverse);
        update(cluster, context, id, action.id, ActionState::Done, |_| ())?;
    } else {
        apply_failure(cluster, action, Direction::Forward);
        active_rollout_mut(cluster, id)?.actions.remove(action.id);
    }
    Ok(AuditEvent::ClaimExpired { action: action.id, mover: claim.by })
}

/// Lets the overlap of a cache move in flight outlast its action.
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

/// Finishes the actions in flight if the active rollout moves no data. Their slots have their new owners already, and
/// their overlaps continue.
pub(super) fn finish_early(cluster: &mut Cluster, context: &Context<'_>) -> Result<Outcome, Rejection> {
    let Some(record) = cluster.active_plan().cloned() else { return Ok(Outcome::default()) };
    let id = &record.plan.id;
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    let in_flight: Vec<ActionId> = rollout.in_flight().collect();
    if in_flight.is_empty() || cluster.driver.capabilities().moves_data {
        return Ok(Outcome::default());
    }
    for action in in_flight.iter().filter_map(|action| record.plan.body.action(*action)) {
        // `finish` keeps the other overlaps.
        if !rollout.finishes_early(action.id) {
            keep_overlap(cluster, context, id, action)?;
        }
    }
    // The end of the rollout removes the drained nodes, from which clients read until then.
    active_rollout_mut(cluster, id)?.overlap_ends_at = record.find_overlap_end();
    finish(cluster, context, id, &in_flight, None, &[])
}

pub(super) fn finish(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    ids: &[ActionId],
    undone: Option<bool>,
    arrivals: &[(ActionId, Arrival)],
) -> Result<Outcome, Rejection> {
    use ActionState as S;
    let (actions, rollout) = resolve(cluster, context, id, &with_merged(cluster, id, ids), "finish")?;
    // `undone` says whether the caller reverted the action or executed it. Check this against the action's state, so
    // that a delayed report of the execution cannot mark the revert as finished, or vice versa.
    for action in &actions {
        let reason = match (undone, rollout.state_of(action.id)) {
            (Some(false), Some(S::Reverting)) => "reported as completed, but it is already being reverted",
            (Some(false), Some(S::Reverted)) => "reported as completed, but it was already reverted",
            (Some(true), Some(S::Begun)) => "reported as reverted, but it is still being executed",
            (Some(true), Some(S::Done)) => "reported as reverted, but no revert was started",
            _ => continue,
        };
        return Err(reject(action.id, reason.to_owned()));
    }
    let pending: Vec<_> = actions.iter().filter(|a| !is_in(rollout, a.id, &[S::Done, S::Reverted])).collect();
    if pending.is_empty() {
        return Ok(unchanged(id));
    }
    let rollout = active_rollout(cluster, id, "finish")?;
    let mut steps = Vec::new();
    for action in &pending {
        match rollout.state_of(action.id) {
            Some(S::Begun) => steps.push((*action, Direction::Forward)),
            Some(S::Reverting) => steps.push((*action, Direction::Reverse)),
            _ => return Err(reject(action.id, "not in flight".to_owned())),
        }
    }
    let members: Vec<_> =
        steps.iter().filter_map(|(action, direction)| membership_event(cluster, action, *direction)).collect();
    for (action, direction) in &steps {
        if active_rollout(cluster, id, "finish")?.finishes_early(action.id) {
            keep_overlap(cluster, context, id, action)?;
        }
        complete(cluster, context, id, action, *direction)?;
        record_arrival(active_rollout_mut(cluster, id)?, action, arrivals);
    }
    let audit = [Direction::Forward, Direction::Reverse].into_iter().filter_map(|direction| {
        let actions: Vec<_> = steps.iter().filter(|outcome| outcome.1 == direction).map(|outcome| outcome.0).collect();
        (!actions.is_empty())
            .then(|| AuditEvent::ActionsFinished(ActionBatch::new(&actions, direction == Direction::Reverse)))
    });
    Ok(end_when_idle(cluster, context, id, audit.chain(members).collect()))
}

/// Records the evidence for `part`, whose slots have just changed their owner.
fn record_arrival(rollout: &mut Rollout, part: &Action, arrivals: &[(ActionId, Arrival)]) {
    let arrival = arrivals.iter().find(|(id, _)| *id == part.id).map(|(_, arrival)| arrival);
    if let (Some(arrival), ActionKind::MoveSlots { .. }) = (arrival, &part.kind) {
        let counts = arrival.keys.iter().map(|(_, keys)| *keys);
        rollout.arrived_keys = counts.fold(rollout.arrived_keys, u64::saturating_add);
    }
    rollout.evidence.add_arrival(part, arrival);
}

/// Ends the move `job` and those that were merged into it. All their slots except `unmoved` change their owner.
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
        let direction = match active_rollout(cluster, id, "stop")?.state_of(part.id) {
            Some(ActionState::Begun) => Direction::Forward,
            Some(ActionState::Reverting) => Direction::Reverse,
            _ => return Err(reject(part.id, "not in flight".to_owned())),
        };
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
    update(cluster, context, id, action, state, |progress| {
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

pub(super) fn fail(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: ActionId,
    error: &Cause,
) -> Result<Outcome, Rejection> {
    let (actions, _) = resolve(cluster, context, id, &with_merged(cluster, id, &[action]), "fail")?;
    let events =
        actions.iter().map(|action| fail_one(cluster, context, id, action, error)).collect::<Result<_, _>>()?;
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
    let (direction, state) = match rollout.state_of(action.id) {
        Some(ActionState::Begun) => (Direction::Forward, ActionState::Failed),
        Some(ActionState::Reverting) if rollout.actions[&action.id].moved.is_empty() => {
            (Direction::Reverse, ActionState::Done)
        }
        Some(ActionState::Reverting) => (Direction::Reverse, ActionState::Stopped),
        _ => return Err(reject(action.id, "not in flight".to_owned())),
    };
    // A repair returns the slots of an incomplete move with their keys. The claim would make that look like a loss.
    if error.code == CauseCode::ActionIncomplete && rollout.state != RolloutState::Aborting {
        active_rollout_mut(cluster, id)?.evidence.claims.remove(&action.id);
    }
    apply_failure(cluster, action, direction);
    let error = error.truncated(TEXT_MAX_BYTES).for_action(action.id);
    update(cluster, context, id, action.id, state, |progress| progress.error = Some(error.clone()))?;
    Ok(AuditEvent::ActionFailed {
        action: action.id,
        slots: action.kind.touched(),
        reverting: direction == Direction::Reverse,
        error,
    })
}

fn with_merged(cluster: &Cluster, id: &PlanId, ids: &[ActionId]) -> Vec<ActionId> {
    let rollout = cluster.plans.get(id).and_then(|record| record.rollout.as_ref());
    rollout.map_or_else(|| ids.to_vec(), |rollout| rollout.with_merged(ids))
}

/// When a rollout without data starts, completes the actions for slots that no node serves: assignments, and
/// promotions that replace a lost primary. They ignore limits and time windows, because a delay would only prolong the
/// outage.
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
        update(cluster, context, id, action.id, ActionState::Done, |progress| {
            progress.attempts = 1;
            progress.by = Some(context.by.principal.id());
        })?;
    }
    Ok((!urgent.is_empty()).then(|| AuditEvent::ActionsFinished(ActionBatch::new(&urgent, false))))
}

/// Looks up the actions and their rollout, which may have ended, and checks that the caller may operate on them. Of a
/// move that has stopped earlier, returns only the [active part](Rollout::active_part).
fn resolve<'a>(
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
    let own_only = verb == "begin" || context.by.role == Role::Mover;
    for (id, progress) in ids.iter().filter_map(|id| Some((id, rollout.actions.get(id)?))) {
        let other = progress.by.as_ref().filter(|by| **by != context.by.principal.id());
        if let (true, true, Some(other)) = (own_only, progress.state.is_in_flight(), other) {
            return Err(reject(*id, format!("already started by {other}")));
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
    let came_from = active_rollout(cluster, id, "finish")?.actions[&action.id].came_from.clone();
    if let (ActionKind::Remove { node }, Direction::Forward) = (&action.kind, direction) {
        nodes::remove_departed(cluster, node)?;
    }
    let came_from = apply_success(cluster, action, direction, came_from.as_ref());
    let state = if direction == Direction::Reverse { ActionState::Reverted } else { ActionState::Done };
    update(cluster, context, id, action.id, state, |progress| {
        progress.came_from = came_from;
        progress.moved = SlotSet::new();
        progress.error = None;
    })
}

/// Sets an action's state and applies `change` to its progress.
pub(super) fn update(
    cluster: &mut Cluster,
    context: &Context<'_>,
    plan: &PlanId,
    action: ActionId,
    state: ActionState,
    change: impl FnOnce(&mut ActionProgress),
) -> Result<(), Rejection> {
    let actions = &mut active_rollout_mut(cluster, plan)?.actions;
    let mut progress = actions.get(&action).cloned().unwrap_or_else(|| new_progress(context));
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
        for (state, direction) in
            [(ActionState::Begun, Direction::Forward), (ActionState::Reverting, Direction::Reverse)]
        {
            let states = [state];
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
        let over = |counts: &BTreeMap<ShardId, u32>, shard: Option<&ShardId>, limit| {
            shard.filter(|shard| counts.get(*shard).is_some_and(|&now| now > limit)).cloned()
        };
        if let Some(shard) = over(&self.leaving, source, self.per_source) {
            return Err(reject(
                action.id,
                format!("source shard {shard} already has {} in flight", plural(self.per_source as usize, "action")),
            ));
        }
        if let Some(shard) = over(&self.entering, target, self.per_target) {
            return Err(reject(
                action.id,
                format!("target shard {shard} already has {} in flight", plural(self.per_target as usize, "action")),
            ));
        }
        Ok(())
    }

    fn release(&mut self, action: &Action, direction: Direction) {
        self.count(action, direction, -1);
    }

    fn count(&mut self, action: &Action, direction: Direction, by: i32) {
        let (source, target) = direction.endpoints(&action.kind);
        for (counts, shard) in [(&mut self.leaving, source), (&mut self.entering, target)] {
            if let Some(shard) = shard {
                let now = counts.entry(shard.clone()).or_default();
                *now = now.saturating_add_signed(by);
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

fn reject(action: ActionId, reason: String) -> Rejection {
    Rejection::ActionRefused { action: action.to_string(), reason }
}
