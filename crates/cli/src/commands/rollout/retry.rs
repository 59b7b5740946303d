//! Makes `slotkeeper rollout pause`, `resume`, `abort` and `rollback` safe to repeat.
//!
//! If the response to such a command is lost, the retry finds the rollout already in the requested state, and the
//! controller refuses it. The CLI reports that refusal as a success, so that a script does not fail.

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
    if problem.code != "invalid-rollout-state" {
        return Ok(None);
    }
    let state = problem.state.as_deref();
    let is_in_state = match verb {
        Steer::Pause => matches!(state, Some("pausing" | "paused")),
        Steer::Resume => state == Some("running"),
        Steer::Abort => matches!(state, Some("aborting" | "aborted")),
        Steer::RollBack => matches!(state, Some("rolling_back" | "rolled_back")),
    };
    if !is_in_state {
        return Ok(None);
    }
    let response = fetch(api, plan)?;
    // `resume` should also retry failed actions. If an action is still failed, the error stands even though the rollout
    // is running.
    if verb == Steer::Resume && response.rollout.progress.actions_failed > 0 {
        return Ok(None);
    }
    note_unchanged(&response, settings);
    Ok(Some(response))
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
