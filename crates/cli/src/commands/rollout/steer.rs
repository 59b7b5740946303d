//! `slotkeeper rollout pause`, `resume`, `abort` and `rollback`, for one rollout. A `Steer` names one of these four
//! commands.
//!
//! All four are safe to repeat. `pause --all` pauses the rollout of every cluster in the group.

use serde::Serialize;
use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{Activity, ClusterName, PlanId, PlanState, Rollback};
use slotkeeper_core::wire::{RolloutView, StateView, SteerRequest};

use super::show::print_response;
use crate::api::{self, Api, CONTROLLER_WAIT};
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::prompt::confirm;
use crate::term::output::escape_lines;

/// Sends the command `verb`, and prints the rollout's new state.
pub(super) fn confirm_and_send(
    api: &Api,
    handle: &PlanHandle,
    verb: Steer,
    body: &SteerRequest,
    settings: &Settings,
) -> Result<(), CliError> {
    confirm_abort_or_rollback(api, handle, verb, settings)?;
    let plan = handle.id();
    // A refusal counts as a success if the command is already in effect, such as a pause of a paused rollout.
    let response = match api.try_while(CONTROLLER_WAIT, handle.steer(verb, body)) {
        Ok(response) => response,
        Err(error) => match already_applied(&error, verb, api, handle, settings)? {
            Some(response) => response,
            None => return Err(steer_error(error, verb, plan, settings)),
        },
    };
    print_response(&response, &api.add_node_addresses(settings))?;
    if matches!(verb, Steer::Abort) && settings.output.is_human_readable() {
        let flags = settings.global_flags();
        settings.output.text(&format!("To continue later: slotkeeper{flags} plan refresh {plan}"))?;
    }
    Ok(())
}

fn confirm_abort_or_rollback(api: &Api, handle: &PlanHandle, verb: Steer, settings: &Settings) -> Result<(), CliError> {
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
    Ok(())
}

/// Says what a rollback of the plan would undo, for the confirmation prompt. An assignment gives slots an owner without
/// moving keys.
const fn describe_rollback(rollback: Rollback) -> &'static str {
    match rollback {
        Rollback::Full => "Moved slots return to their sources.",
        Rollback::StaleCache => "Moved slots return to their sources, which may serve stale values.",
        Rollback::Partial => "Moved slots return to their sources, but repairs are final.",
        Rollback::Ineffective => "This undoes nothing, because repairs and removals are final.",
        Rollback::Refused => "The servers cannot migrate the moved slots back.",
    }
}

/// Converts the API error from a pause, resume, abort or rollback to a CLI error that suggests which command to run
/// next.
fn steer_error(error: ClientError, verb: Steer, plan: &PlanId, settings: &Settings) -> CliError {
    api::with_next_command(error, settings, |problem| match (problem.code.as_str(), verb, problem.plan_state()) {
        ("acknowledgement-missing", Steer::RollBack, _) => {
            let acks: String = problem.missing.iter().flat_map(|name| [" --ack ", name]).collect();
            Some(format!("rollout rollback {plan}{acks}"))
        }
        // Suggest `rollout show` instead of `--ack`, so that the operator reads the data loss reports before
        // acknowledging them.
        ("acknowledgement-missing", Steer::Resume, _) => Some(format!("rollout show {plan}")),
        // A running rollout cannot be resumed. Suggest pausing it first, so that `resume` retries its failed actions
        // immediately.
        ("invalid-plan-state", Steer::Resume, Some(PlanState::Running(Activity::Moving))) => {
            let resume = format!("slotkeeper{} rollout resume {plan}", settings.global_flags());
            Some(format!("rollout pause {plan} && {resume}    # retries failed actions"))
        }
        ("invalid-plan-state", Steer::Pause, Some(PlanState::Running(Activity::RollingBack))) => {
            Some(format!("rollout abort {plan}    # stops the rollback"))
        }
        ("conflict", Steer::RollBack, _) => Some(format!("rollout abort {plan}    # keeps the moved slots")),
        // A finished rollout can only be undone by a new plan.
        ("invalid-plan-state", Steer::RollBack, Some(state)) if state.is_complete() || state == PlanState::Aborted => {
            Some(format!("plan create --revert {plan}"))
        }
        _ => None,
    })
}

