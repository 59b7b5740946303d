//! Starts a rollout and follows it. A local rollout ends with this process, so it is paused first.

use std::time::{Duration, Instant};

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{CauseCode, PlanState, RolloutState};
use slotkeeper_core::wire::{ReasonRequest, RolloutView, SteerRequest};

use super::Apply;
use super::interrupts::Deferral;
use crate::commands::rollout;
use crate::error::{CliError, Exit};
use crate::local::LocalController;
use crate::settings::Settings;
use crate::term::output::{escape, warn_line};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const BLOCKED_POLL_INTERVAL: Duration = Duration::from_millis(200);
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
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
                Ok(None) => rollout::wait_for_start(api, handle, self.settings).map(drop),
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
        let deferral = self.interrupts.defer();
        begin()?;
        // The cluster has the new nodes only after the start.
        let mut settings = self.api.name_servers(self.settings);
        settings.request_flags = self.args.request_flags();
        let settings = &settings;
        self.outcome.borrow_mut().changed = true;
        let rollout = if let Some(local) = &self.session.local {
            local.start_executor();
            let rollout = self.follow_locally(local.as_ref(), handle, &deferral, settings)?;
            if !rollout.state.is_complete() {
                leave_servers(local.as_ref(), &rollout, settings);
            }
            rollout
        } else {
            self.watch(handle, &deferral, settings)?
        };
        self.outcome.borrow_mut().rollout = Some(rollout.clone());
        if self.interrupts.is_received() || matches!(rollout.state, RolloutState::Pausing | RolloutState::Paused) {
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
        local: &dyn LocalController,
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
            let mut rollout = api.wait(wait_until_idle(handle, settings))?;
            if followed.is_some() && can_continue(&rollout) {
                rollout = self.wait_while_blocked(local, handle, rollout, settings)?;
            }
            // The moves in flight can report more than the watch has shown.
            if rollout.data_loss.len() > followed.as_ref().map_or(0, |shown| shown.data_loss.len()) {
                warn_line(rollout::render_status(&rollout, settings).trim_end());
            }
            // A blocked rollout continues by itself once an outage is over.
            if followed.is_none() || rollout.state != RolloutState::Running {
                return Ok(rollout);
            }
        }
    }

    /// Waits for the stalled moves of a blocked rollout if they have left a temporary change on the servers. Nothing else
    /// would undo it. Returns when they have ended, need a decision, or a signal has arrived.
    fn wait_while_blocked(
        &self,
        local: &dyn LocalController,
        handle: &PlanHandle,
        mut rollout: RolloutView,
        settings: &Settings,
    ) -> Result<RolloutView, CliError> {
        if rollout.progress.slots_in_flight > 0 {
            let changes = local.list_temporary_changes();
            if changes.is_empty() {
                return self.api.call(handle.rollout());
            }
            warn_line(&format_changes("The command waits, because these changes are in place:", &changes, settings));
            warn_line("It continues by itself when the cause is gone. To run another command, press Ctrl-C first.");
        }
        let mut shown_at = Instant::now();
        while can_continue(&rollout) && !self.interrupts.is_received() {
            std::thread::sleep(BLOCKED_POLL_INTERVAL);
            let previous = std::mem::replace(&mut rollout, self.api.call(handle.rollout())?);
            let is_due = previous.cause != rollout.cause || shown_at.elapsed() >= REMINDER_INTERVAL;
            if is_due && rollout.state == RolloutState::Blocked {
                warn_line(rollout::render_status(&rollout, settings).trim_end());
                shown_at = Instant::now();
            }
        }
        Ok(rollout)
    }

    /// Pauses the rollout. An abort or a rollback cannot pause, and runs to its end.
    fn pause(&self, handle: &PlanHandle) {
        let is_paused = self.api.call(handle.steer(Steer::Pause, &SteerRequest::default())).is_ok();
        let goal = if is_paused { "Pausing after the open slots" } else { "Waiting for the rollout to stop" };
        warn_line(&format!("\n{goal}. A second Ctrl-C exits at once, and can leave slots open until the next run."));
    }

    /// Fails with [`Exit::RolloutStopped`] unless the rollout has succeeded.
    pub(super) fn require_success(&self, rollout: &RolloutView) -> Result<(), CliError> {
        let state = rollout.state.as_str().replace('_', " ");
        let message = match rollout.state {
            RolloutState::Succeeded => return Ok(()),
            RolloutState::Aborted | RolloutState::RolledBack => format!("the rollout was {state}"),
            RolloutState::CompletedWithDataLoss => format!("the rollout {state}"),
            RolloutState::CompletedWithPossibleLoss => "the rollout completed, but may have lost data".to_owned(),
            _ if self.session.local.is_none() => format!("the rollout is {state}"),
            _ => format!("the rollout is {state}\n  run the same command to continue, abort or roll back"),
        };
        Err(CliError::Exit(Exit::RolloutStopped, message))
    }
}

/// Returns whether a blocked rollout has moves that can go on without a decision, or is about to resume after them.
fn can_continue(rollout: &RolloutView) -> bool {
    let Some(cause) = rollout.cause.as_ref().filter(|_| rollout.state == RolloutState::Blocked) else { return false };
    if rollout.progress.actions_in_flight == 0 {
        return cause.code == CauseCode::ActionIncomplete;
    }
    // The servers belong to whoever has the hold.
    rollout.progress.slots_in_flight > 0 && !cause.needs_decision && cause.code != CauseCode::FencingFailed
}

/// Restores the settings, and lists what a rollout that has not completed leaves on the servers.
fn leave_servers(local: &dyn LocalController, rollout: &RolloutView, settings: &Settings) {
    if rollout.cause.as_ref().is_some_and(|cause| cause.code == CauseCode::FencingFailed) {
        return;
    }
    local.restore_settings();
    let changes = local.list_temporary_changes();
    if !changes.is_empty() {
        let until = if rollout.state.is_final() { "a repair" } else { "the next run" };
        let heading = format!("These changes stay on the servers until {until}, and can make requests fail:");
        warn_line(&format_changes(&heading, &changes, settings));
    }
}

fn format_changes(heading: &str, changes: &[String], settings: &Settings) -> String {
    let lines: Vec<String> = changes.iter().map(|change| escape(&settings.describe(change))).collect();
    format!("{heading}\n  {}", lines.join("\n  "))
}

pub(super) const fn has_started(state: PlanState) -> bool {
    state.is_complete() || matches!(state, PlanState::Running | PlanState::Aborted | PlanState::RolledBack)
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
