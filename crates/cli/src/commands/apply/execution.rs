//! Starts a rollout and follows it. A local rollout ends with this process, so it is paused first.

use std::time::{Duration, Instant};

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{PlanState, RolloutState};
use slotkeeper_core::wire::{ReasonRequest, RolloutView, SteerRequest};

use super::Apply;
use super::interrupts::Deferral;
use crate::commands::rollout;
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::warn_line;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// How long to wait for the moves in flight of a rollout that is stalled and makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

impl Apply<'_> {
    /// Runs an approved plan to its end.
    pub(super) fn execute(&self, handle: &PlanHandle) -> Result<(), CliError> {
        let Self { api, args, .. } = *self;
        let rollout = self.follow(handle, || {
            let request = ReasonRequest { reason: args.reason.text()? };
            match api.call_while("checking the nodes again", handle.start(&request)) {
                // Another user may have started the plan.
                Err(error) if !has_started(api.call(handle.show())?.state) => Err(error),
                _ => Ok(()),
            }
        })?;
        self.require_success(&rollout)
    }

    /// Calls `begin`, and follows the rollout until it ends or is blocked.
    ///
    /// # Errors
    /// Returns [`Exit::Interrupted`] after a signal.
    pub(super) fn follow(
        &self,
        handle: &PlanHandle,
        begin: impl FnOnce() -> Result<(), CliError>,
    ) -> Result<RolloutView, CliError> {
        let settings = &self.api.name_servers(self.settings);
        let deferral = self.interrupts.defer();
        begin()?;
        self.outcome.borrow_mut().changed = true;
        let rollout = if let Some(local) = &self.session.local {
            local.start_executor();
            self.follow_locally(handle, &deferral, settings)?
        } else {
            self.watch(handle, &deferral, settings)?
        };
        self.outcome.borrow_mut().rollout = Some(rollout.clone());
        if self.interrupts.is_received() || rollout.state == RolloutState::Paused {
            let status = rollout::line(&rollout);
            let next =
                if rollout.state.is_final() { "" } else { "\n  run the same command to continue, abort or roll back" };
            return Err(CliError::Exit(Exit::Interrupted, format!("{}{next}", settings.describe(&status))));
        }
        Ok(rollout)
    }

    /// Shows the progress until the rollout ends or is blocked, or a signal arrives.
    fn watch(
        &self,
        handle: &PlanHandle,
        deferral: &Deferral<'_>,
        settings: &Settings,
    ) -> Result<RolloutView, CliError> {
        self.api.wait(async {
            tokio::select! {
                biased;
                () = deferral.wait() => Err(rollout::stopped_watching(handle, settings)),
                followed = rollout::follow(handle, settings) => followed,
            }
        })
    }

    fn follow_locally(
        &self,
        handle: &PlanHandle,
        deferral: &Deferral<'_>,
        settings: &Settings,
    ) -> Result<RolloutView, CliError> {
        let api = self.api;
        loop {
            // This also fails if the output is closed, as it is after a lost SSH connection.
            let followed = self.watch(handle, deferral, settings).ok();
            if followed.is_none() {
                self.pause(handle);
            }
            let rollout = api.wait(wait_until_idle(handle, settings))?;
            // The moves in flight can report more than the watch has shown.
            if rollout.data_loss.len() > followed.as_ref().map_or(0, |shown| shown.data_loss.len()) {
                warn_line(rollout::render_status(&rollout, settings).trim_end());
            }
            if rollout.state != RolloutState::Running && rollout.progress.slots_in_flight > 0 {
                warn_line("The moves in flight have stalled, so their slots can stay open until the next run.");
            }
            // A blocked rollout continues by itself once an outage is over.
            if followed.is_none() || rollout.state != RolloutState::Running {
                return Ok(rollout);
            }
        }
    }

    /// Pauses the rollout. An abort or a rollback cannot pause, and runs to its end.
    fn pause(&self, handle: &PlanHandle) {
        let is_paused = self.api.call(handle.steer(Steer::Pause, &SteerRequest::default())).is_ok();
        let goal = if is_paused { "Pausing after the moves in flight" } else { "Waiting for the rollout to stop" };
        warn_line(&format!("\n{goal}. A second Ctrl-C exits at once, and the next run recovers."));
    }

    /// Fails with [`Exit::RolloutStopped`] unless the rollout has succeeded.
    pub(super) fn require_success(&self, rollout: &RolloutView) -> Result<(), CliError> {
        let state = rollout.state.as_str().replace('_', " ");
        let message = match rollout.state {
            RolloutState::Succeeded => return Ok(()),
            RolloutState::Aborted | RolloutState::RolledBack => format!("the rollout was {state}"),
            RolloutState::CompletedWithDataLoss => format!("the rollout {state}"),
            _ if self.session.local.is_none() => format!("the rollout is {state}"),
            _ => format!("the rollout is {state}\n  run the same command to continue, abort or roll back"),
        };
        Err(CliError::Exit(Exit::RolloutStopped, message))
    }
}

const fn has_started(state: PlanState) -> bool {
    use PlanState::{Aborted, CompletedWithDataLoss, RolledBack, Running, Succeeded};
    matches!(state, Running | Succeeded | CompletedWithDataLoss | Aborted | RolledBack)
}

/// Returns the rollout once it has stopped and has no action in flight, or is stalled. Shows the progress meanwhile.
async fn wait_until_idle(handle: &PlanHandle, settings: &Settings) -> Result<RolloutView, ClientError> {
    let mut rollout = handle.rollout().await?;
    let mut progressed_at = Instant::now();
    let mut shown_at = Instant::now();
    loop {
        let is_ending = matches!(rollout.state, RolloutState::Aborting | RolloutState::RollingBack);
        let is_idle = !is_ending && rollout.progress.actions_in_flight == 0;
        let is_stalled = rollout.cause.is_some() && progressed_at.elapsed() >= STALL_TIMEOUT;
        if is_idle || is_stalled || rollout.state.is_final() {
            return Ok(rollout);
        }
        if shown_at.elapsed() >= PROGRESS_INTERVAL {
            let status = rollout::line(&rollout);
            settings.output.note(&format!("waiting for the moves in flight: {}", settings.describe(&status)));
            shown_at = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let previous = std::mem::replace(&mut rollout, handle.rollout().await?);
        if previous.progress != rollout.progress {
            progressed_at = Instant::now();
        }
    }
}
