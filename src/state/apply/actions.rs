//! Starting, finishing and failing actions. Repeating a start or finish is accepted, and at most renews a claim.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, ActionProgress, ActionState, Address, Arrival, Cause, Instant, NodeId, NodeState,
    PlanId, Rejection, Role, Rollout, RolloutState, ShardId, opens_at, plural,
};

use super::active::{active_rollout, active_rollout_mut, end_when_idle, rollout_outcome};
use super::effect::{Direction, apply_failure, apply_start, apply_success};
use super::roles::{membership_blocker, role_change_blocker};
use super::staleness::invalid_plan_state;
use super::{Context, Outcome, TEXT_MAX_BYTES, nodes};
use crate::state::{ActionBatch, AuditEvent, Cluster, Overlap};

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
    let startable = (rollout.state == RolloutState::RollingBack).then_some(ActionState::Done);
    let can_merge = |action: &Action| {
        matches!(action.kind, ActionKind::MoveSlots { .. })
            && (action.kind.source(), action.kind.target()) == (first.kind.source(), first.kind.target())
            && rollout.state_of(action.id) == startable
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
    // Choose the action states in which a repeated start succeeds without effect. The executor may repeat any start
    // after a leader change. With the `manual` driver, starting a completed action must fail, because the external
    // program that sent the request would move the data again.
    let already_started: &[S] = match (rolling_back, cluster.driver.capabilities().external_movers) {
        (false, false) => &[S::Begun, S::Done],
        (true, false) => &[S::Reverting, S::Reverted],
        (_, true) => &[S::Begun, S::Reverting],
    };
    let pending: Vec<_> = actions.iter().filter(|a| !is_in(rollout, a.id, already_started)).collect();
    let claimed: Vec<_> = actions.iter().filter(|a| is_in(rollout, a.id, already_started)).collect();
    let renewal = renew_claims(cluster, context, id, &claimed)?;
    if pending.is_empty() {
        return Ok(renewal.map_or_else(|| unchanged(id), |event| rollout_outcome(cluster, id, vec![event])));
    }
    let rollout = active_rollout(cluster, id, "begin")?;
    let direction = match rollout.state {
        RolloutState::Running => Direction::Forward,
        RolloutState::RollingBack => Direction::Reverse,
        state => return Err(reject(pending[0].id, format!("the rollout is {}", state.as_str()))),
    };
    for action in &pending {
        let reason = match (direction, rollout.state_of(action.id)) {
            (Direction::Forward, None | Some(S::Failed)) | (Direction::Reverse, Some(S::Done)) => continue,
            (Direction::Reverse, Some(S::Begun)) => "still in flight; finish it before reverting it",
            (Direction::Reverse, Some(S::Reverted)) => "already reverted",
            (Direction::Reverse, _) => "never completed, so there is nothing to revert",
            (Direction::Forward, Some(S::Done)) => "already completed",
            (Direction::Forward, _) => "currently being reverted",
        };
        return Err(reject(action.id, reason.to_owned()));
    }
    let limits = &cluster.plans[id].plan.limits;
    // Rollbacks ignore time windows.
    if let Some(opens) = opens_at(&limits.windows, context.now).filter(|_| direction == Direction::Forward) {
        let minutes =
            usize::try_from(opens.since_ms(context.now).div_ceil(60_000)).expect("a window opens within a week");
        return Err(reject(
            pending[0].id,
            format!("outside of the plan's time windows; they open in {}", plural(minutes, "minute")),
        ));
    }
    let overlap_ms = limits.overlap_ms;
    let mut in_flight = InFlightCounts::of(cluster, id);
    let mut completed = 0;
    let mut audit = Vec::from_iter(renewal);
    for action in &pending {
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
            progress.by = Some(context.by.name.clone());
            progress.merged_into = merged_into;
        })?;
        if is_immediate {
            audit.extend(membership_event(cluster, action, direction));
            complete(cluster, context, id, action, direction)?;
            in_flight.release(action, direction);
            completed += 1;
        }
    }
    let batch = ActionBatch::new(&pending, direction == Direction::Reverse);
    let event =
        if completed == pending.len() { AuditEvent::ActionsFinished(batch) } else { AuditEvent::ActionsStarted(batch) };
    audit.insert(0, event);
    Ok(end_when_idle(cluster, context, id, audit))
}

