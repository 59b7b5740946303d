//! The step of `slotkeeper apply` that starts an approved plan and follows its execution, the *rollout*.
//!
//! Where the rollout runs decides what Ctrl-C does:
//!
//! - With a *group* of long-running slotkeeper servers, the rollout runs on the group's Raft leader. The command only
//!   watches, and the rollout goes on without it.
//! - With `--seed`, which names a Redis node, a *local* controller runs the rollout in this process. An exit in the
//!   middle of a move would leave slots *open* (marked `MIGRATING` or `IMPORTING`). So the command first pauses the
//!   rollout and waits for the moves in flight. Then it restores the server settings that the rollout has changed, and
//!   lists what remains.
//!
//! A *blocked* rollout starts no new action, and its *cause* says why. Its moves in flight may still be retrying.
//!
//! To *steer* a rollout is to pause, resume, abort or roll it back. *Fencing* keeps other slotkeeper processes from
//! changing the same servers. `self.outcome` collects what the command reports at its end.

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
/// How often the status of a blocked rollout is repeated while its cause stays the same.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// How often the progress is shown while the command waits for the moves in flight.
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
                // A refusal does not matter if another user has started the plan meanwhile.
                Err(error) if !has_started(api.call(handle.show())?.state) => Err(error),
                // The plan is queued behind other work.
                Ok(None) => rollout::wait_for_start(api, handle, self.settings).map(drop),
                _ => Ok(()),
            }
        })?;
        self.require_success(&rollout)
    }

    /// Calls `begin`, which starts or steers the rollout, and follows the rollout until it ends or is blocked. Signals
    /// do not end the process meanwhile.
    ///
    /// # Errors
    /// Returns [`Exit::Interrupted`] after a signal, or if the rollout has been paused.
    pub(super) fn follow(
        &self,
        handle: &PlanHandle,
        begin: impl FnOnce() -> Result<(), CliError>,
    ) -> Result<RolloutView, CliError> {
        // While `deferral` lives, a signal is only recorded. It is taken before `begin`, which can set slots in motion.
        let deferral = self.interrupts.defer();
        begin()?;
        // Messages name servers by address. The addresses are read after `begin`, because the start adds the new nodes
        // to the cluster.
        let mut settings = self.api.name_servers(self.settings);
        // A hint to continue the rollout must repeat the flags of this command.
        settings.request_flags = self.args.request_flags();
        let settings = &settings;
        self.outcome.borrow_mut().changed = true;
        let rollout = if let Some(local) = &self.session.local {
            // The executor is the task that sends the commands to the servers.
            local.start_executor();
            let rollout = self.follow_locally(local.as_ref(), handle, &deferral, settings)?;
            // A rollout is complete if every action is done. Any other one can have left settings changed.
            if !rollout.state.is_complete() {
                restore_settings_and_list_changes(local.as_ref(), &rollout, settings);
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

    /// Follows the rollout of a local controller until the process can exit: the rollout has ended or is paused, or it
    /// is blocked and waiting would not help.
    fn follow_locally(
        &self,
        local: &dyn LocalController,
        handle: &PlanHandle,
        deferral: &Deferral<'_>,
        settings: &Settings,
    ) -> Result<RolloutView, CliError> {
        let api = self.api;
        loop {
            // The watch fails after a signal, and also if the output is closed, as it is after a lost SSH connection.
            let Ok(watched) = self.watch(handle, deferral, settings) else {
                self.pause(handle);
                let rollout = api.wait(wait_until_idle(handle, settings))?;
                warn_about_new_data_loss(&rollout, 0, settings);
                return Ok(rollout);
            };
            // The rollout has ended or is blocked. A blocked one can still have moves in flight, which an exit would
            // cut off.
            let mut rollout = api.wait(wait_until_idle(handle, settings))?;
            if can_continue(&rollout) {
                rollout = self.wait_while_blocked(local, handle, rollout, settings)?;
            }
            // The moves that were in flight can have reported more than the watch has shown.
            warn_about_new_data_loss(&rollout, watched.data_loss.len(), settings);
            // A blocked rollout runs again by itself once an outage is over. In that case, the watch resumes.
            if rollout.state != RolloutState::Running {
                return Ok(rollout);
            }
        }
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
        // Without slots in flight, the rollout is about to resume (see `can_continue`), so wait without a message.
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

/// Prints the rollout's status if it has more reports of data loss than the user has seen.
fn warn_about_new_data_loss(rollout: &RolloutView, reports_shown: usize, settings: &Settings) {
    if rollout.data_loss.len() > reports_shown {
        warn_line(rollout::render_status(rollout, settings).trim_end());
    }
}

/// Returns whether a blocked rollout can get further by itself, so that the command should keep the executor running.
fn can_continue(rollout: &RolloutView) -> bool {
    if rollout.state != RolloutState::Blocked {
        return false;
    }
    let Some(cause) = &rollout.cause else { return false };
    if rollout.progress.actions_in_flight == 0 {
        // This cause means that a partly applied action has blocked the rollout. No action is in flight any more, so a
        // retry has finished it, and the executor is about to resume the rollout.
        return cause.code == CauseCode::ActionIncomplete;
    }
    // Moves are still retrying. That is futile if they need a decision of the user, such as an `--ack`. If fencing has
    // failed, another slotkeeper may be changing the servers, so this one must leave them alone.
    rollout.progress.slots_in_flight > 0 && !cause.needs_decision && cause.code != CauseCode::FencingFailed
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
        let until = if rollout.state.is_final() { "a repair" } else { "the next run" };
        let heading = format!("These changes stay on the servers until {until}, and can make requests fail:");
        warn_line(&format_changes(&heading, &changes, settings));
    }
}

fn format_changes(heading: &str, changes: &[String], settings: &Settings) -> String {
    let lines: Vec<String> = changes.iter().map(|change| escape(&settings.describe(change))).collect();
    format!("{heading}\n  {}", lines.join("\n  "))
}

/// Returns whether a plan in `state` has a rollout, which may have ended.
pub(super) const fn has_started(state: PlanState) -> bool {
    state.is_complete() || matches!(state, PlanState::Running | PlanState::Aborted | PlanState::RolledBack)
}

/// Returns the rollout once it has stopped and has no action in flight, or is stalled. Shows the progress meanwhile.
async fn wait_until_idle(handle: &PlanHandle, settings: &Settings) -> Result<RolloutView, ClientError> {
    let mut rollout = handle.rollout().await?;
    let mut progressed_at = Instant::now();
    let mut shown_at = Instant::now();
    loop {
        // An abort or a rollback goes on by itself, even if no action is in flight at this moment.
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
