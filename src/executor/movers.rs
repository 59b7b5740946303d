//! Tells the operator why a rollout of the `manual` driver makes no progress. Performs no I/O.
//!
//! With that driver, the leader executes nothing. Movers lease the actions through the API and move the data. If no
//! mover is running, or no action can be leased, the rollout would wait forever without any sign. Whenever the
//! scheduler has nothing to do, the runner therefore asks `IdleTimer`. Once the rollout has not changed for the lease
//! timeout, the timer returns a step that records a cause.

use slotkeeper_core::domain::{ActionState, Activity, Cause, CauseCode, Instant, PlanState, Remedy, Rollout};

use super::scheduler::RunnerStep;
use crate::controller::{Cluster, PlanRecord};

/// The shortest time after which movers count as absent. A mover pauses between two attempts to lease an action, and a
/// very short lease timeout must not mistake that for its absence.
const IDLE_TIMEOUT_MIN_MS: u64 = 5000;

/// Measures for how long a rollout has not changed.
#[derive(Debug, Default)]
pub struct IdleTimer {
    /// The revision of the plan's record at its last change.
    revision: u64,
    since_ms: u64,
}

impl IdleTimer {
    /// Returns the step for a rollout that otherwise waits. `Wait(None)` waits for the next change of the state, and
    /// `Wait(Some(ms))` for at most that long.
    ///
    /// `now_ms` is the monotonic clock, which measures the idle time. `now` is the wall clock, for the times of day at
    /// which the plan may run.
    pub fn next_step(&mut self, cluster: &Cluster, record: &PlanRecord, now_ms: u64, now: Instant) -> RunnerStep {
        let Some(rollout) = &record.rollout else { return RunnerStep::Wait(None) };
        let is_running = record.state() == PlanState::Running(Activity::Moving);
        let has_work = is_running || record.state() == PlanState::Running(Activity::RollingBack);
        // No mover is expected to lease anything if the rollout is paused or blocked, or awaits an operator after a
        // restore from a backup. An action in flight shows that a mover is at work.
        if !has_work || rollout.in_flight().next().is_some() {
            return RunnerStep::Wait(None);
        }
        // Movers cannot lease anything outside the plan's time windows, so that time does not count. `opens_at` returns
        // the next opening if all windows are closed.
        let awaits_window = is_running && cluster.find_windows(record).opens_at(now).is_some();
        if self.revision != record.revision || awaits_window {
            // Neither does the wait after a failed attempt, whose error says more than that no mover leases anything.
            let delay_ms = rollout.lease_delays.iter().map(|delay| delay.remaining_ms(now)).max().unwrap_or(0);
            *self = Self { revision: record.revision, since_ms: now_ms + delay_ms };
        }
        let due_ms = self.since_ms + cluster.policy.lease_timeout_ms.max(IDLE_TIMEOUT_MIN_MS);
        if now_ms < due_ms {
            return RunnerStep::Wait(Some(due_ms - now_ms));
        }
        let cause = explain_idleness(cluster, rollout);
        let is_reported = rollout.cause.as_ref().is_some_and(|current| current.code == cause.code);
        if is_reported {
            return RunnerStep::Wait(None);
        }
        match cause.code {
            // The rollout stays running, so that a mover can lease an action as soon as it starts.
            CauseCode::NoMover if is_running => RunnerStep::SetCause(Some(cause)),
            // No action can be leased, so an operator must decide. In a rollback, this step only records the cause.
            _ => RunnerStep::Block(cause),
        }
    }
}

/// Tells apart the two reasons for idleness: an action could be leased but no mover does so, or the roles of the nodes
/// keep every remaining action from beginning.
fn explain_idleness(cluster: &Cluster, rollout: &Rollout) -> Cause {
    let Some(obstacle) = cluster.find_lease_obstacle() else {
        return Cause::new(CauseCode::NoMover, "no mover leases the next action").with_remedy(Remedy::StartMover);
    };
    // No action can be leased. If one has failed, its error is the better explanation.
    let failure = rollout.in_state(&[ActionState::Failed]).find_map(|id| rollout.actions[&id].error.clone());
    failure.unwrap_or_else(|| Cause::new(CauseCode::ActionRejected, obstacle).with_remedy(Remedy::AbortAndRepeat))
}
