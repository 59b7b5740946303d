//! `slotkeeper rollout`: shows and controls rollouts.
//!
//! A *rollout* is the execution of an approved plan by the controller. It consists of *actions*, such as joining a
//! server or moving a batch of slots. To *steer* it is to pause, resume, abort or roll it back. If it waits or has
//! stopped, its `cause` says why, for example that a node is unreachable. A `remedy` says what the operator can do
//! about that. The CLI prints it as a `hint:` line, and `hint()` is the same advice as the API words it.
//!
//! The first half of this file runs the subcommands. The second half formats a rollout's status, also for `apply` and
//! `rollout watch`.
//!
//! An action is *in flight* from its start until it ends. A slot is *open* while Redis marks it `MIGRATING` or
//! `IMPORTING`. An *ack* is the operator's acceptance of a named risk, given with `--ack`.
//!
//! Two helpers appear throughout. `api.name_servers` returns settings with which messages show addresses in place of
//! node IDs. `HintedText` collects lines with their hints. It shortens long IDs, but not in a hint, which may be a
//! command to copy.

mod pause;
mod retry;
mod verdict;
mod watch;

use std::fmt::Write as _;

use clap::{Args, Subcommand};
use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{Ack, CauseCode, PlanId, PlanState, Rollback, RolloutState};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{
    ActionStatus, RolloutAction, RolloutResponse, RolloutView, SteerRequest, ThrottleRequest, UnhealthyNode,
};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::format::{duration, iec, si, span};

pub use self::verdict::{
    RETRY_TIMEOUT, describe_shortfalls, is_transient, wait_for_start, wait_for_verdict, wait_in_queue,
};
pub use self::watch::{follow, stopped_watching, watch};
use crate::api::{self, Api, CONTROLLER_WAIT, select_cluster};
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::shared::args::{Bound, ReasonArgs, number_or_none};
use crate::shared::hints::{self, HintedText};
use crate::shared::prompt::{confirm, require_interactive};
use crate::term::output::escape;

/// Maximum number of actions listed without `--full`.
const ACTIONS_SHOWN: usize = 20;

#[derive(Subcommand, Clone, Debug)]
pub enum RolloutCommand {
    /// Show a rollout's progress and failed actions
    Show(RolloutShowArgs),
    /// Watch a rollout until it ends or is blocked
    Watch(RolloutArgs),
    /// Pause a rollout; only the open slots still move
    Pause(PauseArgs),
    /// Resume a rollout and retry failed actions
    Resume(SteerArgs),
    /// Stop a rollout after its open slots; moved slots are not returned
    Abort(SteerArgs),
    /// Stop a rollout and return moved slots to their sources
    Rollback(SteerArgs),
    /// Lower the rate limit, or restore the approved one
    Throttle(ThrottleArgs),
}

#[derive(Args, Clone, Debug)]
pub struct RolloutArgs {
    /// Plan id [default: the active or else the last rollout]
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
}

#[derive(Args, Clone, Debug)]
pub struct RolloutShowArgs {
    /// Plan id [default: the active or else the last rollout]
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
    /// List every action
    #[arg(long)]
    pub full: bool,
}

