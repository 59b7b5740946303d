//! Chooses the next step of a rollout. Performs no I/O.
//!
//! The runner calls [`next_step`] in a loop, and performs each [`RunnerStep`]. An action normally takes three steps:
//!
//! 1. `Begin` commits the intent through Raft. The action is now in flight.
//! 2. `Execute` calls the driver, which changes the servers.
//! 3. `Finish`, `Stop` or `Fail` commits the outcome.
//!
//! An action that the driver has left partly applied is *incomplete*. One that could not begin or be reverted is
//! *deferred*, and waits for a retry. If an action fails, the next step commits the failure, aborts the rollout or
//! retries. If no action can begin, the rollout is complete, is blocked, or keeps waiting.

mod begin;
mod causes;
mod limits;
mod merge;
mod progress;
mod roles;
mod stops;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, ActionState, Activity, Cause, CauseCode, Checkpoint, DataLossReport, DriverKind,
    Instant, Limits, Migrated, PlanBody, PlanState, PlanVerb, Remedy, Rollout, ShardId, SlotRange, SlotSet,
    TargetMemory,
};

pub use self::limits::surveys_max;
pub use self::merge::{MergeCandidates, route_of};
pub use self::progress::{ATTEMPTS_MAX, HealthWatch, LocalProgress, OutageWait};
pub use self::stops::request_stops;
use crate::controller::PlanRecord;

/// Maximum slots per Raft entry for the drivers that move data.
const BATCH_SLOTS_MAX: usize = 64;

/// The longest sleep while the rollout waits for one of the plan's time windows to open. The scheduler then reads the
/// wall clock again, in case it was adjusted.
const WINDOW_POLL_MS: u64 = 30_000;

/// Returns the next step of the plan's rollout.
///
/// `executor_driven` is false if movers begin and finish the actions, as with the `manual` driver. `now_ms` is the
/// monotonic clock, and `now` is the wall clock for the plan's time windows.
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
    if !record.state().is_rolling_out() || record.state().is_restored() {
        return RunnerStep::Wait(None);
    }
    let rollout = record.rollout.as_ref().expect("the plan has started");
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
        state: record.state(),
        rollout,
        is_redis_cluster: driver.capabilities().observes_nodes,
        has_movers: !executor_driven,
        // A driver that moves the data itself leaves nothing on the previous owner.
        overlap_ms: if driver.capabilities().moves_data { 0 } else { record.plan.limits.overlap_ms },
        // Each entry of a cache's rollout publishes a topology, which every client must fetch.
        batch_slots_max: if driver.capabilities().caches_values { SlotRange::ALL.count() } else { BATCH_SLOTS_MAX },
        surveys_max: local.surveys_max,
        now_ms,
        now,
    };
    if scheduler.has_movers {
        return scheduler.end_if_done(local, &NextWakeup::default()).unwrap_or(RunnerStep::Wait(None));
    }
    scheduler.choose_step(local)
}

/// The facts from which one step is chosen, besides those in `LocalProgress`.
struct Scheduler<'a> {
    body: &'a PlanBody,
    limits: &'a Limits,
    state: PlanState,
    rollout: &'a Rollout,
    is_redis_cluster: bool,
    /// Whether movers begin and finish the actions instead of the runner.
    has_movers: bool,
    /// How long a move stays in flight, so that cache clients can still fetch values from the previous owner.
    overlap_ms: u64,
    /// The maximum slots per Raft entry, unless a single action has more.
    batch_slots_max: usize,
    /// The limit on concurrent actions that read `CLUSTER NODES` from every primary. It is lower in large clusters.
    surveys_max: usize,
    /// The monotonic clock.
    now_ms: u64,
    /// The wall clock.
    now: Instant,
}