/// Decides whether the `error` of the command `verb` only says that the rollout of `plan` is in the requested state.
///
/// If so, prints a note and returns the rollout, which the caller shows as a success. `Ok(None)` means that `error` is
/// a real failure, which the caller must report.
///
/// Suppose that a script pauses a rollout, the response is lost, and the script sends the command again. The rollout is
/// now paused already, so the controller refuses the second command with the error `invalid-plan-state`. The CLI
/// reports that refusal as a success, so that the script does not fail.
///
/// # Errors
/// Fails if the rollout cannot be read after the refusal.
pub fn already_applied(
    error: &ClientError,
    verb: Steer,
    api: &Api,
    plan: &PlanHandle,
    settings: &Settings,
) -> Result<Option<RolloutView>, CliError> {
    // A `Problem` is an error response of the controller. Other errors, such as a timeout, do not reveal the state.
    let ClientError::Problem(problem) = error else { return Ok(None) };
    if problem.code != "invalid-plan-state" {
        return Ok(None);
    }
    // A plan that has not started has no rollout to read.
    if problem.plan_state().is_none_or(|state| state.is_open() || matches!(state, PlanState::Closed(_))) {
        return Ok(None);
    }
    let rollout = api.call(plan.rollout())?;
    // A reason such as `pausing` counts too: the controller has accepted the command, and is still carrying it out.
    let state = rollout.state.without_interruption(rollout.direction);
    let is_in_state = match verb {
        Steer::Pause => state.is_paused(),
        Steer::Resume => state == PlanState::Running(Activity::Moving),
        Steer::Abort => matches!(state, PlanState::Running(Activity::Aborting) | PlanState::Aborted),
        Steer::RollBack => matches!(state, PlanState::Running(Activity::RollingBack) | PlanState::RolledBack),
    };
    if !is_in_state {
        return Ok(None);
    }
    // `resume` also retries the failed actions of a rollout, such as a slot move that has timed out. A rollout can be
    // running and still have a failed action. The refused command has not retried that action, so the error stands.
    if verb == Steer::Resume && rollout.progress.actions_failed > 0 {
        return Ok(None);
    }
    note_unchanged(&rollout, settings);
    Ok(Some(rollout))
}

fn note_unchanged(rollout: &RolloutView, settings: &Settings) {
    let plan = &rollout.plan;
    let state = rollout.state;
    settings.output.note(&format!("the rollout of {plan} is already {state}; nothing changed"));
}

/// What happened in one cluster. This is the JSON output.
#[derive(Serialize)]
struct PauseResult {
    cluster: ClusterName,
    plan: PlanId,
    /// The state of the plan, or `None` if the request failed.
    #[serde(flatten)]
    state: Option<StateView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Tries to pause every active rollout. Exits with the code of the first failure. `body` has the user's `--reason` and
/// `--ack` flags.
///
/// A failure in one cluster does not keep the command from trying the others. It prints one result per cluster.
pub fn all(api: &Api, body: &SteerRequest, settings: &Settings) -> Result<(), CliError> {
    let mut results = Vec::new();
    let mut first_failure = None;
    for cluster in api.call(api.client.clusters())? {
        let Some(plan) = cluster.active_plan else { continue };
        let (state, error) = match pause_one(api, &cluster.name, &plan, body, settings) {
            Ok(state) => (Some(state.into()), None),
            Err(CliError::Exit(exit, message)) => {
                first_failure.get_or_insert(exit);
                (None, Some(message))
            }
            // The command's own output is closed, which is not a failure of this cluster.
            Err(CliError::ClosedPipe) => return Err(CliError::ClosedPipe),
        };
        let result = PauseResult { cluster: cluster.name, plan, state, error };
        if settings.output.is_human_readable() {
            settings.output.text(&format_result(&result))?;
        }
        results.push(result);
    }
    if !settings.output.is_human_readable() {
        settings.output.json_list(&results)?;
    } else if results.is_empty() {
        settings.output.text("No active rollouts.")?;
    }
    match first_failure {
        Some(exit) => Err(CliError::Exit(exit, "failed to pause some rollouts".to_owned())),
        None => Ok(()),
    }
}

/// Pauses one rollout and returns its state. A rollout that needs no pause is not an error.
fn pause_one(
    api: &Api,
    cluster: &ClusterName,
    plan: &PlanId,
    body: &SteerRequest,
    settings: &Settings,
) -> Result<PlanState, CliError> {
    let handle = api.client.cluster(cluster).plan(plan);
    // `try_while` sends the request once, and shows the text `CONTROLLER_WAIT` beside a spinner if the reply is slow.
    // Unlike `call`, it returns the API's own error, whose code is needed here.
    match api.try_while(CONTROLLER_WAIT, handle.steer(Steer::Pause, body)) {
        Ok(rollout) => Ok(rollout.state),
        Err(error) => {
            if error.code() == Some("invalid-plan-state") {
                let rollout = api.call(handle.rollout())?;
                // A rollout that is paused, blocked, aborting or over begins no further action. A rollback cannot be
                // paused either, but it keeps moving slots.
                let state = rollout.state.without_interruption(rollout.direction);
                if !matches!(state, PlanState::Running(Activity::Moving | Activity::RollingBack)) {
                    return Ok(rollout.state);
                }
            }
            // `steer_error` adds the command to try instead, such as `rollout abort` during a rollback.
            Err(steer_error(error, Steer::Pause, plan, &settings.for_cluster(cluster)))
        }
    }
}

/// Formats one line of the text output. The error comes from the controller, so its control characters are escaped.
fn format_result(result: &PauseResult) -> String {
    let PauseResult { cluster, plan, .. } = result;
    match (result.state.as_ref().and_then(StateView::parse), &result.error) {
        (Some(state), _) => format!("{cluster}: {plan} is {state}"),
        (None, message) => {
            format!("{cluster}: {plan} is NOT paused: {}", escape_lines(message.as_deref().unwrap_or_default()))
        }
    }
}