#[derive(Args, Clone, Debug)]
pub struct SteerArgs {
    /// Plan id [default: the active rollout]
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
    /// Acknowledge a risk by its name, such as stale-cache or lost-node:ID
    #[arg(long, value_name = "NAME")]
    pub ack: Vec<Ack>,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

#[derive(Args, Clone, Debug)]
pub struct PauseArgs {
    #[command(flatten)]
    pub one: SteerArgs,
    /// Pause the rollouts of all clusters
    #[arg(long, conflicts_with = "plan")]
    pub all: bool,
}

#[derive(Args, Clone, Debug)]
pub struct ThrottleArgs {
    /// Plan id [default: the active rollout]
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
    /// New rate limit, at most the approved one; none restores the approved limit
    #[arg(long, value_name = "N|none", value_parser = number_or_none)]
    pub slots_per_second: Bound,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

pub fn run(command: RolloutCommand, settings: &Settings) -> Result<(), CliError> {
    // `pause --all` needs no cluster, and selecting one would fail if the group has several.
    let is_for_all = matches!(&command, RolloutCommand::Pause(args) if args.all);
    let settings = &if is_for_all { settings.clone() } else { select_cluster(settings)? };
    let api = Api::open(settings)?;
    match command {
        RolloutCommand::Show(args) => {
            let handle = find_latest_plan(&api, args.plan)?;
            let rollout = if args.full { api.call(handle.rollout_in_full())? } else { api.call(handle.rollout())? };
            // Only the plan has the addresses of the nodes that the rollout has removed.
            let needs_plan = args.full && settings.output.is_human_readable();
            let planned = if needs_plan { Addresses::of_plan(&api.call(handle.show())?) } else { Addresses::default() };
            show(&rollout, args.full, &api.name_servers(&settings.with_addresses(planned)))
        }
        RolloutCommand::Watch(args) => {
            let mut handle = find_latest_plan(&api, args.plan)?;
            let plan = api.call(handle.show())?;
            // The plan is approved and will start by itself, but other work goes first, so it has no rollout yet. The
            // controller can plan it again while it waits, so the plan that starts may have another ID.
            if plan.state == PlanState::Approved && plan.starts_on_approval {
                handle = wait_for_start(&api, &handle, settings)?;
            }
            watch(&api, &handle, settings)
        }
        RolloutCommand::Pause(args) if args.all => pause::all(&api, &args.one.body()?, settings),
        RolloutCommand::Pause(args) => steer(&api, args.one, Steer::Pause, settings),
        RolloutCommand::Resume(args) => steer(&api, args, Steer::Resume, settings),
        RolloutCommand::Abort(args) => steer(&api, args, Steer::Abort, settings),
        RolloutCommand::Rollback(args) => steer(&api, args, Steer::RollBack, settings),
        RolloutCommand::Throttle(args) => {
            let reason = args.reason.text()?;
            let body = ThrottleRequest { slots_per_second: args.slots_per_second.0, reason };
            body.validate().map_err(|error| CliError::invalid(error.to_string()))?;
            let response = api.call(find_active_plan(&api, args.plan)?.throttle(&body))?;
            show_response(&response, &api.name_servers(settings))
        }
    }
}

impl SteerArgs {
    fn body(&self) -> Result<SteerRequest, CliError> {
        Ok(SteerRequest { acks: self.ack.clone(), reason: self.reason.text()? })
    }
}

/// Returns a handle to `plan`, or to the cluster's active plan.
fn find_active_plan(api: &Api, plan: Option<PlanId>) -> Result<PlanHandle, CliError> {
    if let Some(plan) = plan {
        return Ok(api.cluster.plan(&plan));
    }
    let cluster = api.call(api.cluster.show())?;
    cluster
        .active_plan
        .map(|plan| api.cluster.plan(&plan))
        .ok_or_else(|| CliError::Exit(Exit::NotFound, format!("no active rollout in cluster {}", cluster.name)))
}

/// Returns a handle to `plan`, or to the active plan, or else to the newest plan that has run.
fn find_latest_plan(api: &Api, plan: Option<PlanId>) -> Result<PlanHandle, CliError> {
    if let Some(plan) = plan {
        return Ok(api.cluster.plan(&plan));
    }
    if let Some(active) = api.call(api.cluster.show())?.active_plan {
        return Ok(api.cluster.plan(&active));
    }
    // The list has the newest plan first.
    let started = api.call(api.cluster.plans())?.into_iter().find(|plan| plan.rollout_state.is_some());
    let missing = || CliError::Exit(Exit::NotFound, format!("no rollout in cluster {}", api.cluster.name()));
    started.map(|plan| api.cluster.plan(&plan.id)).ok_or_else(missing)
}

/// Pauses, resumes, aborts or rolls back a rollout, and prints its new state. An abort and a rollback ask first.
fn steer(api: &Api, args: SteerArgs, verb: Steer, settings: &Settings) -> Result<(), CliError> {
    // Fail before any request if there is neither a terminal for the question nor `--yes`.
    if matches!(verb, Steer::Abort | Steer::RollBack) {
        require_interactive(settings)?;
    }
    let body = args.body()?;
    let handle = find_active_plan(api, args.plan)?;
    let plan = handle.id();
    let cluster = &settings.cluster;
    match verb {
        Steer::Abort => confirm(
            settings,
            &format!(
                "Abort the rollout of {plan} in cluster {cluster}? Moved slots stay on their targets. A half-moved \
                 slot that cannot finish stays open, unless you acknowledge hidden-keys."
            ),
        )?,
        // The question needs the plan, which is not worth reading if `--yes` skips the question.
        Steer::RollBack if !settings.yes => {
            let effect = describe_rollback(api.call(handle.show())?.rollback);
            confirm(settings, &format!("Roll back {plan} in cluster {cluster}? {effect}"))?;
        }
        Steer::Pause | Steer::Resume | Steer::RollBack => {}
    }
    // `try_while` returns the API's own error. A refusal counts as a success if the request is already in effect, such
    // as a pause of a paused rollout.
    let response = match api.try_while(CONTROLLER_WAIT, handle.steer(verb, &body)) {
        Ok(response) => response,
        Err(error) => match retry::already_applied(&error, verb, api, &handle, settings)? {
            Some(response) => response,
            None => return Err(steer_error(error, verb, plan, settings)),
        },
    };
    show_response(&response, &api.name_servers(settings))?;
    if matches!(verb, Steer::Abort) && settings.output.is_human_readable() {
        let flags = settings.global_flags();
        settings.output.text(&format!("To continue later: slotkeeper{flags} plan refresh {plan}"))?;
    }
    Ok(())
}

/// Says what a rollback of the plan would undo, for the confirmation prompt. An *assignment* gives slots an owner
/// without moving keys, and a *repair* corrects an inconsistent node or slot.
const fn describe_rollback(rollback: Rollback) -> &'static str {
    match rollback {
        Rollback::Full => "Moved slots return to their sources.",
        Rollback::StaleCache => "Moved slots return to their sources, which may serve stale values.",
        Rollback::Partial => "Moved slots return to their sources, but assignments and repairs are final.",
        Rollback::Ineffective => "This undoes nothing, because assignments and repairs are final.",
        Rollback::Refused => "The servers cannot migrate the moved slots back.",
    }
}

/// Converts the API error from a pause, resume, abort or rollback to a CLI error that suggests which command to run
/// next.
fn steer_error(error: ClientError, verb: Steer, plan: &PlanId, settings: &Settings) -> CliError {
    api::with_next_command(error, settings, |problem| match (problem.code.as_str(), verb, problem.state.as_deref()) {
        ("acknowledgement-missing", Steer::RollBack, _) => {
            let acks: String = problem.missing.iter().flat_map(|name| [" --ack ", name]).collect();
            Some(format!("rollout rollback {plan}{acks}"))
        }
        // Suggest `rollout show` instead of `--ack`, so that the operator reads the data loss reports before
        // acknowledging them.
        ("acknowledgement-missing", Steer::Resume, _) => Some(format!("rollout show {plan}")),
        // A running rollout cannot be resumed. Suggest pausing it first, so that `resume` retries its failed actions
        // immediately.
        ("invalid-rollout-state", Steer::Resume, Some("running")) => {
            let resume = format!("slotkeeper{} rollout resume {plan}", settings.global_flags());
            Some(format!("rollout pause {plan} && {resume}    # retries failed actions"))
        }
        ("invalid-rollout-state", Steer::Pause, Some("rolling_back")) => {
            Some(format!("rollout abort {plan}    # stops the rollback"))
        }
        // A finished rollout can only be undone by a new plan.
        (
            "invalid-rollout-state",
            Steer::RollBack,
            Some("aborted" | "succeeded" | "completed_with_data_loss" | "completed_with_possible_loss"),
        ) => Some(format!("plan create --revert {plan}")),
        _ => None,
    })
}

fn show_response(response: &RolloutResponse, settings: &Settings) -> Result<(), CliError> {
    if settings.output.is_human_readable() {
        show(&response.rollout, false, settings)
    } else {
        settings.output.json(response)
    }
}

fn show(rollout: &RolloutView, full: bool, settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(rollout);
    }
    settings.output.text(&render(rollout, full, settings))
}

