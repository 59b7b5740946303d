//! `slotkeeper rollout pause`, `resume`, `abort` and `rollback`, for one *rollout* (the execution of a plan). A `Steer`
//! names one of these four commands.

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{Activity, PlanId, PlanState, Rollback};
use slotkeeper_core::wire::SteerRequest;

use super::retry;
use super::show::print_response;
use crate::api::{self, Api, CONTROLLER_WAIT};
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::prompt::confirm;

/// Sends the command `verb`, and prints the rollout's new state.
pub(super) fn confirm_and_send(
    api: &Api,
    handle: &PlanHandle,
    verb: Steer,
    body: &SteerRequest,
    settings: &Settings,
) -> Result<(), CliError> {
    confirm_abort_or_rollback(api, handle, verb, settings)?;
    let plan = handle.id();
    // A refusal counts as a success if the command is already in effect, such as a pause of a paused rollout.
    let response = match api.try_while(CONTROLLER_WAIT, handle.steer(verb, body)) {
        Ok(response) => response,
        Err(error) => match retry::already_applied(&error, verb, api, handle, settings)? {
            Some(response) => response,
            None => return Err(steer_error(error, verb, plan, settings)),
        },
    };
    print_response(&response, &api.add_node_addresses(settings))?;
    if matches!(verb, Steer::Abort) && settings.output.is_human_readable() {
        let flags = settings.global_flags();
        settings.output.text(&format!("To continue later: slotkeeper{flags} plan refresh {plan}"))?;
    }
    Ok(())
}

fn confirm_abort_or_rollback(api: &Api, handle: &PlanHandle, verb: Steer, settings: &Settings) -> Result<(), CliError> {
    let plan = handle.id();
    let cluster = &settings.cluster;
    match verb {
        Steer::Abort => confirm(
            settings,
            &format!(
                "Abort the rollout of {plan} in cluster {cluster}? Moved slots stay on their targets. A half-moved \
                 slot that cannot finish stays open, unless you acknowledge hidden-keys."
            ),
        )?,
        // The question needs the plan, which is not worth reading if `--yes` skips the question.
        Steer::RollBack if !settings.yes => {
            let effect = describe_rollback(api.call(handle.show())?.rollback);
            confirm(settings, &format!("Roll back {plan} in cluster {cluster}? {effect}"))?;
        }
        Steer::Pause | Steer::Resume | Steer::RollBack => {}
    }
    Ok(())
}

/// Says what a rollback of the plan would undo, for the confirmation prompt. An *assignment* gives slots an owner
/// without moving keys, and a *repair* corrects an inconsistent node or slot.
const fn describe_rollback(rollback: Rollback) -> &'static str {
    match rollback {
        Rollback::Full => "Moved slots return to their sources.",
        Rollback::StaleCache => "Moved slots return to their sources, which may serve stale values.",
        Rollback::Partial => "Moved slots return to their sources, but repairs are final.",
        Rollback::Ineffective => "This undoes nothing, because repairs and removals are final.",
        Rollback::Refused => "The servers cannot migrate the moved slots back.",
    }
}

/// Converts the API error from a pause, resume, abort or rollback to a CLI error that suggests which command to run
/// next.
pub(super) fn steer_error(error: ClientError, verb: Steer, plan: &PlanId, settings: &Settings) -> CliError {
    api::with_next_command(error, settings, |problem| match (problem.code.as_str(), verb, problem.plan_state()) {
        ("acknowledgement-missing", Steer::RollBack, _) => {
            let acks: String = problem.missing.iter().flat_map(|name| [" --ack ", name]).collect();
            Some(format!("rollout rollback {plan}{acks}"))
        }
        // Suggest `rollout show` instead of `--ack`, so that the operator reads the data loss reports before
        // acknowledging them.
        ("acknowledgement-missing", Steer::Resume, _) => Some(format!("rollout show {plan}")),
        // A running rollout cannot be resumed. Suggest pausing it first, so that `resume` retries its failed actions
        // immediately.
        ("invalid-plan-state", Steer::Resume, Some(PlanState::Running(Activity::Moving))) => {
            let resume = format!("slotkeeper{} rollout resume {plan}", settings.global_flags());
            Some(format!("rollout pause {plan} && {resume}    # retries failed actions"))
        }
        ("invalid-plan-state", Steer::Pause, Some(PlanState::Running(Activity::RollingBack))) => {
            Some(format!("rollout abort {plan}    # stops the rollback"))
        }
        // A finished rollout can only be undone by a new plan.
        ("invalid-plan-state", Steer::RollBack, Some(state)) if state.is_complete() || state == PlanState::Aborted => {
            Some(format!("plan create --revert {plan}"))
        }
        _ => None,
    })
}
