//! Chooses the next step of a rollout, which is the execution of a plan's actions. Performs no I/O.
//!
//! The *runner* is the leader's task for one rollout. It calls [`next_step`] in a loop, and performs each
//! [`RunnerStep`]. An action normally takes three steps:
//!
//! 1. `Begin` commits the intent through Raft. The action is now *in flight*.
//! 2. `Execute` calls the driver, which changes the servers.
//! 3. `Finish`, `Stop` or `Fail` commits the outcome.

mod begin;
mod causes;
mod end;
mod failures;
mod in_flight;
mod limits;
mod merge;
mod progress;
mod roles;
mod stages;
mod step;
mod stops;
#[cfg(test)]
mod tests;
mod waves;

use slotkeeper_core::domain::{
    Action, ActionId, Activity, DriverKind, Instant, Limits, PlanBody, PlanState, Rollout, SlotRange, opens_at,
};

pub use self::limits::surveys_max;
pub use self::merge::{MergeCandidates, route_of};
pub use self::progress::{ATTEMPTS_MAX, HealthWatch, LocalProgress, OutageWait};
pub use self::step::RunnerStep;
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
    if !record.state.is_rolling_out() || record.state.is_restored() {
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
        state: record.state,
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
    scheduler.choose_step(record, local)
}

/// The facts from which one step is chosen, besides those in `LocalProgress`.
struct Scheduler<'a> {
    body: &'a PlanBody,
    limits: &'a Limits,
    state: PlanState,
    rollout: &'a Rollout,
    is_redis_cluster: bool,
    /// Whether movers, which are external programs, begin and finish the actions instead of the runner.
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
    fn choose_step(&self, record: &PlanRecord, local: &mut LocalProgress) -> RunnerStep {
        let window_opens = self.find_awaited_window(record);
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
        } else if let Some(step) = self.begin_actions(local, &mut wakeup) {
            return step;
        }

        if let Some(step) = self.end_if_done(local, &wakeup) {
            return step;
        }
        wakeup.into_wait(self.now_ms)
    }

    /// Returns when the plan's next time window opens, if actions are waiting for it.
    fn find_awaited_window(&self, record: &PlanRecord) -> Option<Instant> {
        // `opens_at` returns `None` if a window is open now, or the plan has none. Only a running rollout obeys them.
        let opens = opens_at(record.windows(), self.now)?;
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
