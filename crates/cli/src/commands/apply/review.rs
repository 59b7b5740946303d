//! The steps of `slotkeeper apply` that send the user's request, show the resulting plan and get it approved.
//!
//! The request is normally sent twice: as a dry run, whose plan the user confirms, and then to store the plan.

use slotkeeper_client::PlanHandle;
use slotkeeper_core::domain::{Ack, Address, FindingCode, NodeRepair, PlanState, Remedy, RemedyStep, WaitKind};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{
    ApprovalRequest, FindingView, OutcomeView, PlanRequest, PlanResponse, PlanView, ReasonRequest,
};
use slotkeeper_render::screen::{Screen, fails_node_check};

use super::Apply;
use crate::api::PLANNING;
use crate::commands::plan::now;
use crate::commands::rollout::{describe_obstacle, wait_in_queue};
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::shared::hints;
use crate::shared::prompt::confirm;
use crate::shared::proposal::{describe_changes, review_url};
use crate::term::output::{OutputFormat, WIDTH, escape, wrap};

/// A note names at most this many nodes.
const NAMES_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proposal {
    /// The controller computes the plan, but stores nothing.
    DryRun,
    Stored,
}

impl Apply<'_> {
    /// Plans `request`, and runs the plan unless this is a dry run. Returns `Some` with the controller's explanation if
    /// no plan is needed, and `None` otherwise.
    pub(super) fn plan_and_run(&self, request: &PlanRequest) -> Result<Option<String>, CliError> {
        let Self { args, settings, .. } = *self;
        if args.dry_run {
            return self.preview(request);
        }
        if let Some(local) = &self.session.local {
            // Until this call, a local controller neither polls the servers nor starts plans.
            local.start_executor();
        }
        // Ask before anything is stored, unless the web console must show the plan, which needs a stored one.
        let mut confirmed = None;
        if !settings.yes && args.console.is_none() {
            let preview = self.propose(request, Proposal::DryRun)?;
            if let Some(plan) = preview.plan {
                confirmed = Some(self.review(plan)?);
            } else if !preview.changes.is_empty() {
                // A change that needs no action, such as a new zone, takes effect with the real request.
                confirm(settings, "Apply this change?")?;
            }
        }
        let response = self.propose(request, Proposal::Stored)?;
        self.report.borrow_mut().changed |= !response.changes.is_empty();
        let Some(plan) = response.plan else { return Ok(Some(response.no_plan_reason.unwrap_or_default())) };
        self.run_plan(plan, confirmed).map(|()| None)
    }

    /// Implements `--dry-run`. Returns the reason if the request would change nothing.
    fn preview(&self, request: &PlanRequest) -> Result<Option<String>, CliError> {
        let response = self.propose(request, Proposal::DryRun)?;
        if let Some(plan) = response.plan {
            self.review(plan)?;
        } else if response.changes.is_empty() {
            return Ok(Some(response.no_plan_reason.unwrap_or_default()));
        }
        self.report.borrow_mut().changed = true;
        Ok(None)
    }

    /// Sends the request, and prints its notes.
    fn propose(&self, request: &PlanRequest, proposal: Proposal) -> Result<PlanResponse, CliError> {
        let dry_run = proposal == Proposal::DryRun;
        let response = self.api.call_while(PLANNING, self.api.cluster.propose(request, dry_run));
        let response = response.map_err(|error| match error {
            // The request names an unknown node. A local controller has read its nodes from the servers, and has left
            // out the dead ones without slots, although the user can still see those in `CLUSTER NODES`.
            CliError::Exit(Exit::NotFound, message) if self.session.is_local() => {
                let repair = hints::render(&Remedy::Repair, self.settings);
                let hint = format!("a dead node without slots is no member; to make the servers forget it, {repair}");
                CliError::Exit(Exit::NotFound, format!("{message}\n  {hint}"))
            }
            error => error,
        })?;
        let notes = self.list_notes(&response);
        self.report.borrow_mut().rejoining.clone_from(&response.rejoining);
        self.report.borrow_mut().failures.clone_from(&response.failures);
        // The hints belong to the controller's notes, which the real request repeats after its preview.
        let has_new_note = response.notes.iter().any(|note| !self.report.borrow().notes.contains(note));
        self.print_notes(notes)?;
        if has_new_note && matches!(self.settings.output.format, OutputFormat::Table | OutputFormat::Wide) {
            for hint in hints::lines(&response.remedies, self.settings).lines() {
                self.settings.output.text(hint)?;
            }
        }
        // The real request returns the same changes as its preview, and they should be printed only once.
        let shown = std::mem::replace(&mut self.report.borrow_mut().changes, response.changes.clone());
        let is_json = matches!(self.settings.output.format, OutputFormat::Json | OutputFormat::Jsonl);
        if shown != response.changes && !is_json {
            self.settings.output.text(&describe_changes(&response.changes))?;
        }
        Ok(response)
    }

    fn list_notes(&self, response: &PlanResponse) -> Vec<String> {
        let mut notes = response.notes.clone();
        if self.args.file.is_some() && !response.unlisted.is_empty() {
            let names = format_addresses(&response.unlisted);
            notes.push(format!("the file does not list {names}; only --prune drains such nodes"));
        }
        // `rejoining` lists the servers that must leave the cluster before they can take their new place in it.
        if !response.rejoining.is_empty() {
            let names = format_addresses(&response.rejoining);
            notes.push(format!(
                "this takes two plans: the first drains and removes {names}, which the second adds in another place"
            ));
        }
        notes
    }

    /// Prints the notes that have not been printed yet.
    pub(super) fn print_notes(&self, mut notes: Vec<String>) -> Result<(), CliError> {
        let output = self.settings.output;
        let printed = &mut self.report.borrow_mut().notes;
        notes.retain(|note| !printed.contains(note));
        for note in notes {
            let text = format!("note: {}", escape(&note));
            match output.format {
                OutputFormat::Markdown => {
                    output.text(&format!("> {}\n\n", slotkeeper_render::screen::inline(&note)))?;
                }
                OutputFormat::Table | OutputFormat::Wide => output.text(&wrap(&text, WIDTH - 2).join("\n  "))?,
                OutputFormat::Json | OutputFormat::Jsonl | OutputFormat::Html => {}
            }
            printed.push(note);
        }
        Ok(())
    }
}

