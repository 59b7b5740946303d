//! Checks the health of cache servers and workers, and takes the dead ones out of service.
//!
//! Unlike Redis Cluster, such servers have no failover of their own, so the Raft leader performs it. The executor runs
//! one [`HealthChecker`] per cluster while this member leads. Each round has these steps:
//!
//! 1. Complete the promotions of Redis caches (`promotion`).
//! 2. Send one small request to every node (`probe`).
//! 3. Commit the changes of health that consecutive probes show (`tracker`).
//! 4. Propose a plan that takes dead primaries out of service, or that brings recovered ones back (`failover`).
//! 5. Record which cache servers have restarted (`restarts`).
//! 6. End the overlaps of previous owners that have failed (`previous_owners`).
//!
//! Two things do not wait for a round: the `stops` of workers, and their `releases` of slots.

mod failover;
mod new_servers;
mod previous_owners;
pub(super) mod probe;
mod promotion;
mod releases;
mod restarts;
mod stops;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{Address, CacheProcess, ClusterName, Node, NodeId, Version};
use slotkeeper_driver::health::{ProbeError, Prober};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

pub use self::previous_owners::STALL_MS_MAX;
use self::releases::{FailureCounts, ReleaseWatcher};
pub use self::restarts::record_processes;
use self::tracker::HealthTracker;
use super::{Caller, ControlError, Controller, Op};

/// Maximum number of concurrent probes per cluster. Also the maximum number of status changes in one log entry.
const BATCH_SIZE: usize = 256;

/// A node with the result of its probe.
type ProbedNode = (Node, Result<(), ProbeError>);

/// Probes the nodes of one cluster and fails over the unhealthy ones. Runs on the leader for one Raft term.
pub struct HealthChecker {
    controller: Controller,
    prober: Arc<dyn Prober>,
    cluster: ClusterName,
    term: u64,
    tracker: HealthTracker,
    /// Unhealthy nodes for which this leader has proposed a failover. If that plan needs a person's approval, it is
    /// proposed only once per outage.
    proposed_failovers: BTreeSet<NodeId>,
    /// The processes that this leader has seen while the group could not record them.
    unrecorded_processes: BTreeMap<Address, CacheProcess>,
}

impl HealthChecker {
    /// Creates a checker that commits only in `term`.
    #[must_use]
    pub fn new(controller: Controller, prober: Arc<dyn Prober>, cluster: ClusterName, term: u64) -> Self {
        Self {
            controller,
            prober,
            cluster,
            term,
            tracker: HealthTracker::default(),
            proposed_failovers: BTreeSet::new(),
            unrecorded_processes: BTreeMap::new(),
        }
    }

    /// Probes the nodes until the cluster is deleted or the future is dropped.
    pub async fn run(self) {
        let (counts, failures) = watch::channel(FailureCounts::new());
        let controller = self.controller.clone();
        let prober = Arc::clone(&self.prober);
        let releases = ReleaseWatcher { controller, prober, cluster: self.cluster.clone(), term: self.term, failures };
        futures::join!(Box::pin(self.run_rounds(counts)), Box::pin(releases.run()));
    }

    async fn run_rounds(mut self, failure_counts: watch::Sender<FailureCounts>) {
        let started = Instant::now();
        let mut last_error = None;
        while let Ok(cluster) = self.controller.cluster(&self.cluster) {
            let next_round = Instant::now() + Duration::from_millis(cluster.policy.health.interval_ms);
            // Complete promotions first, or the probes would report their new primaries as read-only.
            // An error means that the cluster is gone or that the leadership could not be confirmed. The next round
            // tries again.
            let replication_errors = Box::pin(self.redirect_replicas()).await.unwrap_or_default();
            let now_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            let mut results = Box::pin(self.probe_nodes(&cluster, replication_errors)).await;
            let stops_outcome = Box::pin(self.record_stops(&cluster, &mut results)).await;
            // A server with a wrong setting, such as a replica without a link, can restart too.
            let replying = results.iter().filter(|(_, result)| !matches!(result, Err(ProbeError::Failed(_))));
            let replying = replying.map(|(node, _)| node.clone()).collect();
            let failed = results.iter().filter(|(_, result)| matches!(result, Err(ProbeError::Failed(_))));
            let counts = failed.map(|(node, _)| (Address::from(node), self.tracker.failures(node).saturating_add(1)));
            failure_counts.send_replace(counts.collect());
            let round_outcome = stops_outcome.and(Box::pin(self.handle_round(results, now_ms)).await);
            let restarts_outcome = Box::pin(self.notice_restarts(replying)).await;
            let overlaps_outcome = Box::pin(self.check_previous_owners()).await;

            // An error that repeats in every round is logged only once.
            let error = round_outcome.and(restarts_outcome).and(overlaps_outcome).err().map(|error| error.to_string());
            if let Some(message) = &error
                && error != last_error
            {
                warn!(cluster = %self.cluster, error = message, "could not apply health check results; retrying");
            }
            last_error = error;
            Box::pin(self.react_until(next_round, cluster.version())).await;
        }
    }

    /// Waits for the next round at `deadline`. Meanwhile, it redirects the replicas as soon as the topology differs
    /// from `version`, because a promoted replica rejects writes until then, and ejects the workers that are stopping.
    /// It also reads the run IDs of new nodes. The next round repeats a failed attempt, and records its errors.
    async fn react_until(&mut self, deadline: Instant, mut version: Version) {
        let mut applied = self.controller.applied();
        let mut tried = BTreeSet::new();
        let mut asked = BTreeSet::new();
        while let Ok(cluster) = self.controller.cluster(&self.cluster) {
            if cluster.version() != version {
                version = cluster.version();
                _ = self.redirect_replicas().await;
                _ = Box::pin(self.meet_new_nodes(&cluster, &mut asked)).await;
            }
            let stopping = self.list_stopping(&cluster);
            if !stopping.is_subset(&tried) {
                _ = self.eject_stopping(&stopping).await;
                tried = stopping;
            }
            tokio::select! {
                biased;
                () = sleep_until(deadline) => return,
                Ok(()) = applied.changed() => {}
            }
        }
    }

    /// Commits the changes of health that one round of probes shows, and then proposes a failover or a return if one is
    /// due. `now_ms` is the time since this checker started.
    pub(super) async fn handle_round(&mut self, results: Vec<ProbedNode>, now_ms: u64) -> Result<(), ControlError> {
        let before = self.controller.cluster(&self.cluster)?;
        let reports = self.tracker.record(&before, results, now_ms);
        for reports in reports.chunks(BATCH_SIZE) {
            let op = Op::ReportHealth { cluster: self.cluster.clone(), reports: reports.to_vec() };
            self.submit(&Caller::system("health-check"), op).await?;
            for report in reports {
                let cluster = &self.cluster;
                let node = &report.node;
                let address = &report.address;
                if let Some(error) = &report.error {
                    warn!(%cluster, %node, %address, status = report.status.as_str(), error, "health check failed");
                } else {
                    info!(%cluster, %node, %address, "node is {}", report.status.as_str());
                }
            }
        }
        self.eject_or_readmit().await
    }

    /// Commits `op`, unless this checker's term has ended.
    async fn submit(&self, caller: &Caller, op: Op) -> Result<(), ControlError> {
        let op = Op::InTerm { term: self.term, what: Box::new(op) };
        self.controller.submit_in(self.term, caller, op).await.map(drop)
    }
}

fn list_passed(results: &[ProbedNode]) -> impl Iterator<Item = &Node> {
    results.iter().filter(|(_, result)| result.is_ok()).map(|(node, _)| node)
}
