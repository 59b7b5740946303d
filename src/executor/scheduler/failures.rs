//! Chooses the step that follows the failure of an action: to commit it, to abort the rollout, or to retry.

use slotkeeper_core::domain::{ActionId, ActionState, Activity, Cause, CauseCode, PlanState, PlanVerb};

use super::{LocalProgress, RunnerStep, Scheduler};

impl Scheduler<'_> {
    /// Returns the step that commits or retries a failed action, or the driver's request to abort, if there is one.
    pub(super) fn handle_failures(&self, local: &LocalProgress) -> Option<RunnerStep> {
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
