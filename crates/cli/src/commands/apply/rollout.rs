//! The steps of `slotkeeper apply` that start an approved plan, follow its rollout and wait for the verdict.
//!
//! With a group, the command only watches, and the rollout goes on after Ctrl-C. A local controller runs the rollout in
//! this process, so the command must handle signals.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use slotkeeper_client::{ClientError, PlanHandle, Steer};
use slotkeeper_core::domain::{Activity, CauseCode, HealthStatus, PlanState, ShortfallCode};
use slotkeeper_core::wire::{NodeView, ReasonRequest, RolloutView, SteerRequest};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use super::Apply;
use crate::commands::rollout::{self, wait_for_releases, wait_for_verdict};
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

/// How long an exit waits for the confirmation of moved keys. A failover takes far less, but a replica can lag for
/// good.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(600);

/// How long to wait for the first health checks. Afterwards the command goes on without them.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);

const VERIFICATION_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Apply<'_> {
    /// Runs an approved plan to its end.
    pub(super) fn execute(&self, handle: &PlanHandle) -> Result<(), CliError> {
        let Self { api, args, settings, .. } = *self;
        let request = ReasonRequest { reason: args.reason.text()? };
        let signals = self.interrupts.defer();
        match api.call_while("checking the nodes again", handle.start(&request)) {
            // A refusal does not matter if another user has started the plan meanwhile.
            Err(error) if api.call(handle.show())?.started_at.is_none() => Err(error),
            // The plan is queued, perhaps for days, and a refresh can replace it. No slot moves until then.
            Ok(None) => {
                drop(signals);
                if self.interrupts.is_received() {
                    return Err(CliError::Exit(Exit::Interrupted, format!("plan {} stays queued", handle.id())));
                }
                let started = rollout::wait_for_start(api, handle, settings)?;
                self.report.borrow_mut().plan = Some(api.call(started.show())?);
                self.require_success(&self.follow(&started, || Ok(()))?)
            }
            _ => self.require_success(&self.follow(handle, || Ok(()))?),
        }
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
        // While `signals` lives, a signal is only recorded. It is taken before `begin`, which can set slots in motion.
        let signals = self.interrupts.defer();
        begin()?;
        // Messages name servers by address. The addresses are read after `begin`, because the start adds the new nodes
        // to the cluster.
        let mut settings = self.api.add_node_addresses(self.settings);
        // A hint to continue the rollout must repeat the flags of this command.
        settings.request_flags = self.args.request_flags();
        let settings = &settings;
        self.report.borrow_mut().changed = true;
        let rollout = if let Some(local) = &self.session.local {
            self.execute_locally(local.as_ref(), handle, &signals, settings)?
        } else {
            self.watch(handle, &signals, settings)?
        };
        self.report.borrow_mut().rollout = Some(rollout.clone());
        if self.interrupts.is_received() || rollout.state.is_paused() {
            let status = rollout::status_line(&rollout).render(settings);
            let next =
                if rollout.has_ended() { "" } else { "\n  run the same command to continue, abort or roll back" };
            return Err(CliError::Exit(Exit::Interrupted, format!("{status}{next}")));
        }
        Ok(rollout)
    }

    /// Shows the progress until the rollout ends or is blocked, or a signal arrives.
    fn watch(
        &self,
        handle: &PlanHandle,
        signals: &DeferredSignals<'_>,
        settings: &Settings,
    ) -> Result<RolloutView, CliError> {
        self.api.wait(async {
            tokio::select! {
                biased;
                () = signals.wait() => Err(rollout::stopped_watching(handle, settings)),
                followed = rollout::follow(handle, settings) => followed,
            }
        })
    }

    /// Fails with [`Exit::RolloutStopped`] unless the rollout has succeeded.
    pub(super) fn require_success(&self, rollout: &RolloutView) -> Result<(), CliError> {
        let state = rollout.state;
        let message = match state {
            // The command reports a request that is not fulfilled at its end.
            _ if state.has_succeeded() => return Ok(()),
            PlanState::Aborted | PlanState::RolledBack => format!("the rollout was {state}"),
            PlanState::Failed(ShortfallCode::DataLoss) => "the rollout completed with data loss".to_owned(),
            PlanState::Failed(_) => "the rollout completed, but may have lost data".to_owned(),
            _ if !self.session.is_local() => format!("the rollout is {state}"),
            _ => format!("the rollout is {state}\n  run the same command to continue, abort or roll back"),
        };
        Err(CliError::Exit(Exit::RolloutStopped, message))
    }
}

