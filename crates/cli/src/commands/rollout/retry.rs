//! Makes rollout commands idempotent: a retry after a lost response succeeds if the rollout is already in the requested
//! state.

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::RolloutState;
use slotkeeper_core::wire::RolloutResponse;

use crate::api::Api;
use crate::error::CliError;
use crate::settings::Settings;

/// Handles an `error` from `plan start`. If the plan's rollout had already started, returns that rollout so that the
/// command can succeed. Returns `None` for other errors, or if the rollout was since aborted or rolled back.
pub fn already_started(
    error: &ClientError,
    api: &Api,
    plan: &PlanHandle,
    settings: &Settings,
) -> Result<Option<RolloutResponse>, CliError> {
    let ClientError::Problem(problem) = error else { return Ok(None) };
    if problem.code != "rollout-active" || problem.plan.as_deref() != Some(plan.id().as_str()) {
        return Ok(None);
    }
    let is_started = |response: &RolloutResponse| {
        use RolloutState::{Blocked, CompletedWithDataLoss, Paused, Running, Succeeded};
        matches!(response.rollout.state, Running | Paused | Blocked | Succeeded | CompletedWithDataLoss)
    };
    Ok(Some(fetch(api, plan)?).filter(is_started).inspect(|response| note_unchanged(response, settings)))
}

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
        Steer::Pause => state == Some("paused"),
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
