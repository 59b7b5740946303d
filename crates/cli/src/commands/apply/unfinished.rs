//! Brings an unfinished *rollout*, the execution of an earlier plan, to its end for `slotkeeper apply`.
//!
//! In a controller *group*, that rollout is still running and may belong to another user. A *local* controller
//! (`--seed`) runs inside this command, so its rollout was left by an interrupted run, and nothing is executing it.
//!
//! For example, `apply --add X` is killed after half of its moves. Repeating the command offers to continue, abort or
//! roll back those moves. `apply --yes --drain Y` fails instead, because no operator has agreed to continue the
//! addition.

use slotkeeper_client::PlanHandle;
use slotkeeper_core::domain::{Address, CauseCode, PlanId, PlanState};
use slotkeeper_core::wire::{FindingView, PlanRequest, RolloutView};

use super::Apply;
use super::precedence::RequestKind;
use super::steering::Decision;
use crate::commands::rollout;
use crate::error::{CliError, Exit};
use crate::shared::prompt::{choose, confirm};
use crate::term::output::escape;

impl Apply<'_> {
    /// Implements `--abort` and `--rollback`.
    pub(super) fn end_unfinished(&self, plan: &PlanId) -> Result<(), CliError> {
        let handle = self.api.cluster.plan(plan);
        self.show_unfinished(&handle)?;
        let (decision, question, goal) = if self.args.abort {
            (Decision::Abort, "Abort it? Moved slots stay on their targets.", PlanState::Aborted)
        } else {
            (Decision::RollBack, "Roll it back? Moved slots return to their sources.", PlanState::RolledBack)
        };
        confirm(self.settings, question)?;
        let rollout = self.carry_out(decision, &handle)?;
        let leaves_open_slots = rollout.warnings.iter().any(|warning| warning.code == CauseCode::SlotsOpen);
        let is_clean = rollout.data_loss.is_empty() && !leaves_open_slots;
        // The requested end is a success for this command, unless it has lost keys or left slots half moved.
        if rollout.state == goal && is_clean { Ok(()) } else { self.require_success(&rollout) }
    }

    /// Brings the rollout to its end, so that a new plan can start from the servers' present state.
    ///
    /// # Errors
    /// Fails if the user aborts or rolls it back, or if it does not succeed.
    pub(super) fn finish_unfinished(&self, plan: &PlanId, request: &PlanRequest) -> Result<(), CliError> {
        let api = self.api;
        let handle = api.cluster.plan(plan);
        let rollout = self.show_unfinished(&handle)?;
        if self.args.dry_run {
            return Err(CliError::conflict("no plan can be shown until this rollout has ended"));
        }
        if self.args.repair && !self.has_awaited_ack(&rollout) && self.is_stuck(&rollout)? {
            return self.abort_for_repair(&handle);
        }
        let Some(local) = &self.session.local else {
            // The rollout may belong to another user, so the command only watches it.
            self.require_success(&self.follow(&handle, || Ok(()))?)?;
            // After a rollout, the controller checks whether the cluster is as requested (the *verdict*), and may
            // propose a follow-up plan for the rest. Wait for either.
            return rollout::wait_for_verdict(api, &handle).map(drop);
        };
        self.finish_local_rollout(&handle, &rollout, request, &local.seed().address)
    }

    /// Aborts the rollout. Unlike the rollout itself, an abort gives up on the actions that cannot finish.
    fn abort_for_repair(&self, handle: &PlanHandle) -> Result<(), CliError> {
        confirm(self.settings, "Abort it, and plan a repair? Moved slots stay on their targets.")?;
        self.print_notes(vec!["the repair aborts this rollout; to finish its change, request that again".to_owned()])?;
        let rollout = self.carry_out(Decision::Abort, handle)?;
        if !rollout.has_ended() {
            return self.require_success(&rollout);
        }
        // The cluster may be down, so the repair runs first. The reports of lost keys fail the command afterwards.
        self.report.borrow_mut().earlier_data_loss = rollout.data_loss;
        match &self.session.local {
            Some(local) => self.read_cluster_again(&local.seed().address),
            None => Ok(()),
        }
    }

    /// Asks the user what should happen to the rollout of an interrupted run, and carries that out.
    fn finish_local_rollout(
        &self,
        handle: &PlanHandle,
        rollout: &RolloutView,
        request: &PlanRequest,
        seed: &Address,
    ) -> Result<(), CliError> {
        let Self { api, settings, .. } = *self;
        let options = [("continue", Decision::Continue), ("abort", Decision::Abort), ("roll back", Decision::RollBack)];
        let decision = choose(settings, "Continue, abort (keep the moved slots) or roll back?", &options)?;

        // The remaining actions may no longer fit the servers. That is not checked if the rollout is ending anyway, or
        // if the user has specified with `--ack` how to go on.
        let continues_as_planned =
            decision == Decision::Continue && !rollout.is_ending() && !self.has_awaited_ack(rollout);
        if continues_as_planned && let Some(change) = self.find_conflicting_drift(handle)? {
            return self.abort_outdated_rollout(handle, &change, seed);
        }
        // With `--yes`, `choose` has picked "continue". That flag confirms only the request of this command.
        if settings.yes && !rollout.is_ending() {
            self.require_same_request(handle, request)?;
        }
        self.note_ignored_pace(handle, request)?;
        self.require_success(&self.carry_out(decision, handle)?)?;
        // Without this wait, the controller could propose a follow-up plan while the command reads the cluster again.
        rollout::wait_for_verdict(api, handle)?;
        self.read_cluster_again(seed)
    }

    /// Aborts a rollout that cannot finish because of `change`, so that a new plan can do the rest.
    fn abort_outdated_rollout(
        &self,
        handle: &PlanHandle,
        change: &FindingView,
        seed: &Address,
    ) -> Result<(), CliError> {
        let Self { api, settings, .. } = *self;
        let change = escape(&api.add_node_addresses(settings).describe(&change.message));
        settings.output.note(&format!("The cluster has changed since: {change}."));
        settings.output.note("A new plan replaces the rest of this rollout.");
        let rollout = self.carry_out(Decision::Abort, handle)?;
        if rollout.state != PlanState::Aborted {
            return self.require_success(&rollout);
        }
        if !rollout.data_loss.is_empty() {
            let message = "the rollout may have lost keys, as reported above\n  run the same command to plan the rest";
            return Err(CliError::Exit(Exit::RolloutStopped, message.to_owned()));
        }
        self.read_cluster_again(seed)
    }

    /// Refuses to continue a rollout without asking, unless it carries out the request of this command.
    fn require_same_request(&self, handle: &PlanHandle, request: &PlanRequest) -> Result<(), CliError> {
        let Self { api, args, .. } = *self;
        // These commands may continue any rollout:
        // - One that names no change, because continuing is all that it asks for.
        // - `--repair`, which gets here only with the `--ack` that the rollout waits for.
        // - `--prune`, which afterwards removes the servers that the cluster file does not list.
        if args.asks_for_nothing() || args.repair || args.prune {
            return Ok(());
        }
        // Two requests with different speed limits are not equal. The limits of a rollout cannot be changed anyway, so
        // compare the requests under the rollout's own.
        let limits = api.call(handle.show())?.request.and_then(|running| running.limits);
        if self.classify_request(&PlanRequest { limits, ..request.clone() })? == RequestKind::Repetition {
            return Ok(());
        }
        Err(CliError::conflict(
            "the unfinished rollout belongs to another request, which this command does not ask for\n  to continue \
             it, repeat its command, or name no change; to end it, use --abort or --rollback",
        ))
    }

    /// Tells the user if `--pace` has no effect. The pace, a preset of speed limits, is part of the approved plan.
    fn note_ignored_pace(&self, handle: &PlanHandle, request: &PlanRequest) -> Result<(), CliError> {
        let pace = self.api.call(handle.show())?.limits.pace;
        let requested_pace = request.limits.as_ref().and_then(|limits| limits.pace);
        if requested_pace.is_some_and(|requested| requested != pace) {
            let note = format!("The rollout keeps the batches and the keys at risk of its pace, {}.", pace.as_str());
            self.settings.output.note(&note);
        }
        Ok(())
    }
}