/// Formats the rollout's state and progress, its failed actions and its warnings.
pub fn render_status(rollout: &RolloutView, settings: &Settings) -> String {
    let mut text = HintedText::entry(&line(rollout), rollout.remedy(), settings);
    for action in rollout.actions.iter().filter(|action| is_failed(action.state)).take(ACTIONS_SHOWN) {
        text.append(HintedText::entry(&watch::action_line(action, &settings.addresses), None, settings));
    }
    for warning in format_warnings(rollout, settings) {
        text.append(warning);
    }
    text.render(settings)
}

/// Formats the output of `rollout show`. With `full`, it lists every action.
fn render(rollout: &RolloutView, full: bool, settings: &Settings) -> String {
    let heading = format!("Rollout of {} in cluster {}: {}", rollout.plan, settings.cluster, line(rollout));
    let mut text = HintedText::entry(&heading, rollout.remedy(), settings);
    text.append(format_unhealthy_nodes(rollout, settings));
    let _ = writeln!(text, "started by {} {}", rollout.started_by.describe(), rollout.started_at);
    if let Some(ended) = rollout.ended_at {
        let _ = writeln!(text, "ended {ended}");
    }
    for warning in format_warnings(rollout, settings) {
        text.append(warning);
    }
    if let Some(rate) = rollout.slots_per_second {
        let approved = match rollout.slots_per_second_max {
            Some(approved) => format!("{approved} slots/s"),
            None => "no limit".to_owned(),
        };
        let _ = writeln!(text, "throttled to {rate} slots/s (approved: {approved})");
    }
    // List failures first so that truncation does not hide them.
    let mut actions: Vec<&RolloutAction> = rollout.actions.iter().collect();
    let shown = if full { actions.len() } else { actions.len().min(ACTIONS_SHOWN) };
    if shown < actions.len() {
        actions.sort_by_key(|action| !(is_failed(action.state) || action.error.is_some()));
    }
    for action in &actions[..shown] {
        text.append(format_action(action, rollout, settings));
    }
    if shown < actions.len() {
        let more = actions.len() - shown;
        let global_flags = settings.global_flags();
        let _ = writeln!(text, "  … and {more} more (slotkeeper{global_flags} rollout show --full lists all)");
    }
    text.render(settings)
}

