//! Records that actions of a rollout begin, or that a rollback begins to revert them. Enforces the plan's limits on
//! concurrent actions per source and per target shard.
//!
//! With the `manual` driver, the caller is a mover, and to begin an action is to lease it. Each lease gets a higher
//! fencing number, with which the data nodes can refuse an earlier mover.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, ActionState, Activity, CauseCode, Epoch, PlanId, PlanState, Rejection, Rollout,
    ShardId, ValueHandling, Version, plural,
};

use super::finish::{complete, membership_event};
use super::{BEGIN_VERB, is_in, reject, resolve, set_progress, unchanged};
use crate::state::apply::action_outcomes::{Direction, apply_start};
use crate::state::apply::active::{active_rollout, active_rollout_mut, end_when_idle};
use crate::state::apply::leases::check_delay;
use crate::state::apply::roles::{find_blocker, is_overtaken};
use crate::state::apply::{Context, Outcome};
use crate::state::{ActionBatch, AuditEvent, Cluster};

const MINUTE_MS: u64 = 60_000;

/// Starts the actions `ids`. If `job` names one of them, the others are merged into that action: they finish or fail
/// with it, and the group counts once against the concurrency limits.
pub(in crate::state::apply) fn begin(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    ids: &[ActionId],
    job: Option<ActionId>,
) -> Result<Outcome, Rejection> {
    let (actions, rollout) = resolve(cluster, context, id, ids, BEGIN_VERB)?;
    // A rollout that was restored from a backup accepts no starts until it is resumed. This includes repeated starts,
    // because an action recorded as in flight may have finished after the backup was taken.
    if cluster.plans[id].state().is_restored() {
        return Err(reject(actions[0].id, "the rollout was restored and not resumed".to_owned()));
    }
    let pending: Vec<_> = actions.iter().filter(|action| !is_repeated_start(cluster, rollout, action.id)).collect();
    if pending.is_empty() {
        return Ok(unchanged(id));
    }
    let direction = check_may_begin(cluster, context, id, &pending)?;

    let overlap_ms = cluster.plans[id].plan.limits.overlap_ms;
    let mut in_flight = InFlightCounts::of(cluster, id);
    let mut fence = None;
    if cluster.driver.capabilities().external_movers {
        // The fencing number of a lease is the topology version after this command, which always raises the epoch.
        fence = Some(Version { epoch: Epoch(cluster.epoch.0 + 1), ..cluster.version() });
        // A lease shows that the rollout goes on. Only the error of an interrupted attempt stays visible.
        active_rollout_mut(cluster, id)?.cause.take_if(|cause| cause.code != CauseCode::ActionWaiting);
    }
    let mut completed = 0;
    let mut audit = Vec::new();
    for action in &pending {
        if is_overtaken(cluster, &action.kind, direction) {
            finish_overtaken(cluster, context, id, action.id, direction)?;
            completed += 1;
            continue;
        }
        // This is checked inside the loop, because the earlier actions of this batch can change the roles.
        check_roles(cluster, id, action, direction)?;
        let merged_into = job.filter(|job| *job != action.id);
        let is_own_job = merged_into.is_none();
        if is_own_job {
            in_flight.admit(action, direction)?;
        }
        // In a cache, an action that has no overlap to wait for is complete as soon as it has begun.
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

/// Starts several slot moves between the same two shards as one job, which the driver transfers together. Rejects moves
/// that have already started, so that a job in flight never gains or loses slots.
pub(in crate::state::apply) fn begin_merged(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    ids: &[ActionId],
) -> Result<Outcome, Rejection> {
    let (actions, rollout) = resolve(cluster, context, id, ids, BEGIN_VERB)?;
    let first = &actions[0];
    let can_merge = |action: &Action| {
        matches!(action.kind, ActionKind::MoveSlots { .. })
            && (action.kind.source(), action.kind.target()) == (first.kind.source(), first.kind.target())
            && rollout.is_queued(action.id)
    };
    let is_redis_cluster = cluster.driver.capabilities().observes_nodes;
    if !is_redis_cluster || !actions.iter().all(can_merge) {
        return Err(Rejection::invalid("actions", &"only pending moves between the same two servers can be merged"));
    }
    begin(cluster, context, id, ids, Some(first.id))
}

/// Returns whether `action` has already begun in the rollout's present direction. The executor may repeat any start
/// after a leader change. For a mover, each start is a new lease.
fn is_repeated_start(cluster: &Cluster, rollout: &Rollout, action: ActionId) -> bool {
    if cluster.driver.capabilities().external_movers {
        return false;
    }
    if rollout.is_rolling_back() {
        is_in(rollout, action, &[ActionState::Reverting, ActionState::Reverted])
    } else {
        is_in(rollout, action, &[ActionState::Begun, ActionState::Done])
    }
}

/// Checks that the rollout may begin the `pending` actions now, and returns the direction in which they run.
fn check_may_begin(
    cluster: &Cluster,
    context: &Context<'_>,
    id: &PlanId,
    pending: &[&Action],
) -> Result<Direction, Rejection> {
    let rollout = active_rollout(cluster, id, BEGIN_VERB)?;
    let first = pending[0].id;
    let direction = match cluster.plans[id].state_without_interruption() {
        PlanState::Running(Activity::Moving) => Direction::Forward,
        PlanState::Running(Activity::RollingBack) => Direction::Reverse,
        state => return Err(reject(first, format!("the rollout is {state}"))),
    };
    // An urgent plan has set this rollout aside, or is waiting for its actions in flight to end.
    if cluster.is_interrupted(id) || cluster.must_yield() {
        return Err(reject(first, "the rollout yields to urgent work".to_owned()));
    }
    for action in pending {
        check_action_state(rollout, action.id, direction)?;
        check_delay(rollout, &cluster.plans[id].plan.body, action.id, context.now)?;
    }
    // Rollbacks ignore the plan's time windows. `opens_at` returns the next opening if all of them are closed.
    if direction == Direction::Forward
        && let Some(opens) = cluster.find_windows(&cluster.plans[id]).opens_at(context.now)
    {
        let minutes = usize::try_from(opens.since_ms(context.now).div_ceil(MINUTE_MS)).expect("two weeks at most");
        let reason = format!("outside of the plan's time windows; they open in {}", plural(minutes, "minute"));
        return Err(reject(first, reason));
    }
    Ok(direction)
}

/// Checks that the state of one action allows it to begin in `direction`.
fn check_action_state(rollout: &Rollout, action: ActionId, direction: Direction) -> Result<(), Rejection> {
    use ActionState as S;
    let reason = match (direction, rollout.state_of(action)) {
        (Direction::Forward, None | Some(S::Failed | S::Stopped)) => return Ok(()),
        (Direction::Reverse, _) if rollout.is_revertible(action) => return Ok(()),
        (Direction::Forward, Some(S::Begun)) | (Direction::Reverse, Some(S::Reverting)) => "already leased",
        (Direction::Reverse, Some(S::Begun)) => "still in flight; finish it before reverting it",
        (Direction::Reverse, Some(S::Reverted)) => "already reverted",
        (Direction::Reverse, _) => "never completed, so there is nothing to revert",
        (Direction::Forward, Some(S::Done)) => "already completed",
        (Direction::Forward, _) => "currently being reverted",
    };
    Err(reject(action, reason.to_owned()))
}

/// Finishes an action that a failover has overtaken.
fn finish_overtaken(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: ActionId,
    direction: Direction,
) -> Result<(), Rejection> {
    set_progress(cluster, context, id, action, direction.finished_state(), |progress| progress.error = None)?;
    active_rollout_mut(cluster, id)?.cause.take_if(|cause| cause.action == Some(action));
    Ok(())
}

/// Checks that the nodes of `action` have joined, and have the roles that it needs.
pub(super) fn check_roles(
    cluster: &Cluster,
    id: &PlanId,
    action: &Action,
    direction: Direction,
) -> Result<(), Rejection> {
    let record = &cluster.plans[id];
    let rollout = record.rollout.as_ref().expect("`resolve` checked that the plan has a rollout");
    match find_blocker(cluster, &record.plan.body, rollout, action, direction) {
        Some(reason) => Err(reject(action.id, reason)),
        None => Ok(()),
    }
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

/// Number of in-flight actions per source and target shard, which the plan's limits bound.
pub(super) struct InFlightCounts {
    leaving: BTreeMap<ShardId, u32>,
    entering: BTreeMap<ShardId, u32>,
    per_source: u32,
    per_target: u32,
}

impl InFlightCounts {
    pub fn of(cluster: &Cluster, id: &PlanId) -> Self {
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
    pub fn admit(&mut self, action: &Action, direction: Direction) -> Result<(), Rejection> {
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
    pub fn release(&mut self, action: &Action, direction: Direction) {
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
