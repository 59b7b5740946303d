//! Makes rollout commands idempotent: a retry after a lost response succeeds if the rollout is already in the requested
//! state.

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::wire::RolloutResponse;

use crate::api::Api;
use crate::error::CliError;
use crate::settings::Settings;

/// Handles an `error` from the rollout command `verb`. If the rollout is already in the requested state, returns the
/// rollout so that the command can succeed.
pub fn already_applied(
    error: &ClientError,
    verb: Steer,
    api: &Api,
    plan: &PlanHandle,
    settings: &Settings,
) -> Result<Option<RolloutResponse>, CliError> {
    let ClientError::Problem(problem) = error else { return Ok(None) };
    let state = problem.state.as_deref().filter(|_| problem.code == "invalid-rollout-state");
    let is_in_state = match verb {
        Steer::Pause => matches!(state, Some("pausing" | "paused")),
        Steer::Resume => state == Some("running"),
        Steer::Abort => matches!(state, Some("aborting" | "aborted")),
        Steer::RollBack => matches!(state, Some("rolling_back" | "rolled_back")),
    };
    if !is_in_state {
        return Ok(None);
    }
    // `resume` should also retry failed actions. If any action is still failed, keep the error even though the rollout
    // is running.
    let is_done = |response: &RolloutResponse| verb != Steer::Resume || response.rollout.progress.actions_failed == 0;
    Ok(Some(fetch(api, plan)?).filter(is_done).inspect(|response| note_unchanged(response, settings)))
}

fn fetch(api: &Api, plan: &PlanHandle) -> Result<RolloutResponse, CliError> {
    let rollout = api.call(plan.rollout())?;
    let cluster = api.call(api.cluster.show())?;
    Ok(RolloutResponse { generation: cluster.generation, epoch: cluster.epoch, rollout })
}

fn note_unchanged(response: &RolloutResponse, settings: &Settings) {
    let plan = &response.rollout.plan;
    let state = response.rollout.state.as_str().replace('_', " ");
    settings.output.note(&format!("the rollout of {plan} is already {state}; nothing changed"));
}