/// Formats one action of `rollout show`, with its hint.
fn format_action(action: &RolloutAction, rollout: &RolloutView, settings: &Settings) -> HintedText {
    let mut line = format!("  {}", watch::action_line(action, &settings.addresses));
    // Show the time of a failure, because the problem that the error describes may have been fixed since then.
    if is_failed(action.state)
        && let Some(failed_at) = action.since
    {
        let _ = write!(line, " (at {failed_at})");
    }
    // An abort or a rollback does not retry a failed action, so the action's remedy would not help.
    let is_abandoned =
        is_failed(action.state) && matches!(rollout.state, RolloutState::Aborting | RolloutState::RollingBack);
    let repeats_rollout_hint = action.hint() == rollout.hint();
    let remedy = if is_abandoned || repeats_rollout_hint { None } else { action.remedy() };
    HintedText::entry(&line, remedy, settings)
}

/// Formats the nodes that are not healthy now. The rollout's cause may be older.
fn format_unhealthy_nodes(rollout: &RolloutView, settings: &Settings) -> HintedText {
    let mut report = HintedText::default();
    for UnhealthyNode { address, status } in &rollout.unhealthy_nodes {
        let repeats_rollout_hint = match (rollout.hint(), status.hint.as_deref()) {
            (Some(rollout_hint), Some(node_hint)) => rollout_hint.contains(node_hint),
            _ => false,
        };
        let hint = if repeats_rollout_hint { None } else { status.condition.remedy() };
        report.append(HintedText::entry(&format!("node {address}: {}", status.condition.as_str()), hint, settings));
    }
    report
}

/// Returns the warnings about removed servers that are still running, because they have clients or did not shut down.
/// The operator must stop them.
pub fn describe_running_servers(rollout: &RolloutView, settings: &Settings) -> String {
    let mut text = HintedText::default();
    for warning in &rollout.warnings {
        if matches!(warning.code, CauseCode::ClientsRemain | CauseCode::ShutdownFailed) {
            text.append(HintedText::entry(&escape(&warning.message), warning.remedy(), settings));
        }
    }
    text.render(settings)
}

