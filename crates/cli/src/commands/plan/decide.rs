//! `slotkeeper plan approve`, `reject`, `withdraw` and `start`, which decide what becomes of a stored plan.

use std::fmt::Write as _;

use slotkeeper_client::{ClientError, PlanHandle};
use slotkeeper_core::domain::{Digest, PlanId};
use slotkeeper_core::wire::{ApprovalRequest, PlanView, ReasonRequest};

use super::args::{ApproveArgs, PlanEndArgs, StartArgs};
use crate::api::{self, Api, CONTROLLER_WAIT, select_cluster};
use crate::commands::rollout;
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::args::parse_reason;
use crate::shared::prompt::{confirm, require_interactive};
use crate::term::output::{escape, plural};

pub fn approve(args: &ApproveArgs, settings: &Settings) -> Result<(), CliError> {
    let digest: Digest = args.digest.parse().map_err(|error| CliError::from(error).context("--digest"))?;
    let body = ApprovalRequest { digest, acks: args.ack.clone(), reason: parse_reason(args.reason.as_deref())? };
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let plan = api.cluster.plan(&PlanId::new(&args.plan)?);
    let response =
        api.try_while(CONTROLLER_WAIT, plan.approve(&body)).map_err(|error| review_error(error, &plan, settings))?;
    show_state(&response, settings)
}

/// How a plan is closed without running it.
#[derive(Clone, Copy, Debug)]
pub enum Ending {
    /// By an approver.
    Reject,
    /// By an operator.
    Withdraw,
}

pub fn end(args: &PlanEndArgs, ending: Ending, settings: &Settings) -> Result<(), CliError> {
    let body = ReasonRequest { reason: parse_reason(args.reason.as_deref())? };
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let plan = api.cluster.plan(&PlanId::new(&args.plan)?);
    let response = match ending {
        Ending::Reject => api.call(plan.reject(&body))?,
        Ending::Withdraw => api.call(plan.withdraw(&body))?,
    };
    show_state(&response, settings)
}

/// Prints a plan's state after it was approved, rejected or withdrawn, and suggests which command to run next.
fn show_state(plan: &PlanView, settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(plan);
    }
    let mut text = format!("Plan {} is {}", plan.id, plan.state);
    if plan.state.is_open() {
        let _ = write!(text, " ({} of {} approvals)", plan.approvals.len(), plan.approvals_required);
    }
    text += ".\n";
    for line in slotkeeper_render::screen::next(plan, &settings.global_flags()) {
        let _ = writeln!(text, "{line}");
    }
    settings.output.text(&text)
}

pub fn start(args: &StartArgs, settings: &Settings) -> Result<(), CliError> {
    require_interactive(settings)?;
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let handle = api.cluster.plan(&PlanId::new(&args.plan)?);
    let body = ReasonRequest { reason: parse_reason(args.reason.as_deref())? };
    if !settings.yes {
        let plan = api.call(handle.show())?;
        // Assigned slots had no owner, and get one without a migration.
        let slots = plural(plan.summary.slots + plan.summary.assigned, "slot");
        confirm(settings, &format!("Start {} and move {slots} in cluster {}?", plan.id, settings.cluster))?;
    }
    let response = api
        .try_while("checking the nodes and rehearsing the moves", handle.start(&body))
        .map_err(|error| review_error(error, &handle, settings))?;
    // There is no response if the plan has been queued instead of started.
    if args.watch {
        let started = if response.is_some() { handle } else { rollout::wait_for_start(&api, &handle, settings)? };
        return rollout::watch(&api, &started, settings);
    }
    let Some(response) = response else { return show_queued(&api, &handle, settings) };
    if !settings.output.is_human_readable() {
        return settings.output.json(&response);
    }
    let plan = handle.id();
    let global_flags = settings.global_flags();
    settings.output.text(&format!(
        "The rollout of {plan} is {}.\nNext: slotkeeper{global_flags} rollout watch {plan}",
        response.state
    ))
}

/// Prints what a plan waits for, after its start has been queued.
fn show_queued(api: &Api, handle: &PlanHandle, settings: &Settings) -> Result<(), CliError> {
    let outcome = api.call(handle.outcome())?;
    if !settings.output.is_human_readable() {
        return settings.output.json(&outcome);
    }
    let plan = &outcome.plan.id;
    let wait = outcome.waiting_for.map(|wait| format!(" It waits for {}.", escape(&wait.message))).unwrap_or_default();
    let global_flags = settings.global_flags();
    settings.output.text(&format!("Plan {plan} is queued.{wait}\nNext: slotkeeper{global_flags} plan list"))
}

/// Converts the API error from `plan approve` or `plan start` to a CLI error that suggests which command to run next.
fn review_error(error: ClientError, plan: &PlanHandle, settings: &Settings) -> CliError {
    api::with_next_command(error, settings, |problem| match problem.code.as_str() {
        _ if problem.next.is_some() => problem.next.as_ref().map(|next| format!("plan show {next}")),
        "plan-stale" => Some(format!("plan refresh {}", plan.id())),
        // A plan keeps the approval policy that it was created under. A policy change therefore takes effect only after
        // `plan refresh`.
        "self-approval" => Some(format!(
            "cluster set --author-may-approve true && slotkeeper{} plan refresh {}    # only if no other \
             approver is available: requires an admin and applies to all later plans",
            settings.global_flags(),
            plan.id()
        )),
        _ => None,
    })
}
