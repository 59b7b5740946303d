//! Checks the health of cache servers and workers, and takes the dead ones out of service.
//!
//! Unlike Redis Cluster, such servers have no failover of their own, so the Raft leader performs it. The executor runs
//! one [`HealthChecker`] per cluster while this member leads. Each round has these steps:
//!
//! 1. Complete the promotions of Redis caches. A promotion only changes the primary in the recorded topology, so the
//!    servers still need their `REPLICAOF` commands.
//! 2. *Probe* every node, which means to send it one small request.
//! 3. Commit the changes of health that `tracker` derives from consecutive probes.
//! 4. Let `failover` propose a plan that takes dead primaries out of service, or that returns recovered ones to it.
//! 5. Record which memcached servers have restarted.
//!
//! A node that is taken out of service becomes *lost*: clients no longer use it, and a replica or the other shards take
//! its slots. A *draining* node is one that an operator is removing. All other nodes are *active*.
//!
//! A probe *fails* if the server does not reply, and only that counts towards a failover. It is *inconclusive* if the
//! server runs but is set up wrongly. `manages_replication` means that the cache consists of Redis servers, and that
//! the leader may change whom they replicate from.

mod failover;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Address, ClusterName, HealthStatus, Node, NodeId, NodeState, Shard, ShardId, Version};
use slotkeeper_driver::health::{ProbeError, Prober};
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use self::tracker::HealthTracker;
use super::nodes::fitness::{ServerRole, check_servers};
use super::{Caller, Cluster, ControlError, Controller, Op};
use crate::state::Edit;

/// Maximum number of concurrent probes per cluster. Also the maximum number of status changes in one log entry.
const BATCH_SIZE: usize = 256;

/// A node with the result of its probe.
type ProbedNode = (Node, Result<(), ProbeError>);

/// Probes the nodes of one cluster and fails over the unhealthy ones. Runs on the leader for one Raft term.
pub struct HealthChecker {
    controller: Controller,
    prober: Arc<Prober>,
    cluster: ClusterName,
    term: u64,
    tracker: HealthTracker,
    /// Unhealthy nodes for which this leader has proposed a failover. If that plan needs a person's approval, it is
    /// proposed only once per outage.
    proposed: BTreeSet<NodeId>,
}

impl HealthChecker {
    /// Creates a checker that commits only in `term`.
    #[must_use]
    pub fn new(controller: Controller, prober: Arc<Prober>, cluster: ClusterName, term: u64) -> Self {
        Self { controller, prober, cluster, term, tracker: HealthTracker::default(), proposed: BTreeSet::new() }
    }

    /// Probes the nodes until the cluster is deleted or the future is dropped.
    pub async fn run(mut self) {
        let started = Instant::now();
        let mut last_error = None;
        while let Ok(cluster) = self.controller.cluster(&self.cluster) {
            let next_round = Instant::now() + Duration::from_millis(cluster.policy.health.interval_ms);
            // Complete promotions first, or the probes would report their new primaries as read-only.
            // An error means that the cluster is gone or that the leadership could not be confirmed. The next round
            // tries again.
            let replication_errors = Box::pin(self.redirect_replicas()).await.unwrap_or_default();
            let results = Box::pin(self.probe_nodes(&cluster, replication_errors)).await;
            let now_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            let passed = list_passed(&results).cloned().collect();
            let round_outcome = Box::pin(self.handle_round(results, now_ms)).await;
            let restarts_outcome = Box::pin(self.notice_restarts(passed)).await;

            // An error that repeats in every round is logged only once.
            let error = round_outcome.and(restarts_outcome).err().map(|error| error.to_string());
            if let Some(message) = &error
                && error != last_error
            {
                warn!(cluster = %self.cluster, error = message, "could not apply health check results; retrying");
            }
            last_error = error;
            Box::pin(self.complete_promotions_until(next_round, cluster.version())).await;
        }
    }

    /// Waits for the next round at `deadline`. Meanwhile, redirects the replicas as soon as the topology differs from
    /// `version`, because a promoted replica rejects writes until then. The next round repeats a failed attempt and
    /// records its errors.
    async fn complete_promotions_until(&self, deadline: Instant, mut version: Version) {
        let mut applied = self.controller.applied();
        while let Ok(cluster) = self.controller.cluster(&self.cluster) {
            if cluster.version() != version {
                version = cluster.version();
                _ = self.redirect_replicas().await;
            }
            tokio::select! {
                biased;
                () = sleep_until(deadline) => return,
                Ok(()) = applied.changed() => {}
            }
        }
    }