/// Formats each data loss report and each warning, with its hint.
fn format_warnings(rollout: &RolloutView, settings: &Settings) -> Vec<HintedText> {
    let mut entries = Vec::new();
    for loss in &rollout.data_loss {
        let slots: Vec<String> = loss.slots.iter().map(ToString::to_string).collect();
        // `is_shown` means proven. Otherwise, the controller merely cannot rule the loss out.
        let certainty = if loss.is_shown() { "" } else { "possible " };
        let mut text = format!("{certainty}data loss in slots {}: {}", slots.join(","), loss.evidence);
        // The list of keys grows while the rollout runs, and a watch would print each version of it.
        let has_stopped = watch_result(rollout.state).is_some();
        if has_stopped && !loss.keys.is_empty() {
            let _ = write!(text, "; keys: {}", loss.format_keys());
        }
        entries.push(HintedText::entry(&escape(&text), loss.evidence.remedy(), settings));
    }
    for warning in &rollout.warnings {
        entries.push(HintedText::entry(&escape(&format!("warning: {warning}")), warning.remedy(), settings));
    }
    entries
}

/// Returns the unit of progress and the counts `[done, in flight, total]`. The unit is slots, or actions if the plan
/// moves no slots, such as a plan that only promotes replicas.
const fn progress_counts(rollout: &RolloutView) -> (&'static str, [u32; 3]) {
    let progress = &rollout.progress;
    if progress.slots_total == 0 {
        ("actions", [progress.actions_done, progress.actions_in_flight, progress.actions_total])
    } else {
        ("slots", [progress.slots_done, progress.slots_in_flight, progress.slots_total])
    }
}

/// Formats a one-line summary of the rollout: its state, its progress and, if it is waiting or stopped, the reason.
pub fn line(rollout: &RolloutView) -> String {
    let (unit, [done, _, total]) = progress_counts(rollout);
    let text = format!("{}, {done}/{total} {unit}{}", describe_state(rollout), describe_progress(rollout));
    match hints::reason_and_cause(rollout.reason.as_deref(), rollout.cause.as_ref()) {
        Some(detail) => format!("{text}: {detail}"),
        None => text,
    }
}

fn describe_state(rollout: &RolloutView) -> String {
    rollout.state.as_str().replace('_', " ")
}

/// Formats the progress other than the done/total count. Each part starts with a comma.
fn describe_progress(rollout: &RolloutView) -> String {
    let progress = &rollout.progress;
    let (_, [_, in_flight, _]) = progress_counts(rollout);
    let mut text = String::new();
    if rollout.ended_at.is_none() {
        let node_action = if in_flight == 0 { rollout.actions.iter().find_map(describe_node_action) } else { None };
        // In a cluster of standalone cache servers, a slot changes its owner at once. Its action stays in flight during
        // the *overlap*, in which clients can still read from the previous owner.
        let phase = if rollout.overlap_ends_at.is_some() { "moved and in their overlap" } else { "in flight" };
        let _ = match node_action {
            Some(activity) => write!(text, ", {activity}"),
            None => write!(text, ", {in_flight} {phase}"),
        };
    }
    if progress.keys_moved > 0 {
        // The plan's estimate is a useful total only while the rollout still aims to move all keys to their targets.
        let is_moving = matches!(
            rollout.state,
            RolloutState::Running | RolloutState::Pausing | RolloutState::Paused | RolloutState::Blocked
        );
        let total = match progress.keys_est {
            Some(keys) if is_moving => format!(" of ~{}", si(keys)),
            _ => String::new(),
        };
        let _ = write!(text, ", {}{total} keys, {}", si(progress.keys_moved), iec(progress.bytes_moved));
        if matches!(rollout.state, RolloutState::RollingBack | RolloutState::RolledBack) {
            text += " in both directions";
        }
    }
    if let Some(ended_at) = rollout.ended_at {
        let _ = write!(text, ", took {}", duration(ended_at.0.since_ms(rollout.started_at.0).div_ceil(1000)));
    }
    if progress.actions_failed > 0 {
        let actions = if progress.actions_failed == 1 { "action" } else { "actions" };
        let _ = write!(text, ", {} {actions} failed", progress.actions_failed);
    }
    // `slots_per_second` is set by `rollout throttle`, and `slots_per_second_max` is the approved limit.
    let is_rate_relevant = progress.slots_total > 0 && rollout.ended_at.is_none();
    if is_rate_relevant && let Some(rate) = rollout.slots_per_second.or(rollout.slots_per_second_max) {
        let _ = write!(text, ", {rate} slots/s");
    }
    if let Some(until) = rollout.next_window_at {
        let _ = write!(text, ", waiting for the maintenance window at {until}");
    }
    // `is_for_turn` means that the rollout is queued behind another request or a maintenance of nodes.
    if let Some(wait) = rollout.waiting_for.as_ref().filter(|wait| wait.is_for_turn()) {
        let _ = write!(text, ", waiting for {}", escape(&wait.message));
    }
    // A running rollout has a cause only while it waits, for example for a node. The length of that wait is unknown.
    let is_stalled = rollout.state == RolloutState::Running && rollout.cause.is_some();
    let can_estimate = !rollout.state.is_final() && !is_stalled;
    if can_estimate && let Some((low, high)) = rollout.eta_seconds {
        let _ = write!(text, ", ETA {}", span(low, high));
    }
    text
}

