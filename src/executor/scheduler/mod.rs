//! Chooses the next step of a rollout, which is the execution of a plan's actions. Performs no I/O.
//!
//! The *runner* is the leader's task for one rollout. It calls [`next_step`] in a loop, and performs each
//! [`RunnerStep`] by committing a Raft entry or by calling the *driver*, which sends the commands to the servers. The
//! choice depends on the replicated record of the rollout, and on [`LocalProgress`], which has the results and timers
//! that only this leader knows.
//!
//! Each action passes through three steps. `Begin` commits the intent, after which the action is *in flight*. `Execute`
//! calls the driver. `Finish`, `Stop` or `Fail` commits the outcome. The plan groups its actions into *waves*, which
//! give the order in which they begin. A rollback *reverts* the finished actions in the opposite order.
//!
//! The first of these that applies is the next step:
//!
//! 1. Commit what the driver has reported: lost data, warnings and failures.
//! 2. Execute the actions in flight, or commit their success.
//! 3. Tell the operator why the rollout is waiting or blocked (`causes`).
//! 4. Begin more actions, as far as the time windows, the rate limit and the concurrency limits (`limits`) allow.
//! 5. End the rollout if nothing is left to do, or else wait.
//!
//! In a cache, a move changes the slot's owner at once, and background jobs copy the values afterwards. Clients can
//! still fetch values from the previous owner for some time. That time is the *overlap*, and both the move and the
//! rollout wait for its end.
//!
//! A *cause* is the message that tells operators why a rollout waits or an action has failed. An action is *queued* if
//! it waits to begin in the rollout's present direction. It is *deferred* if an attempt to begin or revert it has
//! failed, and a timer says when to try again.

mod causes;
mod limits;
mod merge;
mod progress;
mod roles;
mod stops;
#[cfg(test)]
mod tests;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, ActionState, Cause, CauseCode, Checkpoint, DataLossReport, DriverKind, Instant,
    Limits, Migrated, PlanBody, Rollout, RolloutState, RolloutVerb, ShardId, SlotSet, TargetMemory, opens_at,
};

use self::limits::ConcurrencyLimits;
pub use self::limits::surveys_max;
pub use self::merge::{MergeCandidates, route_of};
pub use self::progress::{ATTEMPTS_MAX, LocalProgress, OutageWait};
pub use self::stops::request_stops;
use crate::controller::PlanRecord;

/// Maximum slots per Raft entry, unless a single action has more.
const BATCH_SLOTS_MAX: usize = 64;
/// The longest sleep while the rollout waits for one of the plan's time windows to open. The scheduler then reads the
/// wall clock again, in case it was adjusted.
const WINDOW_POLL_MS: u64 = 30_000;

/// What the runner should do next.
///
/// [`next_step`] never returns `BeginMerged`, `AddCheckpoints`, `SetTargetMemory` or `SetMigrated`. The runner creates
/// those itself, from what it reads on the servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunnerStep {
    /// Call the driver for these actions.
    Execute(Vec<ActionId>),
    /// Commit the intent to execute these actions.
    Begin(Vec<ActionId>),
    /// Commit the intent to execute these moves in one driver call. Later steps identify the whole group by the ID of
    /// its first move.
    BeginMerged(Vec<ActionId>),
    /// Commit that these actions succeeded.
    Finish(Vec<ActionId>),
    /// Commit that this move has stopped, and has left these slots with their owner.
    Stop(ActionId, SlotSet),
    /// Commit that this action failed.
    Fail(ActionId, Cause),
    /// Block the rollout. During an abort or a rollback, this records the cause but does not change the rollout's
    /// state.
    Block(Cause),
    /// Set or clear what the rollout is waiting for.
    SetCause(Option<Cause>),
    /// Commit a warning.
    Warn(Cause),
    /// Commit evidence of lost keys, which blocks the rollout.
    ReportDataLoss(DataLossReport),
    /// Commit how far the primaries of these shards have written, so that any leader can detect lost writes later.
    AddCheckpoints(Vec<(ShardId, Checkpoint)>),
    /// Commit what is known about the memory of this target.
    SetTargetMemory(ShardId, TargetMemory),
    /// Commit how much data the rollout has sent.
    SetMigrated(Migrated),
    /// Retry the failed actions and resume the rollout, because the cause is gone.
    Retry,
    /// Abort the rollout.
    Abort(Cause),
    /// Verify the nodes, then end the rollout.
    Complete,
    /// Wait for a change, with an optional timeout in milliseconds.
    Wait(Option<u64>),
}

