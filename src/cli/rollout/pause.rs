//! `rollout pause --all`: nothing more starts, in any cluster.

use serde::Serialize;

use super::refused;
use crate::cli::api::Api;
use crate::cli::fault::{Exit, Fault};
use crate::cli::output::escape_lines;
use crate::cli::settings::Settings;
use crate::client::{ClientError, Steer};
use crate::domain::{ClusterName, PlanId};
use crate::wire::SteerRequest;

/// What came of one rollout.
#[derive(Serialize)]
struct Outcome {
    cluster: ClusterName,
    plan: PlanId,
    /// Its state; absent where it was refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<String>,
    /// Why it could not be paused.
    #[serde(skip_serializing_if = "Option::is_none")]
    refused: Option<String>,
}

/// Pauses every rollout that is under way, whatever comes of the others.
///
/// # Errors
/// The exit code of the first refusal.
pub fn all(api: &Api, body: &SteerRequest, settings: &Settings) -> Result<(), Fault> {
    let clusters = api.call(api.client.clusters())?;
    let (mut outcomes, mut worst) = (Vec::new(), None);
    for (cluster, plan) in clusters.into_iter().filter_map(|cluster| Some((cluster.name, cluster.active_plan?))) {
        let answer = api.wait(api.client.cluster(&cluster).plan(&plan).steer(Steer::Pause, body));
        let (state, why) = match answer {
            Ok(answer) => (Some(answer.rollout.state.as_str().to_owned()), None),
            Err(error) => match at_rest(&error) {
                Some(state) => (Some(state), None),
                None => match refused(error, Steer::Pause, &plan, &settings.for_cluster(&cluster)) {
                    Fault::Exit(exit, why) => {
                        worst.get_or_insert(exit);
                        (None, Some(why))
                    }
                    Fault::ClosedPipe => return Err(Fault::ClosedPipe),
                },
            },
        };
        let outcome = Outcome { cluster, plan, state, refused: why };
        if settings.output.is_for_people() {
            settings.output.text(&line(&outcome))?;
        }
        outcomes.push(outcome);
    }
    if !settings.output.is_for_people() {
        settings.output.json_list(&outcomes)?;
    } else if outcomes.is_empty() {
        settings.output.text("No rollout is under way.")?;
    }
    worst.map_or(Ok(()), |exit: Exit| Err(Fault::Exit(exit, "not every rollout is paused".to_owned())))
}

/// The state of a rollout that starts nothing as it is.
fn at_rest(error: &ClientError) -> Option<String> {
    let ClientError::Problem(problem) = error else { return None };
    let state = problem.state.as_deref().filter(|_| problem.code == "rollout-state")?;
    ["paused", "blocked", "aborting", "succeeded", "completed_with_data_loss", "aborted", "rolled_back"]
        .contains(&state)
        .then(|| state.to_owned())
}

fn line(outcome: &Outcome) -> String {
    let Outcome { cluster, plan, .. } = outcome;
    match (&outcome.state, &outcome.refused) {
        (Some(state), _) => format!("{cluster}: {plan} is {}", state.replace('_', " ")),
        (None, why) => format!("{cluster}: {plan} is NOT paused: {}", escape_lines(why.as_deref().unwrap_or_default())),
    }
}