/// Runs a rollout on a local controller.
///
/// An exit in the middle of a move would leave slots open. So if a signal arrives or the rollout is blocked, the
/// command first waits for the moves in flight. Then it restores the server settings that the rollout has changed, and
/// lists what remains.
impl Apply<'_> {
    /// Runs the rollout as far as it gets, and returns it once the process can exit.
    fn execute_locally(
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
                let rollout = self.wait_for_confirmation(local, handle, rollout, settings)?;
                warn_about_new_data_loss(&rollout, 0, settings);
                return Ok(rollout);
            };
            // The rollout has ended or is blocked. A blocked one can still have moves in flight, which an exit would
            // cut off.
            let mut rollout = api.wait(wait_until_idle(handle, settings))?;
            if can_unblock_itself(&rollout) {
                rollout = self.wait_while_blocked(local, handle, rollout, settings)?;
            }
            if !is_moving(&rollout) {
                rollout = self.wait_for_confirmation(local, handle, rollout, settings)?;
            }
            // The moves that were in flight can have reported more than the watch has shown.
            warn_about_new_data_loss(&rollout, watched.data_loss.len(), settings);
            // A blocked rollout runs again by itself once an outage is over. In that case, the watch resumes.
            if !is_moving(&rollout) {
                return Ok(rollout);
            }
        }
    }

    /// Waits while moved keys are unconfirmed, because their copies end with this process. If the target fails over
    /// meanwhile or stays down, the executor puts them back. Only a second Ctrl-C ends the wait early.
    fn wait_for_confirmation(
        &self,
        local: &dyn LocalController,
        handle: &PlanHandle,
        mut rollout: RolloutView,
        settings: &Settings,
    ) -> Result<RolloutView, CliError> {
        let is_retried = |rollout: &RolloutView| {
            !rollout.has_ended() && (!rollout.state.is_blocked() || can_unblock_itself(rollout))
        };
        local.announce_exit();
        let earlier_warnings = rollout.warnings.clone();
        let started_at = Instant::now();
        let mut shown_at: Option<Instant> = None;
        loop {
            let slots = local.list_copied_slots();
            if slots.is_empty() || is_moving(&rollout) {
                break;
            }
            let risk = format!("No replica has confirmed the keys of slots {slots}");
            if !is_retried(&rollout) || started_at.elapsed() >= CONFIRMATION_TIMEOUT {
                warn_line(&format!("{risk}. Their copy ends with this command, so a failover can now lose them."));
                return Ok(rollout);
            }
            if shown_at.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL) {
                let minutes = CONFIRMATION_TIMEOUT.saturating_sub(started_at.elapsed()).as_secs().div_ceil(60);
                warn_line(&format!(
                    "{risk}, so the command keeps their copy for up to {minutes} min. A second Ctrl-C discards it."
                ));
                shown_at = Some(Instant::now());
            }
            std::thread::sleep(BLOCKED_POLL_INTERVAL);
            rollout = self.api.call(handle.rollout())?;
        }
        if shown_at.is_none() || is_moving(&rollout) {
            return Ok(rollout);
        }
        // The moves need a moment more to end. Their cause may still be shown, so the wait ends after `STALL_TIMEOUT`.
        let rollout = self.api.wait(wait_until_idle(handle, settings))?;
        // These say what has become of the keys, and no watch shows them any more.
        for warning in rollout.warnings.iter().filter(|warning| !earlier_warnings.contains(warning)) {
            warn_line(&escape(&format!("warning: {warning}")));
        }
        Ok(rollout)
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
            let status = rollout::status_line(&rollout).render(settings);
            settings.output.note(&format!("waiting for the moves in flight: {status}"));
            shown_at = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let previous = std::mem::replace(&mut rollout, handle.rollout().await?);
        if previous.progress != rollout.progress {
            progressed_at = Instant::now();
        }
    }
}

fn is_moving(rollout: &RolloutView) -> bool {
    rollout.state.without_interruption(rollout.direction) == PlanState::Running(Activity::Moving)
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

/// Receives SIGINT, SIGTERM and SIGHUP on a thread of its own, because a prompt blocks the main thread. A signal ends
/// the process at once, unless it is deferred.
///
/// With `--seed`, this process moves the slots itself, and an immediate exit would leave them half moved. While the
/// command follows a rollout, it therefore holds `DeferredSignals`. A signal is then only recorded, so that the command
/// can pause the rollout and finish the moves in flight.
pub struct Interrupts {
    /// Whether a `DeferredSignals` exists.
    is_deferred: Arc<AtomicBool>,
    /// Becomes true with the first signal, and stays true.
    is_received: watch::Receiver<bool>,
}

/// Defers signals until it is dropped. A second Ctrl-C still ends the process.
pub struct DeferredSignals<'a>(&'a Interrupts);

