//! Sets an unfinished *rollout* (the execution of an earlier plan) aside while `slotkeeper apply --seed` runs an urgent
//! request, and returns to it afterwards.
//!
//! For example, `apply --add X` is interrupted, and then a replica dies. The command that replaces the replica pauses
//! the addition, does its own work, and then offers to continue the addition.

use slotkeeper_client::{ClientError, Steer};
use slotkeeper_core::domain::PlanId;
use slotkeeper_core::wire::{RolloutView, SteerRequest};

use super::Apply;
use super::steering::Decision;
use crate::api;
use crate::error::CliError;
use crate::shared::prompt::confirm;

impl Apply<'_> {
    /// Pauses a local rollout, which would otherwise go on by itself after the urgent request. Returns its plan, or
    /// `None` for a group or a dry run.
    pub(super) fn pause_local_rollout(&self, plan: PlanId) -> Result<Option<PlanId>, CliError> {
        if !self.session.is_local() || self.args.dry_run {
            return Ok(None);
        }
        let handle = self.api.cluster.plan(&plan);
        self.show_unfinished(&handle)?;
        self.print_notes(vec!["this request is urgent, so it goes before the unfinished rollout".to_owned()])?;
        match self.api.try_while(api::CONTROLLER_WAIT, handle.steer(Steer::Pause, &SteerRequest::default())) {
            // A rollout that is paused, or waits for a decision, does not go on anyway.
            Ok(_) | Err(ClientError::Problem(_)) => Ok(Some(plan)),
            Err(error) => Err(error.into()),
        }
    }

    /// Asks whether to continue the local rollout that an urgent request has interrupted. With `--yes`, the rollout
    /// stays paused, because that flag has confirmed only the urgent request.
    pub(super) fn offer_to_continue(&self, plan: &PlanId) -> Result<(), CliError> {
        let Self { api, settings, .. } = *self;
        let handle = api.cluster.plan(plan);
        let rollout = api.call(handle.rollout())?;
        if has_only_obsolete_actions_left(&rollout) && rollout.data_loss.is_empty() {
            settings.output.note("No action of the unfinished rollout can run any more, so it is aborted.");
            return self.carry_out(Decision::Abort, &handle).map(drop);
        }
        if settings.yes || confirm(settings, "Continue the unfinished rollout now?").is_err() {
            settings.output.note("The unfinished rollout is paused. To continue it, repeat its command.");
            return Ok(());
        }
        self.report.borrow_mut().plan = Some(api.call(handle.show())?);
        self.require_success(&self.carry_out(Decision::Continue, &handle)?)?;
        // The interrupted request may need further plans. Run those too.
        self.finish_request()?;
        self.summarize(None)
    }
}

/// Returns whether the urgent plan has changed the nodes or slots of all remaining actions, so that none can run.
const fn has_only_obsolete_actions_left(rollout: &RolloutView) -> bool {
    let progress = &rollout.progress;
    progress.actions_skipped > 0 && progress.actions_done + progress.actions_skipped == progress.actions_total
}