impl Scheduler<'_> {
    /// Returns the most pressing step of a rollout whose actions the runner executes.
    fn choose_step(&self, local: &mut LocalProgress) -> RunnerStep {
        let window_opens = self.find_awaited_window(local);
        if window_opens.is_some() {
            // These record that a server is overloaded or down. Nothing checks that again until the window opens, so
            // operators would keep seeing a wait that may long be over.
            local.recovery_wait = None;
            local.outage = None;
        }

        let mut wakeup = NextWakeup::default();
        if let Some(step) = self.handle_failures(local) {
            return step;
        }
        if let Some(step) = self.advance_in_flight(local, &mut wakeup) {
            return step;
        }
        if let Some(step) = self.update_cause(local) {
            return step;
        }
        if local.must_yield {
            // An urgent plan is waiting, such as the replacement of a dead node, so begin nothing. The state machine
            // interrupts this rollout as soon as its last action in flight has ended.
            return wakeup.into_wait(self.now_ms);
        }

        // Begin more actions, unless the time window is closed, or a shard is overloaded or down.
        if let Some(opens) = window_opens {
            wakeup.at(self.now_ms + opens.since_ms(self.now).min(WINDOW_POLL_MS));
        } else if let Some(next_check_ms) = local.find_next_shard_check(self.now_ms) {
            wakeup.at(next_check_ms);
            if local.saving_since_ms.is_some() {
                return wakeup.into_wait(self.now_ms);
            }
        } else if let Some(step) = self.begin_actions(local, &mut wakeup) {
            return step;
        }

        if let Some(step) = self.end_if_done(local, &wakeup) {
            return step;
        }
        wakeup.into_wait(self.now_ms)
    }

    /// Returns when the plan's next time window opens, if actions are waiting for it.
    fn find_awaited_window(&self, local: &LocalProgress) -> Option<Instant> {
        // `opens_at` returns `None` if a window is open now, or the plan has none. Only a running rollout obeys them.
        let opens = local.windows.opens_at(self.now)?;
        if self.state != PlanState::Running(Activity::Moving) {
            return None;
        }
        let has_pending_action = self.body.actions.iter().any(|action| self.rollout.is_pending(action.id));
        has_pending_action.then_some(opens)
    }

    const fn is_rolling_back(&self) -> bool {
        self.rollout.is_rolling_back()
    }

    fn action(&self, id: ActionId) -> &Action {
        self.body.action(id).expect("the action is in the plan")
    }
}

/// The earliest time at which one of the timers of a rollout expires, such as that of a retry.
#[derive(Default)]
struct NextWakeup(Option<u64>);

impl NextWakeup {
    fn at(&mut self, ms: u64) {
        self.0 = Some(self.0.map_or(ms, |wakeup| wakeup.min(ms)));
    }

    const fn is_set(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the step that waits for a change, but no longer than until this time.
    fn into_wait(self, now_ms: u64) -> RunnerStep {
        RunnerStep::Wait(self.0.map(|at| at.saturating_sub(now_ms)))
    }
}

/// Returns the lower of the plan's rate limit and the operator's throttle.
fn slots_per_second(limits: &Limits, rollout: &Rollout) -> Option<u32> {
    limits.slots_per_second.into_iter().chain(rollout.slots_per_second).min()
}

/// What the runner should do next.
///
/// The scheduler never returns `BeginMerged`, `AddCheckpoints`, `SetTargetMemory` or `SetMigrated`. The runner creates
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

/// What an action in flight needs next.
enum Need<'a> {
    /// A call of the driver, for the first time or as a retry.
    Execute,
    /// The commit of its success.
    Finish,
    /// The commit that the driver has stopped this move early, and has left these slots on the source.
    Stop(&'a SlotSet),
    /// The end of work that is under way: its driver call, or the copying of a cache's values.
    AwaitWork,
    /// Nothing before this time, at which its retry is due or its overlap ends.
    AwaitTime(u64),
}

impl Scheduler<'_> {
    /// Returns the step that passes actions in flight to the driver, or that commits those which the driver has
    /// finished.
    fn advance_in_flight(&self, local: &LocalProgress, wakeup: &mut NextWakeup) -> Option<RunnerStep> {
        let mut execute = Vec::new();
        let mut finish = Vec::new();
        for id in self.rollout.jobs() {
            match self.find_need(id, local) {
                Need::Execute => execute.push(id),
                Need::Finish => finish.push(id),
                Need::Stop(unmoved) => return Some(RunnerStep::Stop(id, unmoved.clone())),
                Need::AwaitWork => {}
                Need::AwaitTime(due_ms) => wakeup.at(due_ms),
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

    fn find_need<'a>(&self, id: ActionId, local: &'a LocalProgress) -> Need<'a> {
        if local.executing.contains(&id) {
            return Need::AwaitWork;
        }
        if let Some(unmoved) = local.unmoved.get(&id) {
            return Need::Stop(unmoved);
        }
        if local.executed.contains_key(&id) {
            return self.find_need_after_success(id, local);
        }
        match local.retries.get(&id) {
            Some(retry) if retry.not_before_ms > self.now_ms => Need::AwaitTime(retry.not_before_ms),
            _ => Need::Execute,
        }
    }

    /// A move in a cache changes the owner at once, but stays in flight until the leader has copied its values, and
    /// until the overlap is over.
    fn find_need_after_success(&self, id: ActionId, local: &LocalProgress) -> Need<'static> {
        let overlap_ms = if self.rollout.finishes_early(id) {
            // An abort or a rollback does not wait. The state machine keeps the overlap going without the action.
            0
        } else if self.rollout.awaits_values(self.action(id)) {
            return Need::AwaitWork;
        } else if self.has_lost_overlap(id, local) {
            0
        } else {
            self.overlap_ms
        };
        match local.time_after_start(id, overlap_ms) {
            Some(overlap_end_ms) if overlap_end_ms > self.now_ms => Need::AwaitTime(overlap_end_ms),
            _ => Need::Finish,
        }
    }

