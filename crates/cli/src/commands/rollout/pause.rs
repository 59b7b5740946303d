//! `rollout pause --all`: pauses the rollouts of all clusters.

use serde::Serialize;
use slotkeeper_client::{ClientError, Steer};
use slotkeeper_core::domain::{ClusterName, PlanId};
use slotkeeper_core::wire::SteerRequest;

use super::steer_error;
use crate::api::{Api, CONTROLLER_WAIT};
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::escape_lines;

#[derive(Serialize)]
struct Outcome {
    cluster: ClusterName,
    plan: PlanId,
    /// The rollout's state, or `None` if the request failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Tries to pause every active rollout. Exits with the code of the first failure.
pub fn all(api: &Api, body: &SteerRequest, settings: &Settings) -> Result<(), CliError> {
    let clusters = api.call(api.client.clusters())?;
    let mut outcomes = Vec::new();
    let mut first_failure = None;
    for (cluster, plan) in clusters.into_iter().filter_map(|cluster| Some((cluster.name, cluster.active_plan?))) {
        let response =
            api.try_while(CONTROLLER_WAIT, api.client.cluster(&cluster).plan(&plan).steer(Steer::Pause, body));
        let (state, message) = match response {
            Ok(response) => (Some(response.rollout.state.as_str().to_owned()), None),
            Err(error) => match inactive_state(&error) {
                Some(state) => (Some(state), None),
                None => match steer_error(error, Steer::Pause, &plan, &settings.for_cluster(&cluster)) {
                    CliError::Exit(exit, message) => {
                        first_failure.get_or_insert(exit);
                        (None, Some(message))
                    }
                    CliError::ClosedPipe => return Err(CliError::ClosedPipe),
                },
            },
        };
        let outcome = Outcome { cluster, plan, state, error: message };
        if settings.output.is_human_readable() {
            settings.output.text(&line(&outcome))?;
        }
        outcomes.push(outcome);
    }
    if !settings.output.is_human_readable() {
        settings.output.json_list(&outcomes)?;
    } else if outcomes.is_empty() {
        settings.output.text("No active rollouts.")?;
    }
    first_failure.map_or(Ok(()), |exit: Exit| Err(CliError::Exit(exit, "failed to pause some rollouts".to_owned())))
}

/// Returns the rollout's state if `error` shows that no pause is needed, because the rollout is already paused,
/// blocked, aborting or finished.
fn inactive_state(error: &ClientError) -> Option<String> {
    let ClientError::Problem(problem) = error else { return None };
    let state = problem.state.as_deref().filter(|_| problem.code == "invalid-rollout-state")?;
    [
        "pausing",
        "paused",
        "blocked",
        "aborting",
        "succeeded",
        "completed_with_data_loss",
        "completed_with_possible_loss",
        "aborted",
        "rolled_back",
    ]
    .contains(&state)
    .then(|| state.to_owned())
}

fn line(outcome: &Outcome) -> String {
    let Outcome { cluster, plan, .. } = outcome;
    match (&outcome.state, &outcome.error) {
        (Some(state), _) => format!("{cluster}: {plan} is {}", state.replace('_', " ")),
        (None, message) => {
            format!("{cluster}: {plan} is NOT paused: {}", escape_lines(message.as_deref().unwrap_or_default()))
        }
    }
}