/// Says what an action in flight does to a node, because the slot counts do not change meanwhile.
fn describe_node_action(action: &RolloutAction) -> Option<String> {
    match (&action.action.kind, action.state) {
        (ActionKindView::Join { node, .. }, ActionStatus::Begun) => Some(format!("joining {node}")),
        (ActionKindView::Join { node, .. }, ActionStatus::Reverting)
        | (ActionKindView::Remove { node }, ActionStatus::Begun) => Some(format!("removing {node}")),
        (ActionKindView::Promote { to, .. }, ActionStatus::Begun) => Some(format!("promoting {to}")),
        (ActionKindView::SetReplicaOf { node, .. }, ActionStatus::Begun) => Some(format!("synchronizing {node}")),
        _ => None,
    }
}

/// Returns the result that `rollout watch` exits with in this state, or `None` if it should keep watching. The error
/// has no message, because the watch has already printed the status.
fn watch_result(state: RolloutState) -> Option<Result<(), CliError>> {
    match state {
        RolloutState::Succeeded => Some(Ok(())),
        RolloutState::Aborted
        | RolloutState::RolledBack
        | RolloutState::Blocked
        | RolloutState::CompletedWithPossibleLoss
        | RolloutState::CompletedWithDataLoss => Some(Err(CliError::Exit(Exit::RolloutStopped, String::new()))),
        RolloutState::Running
        | RolloutState::Pausing
        | RolloutState::Paused
        | RolloutState::Aborting
        | RolloutState::RollingBack => None,
    }
}