fn format_addresses(addresses: &[Address]) -> String {
    let mut names: Vec<String> = addresses.iter().take(NAMES_MAX).map(ToString::to_string).collect();
    if addresses.len() > NAMES_MAX {
        names.push("and more".to_owned());
    }
    names.join(", ")
}

/// Shows a plan and asks the user to confirm it. A failed check ends the command.
impl Apply<'_> {
    /// Like [`Self::review`], but does not ask again if `plan` matches the preview that the user has `confirmed`.
    fn review_unless_confirmed(&self, plan: PlanView, confirmed: Option<PlanView>) -> Result<PlanView, CliError> {
        match confirmed {
            Some(confirmed) if is_same_proposal(&confirmed, &plan) => {
                self.report.borrow_mut().plan = Some(plan.clone());
                Ok(plan)
            }
            Some(_) => {
                self.settings.output.note("The cluster has changed, and so has the plan.\n");
                self.review(plan)
            }
            None => self.review(plan),
        }
    }

    /// Shows the plan and asks for confirmation, unless this is a dry run.
    pub(super) fn review(&self, plan: PlanView) -> Result<PlanView, CliError> {
        let Self { args, settings, .. } = *self;
        self.report.borrow_mut().plan = Some(plan.clone());
        self.show(&plan)?;
        if plan.has_failed_checks() {
            let mut message = format!("the plan cannot run, because a check fails; {}", self.describe_effect());
            // The plan itself is fine, but a server is unreachable or differs from the recorded topology.
            if fails_node_check(&plan) {
                let remedy = self.list_nodes_left_behind().map_or(Remedy::CheckNodes, Remedy::GiveUpLeftBehind);
                message += "\n  hint: ";
                message += &hints::render(&remedy, settings);
            }
            return Err(CliError::conflict(message));
        }
        if args.dry_run {
            return Ok(plan);
        }
        let is_local = self.session.is_local();
        confirm(settings, if is_local { "Apply this plan?" } else { "Propose this plan, and run it once approved?" })?;
        Ok(plan)
    }

    fn show(&self, plan: &PlanView) -> Result<(), CliError> {
        let settings = self.settings;
        let output = settings.output;
        let screen = Screen {
            plan,
            cluster: &settings.cluster,
            global_flags: Some(""),
            now: now(),
            full: self.args.full,
            wide: output.format == OutputFormat::Wide,
            stored: !self.args.dry_run,
            color: output.color,
        };
        match output.format {
            OutputFormat::Table | OutputFormat::Wide => output.text(&format!("{}\n", screen.render_proposal())),
            OutputFormat::Markdown => output.text(&Screen { color: false, ..screen }.markdown_proposal()),
            OutputFormat::Json | OutputFormat::Jsonl | OutputFormat::Html => Ok(()),
        }
    }

    /// Returns the nodes that are still down after a local `--repair --add`, or `None` if this is another command or no
    /// node is down.
    ///
    /// Suppose that some servers have restarted at new addresses, and others are gone for good. The user names the new
    /// addresses with `--add`, and the plan fails because of the missing servers. The usual hint, `check --seed`, would
    /// not help. That command lacks the new addresses, so it could not tell the missing servers from the moved ones.
    fn list_nodes_left_behind(&self) -> Option<Vec<Address>> {
        let is_local_repair = self.args.repair && self.session.is_local();
        if !is_local_repair || self.session.named.is_empty() {
            return None;
        }
        // Drift is a difference between the servers and the recorded topology. The advice for dead nodes is to give
        // them up, and lists them. The nodes that the user has already declared lost are added to that list.
        let drift = self.api.call(self.api.cluster.drift()).ok()?.drift;
        let mut steps = drift.iter().filter_map(FindingView::remedy).flat_map(|remedy| remedy.steps());
        let mut lost = steps.find_map(|step| match step {
            RemedyStep::GiveUp { lost } => Some([&lost[..], &self.session.lost].concat()),
            _ => None,
        })?;
        lost.sort();
        lost.dedup();
        Some(lost)
    }

    /// Tells the user what has changed so far, for the error that ends the command. One command can run several plans.
    fn describe_effect(&self) -> &'static str {
        if self.report.borrow().changed { "only the earlier plan has run" } else { "no server was changed" }
    }
}

