//! `slotkeeper rollout watch`: polls a *rollout*, the execution of a plan, and shows its progress until it ends or is
//! blocked by an obstacle. `apply` and `plan start --watch` watch in the same way.

use std::time::{Duration, Instant};

use slotkeeper_client::PlanHandle;
use slotkeeper_core::domain::{Activity, PlanState};
use slotkeeper_core::wire::RolloutView;

use super::display::ProgressDisplay;
use super::status::has_stopped;
use super::verdict::{RETRY_TIMEOUT, describe_failures, is_transient};
use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::OutputFormat;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Poll interval once all remaining slots are in flight. It is short so that completion is noticed promptly, and
/// applies for at most [`FAST_POLL_PERIOD`].
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(15);
const FAST_POLL_PERIOD: Duration = Duration::from_secs(1);

/// Watches until the rollout ends or is blocked.
///
/// # Errors
/// [`Exit::RolloutStopped`] if the request is not fulfilled, [`Exit::Interrupted`] on Ctrl-C, and [`Exit::Unavailable`]
/// if no controller responds for a minute.
pub fn watch(api: &Api, handle: &PlanHandle, settings: &Settings) -> Result<(), CliError> {
    // With these settings, messages show addresses in place of node IDs.
    let settings = &api.add_node_addresses(settings);
    let rollout = api.wait(async {
        tokio::select! {
            ended = follow(handle, settings) => ended,
            _ = tokio::signal::ctrl_c() => Err(stopped_watching(handle, settings)),
        }
    })?;
    if settings.output.format == OutputFormat::Json {
        settings.output.json(&rollout)?;
    }
    // The watch has already printed the state and its cause, so the error needs no message.
    if !rollout.state.has_succeeded() {
        return Err(CliError::Exit(Exit::RolloutStopped, String::new()));
    }
    let plan = api.call(handle.show())?;
    if let Some(next) = plan.next {
        settings.output.note(&format!("Plan {next} does the rest of the request."));
    }
    match describe_failures(&plan.failures, settings) {
        Some(reason) => Err(CliError::Exit(Exit::RolloutStopped, format!("the plan has run, but {reason}"))),
        None => Ok(()),
    }
}

/// Shows the rollout's progress, and returns the rollout once its plan has ended or is blocked.
pub async fn follow(handle: &PlanHandle, settings: &Settings) -> Result<RolloutView, CliError> {
    let mut display = ProgressDisplay::new(settings);
    let mut last_response = Instant::now();
    // The time since which all remaining slots have been in flight.
    let mut finishing_since: Option<Instant> = None;
    loop {
        match handle.rollout().await {
            Ok(rollout) => {
                last_response = Instant::now();
                if is_finishing(&rollout) {
                    finishing_since.get_or_insert(last_response);
                } else {
                    finishing_since = None;
                }
                display.update(&rollout)?;
                if has_stopped(rollout.state) {
                    display.end(&rollout)?;
                    return Ok(rollout);
                }
            }
            Err(error) if is_transient(&error) && last_response.elapsed() < RETRY_TIMEOUT => {
                display.report_outage(&error);
            }
            Err(error) => return Err(CliError::from(error)),
        }
        let ends_soon = finishing_since.is_some_and(|since| since.elapsed() < FAST_POLL_PERIOD);
        tokio::time::sleep(if ends_soon { FAST_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Returns whether all remaining slots are in flight.
fn is_finishing(rollout: &RolloutView) -> bool {
    let progress = &rollout.progress;
    matches!(rollout.state, PlanState::Running(Activity::Moving | Activity::Verifying))
        && progress.slots_done + progress.slots_in_flight >= progress.slots_total
}

/// Returns the error for a watch that the user has interrupted.
pub fn stopped_watching(handle: &PlanHandle, settings: &Settings) -> CliError {
    let message = format!("the rollout continues; slotkeeper{} rollout watch {}", settings.global_flags(), handle.id());
    CliError::Exit(Exit::Interrupted, message)
}
