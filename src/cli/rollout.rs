//! `slotkeeper rollout`: plans being carried out.

pub mod again;
mod pause;
mod wanted;
mod watch;

use std::fmt::Write as _;

use clap::{Args, Subcommand};

use super::advice;
use super::api::{self, Api};
use super::fault::{Exit, Fault};
use super::output::escape;
use super::policy::{Bound, number_or_none};
use super::prompt::{can_ask, confirm};
use super::reason::ReasonArgs;
use super::settings::Settings;
use crate::client::{ClientError, PlanHandle, Steer};
use crate::domain::{PlanId, RolloutState};
use crate::wire::{ActionStatus, RolloutAction, RolloutAnswer, RolloutView, SteerRequest, Text, ThrottleRequest};

/// Most actions listed without `--full`.
const ACTIONS_SHOWN: usize = 20;

/// Rollouts: plans being carried out.
#[derive(Subcommand, Clone, Debug)]
pub enum RolloutCommand {
    /// Show how far a rollout is, and what is stuck
    Show(ShowArgs),
    /// Watch a rollout until it ends or is blocked
    Watch(RolloutArgs),
    /// Start no more actions for now; those in flight finish
    Pause(PauseArgs),
    /// Go on; failed actions are tried again
    Resume(SteerArgs),
    /// End after the actions in flight; moved slots stay where they are
    Abort(SteerArgs),
    /// Undo what was done
    Rollback(SteerArgs),
    /// Lower the pace, or return to the approved one
    Throttle(ThrottleArgs),
}

/// A rollout.
#[derive(Args, Clone, Debug)]
pub struct RolloutArgs {
    /// The plan's id; that of the running rollout when absent
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
}

/// What to show.
#[derive(Args, Clone, Debug)]
pub struct ShowArgs {
    /// The plan's id; that of the running rollout when absent
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
    /// List every action
    #[arg(long)]
    pub full: bool,
}

/// A rollout that is to be steered.
#[derive(Args, Clone, Debug)]
pub struct SteerArgs {
    /// The plan's id; that of the running rollout when absent
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
    /// Acknowledge a warning by its name, such as stale-cache
    #[arg(long, value_name = "NAME")]
    pub ack: Vec<String>,
    /// Why, for the audit.
    #[command(flatten)]
    pub reason: ReasonArgs,
}

/// What is to pause.
#[derive(Args, Clone, Debug)]
pub struct PauseArgs {
    /// One rollout.
    #[command(flatten)]
    pub one: SteerArgs,
    /// Every rollout of every cluster
    #[arg(long, conflicts_with = "plan")]
    pub all: bool,
}

/// A pace.
#[derive(Args, Clone, Debug)]
pub struct ThrottleArgs {
    /// The plan's id; that of the running rollout when absent
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
    /// Slots per second, at most the plan's; none returns to that
    #[arg(long, value_name = "N|none", value_parser = number_or_none)]
    pub slots_per_second: Bound,
    /// Why, for the audit.
    #[command(flatten)]
    pub reason: ReasonArgs,
}

/// Carries out one command.
///
/// # Errors
/// [`Fault`] with the exit code.
pub fn run(command: RolloutCommand, settings: &Settings) -> Result<(), Fault> {
    let api = Api::open(settings)?;
    match command {
        RolloutCommand::Show(args) => {
            let handle = handle(&api, args.plan)?;
            let rollout = if args.full { api.call(handle.rollout_in_full())? } else { api.call(handle.rollout())? };
            show(&rollout, args.full, settings)?;
            still_wanted(&api, &handle, &rollout, settings)
        }
        RolloutCommand::Watch(args) => watch(&api, &handle(&api, args.plan)?, settings),
        RolloutCommand::Pause(args) if args.all => pause::all(&api, &args.one.body()?, settings),
        RolloutCommand::Pause(args) => steer(&api, args.one, Steer::Pause, settings),
        RolloutCommand::Resume(args) => steer(&api, args, Steer::Resume, settings),
        RolloutCommand::Abort(args) => steer(&api, args, Steer::Abort, settings),
        RolloutCommand::Rollback(args) => steer(&api, args, Steer::RollBack, settings),
        RolloutCommand::Throttle(args) => {
            let reason = args.reason.text()?;
            let body = ThrottleRequest { slots_per_second: args.slots_per_second.0, reason };
            body.validate().map_err(|fault| Fault::invalid(fault.to_string()))?;
            let answer = api.call(handle(&api, args.plan)?.throttle(&body))?;
            show_answer(&answer, settings)
        }
    }
}

impl SteerArgs {
    fn body(&self) -> Result<SteerRequest, Fault> {
        let acks = self.ack.iter().map(|ack| Text::new(ack)).collect::<Result<_, _>>()?;
        Ok(SteerRequest { acks, reason: self.reason.text()? })
    }
}

