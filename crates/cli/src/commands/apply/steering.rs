//! Shows the user of `slotkeeper apply` an unfinished *rollout* (the execution of an earlier plan), and continues,
//! aborts or rolls it back. A `Steer` is one of the controller's commands pause, resume, abort and rollback.

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{Ack, Activity, PlanState, StopReason};
use slotkeeper_core::wire::{RolloutView, SteerRequest};

use super::Apply;
use crate::api;
use crate::commands::rollout;
use crate::error::{CliError, Exit};

/// What the user wants to do with the rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Continue,
    Abort,
    RollBack,
}

impl Apply<'_> {
    /// Prints the status of the rollout, and returns the rollout.
    pub(super) fn show_unfinished(&self, handle: &PlanHandle) -> Result<RolloutView, CliError> {
        let Self { api, .. } = *self;
        let settings = &api.add_node_addresses(self.settings);
        let rollout = api.call(handle.rollout())?;
        self.report.borrow_mut().rollout = Some(rollout.clone());
        if !settings.output.is_human_readable() {
            return Ok(rollout);
        }
        let title = slotkeeper_render::screen::plan_title(&api.call(handle.show())?);
        let mut text = format!("A rollout is unfinished: {title}, started {}\n", rollout.started_at);
        if let Some(local) = &self.session.local {
            text.extend(["Its state is in ", &local.state_dir().display().to_string(), "\n"]);
        }
        // The stored state of a killed run still says `running`, but no process has been executing the rollout.
        let is_interrupted = self.session.is_local()
            && matches!(rollout.state, PlanState::Running(Activity::Moving | Activity::Pausing));
        let shown = if is_interrupted {
            RolloutView { state: PlanState::Stopped(StopReason::Paused), eta_seconds: None, ..rollout.clone() }
        } else {
            rollout.clone()
        };
        text += &rollout::render_status(&shown, settings);
        settings.output.text(&text)?;
        Ok(rollout)
    }

    /// Sends the commands that `decision` needs, and follows the rollout until it ends or is blocked.
    pub(super) fn carry_out(&self, decision: Decision, handle: &PlanHandle) -> Result<RolloutView, CliError> {
        let Self { api, args, .. } = *self;
        let rollout = api.call(handle.rollout())?;
        let state = rollout.state.without_interruption(rollout.direction);
        let commands = select_commands(decision, state, &args.ack);
        let request = SteerRequest { acks: args.ack.clone(), reason: args.reason.text()? };
        self.follow(handle, || {
            for command in commands {
                api.try_while(api::CONTROLLER_WAIT, handle.steer(*command, &request)).map_err(explain_missing_acks)?;
            }
            Ok(())
        })
    }
}

/// Returns the commands that make a rollout in `state` do what the user has decided.
fn select_commands(decision: Decision, state: PlanState, acks: &[Ack]) -> &'static [Steer] {
    match (decision, state) {
        (Decision::Continue, PlanState::Running(Activity::Pausing) | PlanState::Stopped(_)) => &[Steer::Resume],
        // Only a resume retries failed actions, and a running rollout must be paused before it can be resumed.
        (Decision::Continue, PlanState::Running(Activity::Moving)) => &[Steer::Pause, Steer::Resume],
        // The rollout already does what was decided. A resume only delivers acknowledgements to its actions.
        (Decision::Continue, _)
        | (Decision::Abort, PlanState::Running(Activity::Aborting))
        | (Decision::RollBack, PlanState::Running(Activity::RollingBack)) => {
            if acks.iter().any(Ack::answers_action) {
                &[Steer::Resume]
            } else {
                &[]
            }
        }
        (Decision::Abort, _) => &[Steer::Abort],
        (Decision::RollBack, _) => &[Steer::RollBack],
    }
}

/// Converts `error`, and names the `--ack` flags to add if the controller has refused a command for lack of them.
fn explain_missing_acks(error: ClientError) -> CliError {
    match &error {
        ClientError::Problem(problem) if !problem.missing.is_empty() => {
            let flags: Vec<String> = problem.missing.iter().map(|name| format!("--ack {name}")).collect();
            CliError::Exit(Exit::Declined, format!("to accept what is reported above, add {}", flags.join(" ")))
        }
        _ => error.into(),
    }
}
