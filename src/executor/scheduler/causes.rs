//! Keeps a rollout's cause up to date.
//!
//! A rollout has one cause at a time, and each change is a Raft commit. A cause is therefore kept while it applies, or
//! two causes could keep replacing each other. Every function here returns `None` if nothing needs to be committed.

use slotkeeper_core::domain::{Activity, Cause, CauseCode, PlanState, StopReason};

use super::{LocalProgress, RunnerStep, Scheduler};

/// The message of a waiting action shows its progress, and is committed at most once in this time.
const REFRESH_INTERVAL_MS: u64 = 10_000;

impl Scheduler<'_> {
    /// Returns the step that reports an error or, if there is none, what the rollout is waiting for.
    pub(super) fn update_cause(&self, local: &LocalProgress) -> Option<RunnerStep> {
        if let Some(error) = self.find_error(local) {
            // `Block` stops a running rollout. During an abort or a rollback, it only records the cause, and would be
            // chosen again and again.
            let is_repetition = self.rollout.is_ending() && local.last_block.as_ref() == Some(error);
            return if is_repetition { None } else { Some(RunnerStep::Block(error.clone())) };
        }
        match self.state {
            PlanState::Running(Activity::Moving | Activity::Pausing) | PlanState::Stopped(StopReason::Paused) => {
                self.update_wait(local)
            }
            PlanState::Running(Activity::Aborting | Activity::RollingBack) => self.update_wait_while_ending(local),
            PlanState::Stopped(StopReason::Blocked) => report_latest_attempt(local),
            _ => None,
        }
    }

    /// Returns the error that keeps the rollout from running on, or from finishing its abort or rollback.
    fn find_error<'a>(&self, local: &'a LocalProgress) -> Option<&'a Cause> {
        // An incomplete action may have left its slot `MIGRATING`.
        let incomplete = local.incomplete.values().next();
        match self.state {
            PlanState::Running(Activity::Moving) => local.block_request.as_ref().or(incomplete),
            PlanState::Running(Activity::Aborting) => incomplete,
            // A rollback cannot end until it has reverted every action, including those that it had to defer.
            PlanState::Running(Activity::RollingBack) => incomplete.or_else(|| local.first_deferral_cause()),
            _ => None,
        }
    }

    /// Sets, replaces or clears what a running or paused rollout is waiting for.
    fn update_wait(&self, local: &LocalProgress) -> Option<RunnerStep> {
        let overload = local.recovery_wait.as_ref().map(|wait| &wait.violation.cause);
        // A paused rollout cannot become blocked. Its incomplete actions still affect clients, so they count as waits.
        let incomplete = local.incomplete.values();
        let mut waits = local.action_wait.iter().chain(incomplete).chain(overload).chain(local.outage_cause());
        let Some(committed) = &self.rollout.cause else {
            return waits.next().map(|wait| RunnerStep::SetCause(Some(wait.clone())));
        };
        let still_applies = waits.clone().any(|wait| {
            let is_refresh_too_soon = wait.action.is_some() && self.has_recent_cause(local);
            wait.action == committed.action && (is_refresh_too_soon || wait.is_stored_as(committed))
        });
        if still_applies { None } else { Some(RunnerStep::SetCause(waits.next().cloned())) }
    }

    /// Sets, replaces or clears what an abort or a rollback is waiting for. In these states, the state machine accepts
    /// `SetCause` only to clear the cause, so a wait is set with `Block`.
    fn update_wait_while_ending(&self, local: &LocalProgress) -> Option<RunnerStep> {
        let wait = local.action_wait.as_ref().or(local.outage_cause());
        match (wait, &local.last_block) {
            (None, None) => None,
            // The final check has found open slots. Only the next such check can show that they were closed.
            (None, Some(committed)) if committed.code == CauseCode::SlotsOpen => None,
            (None, Some(_)) => Some(RunnerStep::SetCause(None)),
            (Some(wait), None) => Some(RunnerStep::Block(wait.clone())),
            (Some(wait), Some(committed)) => {
                let still_applies =
                    wait.action == committed.action && (self.has_recent_cause(local) || wait.is_stored_as(committed));
                if still_applies { None } else { Some(RunnerStep::Block(wait.clone())) }
            }
        }
    }

    fn has_recent_cause(&self, local: &LocalProgress) -> bool {
        self.now_ms < local.cause_committed_at_ms + REFRESH_INTERVAL_MS
    }
}

/// A blocked rollout keeps retrying its incomplete actions. Updates its cause when another attempt has failed.
fn report_latest_attempt(local: &LocalProgress) -> Option<RunnerStep> {
    if !local.has_new_incomplete_error || local.incomplete.is_empty() {
        return None;
    }
    // Prefer a cause that can end by itself, because `apply` exits as soon as it sees one that needs a decision.
    let mut causes = local.incomplete.values().chain(&local.action_wait);
    let cause = causes.clone().find(|cause| !cause.needs_decision).or_else(|| causes.next())?;
    // The state machine rejects `Block` for a rollout that is already blocked, unless the cause has this code.
    Some(RunnerStep::Block(Cause { code: CauseCode::ActionIncomplete, ..cause.clone() }))
}
