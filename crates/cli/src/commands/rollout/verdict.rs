//! Waits for the outcome of a request.

use std::time::{Duration, Instant};

use slotkeeper_client::{ClientError, PlanHandle};
use slotkeeper_core::domain::RequestStatus;
use slotkeeper_core::wire::{OutcomeView, ShortfallView};

use crate::api::Api;
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::output::escape;

/// How long a wait keeps retrying while no controller responds. Giving up does not stop the rollout.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Returns the first outcome for which `is_waiting` is false.
pub async fn poll_outcome(
    handle: &PlanHandle,
    is_waiting: impl Fn(&OutcomeView) -> bool,
) -> Result<OutcomeView, ClientError> {
    let started = Instant::now();
    let mut last_response = started;
    loop {
        match handle.outcome().await {
            Ok(outcome) if is_waiting(&outcome) => last_response = Instant::now(),
            Err(error) if is_transient(&error) && last_response.elapsed() < RETRY_TIMEOUT => {}
            result => return result,
        }
        tokio::time::sleep((started.elapsed() / 2).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
    }
}

/// Waits until a plan that has succeeded has a verdict or a follow-up.
pub fn wait_for_verdict(api: &Api, handle: &PlanHandle) -> Result<OutcomeView, CliError> {
    let is_waiting =
        |outcome: &OutcomeView| outcome.status == RequestStatus::InProgress && outcome.plan.id == *handle.id();
    api.call_while("verifying the result", poll_outcome(handle, is_waiting))
}

/// Returns one line per shortfall, or `None` if there is none.
pub fn describe_shortfalls(shortfalls: &[ShortfallView], settings: &Settings) -> Option<String> {
    let lines = shortfalls.iter().map(|shortfall| escape(&settings.describe(&shortfall.message)));
    lines.reduce(|text, line| format!("{text}\n  {line}"))
}

pub fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. } | ClientError::Timeout { .. } => true,
        ClientError::Problem(problem) => matches!(problem.status, 429 | 502 | 503 | 504),
        ClientError::Protocol { .. } | ClientError::Config { .. } => false,
    }
}
