//! Asks the workers that have lost slots until they have released them, and commits their reports together.
//!
//! This runs beside the rounds of health checks, because the slots are not served meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{Address, ClusterName, SlotSet, Version};
use slotkeeper_driver::health::{ProbeError, Prober, WorkerReply};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use crate::controller::{Caller, Cluster, Controller, Op};
use crate::state::{ReleaseReport, ReleaseResult};

/// Each commit is an epoch that all clients must fetch, which also slows the workers that have yet to report. Reports
/// therefore wait for the others until none has come for the first of these times, and at most for the second.
const GATHER_GAP: Duration = Duration::from_millis(50);
const GATHER_TIME_MAX: Duration = Duration::from_millis(250);
/// The pause between two probes of a worker doubles from the first of these to the second.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// How many health checks in a row each worker has failed.
pub(super) type FailureCounts = BTreeMap<Address, u8>;

/// Ends the releases of one cluster. Runs on the leader for one Raft term.
#[derive(Clone)]
pub(super) struct ReleaseWatcher {
    pub controller: Controller,
    pub prober: Arc<dyn Prober>,
    pub cluster: ClusterName,
    pub term: u64,
    pub failures: watch::Receiver<FailureCounts>,
}

/// When the leader stops waiting for the releases up to `version`.
#[derive(Clone, Copy)]
struct Deadline {
    version: Version,
    at: Instant,
}

impl ReleaseWatcher {
    /// Runs until the cluster is deleted or the future is dropped.
    pub async fn run(self) {
        let mut applied = self.controller.applied();
        // This leader's own clock times the releases, so that a corrected wall clock ends none early.
        let mut first_seen = BTreeMap::<Version, Instant>::new();
        let mut inquiries = JoinSet::new();
        // The workers that are being asked, or whose report awaits its commit.
        let mut busy = BTreeSet::new();
        let mut reports = Vec::new();
        let mut commit_at = None;
        let mut first_report_at = Instant::now();
        while let Ok(cluster) = self.controller.cluster(&self.cluster) {
            // The releases are in the order of their versions, so a worker is timed by its oldest.
            first_seen.retain(|version, _| cluster.releases.first().is_some_and(|oldest| oldest.since <= *version));
            for release in &cluster.releases {
                let seen = *first_seen.entry(release.since).or_insert_with(Instant::now);
                let worker = &release.releasing.worker;
                if !busy.contains(worker) {
                    let at = seen + Duration::from_millis(release.releasing.timeout_ms);
                    inquiries.spawn(self.clone().ask(worker.clone(), Deadline { version: release.since, at }));
                    busy.insert(worker.clone());
                }
            }
            let is_due = commit_at.is_some_and(|at| inquiries.is_empty() || at <= Instant::now());
            if is_due {
                for ReleaseReport { worker, .. } in &reports {
                    busy.remove(worker);
                }
                commit_at = None;
                self.commit(std::mem::take(&mut reports)).await;
                continue;
            }
            tokio::select! {
                biased;
                Some(first) = inquiries.join_next() => {
                    let now = Instant::now();
                    if reports.is_empty() {
                        first_report_at = now;
                    }
                    for ended in std::iter::once(first).chain(std::iter::from_fn(|| inquiries.try_join_next())) {
                        reports.push(ended.expect("asking a worker does not panic"));
                    }
                    commit_at = Some((now + GATHER_GAP).min(first_report_at + GATHER_TIME_MAX));
                }
                () = sleep_until(commit_at.unwrap_or_else(Instant::now)), if commit_at.is_some() => {}
                changed = applied.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn commit(&self, reports: Vec<ReleaseReport>) {
        let what = Box::new(Op::EndReleases { cluster: self.cluster.clone(), reports });
        let op = Op::InTerm { term: self.term, what };
        if let Err(error) = self.controller.submit_in(self.term, &Caller::system("hand-over"), op).await {
            warn!(cluster = %self.cluster, %error, "could not record the released slots; retrying");
            sleep(PAUSE_MAX).await;
        }
    }

    /// Probes `worker` until that frees a slot, or until it has failed too often or the deadline has passed.
    async fn ask(self, worker: Address, deadline: Deadline) -> ReleaseReport {
        let mut failures = self.failures.borrow().get(&worker).copied().unwrap_or(0);
        let mut next_failure_at = Instant::now();
        let mut pause = PAUSE_MIN;
        let report = |version, result| ReleaseReport { worker: worker.clone(), version, result };
        while let Ok(cluster) = self.controller.cluster(&self.cluster) {
            let policy = &cluster.policy.health;
            let started = Instant::now();
            let reply = self.prober.probe_worker(policy, &worker, &cluster.id, cluster.version()).await;
            if let Some((version, working)) = read_progress(&cluster, &reply) {
                let released = report(version, ReleaseResult::Released { working });
                if cluster.releases.iter().any(|release| !released.list_freed(release).is_empty()) {
                    return released;
                }
            }
            match reply.result {
                Ok(()) | Err(ProbeError::Stopping) => failures = 0,
                // These probes are more frequent than health checks, and must not give a worker up any sooner.
                Err(_) if started < next_failure_at => {}
                Err(_) => {
                    failures = failures.saturating_add(1);
                    next_failure_at = started + Duration::from_millis(policy.interval_ms);
                }
            }
            if failures >= policy.failures {
                return report(cluster.version(), ReleaseResult::Failed);
            }
            if Instant::now() >= deadline.at {
                break;
            }
            sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
        report(deadline.version, ReleaseResult::TimedOut)
    }
}

/// Returns the version that a worker has seen, and the slots on which it works.
fn read_progress(cluster: &Cluster, reply: &WorkerReply) -> Option<(Version, SlotSet)> {
    let Some(report) = &reply.report else {
        // A healthy worker without a report takes no part in the hand-over.
        return reply.result.is_ok().then(|| (cluster.version(), SlotSet::new()));
    };
    Some((report.version?, report.working.clone()))
}