    /// Probes every node once. `errors` has the nodes on which a promotion could not be completed.
    ///
    /// Such a node gets an inconclusive result even if it replies, and so does a Redis replica that may have missed
    /// writes. Its health then becomes unknown, so a failover does not promote it.
    async fn probe_nodes(&self, cluster: &Cluster, mut errors: BTreeMap<NodeId, ProbeError>) -> Vec<ProbedNode> {
        // Check the replication links first. A primary that replies afterwards was running while the link was down.
        let broken_links = self.find_broken_links(cluster).await;

        let mut servers: Vec<_> =
            cluster.nodes.values().map(|node| (&node.value, ServerRole::of(cluster, &node.value))).collect();
        // A cache must not mix Redis and memcached. `check_servers` takes the protocol of the first server that passes
        // as the right one. That should be a server that has been running all along, so healthy servers go first, and
        // then those with the fewest failed probes.
        servers.sort_by_key(|(node, _)| {
            let is_suspect = cluster.health_status(&node.id) != HealthStatus::Healthy;
            (is_suspect, self.tracker.failures(node))
        });
        let results = check_servers(&self.prober, cluster, servers, None).await;
        let mut results: Vec<_> = results.into_iter().map(|(node, result)| (node.clone(), result)).collect();

        let passed: BTreeSet<&NodeId> = list_passed(&results).map(|node| &node.id).collect();
        for (replica, error) in broken_links {
            // All links go down when the primary fails. A replica that was healthy until then has missed nothing.
            let is_primary_running = passed.contains(&primary_of(cluster, replica).id);
            let was_healthy = cluster.health_status(&replica.id) == HealthStatus::Healthy;
            // But a replica misses writes if its primary runs without it. And one that was not healthy before stays
            // unfit when the primary dies.
            if is_primary_running || !was_healthy {
                let message = format!("the replica may have missed writes and cannot be promoted: {error}");
                errors.entry(replica.id.clone()).or_insert(ProbeError::Inconclusive(message));
            }
        }
        for (node, result) in &mut results {
            // Only a failed probe counts towards a failover, so an inconclusive error must not replace it.
            let has_failed = matches!(result, Err(ProbeError::Failed(_)));
            if !has_failed && let Some(error) = errors.remove(&node.id) {
                *result = Err(error);
            }
        }
        results
    }

