//! Brings the leader's `LocalProgress` up to date with the replicated rollout, before each step of the scheduler.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionId, ActionState, Activity, Instant, PlanState, Rollout};

use super::LocalProgress;

/// The start of an action on both clocks.
#[derive(Debug)]
pub(super) struct ActionStart {
    /// The wall-clock time that the rollout has on record.
    recorded_at: Instant,
    /// The same moment on this runner's monotonic clock. It is negative if the action began before the runner started.
    monotonic_ms: i64,
}

impl LocalProgress {
    /// Updates the local progress to match the plan's `state` and `rollout`, dropping entries that no longer apply.
    /// The wall clock `now` is only used to compute how long newly seen actions have been in flight.
    pub fn observe(&mut self, state: PlanState, rollout: &Rollout, now_ms: u64, now: Instant) {
        let in_flight: BTreeMap<ActionId, Instant> =
            rollout.in_flight().map(|id| (id, rollout.actions[&id].since)).collect();
        self.forget_ended_actions(&in_flight);
        self.track_failures_before_resume(state, rollout);
        self.update_deferred(state, rollout, now_ms);
        let is_first_call = self.last_state.is_none();
        if is_first_call {
            // The moves in flight have begun under the present limit. `request_stops` must not take it for a new one.
            self.last_slots_per_second = rollout.slots_per_second;
        }
        if self.last_state != Some(state) {
            self.enter_state(state, now_ms);
        }
        // Drop the driver's request to abort. An abort already fulfills it, and it must not cut a rollback short.
        if rollout.is_ending() {
            self.abort_request = None;
        }
        for (id, since) in in_flight {
            // Convert each start only once, so that a later jump of the wall clock does not move the timers.
            let monotonic_ms = signed(now_ms) - signed(now.since_ms(since));
            self.starts.entry(id).or_insert(ActionStart { recorded_at: since, monotonic_ms });
        }
    }

    /// Drops the entries of the actions whose outcome has been committed. `in_flight` has the start of each other one.
    fn forget_ended_actions(&mut self, in_flight: &BTreeMap<ActionId, Instant>) {
        // Another start time means that the action has ended and begun again.
        self.starts.retain(|id, start| in_flight.get(id) == Some(&start.recorded_at));
        self.executed.retain(|id, _| in_flight.contains_key(id));
        self.unmoved.retain(|id, _| in_flight.contains_key(id));
        self.stop_signals.retain(|id, _| in_flight.contains_key(id));
        self.arrivals.retain(|id, _| in_flight.contains_key(id));
        self.retries.retain(|id, _| in_flight.contains_key(id));
        self.failed.retain(|id, _| in_flight.contains_key(id));
        self.incomplete.retain(|id, _| in_flight.contains_key(id));
    }

    /// Remembers the failures that a resume could miss, because they are not committed yet.
    ///
    /// Suppose that action 7 fails in a paused rollout, the operator resumes, and only then is the failure committed.
    /// Action 7 would stay failed, and would block the rollout again.
    fn track_failures_before_resume(&mut self, state: PlanState, rollout: &Rollout) {
        // The failure is still uncommitted (`Begun`), or is committed and has not been retried (`Failed`).
        let awaits_retry =
            |id: &ActionId| matches!(rollout.state_of(*id), Some(ActionState::Begun | ActionState::Failed));
        self.failed_before_resume.retain(|id| awaits_retry(id) && !self.executing.contains(id));
        if awaits_resume(state) {
            self.failed_before_resume.extend(self.failed.keys());
        }
        // After a loss of keys, the scheduler fails the actions that have not reached the driver.
        let has_unacknowledged_loss = !rollout.data_loss.unacknowledged().is_empty();
        if has_unacknowledged_loss {
            self.failed_before_resume.extend(&self.undispatched);
        }
    }

    /// Keeps only the deferred actions that the rollout still has to begin.
    fn update_deferred(&mut self, state: PlanState, rollout: &Rollout, now_ms: u64) {
        let has_revert_succeeded = self.deferred.keys().any(|id| rollout.state_of(*id) == Some(ActionState::Reverted));
        if has_revert_succeeded {
            // The problem may be fixed, so retry the other deferred actions immediately.
            for deferral in self.deferred.values_mut() {
                deferral.not_before_ms = deferral.not_before_ms.min(now_ms);
            }
        }
        if state == PlanState::Running(Activity::Moving) {
            // A pending action has not begun, or has stopped early. Any other has begun after all.
            self.deferred.retain(|id, _| rollout.is_pending(*id));
        } else {
            // Keep the actions that a rollback has yet to undo. That includes one whose revert is being retried, so
            // that its count of attempts and the reported cause stay the same.
            self.deferred
                .retain(|id, _| rollout.state_of(*id) == Some(ActionState::Reverting) || rollout.is_revertible(*id));
        }
    }

    /// Resets what applied only to the rollout's previous state.
    fn enter_state(&mut self, state: PlanState, now_ms: u64) {
        self.last_state = Some(state);
        self.state_since_ms = now_ms;
        // The state machine clears `rollout.cause` when the rollout changes state, so the cause must be reported again
        // if it still applies.
        self.last_block = None;
        self.recovery_wait = None;
        self.outage = None;
        // The servers may have changed during a pause, so do not merge moves on the basis of earlier transfers.
        self.transfers.clear();
        // The rollout was resumed, so forget the errors that blocked it and retry deferred actions.
        if state == PlanState::Running(Activity::Moving) {
            self.block_request = None;
            self.deferred.clear();
        }
        // Retry incomplete actions immediately after a resume, an abort or a rollback.
        if !awaits_resume(state) {
            for id in std::mem::take(&mut self.incomplete).into_keys() {
                self.retries.remove(&id);
            }
        }
    }

    /// Returns the time at which the action will have been in flight for `ms` milliseconds, or `None` if it is not in
    /// flight.
    pub(in crate::executor::scheduler) fn time_after_start(&self, id: ActionId, ms: u64) -> Option<u64> {
        let start = self.starts.get(&id)?;
        let due_ms = start.monotonic_ms.saturating_add_unsigned(ms);
        // A time from before the runner started becomes 0, which is in the past too.
        Some(due_ms.max(0).unsigned_abs())
    }
}

const fn awaits_resume(state: PlanState) -> bool {
    state.is_paused() || state.is_blocked() || state.is_restored()
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}
