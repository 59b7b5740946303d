//! Chooses the next step of a rollout from the replicated record and the leader's local progress. Performs no I/O.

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
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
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
    /// Commit where the write sequences of these shards stand.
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
pub fn next_step(
    record: &PlanRecord,
    driver: DriverKind,
    executor_driven: bool,
    local: &mut LocalProgress,
    now_ms: u64,
    now: Instant,
) -> Step {
    // Do not continue a rollout that was restored from a backup, because its recorded progress may be days old. Leaving
    // actions in flight is safe: all keys of a partly migrated slot remain accessible.
    let Some(rollout) = record.rollout.as_ref().filter(|rollout| !rollout.state.is_final() && !rollout.restored) else {
        return Step::Wait(None);
    };
    // Commit data loss reports and warnings before action outcomes. An action with a committed outcome never runs
    // again, so a leader change would lose its uncommitted reports.
    if let Some(report) = &local.data_loss {
        return Step::ReportDataLoss(report.clone());
    }
    if let Some(warning) = &local.warning {
        return Step::Warn(warning.clone());
    }
    let body = &record.plan.body;
    let limits = &record.plan.limits;
    let surveys_max = local.surveys_max;
    let scheduler =
        Scheduler { body, limits, rollout, has_live_nodes: driver.capabilities().observes_nodes, surveys_max };
    let running = rollout.state == RolloutState::Running;
    let mut wakeup = NextWakeup(None);
    if executor_driven {
        let window_opens = opens_at(record.windows(), now).filter(|_| running && scheduler.has_pending());
        if window_opens.is_some() {
            local.recovery_wait = None;
            local.outage = None;
        }
        let step = scheduler
            .handle_failures(local)
            .or_else(|| scheduler.advance_in_flight(driver, local, now_ms, &mut wakeup))
            .or_else(|| scheduler.report_obstacle(local, now_ms));
        if let Some(step) = step {
            return step;
        }
        if local.must_yield {
            // The state machine sets the rollout aside with the end of its last action in flight.
            return Step::Wait(wakeup.0.map(|at| at.saturating_sub(now_ms)));
        }
        if let Some(opens) = window_opens {
            wakeup.at(now_ms + opens.since_ms(now).min(WINDOW_POLL_MS));
        } else if let Some(wait) = local.recovery_wait.as_ref().filter(|wait| wait.next_check_ms > now_ms) {
            wakeup.at(wait.next_check_ms);
        } else if let Some(wait) = local.outage.as_ref().filter(|wait| wait.next_check_ms > now_ms) {
            wakeup.at(wait.next_check_ms);
        } else if let Some(step) = scheduler.begin(local, now_ms, &mut wakeup) {
            return step;
        }
    }
    let awaits_values = !rollout.unmoved_values.is_empty() || running && !local.filling.is_empty();
    if rollout.in_flight().next().is_none() && !awaits_values {
        if running && let Some(step) = scheduler.complete_or_block(local, executor_driven, wakeup.0.is_some()) {
            // The end of the rollout removes the nodes from which clients read during an overlap.
            if let (Step::Complete, Some(end)) = (&step, rollout.overlap_ends_at.filter(|end| *end > now)) {
                return Step::Wait(Some(end.since_ms(now)));
            }
            return step;
        }
        if executor_driven && scheduler.has_live_nodes && scheduler.can_end() {
            return Step::Complete;
        }
        if let Some(end) = rollout.overlap_ends_at.filter(|_| scheduler.can_end()) {
            return if end > now { Step::Wait(Some(end.since_ms(now))) } else { Step::Complete };
        }
    }
    Step::Wait(wakeup.0.map(|at| at.saturating_sub(now_ms)))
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
}

struct Scheduler<'a> {
    body: &'a PlanBody,
    limits: &'a Limits,
    rollout: &'a Rollout,
    /// Whether the driver controls real servers.
    has_live_nodes: bool,
    surveys_max: usize,
}