    fn has_lost_overlap(&self, id: ActionId, local: &LocalProgress) -> bool {
        let mut slots = self.action(id).kind.ranges().iter().flat_map(|range| range.slots());
        slots.all(|slot| local.slots_without_overlap.contains(slot))
    }

    /// Returns the longest prefix of `ids` that fits in one Raft entry.
    fn batch(&self, ids: Vec<ActionId>) -> Vec<ActionId> {
        let mut slots = 0;
        let fits = |id: &ActionId| {
            let before = slots;
            slots += self.action(*id).kind.touched();
            // The first action with slots always fits, however large it is.
            before == 0 || slots <= self.batch_slots_max
        };
        ids.into_iter().take_while(fits).collect()
    }
}

impl Scheduler<'_> {
    /// Returns the step that commits or retries a failed action, or the driver's request to abort, if there is one.
    fn handle_failures(&self, local: &LocalProgress) -> Option<RunnerStep> {
        if let Some((id, cause)) = local.failed.first_key_value() {
            return Some(RunnerStep::Fail(*id, cause.clone()));
        }
        // After a loss of keys, only an operator may abort or retry.
        let awaits_operator = !self.rollout.data_loss.unacknowledged().is_empty();
        if awaits_operator {
            return self.fail_undispatched(local);
        }
        if let Some(cause) = &local.abort_request
            && self.can_abort()
        {
            return Some(RunnerStep::Abort(cause.clone()));
        }
        if self.has_resume_missed_failure(local) {
            return Some(RunnerStep::Retry);
        }
        None
    }

    /// Fails an action whose `Begin` was committed just as a loss of keys was reported, before it reaches the driver.
    fn fail_undispatched(&self, local: &LocalProgress) -> Option<RunnerStep> {
        let id = self.rollout.jobs().find(|id| local.undispatched.contains(id))?;
        let cause = Cause::new(CauseCode::ActionFailed, "not started because another action reported data loss");
        Some(RunnerStep::Fail(id, cause))
    }

    fn can_abort(&self) -> bool {
        self.state.after(PlanVerb::Abort).is_some()
    }

    /// Returns whether an operator has resumed the rollout just before the failure of an action was committed. The
    /// resume has then not retried that action.
    fn has_resume_missed_failure(&self, local: &LocalProgress) -> bool {
        let has_failed = |id: &ActionId| self.rollout.state_of(*id) == Some(ActionState::Failed);
        self.state == PlanState::Running(Activity::Moving) && local.failed_before_resume.iter().any(has_failed)
    }
}