/// Returns whether a user who has confirmed `confirmed` has seen what `plan` does and risks.
fn is_same_proposal(confirmed: &PlanView, plan: &PlanView) -> bool {
    // A risk identifies the cause and the node behind a warning. The same warning about another node is a new risk.
    let is_confirmed = |risk| confirmed.checks.iter().any(|check| check.risks.contains(risk));
    confirmed.actions == plan.actions
        && plan.checks.iter().flat_map(|check| &check.risks).all(is_confirmed)
        && required_acks(confirmed).eq(required_acks(plan))
        && !plan.has_failed_checks()
}

fn required_acks(plan: &PlanView) -> impl Iterator<Item = Ack> {
    plan.checks.iter().filter(|check| check.needs_ack).map(|check| check.code.into())
}

/// Gets a stored plan approved, and waits until it may start.
///
/// With a local controller, the command approves the plan itself. With a group, it does so only if the user passes
/// `--ack`, and otherwise prints a link and waits for the group's approvers.
///
/// The plan may then have to wait in the queue. If the cluster changes meanwhile, the controller
/// replaces it with a refreshed plan.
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
        let newest = self.wait_in_local_queue(&handle)?;
        // The moves that had to stop first can have changed the plan so much that it needs a new approval.
        if newest.state == PlanState::Proposed {
            return self.run_plan(newest, None);
        }
        let handle = api.cluster.plan(&newest.id);
        self.report.borrow_mut().plan = Some(newest);
        self.execute(&handle)
    }

    /// Approves a plan. Each warning that needs an acknowledgement gets its own question or flag.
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
        // The digest ensures that the approval is for the plan that the user has seen.
        api.call(handle.approve(&ApprovalRequest { digest: plan.digest, acks, reason: None })).map(drop)
    }

    /// Waits until the unfinished rollout has stopped, and the urgent plan has started or needs another approval.
    /// Returns that plan or its refresh.
    fn wait_in_local_queue(&self, handle: &PlanHandle) -> Result<PlanView, CliError> {
        let Self { api, settings, .. } = *self;
        let is_queued =
            |outcome: &OutcomeView| outcome.plan.starts_on_approval && outcome.plan.state == PlanState::Approved;
        let outcome = wait_in_queue(api, handle, "stopping the unfinished rollout", settings, is_queued)?;
        match describe_obstacle(&outcome, &api.add_node_addresses(settings)) {
            Some(obstacle) => Err(CliError::conflict(obstacle)),
            None => api.call(api.cluster.plan(&outcome.plan.id).show()),
        }
    }

    /// Waits until the group has approved the plan and started it, and follows its rollout.
    fn run_in_group(&self, plan: &PlanView, start: &ReasonRequest, has_other_rollout: bool) -> Result<(), CliError> {
        let Self { api, settings, .. } = *self;
        let handle = api.cluster.plan(&plan.id);
        // An acknowledgement is part of an approval. The plan is not set to start yet, so a refusal leaves nothing that
        // could run after this command has failed.
        let approves = !self.args.ack.is_empty();
        if approves {
            self.approve(&handle, plan).map_err(|error| explain_refused_ack(error, plan, settings))?;
        }
        let plan = &api.call(handle.show())?;
        // A plan that must wait is set to start by itself. Reviewers then see that their approval starts the rollout.
        if plan.state == PlanState::Proposed || has_other_rollout {
            api.call(handle.start_on_approval(start))?;
        }
        show_how_to_approve(plan, settings)?;
        let newest = self.wait_for_approval(&handle)?.plan;
        let handle = api.cluster.plan(&newest.id);
        if newest.id != plan.id {
            settings.output.note(&format!("The cluster has changed, and plan {} has replaced {}.", newest.id, plan.id));
            let refreshed = api.call(handle.show())?;
            if approves && newest.state == PlanState::Proposed {
                return self.run_plan(refreshed, None);
            }
            self.report.borrow_mut().plan = Some(refreshed);
        }
        // A waiting plan is done without a rollout if its refresh finds nothing left to do.
        if newest.state == PlanState::Done && newest.started_at.is_none() {
            return self.print_notes(vec!["another plan has done what this request asks for".to_owned()]);
        }
        self.execute(&handle)
    }

    /// Waits until the plan or its refresh has started, is no longer needed, or does not start by itself.
    fn wait_for_approval(&self, handle: &PlanHandle) -> Result<OutcomeView, CliError> {
        let activity = format!(
            "waiting for the approval of {} and the work before it (it starts then, even after Ctrl-C)",
            handle.id()
        );
        // A plan is open until it starts or is closed. If it is approved but not set to start, the caller starts it.
        let is_waiting = |outcome: &OutcomeView| {
            let awaits_review = outcome.waiting_for.as_ref().is_some_and(|wait| wait.code == WaitKind::Review);
            let needs_own_approval = awaits_review && outcome.plan.id != *handle.id() && !self.args.ack.is_empty();
            !needs_own_approval && (outcome.plan.starts_on_approval || awaits_review)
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

/// Says who can acknowledge the warnings of `plan`, if `error` means that the user may not approve it.
fn explain_refused_ack(error: CliError, plan: &PlanView, settings: &Settings) -> CliError {
    let CliError::Exit(Exit::Denied, message) = error else { return error };
    let next = slotkeeper_render::screen::next(plan, &settings.global_flags()).join("\n");
    let hint = "--ack approves the plan; repeat the command without it to wait for an approver, who runs the following";
    CliError::Exit(Exit::Denied, format!("{message}\n  hint: {hint}\n{next}"))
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
