//! The step of `slotkeeper apply` that sends the user's request to the controller, which answers with a plan.
//!
//! The request is normally sent twice: as a dry run, whose plan the user confirms, and then to store the plan.

use slotkeeper_core::domain::{Address, Remedy};
use slotkeeper_core::wire::{PlanRequest, PlanResponse};

use super::Apply;
use crate::api::PLANNING;
use crate::error::{CliError, Exit};
use crate::shared::hints;
use crate::shared::prompt::confirm;
use crate::shared::proposal::describe_changes;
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
        self.print_notes(notes)?;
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
