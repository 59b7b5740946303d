//! Runs a *rollout*, the execution of a plan, inside the process of `slotkeeper apply --seed`.
//!
//! An exit in the middle of a move would leave slots *open* (marked `MIGRATING` or `IMPORTING`). So if a signal arrives
//! or the rollout is *blocked* by an obstacle, the command first waits for the moves in flight. Then it restores the
//! server settings that the rollout has changed, and lists what remains.

use std::time::{Duration, Instant};

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{Activity, CauseCode, PlanState};
use slotkeeper_core::wire::{RolloutView, SteerRequest};

use super::Apply;
use super::interrupts::DeferredSignals;
use crate::commands::rollout;
use crate::error::CliError;
use crate::local::LocalController;
use crate::settings::Settings;
use crate::term::output::{escape, warn_line};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const BLOCKED_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the status of a blocked rollout is repeated while its cause stays the same.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// How often the progress is shown while the command waits for the moves in flight.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// How long to wait for the moves in flight of a rollout that is stalled and makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

impl Apply<'_> {
    /// Runs the rollout as far as it gets, and returns it once the process can exit.
    pub(super) fn execute_locally(
        &self,
        local: &dyn LocalController,
        handle: &PlanHandle,
        signals: &DeferredSignals<'_>,
        settings: &Settings,
    ) -> Result<RolloutView, CliError> {
        // The executor is the task that sends the commands to the servers.
        local.start_executor();
        let rollout = self.follow_locally(local, handle, signals, settings)?;
        // A rollout is complete if every action is done. Any other one can have left settings changed.
        if !rollout.state.is_complete() {
            restore_settings_and_list_changes(local, &rollout, settings);
        }
        Ok(rollout)
    }

    /// Follows the rollout of a local controller until the process can exit: the rollout has ended or is paused, or it
    /// is blocked and waiting would not help.
    fn follow_locally(
        &self,
        local: &dyn LocalController,
        handle: &PlanHandle,
        signals: &DeferredSignals<'_>,
        settings: &Settings,
    ) -> Result<RolloutView, CliError> {
        let api = self.api;
        loop {
            // The watch fails after a signal, and also if the output is closed, as it is after a lost SSH connection.
            let Ok(watched) = self.watch(handle, signals, settings) else {
                self.pause(handle);
                let rollout = api.wait(wait_until_idle(handle, settings))?;
                warn_about_new_data_loss(&rollout, 0, settings);
                return Ok(rollout);
            };
            // The rollout has ended or is blocked. A blocked one can still have moves in flight, which an exit would
            // cut off.
            let mut rollout = api.wait(wait_until_idle(handle, settings))?;
            if can_unblock_itself(&rollout) {
                rollout = self.wait_while_blocked(local, handle, rollout, settings)?;
            }
            // The moves that were in flight can have reported more than the watch has shown.
            warn_about_new_data_loss(&rollout, watched.data_loss.len(), settings);
            // A blocked rollout runs again by itself once an outage is over. In that case, the watch resumes.
            if rollout.state.without_interruption(rollout.direction) != PlanState::Running(Activity::Moving) {
                return Ok(rollout);
            }
        }
    }

    /// Pauses the rollout. An abort or a rollback cannot pause, and runs to its end.
    fn pause(&self, handle: &PlanHandle) {
        let is_paused = self.api.call(handle.steer(Steer::Pause, &SteerRequest::default())).is_ok();
        let goal = if is_paused { "Pausing after the open slots" } else { "Waiting for the rollout to stop" };
        warn_line(&format!("\n{goal}. A second Ctrl-C exits at once, and can leave slots open until the next run."));
    }

    /// Waits for the stalled moves of a blocked rollout if they have left a temporary change on the servers, such as an
    /// open slot. After the exit, no process would undo that change. Returns when the moves have ended or need the
    /// user's decision, or when a signal has arrived.
    fn wait_while_blocked(
        &self,
        local: &dyn LocalController,
        handle: &PlanHandle,
        mut rollout: RolloutView,
        settings: &Settings,
    ) -> Result<RolloutView, CliError> {
        // Without slots in flight, the rollout is about to resume (see `can_unblock_itself`), so wait silently.
        if rollout.progress.slots_in_flight > 0 {
            let changes = local.list_temporary_changes();
            if changes.is_empty() {
                return self.api.call(handle.rollout());
            }
            warn_line(&format_changes("The command waits, because these changes are in place:", &changes, settings));
            warn_line("It continues by itself when the cause is gone. To run another command, press Ctrl-C first.");
        }
        let mut shown_at = Instant::now();
        while can_unblock_itself(&rollout) && !self.interrupts.is_received() {
            std::thread::sleep(BLOCKED_POLL_INTERVAL);
            let previous = std::mem::replace(&mut rollout, self.api.call(handle.rollout())?);
            let is_due = previous.cause != rollout.cause || shown_at.elapsed() >= REMINDER_INTERVAL;
            if is_due && rollout.state.is_blocked() {
                warn_line(rollout::render_status(&rollout, settings).trim_end());
                shown_at = Instant::now();
            }
        }
        Ok(rollout)
    }
}