    /// Returns the active Redis replicas that do not replicate from their primaries now, each with the reason. Skips
    /// the replicas that have failed their last probe.
    async fn find_broken_links<'c>(&self, cluster: &'c Cluster) -> Vec<(&'c Node, ProbeError)> {
        if !cluster.manages_replication() {
            return Vec::new();
        }
        let mut checks = Vec::new();
        for node in cluster.nodes.values().map(|node| &node.value) {
            let primary = primary_of(cluster, node);
            if node.state == NodeState::Active && primary.id != node.id && self.tracker.failures(node) == 0 {
                checks.push(async move {
                    let error = self.prober.check_replication(&cluster.policy.health, node, primary).await.err()?;
                    Some((node, error))
                });
            }
        }
        let results: Vec<_> = stream::iter(checks).buffer_unordered(BATCH_SIZE).collect().await;
        results.into_iter().flatten().collect()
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
                    info!(%cluster, %node, %address, "node is healthy");
                }
            }
        }
        self.fail_over_or_return().await
    }

    /// Records the run ID, which identifies the process, of the memcached servers of shards with replicas. A restart
    /// empties a server, and can be too quick for a probe to fail. `nodes` have just passed their probes.
    async fn notice_restarts(&self, mut nodes: Vec<Node>) -> Result<(), ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        // memcached has no replication, so the leader itself copies a shard's values to a replica that has restarted
        // (`fills_replicas`). Other clusters need no run IDs.
        if !cluster.fills_replicas() {
            return Ok(());
        }
        nodes.retain(|node| cluster.shard_of(&node.id).is_some_and(|shard| !shard.value.replicas.is_empty()));
        let mut reads = Vec::new();
        for node in nodes {
            let policy = &cluster.policy.health;
            reads.push(async move { (self.prober.read_run_id(policy, &node).await, node) });
        }
        let results: Vec<_> = stream::iter(reads).buffer_unordered(BATCH_SIZE).collect().await;
        let mut run_ids = Vec::new();
        for (run_id, node) in results {
            let known = cluster.run_id(&node.id);
            let Some(run_id) = run_id.filter(|run_id| known != Some(run_id)) else { continue };
            if known.is_some() {
                info!(cluster = %self.cluster, address = %node, "node has restarted");
            }
            run_ids.push((Address::from(&node), run_id));
        }
        if run_ids.is_empty() {
            return Ok(());
        }
        self.submit(&Caller::system("health-check"), Op::ReportRunIds { cluster: self.cluster.clone(), run_ids }).await
    }

    /// Sends `REPLICAOF` to Redis servers that still replicate from a former primary. Returns the errors to record in
    /// each node's health.
    ///
    /// Suppose that primary A has died, and the topology now has B as the primary, with the replicas A (lost) and C. B
    /// and C still replicate from A, so B rejects writes. This sends `REPLICAOF NO ONE` to B, and points C at B. It
    /// runs before every round of probes, so that a new leader completes an interrupted promotion.
    async fn redirect_replicas(&self) -> Result<BTreeMap<NodeId, ProbeError>, ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        let mut errors = BTreeMap::new();
        if !cluster.manages_replication() {
            return Ok(errors);
        }
        // The changes that the running plan has made to the topology, such as added nodes.
        let edits = cluster.list_edits();
        let shards: Vec<&Shard> = cluster.shards.values().map(|shard| &shard.value).collect();
        let departed = list_departed_servers(&cluster);
        for shard in shards {
            let (mut leaving, remaining) = split_leaving_nodes(&cluster, shard, &edits);
            // `leaving` has the servers that may have been the primary before: the shard's lost and draining replicas,
            // and the nodes that have already left it. Only a node that replicates from one of them is redirected.
            for (former_shard, node) in &departed {
                if **former_shard == shard.id {
                    leaving.push(node);
                }
            }
            let primary = &cluster.nodes[&shard.primary].value;
            // There is nothing to complete unless a node is leaving. And the replicas must not be sent to a primary
            // that the running rollout is still adding, or that is down.
            let is_primary_new = !remaining.contains(&primary);
            let is_primary_serving = primary.state != NodeState::Lost && self.tracker.failures(primary) == 0;
            if leaving.is_empty() || is_primary_new || !is_primary_serving {
                continue;
            }
            // Confirm that the shard is unchanged in the latest committed state. Otherwise, a deposed leader could
            // point the replicas at an outdated primary.
            self.controller.linearize().await?;
            if self.controller.cluster(&self.cluster)?.shard_of(&primary.id).map(|new| &new.value) != Some(shard) {
                continue;
            }
            for node in remaining {
                if self.tracker.failures(node) > 0 {
                    continue;
                }
                match self.prober.redirect_replica(&cluster.policy.health, node, primary, &leaving).await {
                    Ok(true) => info!(cluster = %self.cluster, %node, %primary, "changed the replication source"),
                    Ok(false) => {}
                    Err(error) => {
                        let message =
                            format!("could not complete the promotion; run `REPLICAOF` on this node: {error}");
                        errors.insert(node.id.clone(), ProbeError::Inconclusive(message));
                    }
                }
            }
        }
        Ok(errors)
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

fn primary_of<'c>(cluster: &'c Cluster, node: &Node) -> &'c Node {
    let shard = &cluster.shard_of(&node.id).expect("every node is in a shard").value;
    &cluster.nodes[&shard.primary].value
}

/// Returns the lost and draining replicas of `shard`, and then its other nodes. Both lists omit the nodes that the
/// running rollout adds with its `edits`.
fn split_leaving_nodes<'c>(cluster: &'c Cluster, shard: &Shard, edits: &[Edit]) -> (Vec<&'c Node>, Vec<&'c Node>) {
    let mut leaving = Vec::new();
    let mut remaining = Vec::new();
    for id in shard.nodes() {
        let is_new = edits.iter().any(|edit| matches!(edit, Edit::AddNode { node, .. } if node == id));
        if is_new {
            continue;
        }
        let node = &cluster.nodes[id].value;
        if node.id != shard.primary && node.state != NodeState::Active {
            leaving.push(node);
        } else {
            remaining.push(node);
        }
    }
    (leaving, remaining)
}

/// Returns the servers that were removed from the cluster, each with its former shard, unless a present node has the
/// same address. A plan can promote a replica and remove the former primary between two rounds of probes. The other
/// servers then still replicate from a node that the topology no longer has.
fn list_departed_servers(cluster: &Cluster) -> Vec<(&ShardId, Node)> {
    let mut servers = Vec::new();
    for (shard, node) in cluster.list_departed() {
        let is_address_reused = cluster.find_at(&node.address).is_some();
        if !is_address_reused {
            let Address { host, port } = node.address.clone();
            let server =
                Node { id: node.id.clone(), host, port, zone: None, state: NodeState::Draining, announced: None };
            servers.push((shard, server));
        }
    }
    servers
}