impl Interrupts {
    pub fn listen() -> Result<Self, CliError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        // Install the handlers here instead of on the new thread, so that they are in place when this call returns.
        let guard = runtime.enter();
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        // If SIGHUP is already ignored, a handler for it would defeat `nohup`.
        let mut hangup = if is_hangup_ignored() { None } else { Some(signal(SignalKind::hangup())?) };
        drop(guard);
        let (received, is_received) = watch::channel(false);
        let is_deferred = Arc::new(AtomicBool::new(false));
        let is_deferred_in_thread = Arc::clone(&is_deferred);
        let receive = async move {
            loop {
                let is_ctrl_c = tokio::select! {
                    _ = interrupt.recv() => true,
                    _ = terminate.recv() => false,
                    () = wait_for(hangup.as_mut()) => false,
                };
                let is_repeated = received.send_replace(true);
                // Only Ctrl-C overrides a deferral. A further SIGTERM or SIGHUP does not.
                let user_insists = is_repeated && is_ctrl_c;
                if !is_deferred_in_thread.load(Ordering::SeqCst) || user_insists {
                    std::process::exit(Exit::Interrupted as i32);
                }
            }
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || runtime.block_on(receive))?;
        Ok(Self { is_deferred, is_received })
    }

    pub fn defer(&self) -> DeferredSignals<'_> {
        self.is_deferred.store(true, Ordering::SeqCst);
        DeferredSignals(self)
    }

    pub fn is_received(&self) -> bool {
        *self.is_received.borrow()
    }
}

impl DeferredSignals<'_> {
    /// Waits until a signal has arrived.
    pub async fn wait(&self) {
        drop(self.0.is_received.clone().wait_for(|is_received| *is_received).await);
    }
}

impl Drop for DeferredSignals<'_> {
    fn drop(&mut self) {
        self.0.is_deferred.store(false, Ordering::SeqCst);
    }
}

/// Returns whether this process has inherited an ignored SIGHUP. Without `/proc`, assumes so unless stderr is a
/// terminal.
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    // `SigIgn` is a bit mask in hex. Bit N - 1 is set if signal N is ignored.
    let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let bit = 1 << (SignalKind::hangup().as_raw_value() - 1);
    mask.map_or_else(|| !std::io::stderr().is_terminal(), |mask| mask & bit != 0)
}

/// Waits for `signal`, or forever if there is none.
async fn wait_for(signal: Option<&mut Signal>) {
    match signal {
        Some(signal) => drop(signal.recv().await),
        None => std::future::pending().await,
    }
}

/// The last step: waits until the cluster is in the state that the user has requested.
///
/// A plan can succeed and still leave work, for example because a replica has followed another primary meanwhile. After
/// each plan, the controller therefore looks at the servers again, and does one of two things:
///
/// - It proposes a follow-up plan. The command shows, confirms and runs it like the first plan.
/// - It ends the request as done or failed, for example because a listed node is down.
impl Apply<'_> {
    /// Runs follow-up plans until the request has ended, and records why it has failed.
    pub(super) fn finish_request(&self) -> Result<(), CliError> {
        loop {
            // `run_plan` stores each plan in the report. Without one, there is nothing to verify.
            let Some(plan) = self.report.borrow().plan.clone() else { return Ok(()) };
            wait_for_releases(self.api, &plan)?;
            let request = wait_for_verdict(self.api, &self.api.cluster.plan(&plan.id))?;
            // Unless the request has ended, `request.plan` is the follow-up.
            if request.state.is_final() {
                self.report.borrow_mut().failures = request.failures;
                return Ok(());
            }
            // Some servers must leave the cluster before they can take their new place in it. The report lists them as
            // `rejoining` while they wait for a second plan. That plan is about to run, so the list is out of date.
            self.report.borrow_mut().rejoining.clear();
            let follow_up = self.api.call(self.api.cluster.plan(&request.plan.id).show())?;
            // `None` means that the user has not yet agreed to a preview of this plan.
            self.run_plan(follow_up, None)?;
        }
    }

    /// Waits for the first health check of each node, if the cluster has health checks. Until then, the controller can
    /// give no verdict.
    pub(super) fn wait_for_probes(&self) -> Result<(), CliError> {
        // A node has no `health` if the cluster has no health checks. One with an error has been probed already.
        let is_unprobed = |node: &NodeView| {
            node.health.as_ref().is_some_and(|health| health.status == HealthStatus::Unknown && health.error.is_none())
        };
        let started = Instant::now();
        while started.elapsed() < PROBE_TIMEOUT && self.api.call(self.api.cluster.nodes())?.iter().any(is_unprobed) {
            self.print_notes(vec!["waiting for the first results of the health probe".to_owned()])?;
            std::thread::sleep(VERIFICATION_POLL_INTERVAL);
        }
        Ok(())
    }
}
