//! Polls the controller until a plan has started, until its rollout ends or is blocked, or until its verdict is known.
//! `slotkeeper rollout watch`, `plan start` and `apply` wait here.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use slotkeeper_client::{ClientError, PlanHandle};
use slotkeeper_core::domain::{Activity, PlanState, WaitKind};
use slotkeeper_core::wire::{FailureView, OutcomeView, RolloutView};

use super::display::ProgressDisplay;
use super::releases::wait_for_releases;
use super::show::has_stopped;
use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::{OutputFormat, escape};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Poll interval once all remaining slots are in flight. It is short so that completion is noticed promptly, and
/// applies for at most [`FAST_POLL_PERIOD`].
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(15);

const FAST_POLL_PERIOD: Duration = Duration::from_secs(1);

/// How long a wait keeps retrying while no controller responds. Giving up does not stop the rollout.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);

const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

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
    wait_for_releases(api, &plan)?;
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
        let silent_for = last_response.elapsed();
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
            Err(error) if is_transient(&error) && silent_for < RETRY_TIMEOUT => {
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

/// Returns the first outcome for which `is_waiting` is false. The polls become less frequent as the wait goes on.
///
/// A request can outlive its first plan, which a refresh can replace and a follow-up can continue. The outcome of a
/// plan therefore names the newest plan of the same request. In the end it holds the verdict.
pub async fn poll_outcome(
    handle: &PlanHandle,
    is_waiting: impl Fn(&OutcomeView) -> bool,
) -> Result<OutcomeView, ClientError> {
    let started = Instant::now();
    let mut last_response = started;
    loop {
        let silent_for = last_response.elapsed();
        match handle.outcome().await {
            Ok(outcome) if is_waiting(&outcome) => last_response = Instant::now(),
            Err(error) if is_transient(&error) && silent_for < RETRY_TIMEOUT => {}
            result => return result,
        }
        tokio::time::sleep((started.elapsed() / 2).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
    }
}

/// Waits while `is_waiting` holds for the outcome, and shows `activity` beside a spinner. Until the plan starts, prints
/// a note each time that it begins to wait for other work, a server or a time window.
pub fn wait_in_queue(
    api: &Api,
    handle: &PlanHandle,
    activity: &str,
    settings: &Settings,
    is_waiting: impl Fn(&OutcomeView) -> bool,
) -> Result<OutcomeView, CliError> {
    let last_wait = RefCell::new(None);
    let is_still_waiting = |outcome: &OutcomeView| {
        // `is_in_queue` means that another request or a maintenance goes first. The other kinds of wait, such as for an
        // approval, get no note.
        let wait = outcome.waiting_for.as_ref();
        let wait = wait.filter(|wait| wait.is_in_queue() || matches!(wait.code, WaitKind::Server | WaitKind::Window));
        let previous = last_wait.replace(wait.cloned());
        // The message of a window has the remaining time, so it keeps changing.
        let is_same_window = previous.iter().zip(wait).any(|(old, new)| [old.code, new.code] == [WaitKind::Window; 2]);
        let is_news = previous.as_ref() != wait && !is_same_window && outcome.plan.started_at.is_none();
        if is_news && let Some(wait) = wait {
            settings.output.note(&format!("Plan {} waits for {}.", outcome.plan.id, escape(&wait.message)));
        }
        is_waiting(outcome)
    };
    api.call_while(activity, poll_outcome(handle, is_still_waiting))
}

/// Waits until the controller has started a queued plan or its refresh, and returns the plan that has started.
///
/// # Errors
/// Fails if the controller no longer intends to start the plan: someone must intervene, or it is no longer needed.
pub fn wait_for_start(api: &Api, handle: &PlanHandle, settings: &Settings) -> Result<PlanHandle, CliError> {
    let activity = format!("waiting for the work before {} (it starts then, even after Ctrl-C)", handle.id());
    // `starts_on_approval` holds while the controller intends to start the plan by itself. It becomes false when the
    // plan starts, when it is closed, and when its start has failed.
    let is_queued = |outcome: &OutcomeView| outcome.plan.starts_on_approval;
    let outcome = wait_in_queue(api, handle, &activity, settings, is_queued)?;
    if outcome.plan.started_at.is_some() {
        return Ok(api.cluster.plan(&outcome.plan.id));
    }
    let reason = describe_obstacle(&outcome, settings);
    Err(CliError::conflict(reason.unwrap_or_else(|| format!("plan {} is no longer needed", outcome.plan.id))))
}

/// Waits until the controller has verified the result of a plan.
pub fn wait_for_verdict(api: &Api, handle: &PlanHandle) -> Result<OutcomeView, CliError> {
    // Another plan ID means a follow-up.
    let is_waiting = |outcome: &OutcomeView| {
        outcome.state == PlanState::Running(Activity::Verifying) && outcome.plan.id == *handle.id()
    };
    api.call_while("verifying the result", poll_outcome(handle, is_waiting))
}

/// Returns why the newest plan of a request has not started and will not start by itself. Returns `None` if it has
/// started, is on its way, or is done without a rollout.
pub fn describe_obstacle(outcome: &OutcomeView, settings: &Settings) -> Option<String> {
    let plan = &outcome.plan;
    if plan.started_at.is_some() {
        return None;
    }
    if matches!(outcome.state, PlanState::Closed(_)) {
        let mut text = format!("plan {} was {}", plan.id, outcome.state);
        if let Some(ended) = &plan.ended {
            let reason = ended.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
            text = format!("{text} by {}{reason}", ended.by);
        }
        return Some(escape(&text));
    }
    match &outcome.waiting_for {
        Some(wait) if wait.code == WaitKind::Operator => {
            Some(format!("plan {} waits for {}", plan.id, escape(&settings.describe(&wait.message))))
        }
        _ => describe_failures(&outcome.failures, settings),
    }
}

/// Returns one line per failure, or `None` if there is none.
pub fn describe_failures(failures: &[FailureView], settings: &Settings) -> Option<String> {
    let lines = failures.iter().map(|failure| escape(&settings.describe(&failure.message)));
    lines.reduce(|text, line| format!("{text}\n  {line}"))
}

/// Returns whether a request may succeed if it is repeated, as after a leader election.
pub fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. } | ClientError::Timeout { .. } => true,
        // The controller or a proxy is overloaded, or has no leader or backend at the moment.
        ClientError::Problem(problem) => matches!(problem.status, 429 | 502 | 503 | 504),
        ClientError::Protocol { .. } | ClientError::Config { .. } => false,
    }
}
