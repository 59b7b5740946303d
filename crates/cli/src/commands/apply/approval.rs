//! The step of `slotkeeper apply` that gets a stored plan approved, and waits until it may start.
//!
//! With a *local* controller, which runs in this process, the command approves the plan itself. With a controller
//! *group*, it prints a link and waits for the group's approvers. Some warnings need an *acknowledgement*, such as
//! `--ack big-key`, by which the approver accepts that risk.
//!
//! Only one plan is executed (has a *rollout*) at a time, so a plan may have to wait for its *turn*. If the cluster
//! changes meanwhile, the controller replaces the plan by a new one for the same request, its *refresh*.

use slotkeeper_client::PlanHandle;
use slotkeeper_core::domain::{Ack, FindingCode, NodeRepair, PlanState, WaitKind};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{ApprovalRequest, OutcomeView, PlanView, ReasonRequest};

use super::Apply;
use super::review::required_acks;
use crate::commands::rollout::{describe_obstacle, wait_in_queue};
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::shared::prompt::confirm;
use crate::shared::proposal::review_url;

impl Apply<'_> {
    /// Gets a stored plan approved, and runs it. `confirmed` is the preview that the user has agreed to, if any. Unless
    /// the plan matches it, the plan is first shown for confirmation.
    pub(super) fn run_plan(&self, plan: PlanView, confirmed: Option<PlanView>) -> Result<(), CliError> {
        let Self { api, args, .. } = *self;
        let plan = self.review_unless_confirmed(plan, confirmed)?;
        let start = ReasonRequest { reason: args.reason.text()? };
        let has_other_rollout = api.call(api.cluster.show())?.active_plan.is_some();
        if self.session.is_local() {
            self.run_locally(&plan, &start, has_other_rollout)
        } else {
            self.run_in_group(&plan, &start, has_other_rollout)
        }
    }

    /// Approves and runs a plan of the local controller. If another rollout is unfinished, the plan is urgent, and
    /// starts as soon as that rollout has stopped.
    fn run_locally(&self, plan: &PlanView, start: &ReasonRequest, has_other_rollout: bool) -> Result<(), CliError> {
        let api = self.api;
        let handle = api.cluster.plan(&plan.id);
        self.approve(&handle, plan)?;
        self.report.borrow_mut().has_connected_nodes |= introduces_nodes(plan);
        if !has_other_rollout {
            return self.execute(&handle);
        }
        api.call(handle.start_on_approval(start))?;
        let newest = self.wait_for_local_turn(&handle)?;
        // The moves that had to stop first can have changed the plan so much that it needs a new approval.
        if newest.state == PlanState::Proposed {
            return self.run_plan(newest, None);
        }
        let handle = api.cluster.plan(&newest.id);
        self.report.borrow_mut().plan = Some(newest);
        self.execute(&handle)
    }

    /// Approves a local plan. Each warning that needs an acknowledgement gets its own question or flag.
    fn approve(&self, handle: &PlanHandle, plan: &PlanView) -> Result<(), CliError> {
        let Self { api, args, settings, .. } = *self;
        // The user may have approved it in the console.
        if api.call(handle.show())?.state != PlanState::Proposed {
            return Ok(());
        }
        let mut acks: Vec<Ack> = required_acks(plan).collect();
        acks.extend(optional_acks(plan).into_iter().filter(|ack| args.ack.contains(ack)));
        // `unknown-owner` warns that a plan assigns slots that some unknown server may own. Servers that start from
        // backups claim only the slots in which they have keys, so the warning appears for all their other slots. If a
        // file lists the servers and this command has connected them, there is no unknown server, so do not ask.
        let knows_all_owners = args.file.is_some() && self.report.borrow().has_connected_nodes;
        let is_given =
            |ack: &Ack| args.ack.contains(ack) || (knows_all_owners && *ack == FindingCode::UnknownOwner.into());
        let missing: Vec<&Ack> = acks.iter().filter(|ack| !is_given(ack)).collect();
        if settings.yes && !missing.is_empty() {
            let flags: Vec<String> = missing.iter().map(|ack| format!("--ack {ack}")).collect();
            let message =
                format!("--yes does not cover the warnings that need {}; {}", flags.join(" "), self.describe_effect());
            return Err(CliError::Exit(Exit::Declined, message));
        }
        for ack in missing {
            confirm(settings, &format!("Accept the risk that the warning {ack} describes?"))?;
        }
        // The digest is the hash of the plan, and ensures that the approval is for the plan that the user has seen.
        api.call(handle.approve(&ApprovalRequest { digest: plan.digest, acks, reason: None })).map(drop)
    }

    /// Waits until the unfinished rollout has stopped, and the urgent plan has started or needs another approval.
    /// Returns that plan or its refresh.
    fn wait_for_local_turn(&self, handle: &PlanHandle) -> Result<PlanView, CliError> {
        let Self { api, settings, .. } = *self;
        let is_queued =
            |outcome: &OutcomeView| outcome.plan.starts_on_approval && outcome.plan.state == PlanState::Approved;
        let outcome = wait_in_queue(api, handle, "stopping the unfinished rollout", settings, is_queued)?;
        match describe_obstacle(&outcome, &api.add_node_addresses(settings)) {
            Some(obstacle) => Err(CliError::conflict(obstacle)),
            None => api.call(api.cluster.plan(&outcome.plan.id).show()),
        }
    }

    /// Waits until the group has approved the plan and its turn has come, and follows its rollout.
    fn run_in_group(&self, plan: &PlanView, start: &ReasonRequest, has_other_rollout: bool) -> Result<(), CliError> {
        let Self { api, settings, .. } = *self;
        let handle = api.cluster.plan(&plan.id);
        // A plan that must wait is set to start by itself. Reviewers then see that their approval starts the rollout.
        if plan.state == PlanState::Proposed || has_other_rollout {
            api.call(handle.start_on_approval(start))?;
        }
        show_how_to_approve(plan, settings)?;
        let newest = self.wait_for_approval(&handle)?.plan;
        let handle = api.cluster.plan(&newest.id);
        if newest.id != plan.id {
            settings.output.note(&format!("The cluster has changed, and plan {} has replaced {}.", newest.id, plan.id));
            self.report.borrow_mut().plan = Some(api.call(handle.show())?);
        }
        // A waiting plan is done without a rollout if its refresh finds nothing left to do.
        if newest.state == PlanState::Done && newest.started_at.is_none() {
            return self.print_notes(vec!["another plan has done what this request asks for".to_owned()]);
        }
        self.execute(&handle)
    }

    /// Waits until the plan or its refresh has started, is no longer needed, or does not start by itself.
    fn wait_for_approval(&self, handle: &PlanHandle) -> Result<OutcomeView, CliError> {
        let activity =
            format!("waiting for the approval and the turn of {} (it starts then, even after Ctrl-C)", handle.id());
        // A plan is open until it starts or is closed. If it is approved but not set to start, the caller starts it.
        let is_waiting = |outcome: &OutcomeView| {
            let awaits_review = outcome.waiting_for.as_ref().is_some_and(|wait| wait.code == WaitKind::Review);
            outcome.plan.starts_on_approval || awaits_review
        };
        let outcome = wait_in_queue(self.api, handle, &activity, self.settings, is_waiting)?;
        match describe_obstacle(&outcome, &self.api.add_node_addresses(self.settings)) {
            Some(obstacle) => Err(CliError::conflict(obstacle)),
            None => Ok(outcome),
        }
    }
}