impl Scheduler<'_> {
    /// Returns the step that commits or retries a failed action, or the driver's request to abort, if there is one.
    fn handle_failures(&self, local: &LocalProgress) -> Option<Step> {
        if let Some((id, cause)) = local.failed.first_key_value() {
            return Some(Step::Fail(*id, cause.clone()));
        }
        // After data loss, only an operator may change the rollout's state. Actions whose intent was being committed
        // when the loss was reported are cancelled before they reach the driver.
        if !self.rollout.data_loss.unacknowledged().is_empty() {
            let id = self.rollout.jobs().find(|id| local.undispatched.contains(id))?;
            let cause = Cause::new(CauseCode::ActionFailed, "not started because another action reported data loss");
            return Some(Step::Fail(id, cause));
        }
        if let Some(cause) = &local.abort
            && self.rollout.state.after(RolloutVerb::Abort).is_some()
        {
            return Some(Step::Abort(cause.clone()));
        }
        let has_failed = |id: &ActionId| self.rollout.state_of(*id) == Some(ActionState::Failed);
        let is_resumed = self.rollout.state == RolloutState::Running;
        (is_resumed && local.failed_before_resume.iter().any(has_failed)).then_some(Step::Retry)
    }

    /// Returns the step that passes actions in flight to the driver, or that commits those which the driver has
    /// finished.
    fn advance_in_flight(
        &self,
        driver: DriverKind,
        local: &LocalProgress,
        now_ms: u64,
        wakeup: &mut NextWakeup,
    ) -> Option<Step> {
        let overlap_ms = if driver.capabilities().moves_data { 0 } else { self.limits.overlap_ms };
        let mut execute = Vec::new();
        let mut finish = Vec::new();
        for id in self.rollout.jobs() {
            if local.executing.contains(&id) {
                continue;
            }
            if let Some(unmoved) = local.unmoved.get(&id) {
                return Some(Step::Stop(id, unmoved.clone()));
            }
            if local.executed.contains_key(&id) {
                let finishes_early = self.rollout.finishes_early(id);
                if !finishes_early && self.rollout.awaits_values(self.action(id)) {
                    continue;
                }
                let overlap_ms = if finishes_early { 0 } else { overlap_ms };
                let overlap_end_ms = local.in_flight_for(id, overlap_ms).unwrap_or(now_ms);
                if overlap_end_ms <= now_ms { finish.push(id) } else { wakeup.at(overlap_end_ms) }
            } else if let Some(retry) = local.retries.get(&id).filter(|retry| retry.not_before_ms > now_ms) {
                wakeup.at(retry.not_before_ms);
            } else {
                execute.push(id);
            }
        }
        if !execute.is_empty() {
            return Some(Step::Execute(execute));
        }
        (!finish.is_empty()).then(|| Step::Finish(self.batch(finish)))
    }

    /// Chooses the actions to begin, in wave order, or in reverse during a rollback.
    ///
    /// An action may overtake one that is waiting for a concurrency limit, but not one that is rate limited.
    fn begin(&self, local: &mut LocalProgress, now_ms: u64, wakeup: &mut NextWakeup) -> Option<Step> {
        // The plan removes replicas before their primary, but a failover can have swapped their roles.
        let must_wait = |id: &ActionId| matches!(&self.action(*id).kind, ActionKind::Remove { node } if local.followed_primaries.contains(node));
        let (last, mut waves): (Vec<_>, Vec<_>) =
            self.body.waves.iter().partition(|wave| wave.first().is_some_and(must_wait));
        waves.extend(last);
        let waves = waves.iter().copied();
        let order: &mut dyn Iterator<Item = &ActionId> = match self.rollout.state {
            RolloutState::Running => &mut waves.clone().take(self.count_open_waves(waves)).flatten(),
            RolloutState::RollingBack => {
                let open = self.count_open_waves(waves.clone().rev());
                &mut waves.rev().take(open).flat_map(|wave| wave.iter().rev())
            }
            _ => return None,
        };
        let reverting = self.rollout.state == RolloutState::RollingBack;
        let per_second = slots_per_second(self.limits, self.rollout);
        let mut limits = ConcurrencyLimits::of(self);
        let mut chosen = Vec::new();
        let mut slots = 0;
        let mut filled = false;
        for id in order {
            if !self.rollout.is_queued(*id) {
                continue;
            }
            let action = self.action(*id);
            // A slot has only one previous owner, so its values must have arrived before a rollback moves it again.
            if self.rollout.awaits_values(action) || local.held_promotions.contains(id) {
                continue;
            }
            let size = self.rollout.active_part(action).kind.touched();
            if !chosen.is_empty() && slots + size > BATCH_SLOTS_MAX {
                break;
            }
            let deferred = local.deferred.get(id).map(|(deferred, _)| deferred);
            // Do not retry a failed revert of `AssignSlots`. It can never succeed, because the slots have no previous
            // owner to return to.
            if reverting
                && self.has_live_nodes
                && deferred.is_some()
                && matches!(action.kind, ActionKind::AssignSlots { .. })
            {
                continue;
            }
            if let Some(deferred) = deferred.filter(|deferred| deferred.not_before_ms > now_ms) {
                // A rollback retries a deferred action forever. A forward rollout sets no retry timer after
                // `ATTEMPTS_MAX` attempts, and blocks once no other timer is pending.
                if reverting || deferred.attempts < ATTEMPTS_MAX {
                    wakeup.at(deferred.not_before_ms);
                }
                continue;
            }
            if !limits.admit(action, reverting) {
                continue;
            }
            if !filled {
                local.rate_limiter.fill(now_ms, per_second, size);
                filled = true;
            }
            if local.rate_limiter.allowance(per_second) < (slots + size) as u64 {
                if chosen.is_empty() {
                    wakeup.at(now_ms + local.rate_limiter.wait_ms(per_second, size).max(1));
                }
                break;
            }
            chosen.push(*id);
            slots += size;
        }
        (!chosen.is_empty()).then_some(Step::Begin(chosen))
    }

    /// Returns how many of `waves` may begin actions. A wave of joins or removals runs alone, because each action
    /// works with the members that the cluster had when it began.
    fn count_open_waves<'w>(&self, waves: impl Iterator<Item = &'w Vec<ActionId>>) -> usize {
        let is_finished = |id: &ActionId| match self.rollout.state_of(*id) {
            state if self.rollout.state == RolloutState::Running => state == Some(ActionState::Done),
            state => !state.is_some_and(ActionState::is_in_flight) && !self.rollout.is_revertible(*id),
        };
        let mut has_unfinished = false;
        for (index, wave) in waves.enumerate() {
            let runs_alone = wave.first().is_some_and(|id| self.action(*id).kind.changes_membership());
            if runs_alone && has_unfinished {
                return index;
            }
            has_unfinished = has_unfinished || !wave.iter().all(is_finished);
            if runs_alone && has_unfinished {
                return index + 1;
            }
        }
        usize::MAX
    }

    /// Decides the outcome of a running rollout that has no action in flight and none that can begin now.
    fn complete_or_block(&self, local: &LocalProgress, executor_driven: bool, timer_pending: bool) -> Option<Step> {
        if let Some((_, cause)) = local.deferred.values().next().filter(|_| !timer_pending) {
            return Some(Step::Block(cause.clone().context("cannot begin")));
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
        // Pending actions can still proceed, unless they depend on a failed action such as a promotion.
        if pending && (!executor_driven || timer_pending || failed.is_none()) {
            return None;
        }
        Some(failed.map_or(Step::Complete, |action| Step::Block(self.failure_cause(action))))
    }

    /// Returns whether an abort or a rollback has no more actions to begin.
    fn can_end(&self) -> bool {
        match self.rollout.state {
            RolloutState::Aborting => true,
            RolloutState::RollingBack => !self.rollout.has_revertible(),
            _ => false,
        }
    }

    fn has_pending(&self) -> bool {
        self.body.actions.iter().any(|action| self.rollout.is_pending(action.id))
    }

    /// Returns the longest prefix of `ids` that fits in one Raft entry.
    fn batch(&self, ids: Vec<ActionId>) -> Vec<ActionId> {
        let mut slots = 0;
        let fits = |id: &ActionId| {
            let before = slots;
            slots += self.action(*id).kind.touched();
            before == 0 || slots <= BATCH_SLOTS_MAX
        };
        ids.into_iter().take_while(fits).collect()
    }

    fn action(&self, id: ActionId) -> &Action {
        self.body.action(id).expect("the action is in the plan")
    }
}
