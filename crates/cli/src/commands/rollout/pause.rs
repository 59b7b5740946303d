//! `slotkeeper rollout pause --all`: pauses the running plan, or *rollout*, of every cluster in the controller group.
//!
//! A failure in one cluster does not keep the command from trying the others. It prints one result per cluster.

use serde::Serialize;
use slotkeeper_client::Steer;
use slotkeeper_core::domain::{Activity, ClusterName, PlanId, PlanState};
use slotkeeper_core::wire::{StateView, SteerRequest};

use super::steer::steer_error;
use crate::api::{Api, CONTROLLER_WAIT};
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::output::escape_lines;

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