/// Returns the next step of the plan's rollout.
///
/// `executor_driven` is false if external programs begin and finish the actions, as with the `manual` driver. `now_ms`
/// is the monotonic clock, and `now` is the wall clock for the plan's time windows.
///
/// This changes `local` only to fill its rate limiter and to drop outdated waits. The caller must have brought it up to
/// date with `LocalProgress::observe`.
pub fn next_step(
    record: &PlanRecord,
    driver: DriverKind,
    executor_driven: bool,
    local: &mut LocalProgress,
    now_ms: u64,
    now: Instant,
) -> RunnerStep {
    // Do not continue a rollout that was restored from a backup, because its recorded progress may be days old. Leaving
    // actions in flight is safe: all keys of a partly migrated slot remain accessible.
    let Some(rollout) = record.rollout.as_ref().filter(|rollout| !rollout.state.is_final() && !rollout.restored) else {
        return RunnerStep::Wait(None);
    };
    // Commit data loss reports and warnings before action outcomes. An action with a committed outcome never runs
    // again, so a leader change would lose its uncommitted reports.
    if let Some(report) = &local.data_loss {
        return RunnerStep::ReportDataLoss(report.clone());
    }
    if let Some(warning) = &local.warning {
        return RunnerStep::Warn(warning.clone());
    }
    let scheduler = Scheduler {
        body: &record.plan.body,
        limits: &record.plan.limits,
        rollout,
        has_live_nodes: driver.capabilities().observes_nodes,
        surveys_max: local.surveys_max,
    };
    let mut wakeup = NextWakeup(None);
    if executor_driven {
        let window_opens = scheduler.find_awaited_window(record, now);
        if window_opens.is_some() {
            // These record that a server is overloaded or down. Nothing checks that again until the window opens, so
            // operators would keep seeing a wait that may long be over.
            local.recovery_wait = None;
            local.outage = None;
        }
        if let Some(step) = scheduler.handle_failures(local) {
            return step;
        }
        if let Some(step) = scheduler.advance_in_flight(driver, local, now_ms, &mut wakeup) {
            return step;
        }
        if let Some(step) = scheduler.report_obstacle(local, now_ms) {
            return step;
        }
        if local.must_yield {
            // A plan that may interrupt this one is waiting, such as the replacement of a dead node, so begin nothing.
            // The state machine suspends this rollout as soon as its last action in flight has ended.
            return wakeup.into_wait(now_ms);
        }
        // Begin more actions, unless the time window is closed, or a shard is overloaded or down.
        if let Some(opens) = window_opens {
            wakeup.at(now_ms + opens.since_ms(now).min(WINDOW_POLL_MS));
        } else if let Some(next_check_ms) = local.find_next_shard_check(now_ms) {
            wakeup.at(next_check_ms);
        } else if let Some(step) = scheduler.begin(local, now_ms, &mut wakeup) {
            return step;
        }
    }
    let is_timer_pending = wakeup.0.is_some();
    match scheduler.end_if_done(local, executor_driven, is_timer_pending, now) {
        Some(step) => step,
        None => wakeup.into_wait(now_ms),
    }
}

/// Returns the lower of the plan's rate limit and the operator's throttle.
fn slots_per_second(limits: &Limits, rollout: &Rollout) -> Option<u32> {
    limits.slots_per_second.into_iter().chain(rollout.slots_per_second).min()
}

/// The earliest time at which a timer expires.
struct NextWakeup(Option<u64>);

impl NextWakeup {
    fn at(&mut self, ms: u64) {
        self.0 = Some(self.0.map_or(ms, |wakeup| wakeup.min(ms)));
    }

    /// Returns the step that waits for a change, but no longer than until this time.
    fn into_wait(self, now_ms: u64) -> RunnerStep {
        RunnerStep::Wait(self.0.map(|at| at.saturating_sub(now_ms)))
    }
}

/// The replicated facts from which one step is chosen.
struct Scheduler<'a> {
    body: &'a PlanBody,
    limits: &'a Limits,
    rollout: &'a Rollout,
    /// Whether the cluster is a Redis Cluster, whose servers the leader queries and verifies.
    has_live_nodes: bool,
    /// The limit on concurrent actions that read `CLUSTER NODES` from every primary. It is lower in large clusters.
    surveys_max: usize,
}