/// Watches until the rollout ends or is blocked; after a rollback tells what is wanted still.
///
/// # Errors
/// [`Fault`] with the exit code, also when it did not end well.
pub fn watch(api: &Api, handle: &PlanHandle, settings: &Settings) -> Result<(), Fault> {
    let ended = watch::watch(api, handle, settings);
    if matches!(ended, Err(Fault::Exit(Exit::RolloutStopped, _))) && settings.output.is_for_people() {
        api.wait(wanted::tell(handle, settings))?;
    }
    ended
}

/// What a rollback leaves wanted, where the rollout was rolled back.
fn still_wanted(api: &Api, handle: &PlanHandle, rollout: &RolloutView, settings: &Settings) -> Result<(), Fault> {
    if rollout.state != RolloutState::RolledBack || !settings.output.is_for_people() {
        return Ok(());
    }
    api.wait(wanted::tell(handle, settings))
}

/// The plan named, or the one whose rollout is under way.
fn handle(api: &Api, plan: Option<PlanId>) -> Result<PlanHandle, Fault> {
    if let Some(plan) = plan {
        return Ok(api.cluster.plan(&plan));
    }
    let cluster = api.call(api.cluster.show())?;
    cluster
        .active_plan
        .map(|plan| api.cluster.plan(&plan))
        .ok_or_else(|| Fault::Exit(Exit::NotFound, format!("no rollout is under way in cluster {}", cluster.name)))
}

fn steer(api: &Api, args: SteerArgs, verb: Steer, settings: &Settings) -> Result<(), Fault> {
    if matches!(verb, Steer::Abort | Steer::RollBack) {
        can_ask(settings)?;
    }
    let body = args.body()?;
    let handle = handle(api, args.plan)?;
    let (plan, cluster) = (handle.id(), &settings.cluster);
    match verb {
        Steer::Pause | Steer::Resume => {}
        Steer::Abort => confirm(
            settings,
            &format!(
                "Abort the rollout of {plan} in cluster {cluster}? Moved slots stay where they are. A slot that cannot go on is taken back: keys that had left it are missed until they are home."
            ),
        )?,
        Steer::RollBack => confirm(
            settings,
            &format!("Roll {plan} of cluster {cluster} back? Moved slots return to where they were."),
        )?,
    }
    let answer = api.wait(handle.steer(verb, &body)).or_else(|error| {
        again::steered(&error, verb, api, &handle, settings)?.ok_or_else(|| refused(error, verb, plan, settings))
    })?;
    show_answer(&answer, settings)?;
    still_wanted(api, &handle, &answer.rollout, settings)
}

/// A refusal, with the command that helps.
fn refused(error: ClientError, verb: Steer, plan: &PlanId, settings: &Settings) -> Fault {
    api::refused(error, settings, |problem| match (problem.code.as_str(), verb, problem.state.as_deref()) {
        ("acknowledgement-missing", Steer::RollBack, _) => {
            let acks: String = problem.missing.iter().flat_map(|name| [" --ack ", name]).collect();
            Some(format!("rollout rollback {plan}{acks}"))
        }
        // The operator must read the data loss reports before acknowledging them.
        ("acknowledgement-missing", Steer::Resume, _) => Some(format!("rollout show {plan}")),
        // Otherwise the rollout is blocked first, when nothing else can proceed.
        ("rollout-state", Steer::Resume, Some("running")) => {
            let again = format!("slotkeeper{} rollout resume {plan}", settings.globals());
            Some(format!("rollout pause {plan} && {again}    # tries what failed again"))
        }
        ("rollout-state", Steer::Pause, Some("rolling_back")) => {
            Some(format!("rollout abort {plan}    # ends it where it is"))
        }
        // What ended is undone by a plan of its own.
        ("rollout-state", Steer::RollBack, Some("aborted" | "succeeded" | "completed_with_data_loss")) => {
            Some(format!("plan create --revert {plan}"))
        }
        _ => None,
    })
}

fn show_answer(answer: &RolloutAnswer, settings: &Settings) -> Result<(), Fault> {
    if settings.output.is_for_people() { show(&answer.rollout, false, settings) } else { settings.output.json(answer) }
}

fn show(rollout: &RolloutView, full: bool, settings: &Settings) -> Result<(), Fault> {
    if !settings.output.is_for_people() {
        return settings.output.json(rollout);
    }
    settings.output.sentences(&told(rollout, full, settings))
}

