//! Waits until workers have released the slots that a plan has taken from them.
//!
//! A plan of a plain table is done as soon as the table has changed. Its workers save their state only then, so a user
//! who took "done" as the signal to switch a host off would lose that state.

use std::time::{Duration, Instant};

use slotkeeper_client::{ClientError, ClusterClient};
use slotkeeper_core::domain::{DriverKind, Releasing};
use slotkeeper_core::wire::{PlanView, Timestamp};

use super::watch::{RETRY_TIMEOUT, is_transient};
use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::term::output::escape;

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
const AUDIT_PAGE_SIZE: u16 = 200;

/// # Errors
/// [`Exit::RolloutStopped`] if a worker has not released its slots in time.
pub fn wait_for_releases(api: &Api, plan: &PlanView) -> Result<(), CliError> {
    if plan.driver != DriverKind::None {
        return Ok(());
    }
    let pending = api.call(api.cluster.topology_linearizable())?.releasing;
    let Some(timeout_ms) = pending.iter().map(|release| release.timeout_ms).min() else { return Ok(()) };
    let started = Instant::now();
    let is_interrupted = api.call_while("waiting for the workers to release their slots", async {
        tokio::select! {
            ended = poll_releases(&api.cluster, &pending) => ended.map(|()| false),
            _ = tokio::signal::ctrl_c() => Ok(true),
        }
    })?;
    if is_interrupted {
        return Err(CliError::Exit(Exit::Interrupted, "the workers go on releasing their slots".to_owned()));
    }
    // Only the audit log tells a timeout from a release, and it must be read from its start.
    if started.elapsed() < Duration::from_millis(timeout_ms / 2) {
        return Ok(());
    }
    let Some(since) = api.call(api.cluster.plan(&plan.id).show())?.started_at else { return Ok(()) };
    let mut workers = api.call(list_late_workers(api, since))?;
    workers.retain(|worker| pending.iter().any(|release| release.worker.to_string() == *worker));
    if workers.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the plan has run, but the new owners have started without the latest state of {}, whose release has timed \
         out; see that worker's log",
        escape(&workers.join(", "))
    );
    Err(CliError::Exit(Exit::RolloutStopped, message))
}

/// Ignores the releases of later changes, which may never cease.
async fn poll_releases(cluster: &ClusterClient, pending: &[Releasing]) -> Result<(), ClientError> {
    let is_pending = |now: &Releasing| {
        pending.iter().any(|first| first.worker == now.worker && !first.slots.intersection(&now.slots).is_empty())
    };
    let started = Instant::now();
    let mut last_response = started;
    loop {
        tokio::time::sleep((started.elapsed() / 2).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
        match cluster.topology_linearizable().await {
            Ok(topology) if topology.releasing.iter().any(is_pending) => last_response = Instant::now(),
            Err(error) if is_transient(&error) && last_response.elapsed() < RETRY_TIMEOUT => {}
            result => return result.map(drop),
        }
    }
}

async fn list_late_workers(api: &Api, since: Timestamp) -> Result<Vec<String>, ClientError> {
    let mut workers = Vec::new();
    let mut after = 0;
    loop {
        let page = api.client.audit(Some(api.cluster.name()), after, AUDIT_PAGE_SIZE).await?;
        let events = page.items.iter().filter(|record| record.at.0 >= since.0).filter_map(|it| it.events.as_array());
        let timeouts = events.flatten().filter(|event| event["event"] == "release_timed_out");
        workers.extend(timeouts.filter_map(|event| event["worker"].as_str().map(str::to_owned)));
        match page.items.last() {
            Some(last) if page.next.is_some() => after = last.seq,
            _ => return Ok(workers),
        }
    }
}