fn is_failed(status: ActionStatus) -> bool {
    status == ActionStatus::Failed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::settings::GlobalArgs;

    #[test]
    fn data_loss_is_shown_and_fails_the_watch() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let rollout: RolloutView = serde_json::from_value(json!({
            "plan": "p-1", "state": "completed_with_data_loss", "started_by": {"kind": "program", "name": "ops"},
            "started_at": "2026-03-02T14:05:00Z", "progress": slotkeeper_core::wire::ProgressBody::default(), "actions": [],
            "data_loss": [{"slots": [[0, 3]], "acknowledged": true,
                           "evidence": {"code": "data-loss", "action": "a-1", "message": "7 keys are missing"}}],
        }))
        .unwrap();
        let text = render(&rollout, false, &settings);
        assert!(text.contains(": completed with data loss, "), "{text}");
        assert!(text.ends_with("data loss in slots 0-3: action a-1: 7 keys are missing\n"), "{text}");
        assert!(matches!(watch_result(rollout.state), Some(Err(CliError::Exit(Exit::RolloutStopped, _)))));
    }

    #[test]
    fn warnings_are_shown_for_a_successful_rollout() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let rollout: RolloutView = serde_json::from_value(json!({
            "plan": "p-1", "state": "succeeded", "started_by": {"kind": "program", "name": "ops"},
            "started_at": "2026-03-02T14:05:00Z", "ended_at": "2026-03-02T14:06:00Z",
            "warnings": [{"code": "action-warning", "action": "a-1", "message": "slot 5: a key is lost"},
                         {"code": "action-warning", "action": "a-2", "message": "slot 6: a key may come",
                          "hint": "run `rollout resume`", "remedy_data": "resume"}],
            "progress": {"actions_total": 2, "actions_done": 2, "actions_in_flight": 0, "actions_failed": 0,
                         "slots_total": 2, "slots_done": 2, "slots_in_flight": 0},
            "actions": [],
        }))
        .unwrap();
        let shown = render(&rollout, false, &settings);
        let warnings = "ended 2026-03-02T14:06:00Z\n\
                        warning: action a-1: slot 5: a key is lost\n\
                        warning: action a-2: slot 6: a key may come\n      hint: run `slotkeeper rollout resume`\n";
        assert!(shown.ends_with(warnings), "{shown}");
    }

    #[test]
    fn failed_action_has_a_hint_only_if_it_can_be_retried() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let shown = |state: &str| {
            let rollout: RolloutView = serde_json::from_value(json!({
                "plan": "p-1", "state": state, "started_by": {"kind": "program", "name": "ops"},
                "started_at": "2026-03-02T14:05:00Z",
                "progress": {"actions_total": 2, "actions_done": 0, "actions_in_flight": 1, "actions_failed": 1,
                             "slots_total": 0, "slots_done": 0, "slots_in_flight": 0},
                "actions": [{"id": "a-1", "kind": "set_replica_of", "node": "n", "shard": "s", "state": "failed",
                             "since": "2026-03-02T14:06:00Z", "attempts": 1,
                             "error": {"code": "action-failed", "message": "h:1 is unreachable",
                                       "hint": "start h:1 with its data, then run `rollout resume`",
                                       "remedy_data": {"then": [{"start-owner": "h:1"}, "resume"]}}}],
            }))
            .unwrap();
            render(&rollout, false, &settings)
        };
        let failed = "\n  a-1 n replica of s: failed: h:1 is unreachable (at 2026-03-02T14:06:00Z)\n";
        let advice = "      hint: start h:1 with its data, then run `slotkeeper rollout resume`\n";
        assert!(shown("running").ends_with(&[failed, advice].concat()), "{}", shown("running"));
        for state in ["aborting", "rolling_back"] {
            assert!(shown(state).ends_with(failed), "{}", shown(state));
        }
    }

    #[test]
    fn truncated_list_shows_failed_actions_first() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let action = |n: u32, state: &str| {
            json!({"id": format!("a-{n}"), "kind": "set_replica_of", "node": "n", "shard": "s",
                   "state": state, "attempts": 1})
        };
        let actions = (1..=30).map(|n| action(n, if n > 28 { "failed" } else { "begun" })).collect::<Vec<_>>();
        let rollout: RolloutView = serde_json::from_value(json!({
            "plan": "p-1", "state": "running", "started_by": {"kind": "program", "name": "ops"},
            "started_at": "2026-03-02T14:05:00Z",
            "progress": {"actions_total": 30, "actions_done": 0, "actions_in_flight": 28, "actions_failed": 2,
                         "slots_total": 0, "slots_done": 0, "slots_in_flight": 0},
            "actions": actions,
        }))
        .unwrap();
        let brief = render(&rollout, false, &settings);
        assert!(brief.contains(": running, 0/30 actions, 28 in flight, 2 actions failed\n"), "{brief}");
        let ids = brief.lines().filter_map(|line| line.strip_prefix("  a-")?.split(' ').next());
        let expected: Vec<String> = [29, 30].into_iter().chain(1..=18).map(|n| n.to_string()).collect();
        assert_eq!(ids.collect::<Vec<_>>(), expected, "{brief}");
        assert!(brief.ends_with("\n  … and 10 more (slotkeeper rollout show --full lists all)\n"), "{brief}");
        assert_eq!(render(&rollout, true, &settings).matches("\n  a-").count(), 30);
    }
}