/// The rollout with its actions, as people read it.
fn told(rollout: &RolloutView, full: bool, settings: &Settings) -> String {
    let mut text = format!("Rollout of {} in cluster {}: {}\n", rollout.plan, settings.cluster, line(rollout));
    text += &advice::line(rollout.hint(), settings);
    let _ = writeln!(text, "started by {} {}", rollout.started_by.name, rollout.started_at);
    if let Some(ended) = rollout.ended_at {
        let _ = writeln!(text, "ended {ended}");
    }
    text.extend(format_warnings(rollout, settings));
    let pace = |pace: Option<u32>| pace.map_or_else(|| "no limit".to_owned(), |pace| format!("{pace} slots/s"));
    if rollout.slots_per_second.is_some() {
        let _ = writeln!(
            text,
            "throttled to {} (approved: {})",
            pace(rollout.slots_per_second),
            pace(rollout.slots_per_second_max)
        );
    }
    // What is stuck comes first where not everything is listed.
    let mut actions: Vec<&RolloutAction> = rollout.actions.iter().collect();
    let shown = if full { actions.len() } else { actions.len().min(ACTIONS_SHOWN) };
    if shown < actions.len() {
        actions.sort_by_key(|action| !(is_stuck(action.state) || action.error.is_some()));
    }
    for action in &actions[..shown] {
        // What was in the way then may be over by now.
        let failed_at = action.since.filter(|_| is_stuck(action.state));
        let when = failed_at.map(|at| format!(" (told {at})")).unwrap_or_default();
        let _ = writeln!(text, "  {}{when}", watch::action_line(action));
        if action.hint() != rollout.hint() {
            text += &advice::line(advice_on(action, rollout.state), settings);
        }
    }
    if shown < actions.len() {
        let (more, globals) = (actions.len() - shown, settings.globals());
        let _ = writeln!(text, "  … and {more} more (slotkeeper{globals} rollout show --full lists all)");
    }
    text
}

/// What to do about an action. One that failed is not tried again by a rollout that is being ended, which needs nothing for it.
fn advice_on(action: &RolloutAction, state: RolloutState) -> Option<&str> {
    let is_over = is_stuck(action.state) && matches!(state, RolloutState::Aborting | RolloutState::RollingBack);
    action.hint().filter(|_| !is_over)
}

/// Formats each data loss report and each warning, with its hint.
fn format_warnings(rollout: &RolloutView, settings: &Settings) -> Vec<String> {
    let losses = rollout.data_loss.iter().map(|report| {
        let slots: Vec<String> = report.slots.iter().map(ToString::to_string).collect();
        (format!("data loss in slots {}", slots.join(",")), &report.evidence)
    });
    let warnings = rollout.warnings.iter().map(|warning| ("warning".to_owned(), warning));
    losses
        .chain(warnings)
        .map(|(label, cause)| {
            format!("{label}: {}\n", escape(&cause.to_string())) + &advice::line(cause.hint.as_deref(), settings)
        })
        .collect()
}

/// State, cause and figures on one line.
fn line(rollout: &RolloutView) -> String {
    let progress = &rollout.progress;
    let mut text = format!(
        "{}, {}/{} slots, {} in flight",
        rollout.state.as_str().replace('_', " "),
        progress.slots_done,
        progress.slots_total,
        progress.slots_in_flight
    );
    if progress.actions_failed > 0 {
        let actions = if progress.actions_failed == 1 { "action" } else { "actions" };
        let _ = write!(text, ", {} {actions} failed", progress.actions_failed);
    }
    if let Some(pace) = rollout.slots_per_second.or(rollout.slots_per_second_max) {
        let _ = write!(text, ", {pace} slots/s");
    }
    if let Some(until) = rollout.waits_until {
        let _ = write!(text, ", waits for its time window until {until}");
    }
    if let Some(ms) = rollout.eta_ms.filter(|_| !rollout.state.is_final()) {
        let _ = write!(text, ", ETA {}", super::plan::span_of_seconds(ms.div_ceil(1000)));
    }
    if let Some(detail) = advice::reason_and_cause(rollout.reason.as_deref(), rollout.cause.as_ref()) {
        let _ = write!(text, ": {detail}");
    }
    text
}

/// How the state ends a watch, if it does.
fn outcome(state: RolloutState) -> Option<Result<(), Fault>> {
    match state {
        RolloutState::Succeeded => Some(Ok(())),
        RolloutState::Aborted
        | RolloutState::RolledBack
        | RolloutState::Blocked
        | RolloutState::CompletedWithDataLoss => Some(Err(Fault::Exit(Exit::RolloutStopped, String::new()))),
        RolloutState::Running | RolloutState::Paused | RolloutState::Aborting | RolloutState::RollingBack => None,
    }
}

