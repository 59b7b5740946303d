//! `slotkeeper rollout pause --all`: pauses the running plan, or *rollout*, of every cluster in the controller group.
//!
//! A failure in one cluster does not keep the command from trying the others. It prints one result per cluster.

use serde::Serialize;
use slotkeeper_client::{ClientError, Steer};
use slotkeeper_core::domain::{ClusterName, PlanId};
use slotkeeper_core::wire::SteerRequest;

use super::steer::steer_error;
use crate::api::{Api, CONTROLLER_WAIT};
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::output::escape_lines;

/// The states, as an API error names them, in which the controller refuses a pause but the user's goal is met: the
/// rollout starts no further action.
///
/// An `aborting` rollout only finishes the moves in flight, just as a `pausing` one does. A `blocked` one has stopped
/// at an obstacle. If it could resume by itself, the controller would have accepted the pause.
///
/// `rolling_back` is not listed. A rollback cannot be paused either, but it keeps moving slots back to their sources,
/// so the command must report it as not paused.
const INACTIVE_STATES: [&str; 9] = [
    "pausing",
    "paused",
    "blocked",
    "aborting",
    "succeeded",
    "completed_with_data_loss",
    "completed_with_possible_loss",
    "aborted",
    "rolled_back",
];

/// What happened in one cluster. This is the JSON output.
#[derive(Serialize)]
struct PauseResult {
    cluster: ClusterName,
    plan: PlanId,
    /// The rollout's state, or `None` if the request failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Tries to pause every active rollout. Exits with the code of the first failure. `body` has the user's `--reason` and
/// `--ack` flags.
pub fn all(api: &Api, body: &SteerRequest, settings: &Settings) -> Result<(), CliError> {
    let mut results = Vec::new();
    let mut first_failure = None;
    for cluster in api.call(api.client.clusters())? {
        let Some(plan) = cluster.active_plan else { continue };
        let (state, error) = match pause_one(api, &cluster.name, &plan, body, settings) {
            Ok(state) => (Some(state), None),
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
) -> Result<String, CliError> {
    let handle = api.client.cluster(cluster).plan(plan);
    // `try_while` sends the request once, and shows the text `CONTROLLER_WAIT` beside a spinner if the reply is slow.
    // Unlike `call`, it returns the API's own error, whose code is needed here.
    match api.try_while(CONTROLLER_WAIT, handle.steer(Steer::Pause, body)) {
        Ok(response) => Ok(response.rollout.state.as_str().to_owned()),
        Err(error) => match inactive_state(&error) {
            Some(state) => Ok(state),
            // `steer_error` adds the command to try instead, such as `rollout abort` during a rollback.
            None => Err(steer_error(error, Steer::Pause, plan, &settings.for_cluster(cluster))),
        },
    }
}

/// Returns the rollout's state if `error` shows that no pause is needed, because the rollout is already paused,
/// blocked, aborting or finished.
fn inactive_state(error: &ClientError) -> Option<String> {
    // A `Problem` is an error response of the controller, as opposed to a failure of the connection.
    let ClientError::Problem(problem) = error else { return None };
    if problem.code != "invalid-rollout-state" {
        return None;
    }
    problem.state.clone().filter(|state| INACTIVE_STATES.contains(&state.as_str()))
}

/// Formats one line of the text output. The error comes from the controller, so its control characters are escaped.
fn format_result(result: &PauseResult) -> String {
    let PauseResult { cluster, plan, .. } = result;
    match (&result.state, &result.error) {
        (Some(state), _) => format!("{cluster}: {plan} is {}", state.replace('_', " ")),
        (None, message) => {
            format!("{cluster}: {plan} is NOT paused: {}", escape_lines(message.as_deref().unwrap_or_default()))
        }
    }
}