/// Returns the rollout once it has stopped and has no action in flight, or is stalled. Shows the progress meanwhile.
async fn wait_until_idle(handle: &PlanHandle, settings: &Settings) -> Result<RolloutView, ClientError> {
    let mut rollout = handle.rollout().await?;
    let mut progressed_at = Instant::now();
    let mut shown_at = Instant::now();
    loop {
        // An abort or a rollback goes on by itself, even if no action is in flight at this moment.
        let goes_on = rollout.is_ending() && !rollout.state.is_blocked();
        let is_idle = !goes_on && rollout.progress.actions_in_flight == 0;
        let is_stalled = rollout.cause.is_some() && progressed_at.elapsed() >= STALL_TIMEOUT;
        if is_idle || is_stalled || rollout.has_ended() {
            return Ok(rollout);
        }
        if shown_at.elapsed() >= PROGRESS_INTERVAL {
            let status = rollout::status_line(&rollout);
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

/// Returns whether a blocked rollout can get further by itself, so that the command should keep the executor running.
fn can_unblock_itself(rollout: &RolloutView) -> bool {
    if !rollout.state.is_blocked() {
        return false;
    }
    let Some(cause) = &rollout.cause else { return false };
    if rollout.progress.actions_in_flight == 0 {
        // This cause means that a partly applied action has blocked the rollout. No action is in flight any more, so a
        // retry has finished it, and the executor is about to resume the rollout.
        return cause.code == CauseCode::ActionIncomplete;
    }
    // Moves are still retrying. That is futile if they need a decision of the user, such as an `--ack`. After
    // `FencingFailed`, another slotkeeper may be changing the servers, so this one must leave them alone.
    rollout.progress.slots_in_flight > 0 && !cause.needs_decision && cause.code != CauseCode::FencingFailed
}

/// Prints the rollout's status if it has more reports of data loss than the user has seen.
fn warn_about_new_data_loss(rollout: &RolloutView, reports_shown: usize, settings: &Settings) {
    if rollout.data_loss.len() > reports_shown {
        warn_line(rollout::render_status(rollout, settings).trim_end());
    }
}

/// Restores the server settings that an incomplete rollout has changed, and lists the changes that remain.
fn restore_settings_and_list_changes(local: &dyn LocalController, rollout: &RolloutView, settings: &Settings) {
    // Another slotkeeper may be changing the servers now, and may rely on these settings.
    if rollout.cause.as_ref().is_some_and(|cause| cause.code == CauseCode::FencingFailed) {
        return;
    }
    local.restore_settings();
    let changes = local.list_temporary_changes();
    if !changes.is_empty() {
        let until = if rollout.has_ended() { "a repair" } else { "the next run" };
        let heading = format!("These changes stay on the servers until {until}, and can make requests fail:");
        warn_line(&format_changes(&heading, &changes, settings));
    }
}

fn format_changes(heading: &str, changes: &[String], settings: &Settings) -> String {
    let lines: Vec<String> = changes.iter().map(|change| escape(&settings.describe(change))).collect();
    format!("{heading}\n  {}", lines.join("\n  "))
}
