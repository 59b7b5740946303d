//! Makes `slotkeeper rollout pause`, `resume`, `abort` and `rollback` safe to repeat.
//!
//! A *rollout* is the execution of an approved plan by the controller. `Steer` names one of these four commands.
//!
//! Suppose that a script pauses a rollout, the response is lost, and the script sends the command again. The rollout is
//! now paused already, so the controller refuses the second command with the error `invalid-plan-state`. The CLI
//! reports that refusal as a success, so that the script does not fail.

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{Activity, PlanState};
use slotkeeper_core::wire::RolloutView;

use crate::api::Api;
use crate::error::CliError;
use crate::settings::Settings;

/// Decides whether the `error` of the command `verb` only says that the rollout of `plan` is in the requested state.
///
/// If so, prints a note and returns the rollout, which the caller shows as a success. `Ok(None)` means that `error` is
/// a real failure, which the caller must report.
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