impl Scheduler<'_> {
    /// Returns when the plan's next time window opens, if actions are waiting for it.
    fn find_awaited_window(&self, record: &PlanRecord, now: Instant) -> Option<Instant> {
        // `opens_at` returns `None` if a window is open now, or the plan has none. Only a running rollout obeys them.
        let opens = opens_at(record.windows(), now)?;
        if self.rollout.state == RolloutState::Running && self.has_pending() { Some(opens) } else { None }
    }

    /// Returns the step that commits or retries a failed action, or the driver's request to abort, if there is one.
    fn handle_failures(&self, local: &LocalProgress) -> Option<RunnerStep> {
        if let Some((id, cause)) = local.failed.first_key_value() {
            return Some(RunnerStep::Fail(*id, cause.clone()));
        }
        // Keys were lost, and only an operator may now change the rollout's state, so neither the abort nor the retry
        // below applies. A `Begin` may have been committed just as the loss was reported. Its actions are failed here,
        // before they reach the driver.
        if !self.rollout.data_loss.unacknowledged().is_empty() {
            let id = self.rollout.jobs().find(|id| local.undispatched.contains(id))?;
            let cause = Cause::new(CauseCode::ActionFailed, "not started because another action reported data loss");
            return Some(RunnerStep::Fail(id, cause));
        }
        // The driver has found it unsafe to continue. `after` returns `None` if the rollout's state allows no abort.
        if let Some(cause) = &local.abort
            && self.rollout.state.after(RolloutVerb::Abort).is_some()
        {
            return Some(RunnerStep::Abort(cause.clone()));
        }
        // An operator may resume the rollout just before the failure of an action is committed. The resume then misses
        // that action, so retry it here.
        let has_failed = |id: &ActionId| self.rollout.state_of(*id) == Some(ActionState::Failed);
        if self.rollout.state == RolloutState::Running && local.failed_before_resume.iter().any(has_failed) {
            return Some(RunnerStep::Retry);
        }
        None
    }

    /// Returns the step that passes actions in flight to the driver, or that commits those which the driver has
    /// finished.
    fn advance_in_flight(
        &self,
        driver: DriverKind,
        local: &LocalProgress,
        now_ms: u64,
        wakeup: &mut NextWakeup,
    ) -> Option<RunnerStep> {
        // A driver that moves the data itself leaves nothing on the previous owner, so it needs no overlap.
        let overlap_ms = if driver.capabilities().moves_data { 0 } else { self.limits.overlap_ms };
        let mut execute = Vec::new();
        let mut finish = Vec::new();
        // A *job* is one driver call: an action in flight, or several merged moves under the ID of the first.
        for id in self.rollout.jobs() {
            if local.executing.contains(&id) {
                continue;
            }
            // The driver has stopped this move early, and has left these slots on the source.
            if let Some(unmoved) = local.unmoved.get(&id) {
                return Some(RunnerStep::Stop(id, unmoved.clone()));
            }
            if local.executed.contains_key(&id) {
                // The driver call has succeeded. A cache move nevertheless stays in flight until the leader has moved
                // its values and its overlap is over.
                //
                // An abort or a rollback should not wait for that, so a forward move then *finishes early*. The state
                // machine keeps the overlap going without the action.
                let finishes_early = self.rollout.finishes_early(id);
                if !finishes_early && self.rollout.awaits_values(self.action(id)) {
                    continue;
                }
                let overlap_ms = if finishes_early { 0 } else { overlap_ms };
                // The overlap counts from the moment at which the action began.
                let overlap_end_ms = local.in_flight_for(id, overlap_ms).unwrap_or(now_ms);
                if overlap_end_ms <= now_ms {
                    finish.push(id);
                } else {
                    wakeup.at(overlap_end_ms);
                }
            } else if let Some(retry) = local.retries.get(&id).filter(|retry| retry.not_before_ms > now_ms) {
                wakeup.at(retry.not_before_ms);
            } else {
                execute.push(id);
            }
        }
        if !execute.is_empty() {
            return Some(RunnerStep::Execute(execute));
        }
        if !finish.is_empty() {
            return Some(RunnerStep::Finish(self.batch(finish)));
        }
        None
    }

    /// Chooses the actions to begin, in wave order, or in reverse during a rollback.
    ///
    /// An action may overtake one that is waiting for a concurrency limit, but not one that is rate limited.
    fn begin(&self, local: &mut LocalProgress, now_ms: u64, wakeup: &mut NextWakeup) -> Option<RunnerStep> {
        let reverting = match self.rollout.state {
            RolloutState::Running => false,
            RolloutState::RollingBack => true,
            _ => return None,
        };
        let per_second = slots_per_second(self.limits, self.rollout);
        let mut limits = ConcurrencyLimits::of(self);
        let mut chosen = Vec::new();
        let mut slots = 0;
        let mut is_limiter_filled = false;
        for id in self.list_candidates(local, reverting) {
            if !self.rollout.is_queued(id) {
                continue;
            }
            let action = self.action(id);
            // In a cache, clients look for a value only on the owner and on one previous owner. A rollback therefore
            // moves a slot again only after its values have arrived. `held_promotions` are the promotions of cache
            // replicas that wait because values are still being copied to or from their shard.
            if self.rollout.awaits_values(action) || local.held_promotions.contains(&id) {
                continue;
            }
            // This is the number of slots that the action has yet to move, assign or repair.
            let size = self.rollout.active_part(action).kind.touched();
            if !chosen.is_empty() && slots + size > BATCH_SLOTS_MAX {
                break;
            }
            if self.is_deferred(action, local, now_ms, wakeup) {
                continue;
            }
            // If the action passes, this also counts it against the limits of the later candidates.
            if !limits.admit(action, reverting) {
                continue;
            }
            // The first action sets the capacity of the token bucket, so that it can begin even if it is larger than
            // the rate allows in one second.
            if !is_limiter_filled {
                local.rate_limiter.fill(now_ms, per_second, size);
                is_limiter_filled = true;
            }
            // `allowance` is the number of slots that the bucket permits now. A timer is needed only if nothing begins,
            // because the runner asks again after a `Begin`.
            if local.rate_limiter.allowance(per_second) < (slots + size) as u64 {
                if chosen.is_empty() {
                    wakeup.at(now_ms + local.rate_limiter.wait_ms(per_second, size).max(1));
                }
                break;
            }
            chosen.push(id);
            slots += size;
        }
        if chosen.is_empty() { None } else { Some(RunnerStep::Begin(chosen)) }
    }

    /// Returns the actions of the waves that may begin now, in the order in which they should.
    fn list_candidates(&self, local: &LocalProgress, reverting: bool) -> Vec<ActionId> {
        // The plan removes replicas before their primary, but a failover can have swapped their roles. The removal of a
        // node that now has replicas therefore goes to the end.
        let removes_followed_primary = |id: &ActionId| match &self.action(*id).kind {
            ActionKind::Remove { node } => local.followed_primaries.contains(node),
            _ => false,
        };
        let (postponed, mut waves): (Vec<_>, Vec<_>) =
            self.body.waves.iter().partition(|wave| wave.first().is_some_and(removes_followed_primary));
        waves.extend(postponed);
        if reverting {
            waves.reverse();
        }
        waves.truncate(self.count_open_waves(&waves));

        let mut candidates = Vec::new();
        for wave in waves {
            if reverting {
                candidates.extend(wave.iter().rev());
            } else {
                candidates.extend(wave);
            }
        }
        candidates
    }

    /// Returns whether `action` must be skipped, because it could not begin or be reverted earlier. Sets a timer for
    /// its next attempt, if there is to be one.
    fn is_deferred(&self, action: &Action, local: &LocalProgress, now_ms: u64, wakeup: &mut NextWakeup) -> bool {
        let Some((backoff, _)) = local.deferred.get(&action.id) else { return false };
        let reverting = self.rollout.state == RolloutState::RollingBack;
        // Do not retry a failed revert of `AssignSlots`. It can never succeed, because the slots have no previous
        // owner to return to.
        if reverting && self.has_live_nodes && matches!(action.kind, ActionKind::AssignSlots { .. }) {
            return true;
        }
        if backoff.not_before_ms <= now_ms {
            return false;
        }
        // A rollback retries a deferred action forever. A forward rollout sets no retry timer after `ATTEMPTS_MAX`
        // attempts, and blocks once no other timer is pending.
        if reverting || backoff.attempts < ATTEMPTS_MAX {
            wakeup.at(backoff.not_before_ms);
        }
        true
    }

    /// Returns how many of `waves` may begin actions. A wave of joins or removals runs alone, because each action
    /// works with the members that the cluster had when it began.
    fn count_open_waves(&self, waves: &[&Vec<ActionId>]) -> usize {
        let mut has_unfinished = false;
        for (index, wave) in waves.iter().enumerate() {
            let runs_alone = wave.first().is_some_and(|id| self.action(*id).kind.changes_membership());
            if runs_alone && has_unfinished {
                // This wave waits for the earlier ones.
                return index;
            }
            has_unfinished = has_unfinished || !wave.iter().all(|id| self.is_finished(*id));
            if runs_alone && has_unfinished {
                // The later waves wait for this one.
                return index + 1;
            }
        }
        waves.len()
    }

    /// Returns whether the rollout, in its current direction, has nothing more to do for this action.
    fn is_finished(&self, id: ActionId) -> bool {
        let state = self.rollout.state_of(id);
        if self.rollout.state == RolloutState::Running {
            return state == Some(ActionState::Done);
        }
        !state.is_some_and(ActionState::is_in_flight) && !self.rollout.is_revertible(id)
    }

    /// Returns the step that ends or blocks a rollout which has no work left. Returns `None` if it has some.
    fn end_if_done(
        &self,
        local: &LocalProgress,
        executor_driven: bool,
        timer_pending: bool,
        now: Instant,
    ) -> Option<RunnerStep> {
        let is_running = self.rollout.state == RolloutState::Running;
        // The values of a cache are moved, and its new replicas are filled with values, by jobs outside the actions.
        // The rollout waits for those too.
        let awaits_fill = is_running && !local.filling.is_empty();
        if self.rollout.in_flight().next().is_some() || !self.rollout.unmoved_values.is_empty() || awaits_fill {
            return None;
        }
        if is_running {
            return match self.complete_or_block(local, executor_driven, timer_pending)? {
                RunnerStep::Complete => Some(self.complete_after_overlap(now)),
                block => Some(block),
            };
        }
        // An abort or a rollback needs a last step only to verify real servers or to wait for an overlap. Otherwise,
        // the state machine ends it together with its last action.
        if executor_driven && self.has_live_nodes && self.can_end() {
            return Some(RunnerStep::Complete);
        }
        // `overlap_ends_at` is set if cache moves have finished before their overlap, to make way for urgent work.
        if self.rollout.overlap_ends_at.is_some() && self.can_end() {
            return Some(self.complete_after_overlap(now));
        }
        None
    }

    /// Waits for the overlap, because the end of the rollout removes the nodes from which clients read until then.
    fn complete_after_overlap(&self, now: Instant) -> RunnerStep {
        match self.rollout.overlap_ends_at {
            Some(end) if end > now => RunnerStep::Wait(Some(end.since_ms(now))),
            _ => RunnerStep::Complete,
        }
    }

    /// Decides whether a running rollout is complete or blocked. It has no action in flight, and none that can begin
    /// now.
    ///
    /// Returns `None` if it should keep waiting. `timer_pending` says whether a timer will wake the scheduler, for
    /// example for a retry or for the rate limit.
    fn complete_or_block(
        &self,
        local: &LocalProgress,
        executor_driven: bool,
        timer_pending: bool,
    ) -> Option<RunnerStep> {
        // A deferred action without a timer has used up its attempts.
        if !timer_pending && let Some((_, cause)) = local.deferred.values().next() {
            return Some(RunnerStep::Block(cause.clone().context("cannot begin")));
        }
        let mut failed = None;
        let mut pending = false;
        for action in &self.body.actions {
            match self.rollout.state_of(action.id) {
                Some(ActionState::Done) => {}
                Some(ActionState::Failed) => failed = failed.or(Some(action)),
                _ => pending = true,
            }
        }
        let Some(failed) = failed else {
            return if pending { None } else { Some(RunnerStep::Complete) };
        };
        // Other actions can still proceed if a timer or an external program will begin them. Otherwise they depend on
        // the failed action, such as a promotion.
        if pending && (timer_pending || !executor_driven) {
            return None;
        }
        Some(RunnerStep::Block(self.failure_cause(failed)))
    }

    /// Returns whether an abort or a rollback has no more actions to begin.
    fn can_end(&self) -> bool {
        match self.rollout.state {
            RolloutState::Aborting => true,
            RolloutState::RollingBack => !self.rollout.has_revertible(),
            _ => false,
        }
    }

    /// Returns whether an action has not begun, or must continue after an early stop.
    fn has_pending(&self) -> bool {
        self.body.actions.iter().any(|action| self.rollout.is_pending(action.id))
    }

    /// Returns the longest prefix of `ids` that fits in one Raft entry.
    fn batch(&self, ids: Vec<ActionId>) -> Vec<ActionId> {
        let mut slots = 0;
        let fits = |id: &ActionId| {
            let before = slots;
            slots += self.action(*id).kind.touched();
            // The first action with slots always fits, however large it is.
            before == 0 || slots <= BATCH_SLOTS_MAX
        };
        ids.into_iter().take_while(fits).collect()
    }

    fn action(&self, id: ActionId) -> &Action {
        self.body.action(id).expect("the action is in the plan")
    }
}