/// Returns the acknowledgements that the user may give although the approval does not need them. Each accepts in
/// advance a risk at which the rollout would otherwise stop: low memory on a target, a big key, or keys that clients
/// miss while a half-moved slot returns to its source.
fn optional_acks(plan: &PlanView) -> Vec<Ack> {
    let mut acks = Vec::new();
    for check in &plan.checks {
        if !check.needs_ack && matches!(check.code, FindingCode::Memory | FindingCode::BigKey) {
            acks.push(Ack::from(check.code));
        }
    }
    acks.push(Ack::HiddenKeys);
    acks
}

/// Returns whether the plan connects servers that do not know each other, with `CLUSTER MEET`.
fn introduces_nodes(plan: &PlanView) -> bool {
    plan.actions.iter().any(|action| matches!(action.kind, ActionKindView::RepairNode { repair: NodeRepair::Meet, .. }))
}

/// Prints the link to the plan's review page, and the command to approve it if that needs acknowledgements.
fn show_how_to_approve(plan: &PlanView, settings: &Settings) -> Result<(), CliError> {
    let link = review_url(plan, settings);
    if settings.output.is_human_readable() {
        settings.output.text(&format!("Review: {link}"))?;
    } else {
        settings.output.note(&format!("Review: {link}"));
    }
    let acks: Vec<String> = required_acks(plan).map(|ack| format!("--ack {ack}")).collect();
    if plan.state == PlanState::Proposed && !acks.is_empty() {
        settings.output.note(&format!(
            "An approver must acknowledge the warnings:\n  slotkeeper{} plan approve {} --digest {} {}",
            settings.global_flags(),
            plan.id,
            plan.digest,
            acks.join(" ")
        ));
    }
    Ok(())
}