/// Restarts the timeout of a mover's claims. To limit the audit log, skips claims that have used less than a tenth of
/// it.
fn renew_claims(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    actions: &[&Action],
) -> Result<Option<AuditEvent>, Rejection> {
    if !cluster.driver.capabilities().external_movers || actions.is_empty() {
        return Ok(None);
    }
    let age_min_ms = cluster.policy.claim_timeout_ms / 10;
    let progress = &mut active_rollout_mut(cluster, id)?.actions;
    let mut renewed = Vec::new();
    for action in actions {
        let claim = &progress[&action.id];
        if context.now.since_ms(claim.since) >= age_min_ms {
            progress.insert(action.id, ActionProgress { since: context.now, ..claim.clone() });
            renewed.push(action.id);
        }
    }
    Ok((!renewed.is_empty()).then_some(AuditEvent::ClaimsRenewed { actions: renewed }))
}

impl Cluster {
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
        let claim = active_rollout(cluster, &plan.id, "expire")?.actions[&action.id].clone();
        if claim.state == ActionState::Reverting {
            apply_failure(cluster, action, Direction::Reverse);
            update(cluster, context, &plan.id, action.id, ActionState::Done, |_| ())?;
        } else {
            apply_failure(cluster, action, Direction::Forward);
            active_rollout_mut(cluster, &plan.id)?.actions.remove(action.id);
        }
        audit.push(AuditEvent::ClaimExpired { action: action.id, mover: claim.by });
    }
    Ok(if audit.is_empty() { Outcome::default() } else { end_when_idle(cluster, context, &plan.id, audit) })
}

/// Lets the overlap of a cache move continue if its action finishes early.
fn keep_overlap(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId, action: &Action) -> Result<(), Rejection> {
    let rollout = active_rollout(cluster, id, "finish")?;
    let until = rollout.actions[&action.id].since.plus_ms(cluster.plans[id].plan.limits.overlap_ms);
    if !cluster.driver.capabilities().moves_data && rollout.finishes_early(action.id) && until > context.now {
        let moves = cluster.moving.iter().filter(|moving| action.kind.ranges().contains(&moving.range));
        cluster.ownership.overlaps.extend(moves.map(|moving| Overlap { moving: moving.clone(), until }));
    }
    Ok(())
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
        keep_overlap(cluster, context, id, action)?;
        complete(cluster, context, id, action, *direction)?;
        let rollout = active_rollout_mut(cluster, id)?;
        let arrival = arrivals.iter().find(|(id, _)| *id == action.id).map(|(_, arrival)| arrival);
        if let (Some(arrival), ActionKind::MoveSlots { .. }) = (arrival, &action.kind) {
            let counts = arrival.keys.iter().map(|(_, keys)| *keys);
            rollout.arrived_keys = counts.fold(rollout.arrived_keys, u64::saturating_add);
        }
        rollout.evidence.claims.remove(&action.id);
        let recorded = &mut rollout.evidence.arrivals;
        match arrival {
            Some(arrival) => recorded.insert(action.id, Arc::new(arrival.clone())),
            None => recorded.remove(&action.id),
        };
    }
    let audit = [Direction::Forward, Direction::Reverse].into_iter().filter_map(|direction| {
        let actions: Vec<_> = steps.iter().filter(|outcome| outcome.1 == direction).map(|outcome| outcome.0).collect();
        (!actions.is_empty())
            .then(|| AuditEvent::ActionsFinished(ActionBatch::new(&actions, direction == Direction::Reverse)))
    });
    Ok(end_when_idle(cluster, context, id, audit.chain(members).collect()))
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
        Some(ActionState::Reverting) => (Direction::Reverse, ActionState::Done),
        _ => return Err(reject(action.id, "not in flight".to_owned())),
    };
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

/// When a cache rollout starts, immediately completes the actions for slots that no node serves: assignments, and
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
            progress.by = Some(context.by.name.clone());
        })?;
    }
    Ok((!urgent.is_empty()).then(|| AuditEvent::ActionsFinished(ActionBatch::new(&urgent, false))))
}

/// Looks up the actions and their rollout, which may have ended, and checks that the caller may operate on them.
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
        let other = progress.by.as_ref().filter(|by| **by != context.by.name);
        if let (true, true, Some(other)) = (own_only, progress.state.is_in_flight(), other) {
            return Err(reject(*id, format!("already started by {other}")));
        }
    }
    let find = |id: &ActionId| record.plan.body.action(*id).cloned().ok_or_else(|| Rejection::not_found("action", id));
    Ok((ids.iter().map(find).collect::<Result<_, _>>()?, rollout))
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
        progress.error = None;
    })
}

/// Sets an action's state and applies `change` to its progress.
fn update(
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
