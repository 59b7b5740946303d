//! Commands that are given again because their answer was lost: a rollout that is already as they want it is no failure.

use crate::cli::api::Api;
use crate::cli::fault::Fault;
use crate::cli::settings::Settings;
use crate::client::{ClientError, PlanHandle, Steer};
use crate::domain::RolloutState;
use crate::wire::RolloutAnswer;

/// The rollout, where it was not started because it is under way. One that is being ended is not what was asked for.
///
/// # Errors
/// [`Fault`] when it cannot be read.
pub fn started(
    error: &ClientError,
    api: &Api,
    plan: &PlanHandle,
    settings: &Settings,
) -> Result<Option<RolloutAnswer>, Fault> {
    let ClientError::Problem(problem) = error else { return Ok(None) };
    if problem.code != "rollout-active" || problem.plan.as_deref() != Some(plan.id().as_str()) {
        return Ok(None);
    }
    let goes_on = |answer: &RolloutAnswer| {
        use RolloutState::{Blocked, CompletedWithDataLoss, Paused, Running, Succeeded};
        matches!(answer.rollout.state, Running | Paused | Blocked | Succeeded | CompletedWithDataLoss)
    };
    Ok(Some(now(api, plan)?).filter(goes_on).inspect(|answer| remark(answer, settings)))
}

/// The rollout, where a verb was refused because it is where that would bring it.
///
/// # Errors
/// [`Fault`] when it cannot be read.
pub fn steered(
    error: &ClientError,
    verb: Steer,
    api: &Api,
    plan: &PlanHandle,
    settings: &Settings,
) -> Result<Option<RolloutAnswer>, Fault> {
    let ClientError::Problem(problem) = error else { return Ok(None) };
    let state = problem.state.as_deref().filter(|_| problem.code == "rollout-state");
    let is_there = match verb {
        Steer::Pause => state == Some("paused"),
        Steer::Resume => state == Some("running"),
        Steer::Abort => matches!(state, Some("aborting" | "aborted")),
        Steer::RollBack => matches!(state, Some("rolling_back" | "rolled_back")),
    };
    if !is_there {
        return Ok(None);
    }
    // To resume is to try again what failed, too: that was not done.
    let is_done = |answer: &RolloutAnswer| verb != Steer::Resume || answer.rollout.progress.actions_failed == 0;
    Ok(Some(now(api, plan)?).filter(is_done).inspect(|answer| remark(answer, settings)))
}

fn now(api: &Api, plan: &PlanHandle) -> Result<RolloutAnswer, Fault> {
    let rollout = api.call(plan.rollout())?;
    let cluster = api.call(api.cluster.show())?;
    Ok(RolloutAnswer { generation: cluster.generation, epoch: cluster.epoch, rollout })
}

fn remark(answer: &RolloutAnswer, settings: &Settings) {
    let (plan, state) = (&answer.rollout.plan, answer.rollout.state.as_str().replace('_', " "));
    settings.output.note(&format!("the rollout of {plan} was {state} already: nothing has changed"));
}
