//! The step of `slotkeeper apply` that shows a plan and asks the user to confirm it.
//!
//! A plan carries *checks*, which are safety tests that pass, warn or fail. A failed check ends the command.

use slotkeeper_core::domain::{Ack, Address, Remedy, RemedyStep};
use slotkeeper_core::wire::{FindingView, PlanView};
use slotkeeper_render::screen::{Screen, fails_node_check};

use super::Apply;
use crate::commands::plan::now;
use crate::error::CliError;
use crate::shared::hints;
use crate::shared::prompt::confirm;
use crate::term::output::OutputFormat;

impl Apply<'_> {
    /// Like [`Self::review`], but does not ask again if `plan` matches the preview that the user has `confirmed`.
    pub(super) fn review_unless_confirmed(
        &self,
        plan: PlanView,
        confirmed: Option<PlanView>,
    ) -> Result<PlanView, CliError> {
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
    pub(super) fn describe_effect(&self) -> &'static str {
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

pub(super) fn required_acks(plan: &PlanView) -> impl Iterator<Item = Ack> {
    plan.checks.iter().filter(|check| check.needs_ack).map(|check| check.code.into())
}