/// Whether an action is worth a line of its own.
fn is_stuck(status: ActionStatus) -> bool {
    status == ActionStatus::Failed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::settings::GlobalArgs;

    #[test]
    fn data_loss_is_shown_and_fails_the_watch() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let rollout: RolloutView = serde_json::from_value(json!({
            "plan": "p-1", "state": "completed_with_data_loss", "started_by": {"name": "ops", "role": "operator"},
            "started_at": "2026-03-02T14:05:00Z", "progress": crate::wire::ProgressBody::default(), "actions": [],
            "data_loss": [{"slots": [[0, 3]], "acknowledged": true,
                           "evidence": {"code": "data-loss", "action": "a-1", "message": "7 keys are missing"}}],
        }))
        .unwrap();
        let text = told(&rollout, false, &settings);
        assert!(text.contains(": completed with data loss, "), "{text}");
        assert!(text.ends_with("data loss in slots 0-3: action a-1: 7 keys are missing\n"), "{text}");
        assert!(matches!(outcome(rollout.state), Some(Err(Fault::Exit(Exit::RolloutStopped, _)))));
    }

    #[test]
    fn what_went_wrong_for_good_is_shown_though_the_rollout_succeeded() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let rollout: RolloutView = serde_json::from_value(json!({
            "plan": "p-1", "state": "succeeded", "started_by": {"name": "ops", "role": "operator"},
            "started_at": "2026-03-02T14:05:00Z", "ended_at": "2026-03-02T14:06:00Z",
            "warnings": [{"code": "action-warning", "action": "a-1", "message": "slot 5: a key is lost"},
                         {"code": "action-warning", "action": "a-2", "message": "slot 6: a key may come",
                          "hint": "rollout abort"}],
            "progress": {"actions_total": 2, "actions_done": 2, "actions_in_flight": 0, "actions_failed": 0,
                         "slots_total": 2, "slots_done": 2, "slots_in_flight": 0},
            "actions": [],
        }))
        .unwrap();
        let shown = told(&rollout, false, &settings);
        let warnings = "ended 2026-03-02T14:06:00Z\n\
                        warning: action a-1: slot 5: a key is lost\n\
                        warning: action a-2: slot 6: a key may come\n      do: slotkeeper rollout abort\n";
        assert!(shown.ends_with(warnings), "{shown}");
    }

    #[test]
    fn what_failed_is_told_with_its_time_and_what_to_do_only_where_that_helps() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let shown = |state: &str| {
            let rollout: RolloutView = serde_json::from_value(json!({
                "plan": "p-1", "state": state, "started_by": {"name": "ops", "role": "operator"},
                "started_at": "2026-03-02T14:05:00Z",
                "progress": {"actions_total": 2, "actions_done": 0, "actions_in_flight": 1, "actions_failed": 1,
                             "slots_total": 0, "slots_done": 0, "slots_in_flight": 0},
                "actions": [{"id": "a-1", "kind": "set_replica_of", "node": "n", "shard": "s", "state": "failed",
                             "since": "2026-03-02T14:06:00Z", "attempts": 1,
                             "error": {"code": "action-failed", "message": "h:1 does not answer",
                                       "hint": "start it, then rollout resume once nothing else is under way"}}],
            }))
            .unwrap();
            told(&rollout, false, &settings)
        };
        let failed = "\n  a-1 n replica of s: failed: h:1 does not answer (told 2026-03-02T14:06:00Z)\n";
        let advice = "      do: start it, then slotkeeper rollout resume once nothing else is under way\n";
        assert!(shown("running").ends_with(&[failed, advice].concat()), "{}", shown("running"));
        for state in ["aborting", "rolling_back"] {
            assert!(shown(state).ends_with(failed), "{}", shown(state));
        }
    }

    #[test]
    fn of_many_actions_the_stuck_ones_are_told_first() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let action = |n: u32, state: &str| {
            json!({"id": format!("a-{n}"), "kind": "set_replica_of", "node": "n", "shard": "s",
                   "state": state, "attempts": 1})
        };
        let actions = (1..=30).map(|n| action(n, if n > 28 { "failed" } else { "begun" })).collect::<Vec<_>>();
        let rollout: RolloutView = serde_json::from_value(json!({
            "plan": "p-1", "state": "running", "started_by": {"name": "ops", "role": "operator"},
            "started_at": "2026-03-02T14:05:00Z",
            "progress": {"actions_total": 30, "actions_done": 0, "actions_in_flight": 28, "actions_failed": 2,
                         "slots_total": 0, "slots_done": 0, "slots_in_flight": 0},
            "actions": actions,
        }))
        .unwrap();
        let brief = told(&rollout, false, &settings);
        let ids = brief.lines().filter_map(|line| line.strip_prefix("  a-")?.split(' ').next());
        let expected: Vec<String> = [29, 30].into_iter().chain(1..=18).map(|n| n.to_string()).collect();
        assert_eq!(ids.collect::<Vec<_>>(), expected, "{brief}");
        assert!(brief.ends_with("\n  … and 10 more (slotkeeper rollout show --full lists all)\n"), "{brief}");
        assert_eq!(told(&rollout, true, &settings).matches("\n  a-").count(), 30);
    }
}