impl Scheduler<'_> {
    /// Returns the step that ends or blocks a rollout which has no work left. Returns `None` if it has some.
    fn end_if_done(&self, local: &LocalProgress, wakeup: &NextWakeup) -> Option<RunnerStep> {
        let has_action_in_flight = self.rollout.in_flight().next().is_some();
        let is_moving_cache_values = !self.rollout.unmoved_values.is_empty();
        if has_action_in_flight || is_moving_cache_values {
            return None;
        }
        match self.state {
            PlanState::Running(Activity::Moving) => self.complete_or_block(local, wakeup),
            PlanState::Running(Activity::Aborting) => self.complete_abort_or_rollback(local),
            PlanState::Running(Activity::RollingBack) if !self.rollout.has_revertible() => {
                self.complete_abort_or_rollback(local)
            }
            _ => None,
        }
    }

    /// Decides the end of a running rollout. Returns `None` if it should keep waiting.
    fn complete_or_block(&self, local: &LocalProgress, wakeup: &NextWakeup) -> Option<RunnerStep> {
        let is_filling_cache_replicas = !local.filling.is_empty();
        if is_filling_cache_replicas {
            return None;
        }
        // A deferred action sets a timer until it has used up its attempts.
        if !wakeup.is_set()
            && let Some(cause) = local.first_deferral_cause()
        {
            return Some(RunnerStep::Block(cause.clone().context("cannot begin")));
        }

        let mut first_failed = None;
        let mut has_pending = false;
        for action in &self.body.actions {
            match self.rollout.state_of(action.id) {
                Some(ActionState::Done) => {}
                Some(ActionState::Failed) => first_failed = first_failed.or(Some(action)),
                _ => has_pending = true,
            }
        }
        // A pending action that neither a timer nor a mover will begin depends on a failed one, such as a promotion.
        let can_proceed = has_pending && (wakeup.is_set() || self.has_movers);
        match first_failed {
            Some(action) if !can_proceed => Some(RunnerStep::Block(self.explain_failure(action))),
            None if !has_pending => Some(self.complete_after_overlap(local)),
            _ => None,
        }
    }

    /// An abort or a rollback needs a last step only to verify the servers or to wait for an overlap. Otherwise, the
    /// state machine ends it together with its last action.
    fn complete_abort_or_rollback(&self, local: &LocalProgress) -> Option<RunnerStep> {
        let must_verify_servers = self.is_redis_cluster && !self.has_movers;
        if must_verify_servers {
            return Some(RunnerStep::Complete);
        }
        // That is so if cache moves have finished before their overlap, to make way for an urgent plan.
        let has_overlap = self.rollout.overlap_ends_at.is_some();
        if has_overlap {
            return Some(self.complete_after_overlap(local));
        }
        None
    }

    /// Waits for the overlap, because the end of the rollout removes the previous owners, from which clients still
    /// read.
    fn complete_after_overlap(&self, local: &LocalProgress) -> RunnerStep {
        let has_overlap = local.slots_without_overlap.len() < SlotRange::ALL.count();
        match self.rollout.overlap_ends_at {
            Some(end) if has_overlap && end > self.now => RunnerStep::Wait(Some(end.since_ms(self.now))),
            _ => RunnerStep::Complete,
        }
    }

    /// Explains why failed actions block the rollout, using the error of `first`, the first failed action in the plan.
    fn explain_failure(&self, first: &Action) -> Cause {
        let error = self.rollout.actions[&first.id].error.clone();
        let error = error.unwrap_or_else(|| Cause::new(CauseCode::ActionFailed, "unknown error"));
        let count = self.rollout.in_state(&[ActionState::Failed]).count();
        let others = if count > 1 { format!(" (first of {count} failed actions)") } else { String::new() };
        let cause = error.for_action(first.id).context(format!("{} failed{others}", describe(&first.kind)));
        if self.is_redis_cluster { cause.or_remedy(Remedy::RetryOrAbort) } else { cause }
    }
}

/// Names an action in a failure message.
fn describe(kind: &ActionKind) -> String {
    match (kind.source(), kind.target()) {
        (Some(from), Some(to)) => format!("move {from} -> {to}"),
        (None, Some(to)) => format!("assignment to {to}"),
        _ => match kind {
            ActionKind::Promote { shard, to, .. } => format!("promotion of {to} in {shard}"),
            ActionKind::SetReplicaOf { node, shard } => format!("making {node} a replica of {shard}"),
            ActionKind::Join { node, .. } => format!("join of {node}"),
            ActionKind::Remove { node } => format!("removal of {node}"),
            _ => "repair".to_owned(),
        },
    }
}

#[cfg(test)]
mod tests;
