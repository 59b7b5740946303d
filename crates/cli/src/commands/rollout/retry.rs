//! Makes `slotkeeper rollout pause`, `resume`, `abort` and `rollback` safe to repeat.
//!
//! A *rollout* is the execution of an approved plan by the controller. `Steer` names one of these four commands.
//!
//! Suppose that a script pauses a rollout, the response is lost, and the script sends the command again. The rollout is
//! now paused already, so the controller refuses the second command with the error `invalid-plan-state`. The CLI
//! reports that refusal as a success, so that the script does not fail.

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{Activity, PlanState};
use slotkeeper_core::wire::RolloutResponse;

use crate::api::Api;
use crate::error::CliError;
use crate::settings::Settings;

/// Decides whether the `error` of the command `verb` only says that the rollout of `plan` is in the requested state.
///
/// If so, prints a note and returns the response that the caller shows as a success. `Ok(None)` means that `error` is a
/// real failure, which the caller must report.
///
/// # Errors
/// Fails if the rollout cannot be read after the refusal.
pub fn already_applied(
    error: &ClientError,
    verb: Steer,
    api: &Api,
    plan: &PlanHandle,
    settings: &Settings,
) -> Result<Option<RolloutResponse>, CliError> {
    // A `Problem` is an error response of the controller. Other errors, such as a timeout, do not reveal the state.
    let ClientError::Problem(problem) = error else { return Ok(None) };
    if problem.code != "invalid-plan-state" {
        return Ok(None);
    }
    // A plan that has not started has no rollout to read.
    if problem.plan_state().is_none_or(|state| state.is_open() || matches!(state, PlanState::Closed(_))) {
        return Ok(None);
    }
    let response = fetch(api, plan)?;
    // A reason such as `pausing` counts too: the controller has accepted the command, and is still carrying it out.
    let state = response.rollout.state.without_interruption(response.rollout.direction);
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
    if verb == Steer::Resume && response.rollout.progress.actions_failed > 0 {
        return Ok(None);
    }
    note_unchanged(&response, settings);
    Ok(Some(response))
}

/// Builds the response that a successful command would have returned, so that the JSON output has the same form.
///
/// Besides the rollout, it has the version of the cluster's topology. The *epoch* rises with each change of the
/// topology, and the *generation* with each restore of the controller from a backup.
fn fetch(api: &Api, plan: &PlanHandle) -> Result<RolloutResponse, CliError> {
    let rollout = api.call(plan.rollout())?;
    let cluster = api.call(api.cluster.show())?;
    Ok(RolloutResponse { generation: cluster.generation, epoch: cluster.epoch, rollout })
}

fn note_unchanged(response: &RolloutResponse, settings: &Settings) {
    let plan = &response.rollout.plan;
    let state = response.rollout.state;
    settings.output.note(&format!("the rollout of {plan} is already {state}; nothing changed"));
}
