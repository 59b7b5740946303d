//! Chooses the one explanation that an operator sees for a rollout.

use crate::domain::{Ack, Cause, CauseCode, PlanState, Remedy, Rollout};

impl Rollout {
    /// Returns the explanation to show to the operator of why the rollout is waiting, is blocked or needs attention.
    /// `state` is the state of its plan.
    ///
    /// The messages about a restored backup and about data loss are built here instead of being stored, so they can be
    /// reworded without changing the replicated state.
    #[must_use]
    pub fn effective_cause(&self, state: PlanState) -> Option<Cause> {
        if state.is_restored() {
            let message = "the controller state was restored; the rollout is suspended until an operator resumes it";
            return Some(Cause::new(CauseCode::Restored, message).with_remedy(Remedy::ReviewRestore));
        }
        if state.is_blocked()
            && let Some(ack) = self.data_loss.required_ack()
        {
            return Some(self.explain_unacknowledged_loss(ack));
        }
        if self.has_ended() && !self.data_loss.is_empty() {
            return Some(self.data_loss.summary());
        }
        self.cause.clone()
    }

    fn explain_unacknowledged_loss(&self, ack: Ack) -> Cause {
        let loss = self.data_loss.summary();
        let Some(stuck) = self.find_stuck_action_cause() else {
            return loss.with_remedy(Remedy::ReviewLoss { ack, in_flight: None });
        };
        // The operator needs both messages and both remedies.
        let message = format!("{}; {stuck}", loss.message);
        let remedy = Remedy::ReviewLoss { ack, in_flight: stuck.remedy.clone().map(Box::new) };
        Cause { message, needs_decision: stuck.needs_decision, ..loss }.with_remedy(remedy)
    }

    /// Returns the stored cause if it says that an action is stuck half applied, and one is still in flight.
    fn find_stuck_action_cause(&self) -> Option<&Cause> {
        let cause = self.cause.as_ref()?;
        (cause.code == CauseCode::ActionIncomplete && self.jobs().next().is_some()).then_some(cause)
    }
}
