//! Checks the health of nodes, and plans their failover and return. See decisions 0020 and 0025.

mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{
    Address, ClusterName, Goal, HealingMode, HealthStatus, Node, NodeId, NodeState, Plan, Shard, ShardId, ShardState,
    Version,
};
use slotkeeper_driver::health::{ProbeError, Prober, contains_server};
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use self::tracker::HealthTracker;
use super::nodes::fitness::{Role, check_servers};
use super::planning::draft::draft;
use super::planning::task::{Strategy, Task};
use super::{Caller, Change, Cluster, ControlError, Controller, Op};
use crate::state::{Edit, UndoLog};

/// Maximum number of concurrent probes per cluster. Also the maximum number of status changes in one log entry.
const BATCH_SIZE: usize = 256;

/// Probes the nodes of one cluster and fails over the unhealthy ones. Runs on the leader for one Raft term.
pub struct HealthChecker {
    controller: Controller,
    prober: Arc<Prober>,
    cluster: ClusterName,
    term: u64,
    tracker: HealthTracker,
    /// Unhealthy nodes for which this leader has proposed a failover. It asks for a review only once per outage.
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
            let replication_errors = Box::pin(self.redirect_replicas()).await.unwrap_or_default();
            let results = Box::pin(self.probe_nodes(&cluster, replication_errors)).await;
            let now_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            let passed = results.iter().filter(|(_, result)| result.is_ok()).map(|(node, _)| node.clone()).collect();
            let mut outcome = Box::pin(self.handle_round(results, now_ms)).await;
            outcome = outcome.and(Box::pin(self.notice_restarts(passed)).await);
            let error = outcome.err().map(|error| error.to_string());
            if let Some(message) = error.as_ref().filter(|_| error != last_error) {
                warn!(cluster = %self.cluster, error = message, "could not apply health check results; retrying");
            }
            last_error = error;
            Box::pin(self.complete_promotions_until(next_round, cluster.version())).await;
        }
    }

    /// Redirects the replicas as soon as a topology follows `version`, because a promoted replica rejects writes until
    /// then. The next round of probes repeats a failed attempt and records its errors.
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

    /// Probes every node once. A node that passes its probe still fails with its entry in `errors`, or if it is a
    /// Redis replica that has missed writes. The health of such a replica is unknown, so a failover does not promote
    /// it.
    async fn probe_nodes(
        &self,
        cluster: &Cluster,
        mut errors: BTreeMap<NodeId, ProbeError>,
    ) -> Vec<(Node, Result<(), ProbeError>)> {
        let policy = &cluster.policy.health;
        let prober = &self.prober;
        let nodes: Vec<Node> = cluster.nodes.values().map(|node| node.value.clone()).collect();
        let primary_of = |node: &Node| &cluster.shard_of(&node.id).expect("every node is in a shard").value.primary;
        // Check the replication links first. A primary that replies afterwards was running while the link was down.
        let is_candidate = |node: &&Node| {
            node.state == NodeState::Active && *primary_of(node) != node.id && self.tracker.failures(node) == 0
        };
        let replicas: Vec<Node> =
            nodes.iter().filter(|_| cluster.manages_replication()).filter(is_candidate).cloned().collect();
        let check = |node: Node| async move {
            let primary = &cluster.nodes[primary_of(&node)].value;
            prober.check_replication(policy, &node, primary).await.err().map(|error| (node, error))
        };
        let links: Vec<_> = stream::iter(replicas).map(check).buffer_unordered(BATCH_SIZE).collect().await;

        let mut servers: Vec<_> = nodes.iter().map(|node| (node, Role::of(cluster, node))).collect();
        // The first server sets the protocol of a cache, so it should be one that has been running all along.
        servers.sort_by_key(|(node, _)| {
            (cluster.health_status(&node.id) != HealthStatus::Healthy, self.tracker.failures(node))
        });
        let results = check_servers(prober, cluster, servers, None).await;
        let mut results: Vec<_> = results.into_iter().map(|(node, result)| (node.clone(), result)).collect();
        let passed: BTreeSet<&NodeId> =
            results.iter().filter(|(_, result)| result.is_ok()).map(|(node, _)| &node.id).collect();
        for (replica, error) in links.into_iter().flatten() {
            // All links go down when the primary fails. A replica that was healthy until then has missed nothing.
            if passed.contains(primary_of(&replica)) || cluster.health_status(&replica.id) != HealthStatus::Healthy {
                let message = format!("the replica may have missed writes and cannot be promoted: {error}");
                errors.entry(replica.id).or_insert(ProbeError::Inconclusive(message));
            }
        }
        for (node, result) in results.iter_mut().filter(|(_, result)| !matches!(result, Err(ProbeError::Failed(_)))) {
            if let Some(error) = errors.remove(&node.id) {
                *result = Err(error);
            }
        }
        results
    }

    pub(super) async fn handle_round(
        &mut self,
        results: Vec<(Node, Result<(), ProbeError>)>,
        now_ms: u64,
    ) -> Result<(), ControlError> {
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
        let cluster = self.controller.cluster(&self.cluster)?;
        if cluster.policy.healing == HealingMode::Report {
            return Ok(());
        }
        if !cluster.list_recovered_replicas().is_empty() {
            self.submit(&Caller::system("failover"), Op::ReturnReplicas { cluster: self.cluster.clone() }).await?;
        }
        let cluster = self.controller.cluster(&self.cluster)?;
        self.proposed.retain(|node| cluster.health_status(node) == HealthStatus::Unhealthy);
        let mut failed = self.tracker.failed_nodes(&cluster);
        // A person's refusal holds for the whole outage, also after a change of the leader or of the setting `healing`.
        failed.retain(|node| !cluster.health.get(node).is_some_and(|health| health.is_declined));
        if failed.iter().any(|node| self.needs_failover(&cluster, node)) {
            self.eject(&cluster, &failed).await
        } else if cluster.is_idle() {
            self.readmit(&cluster).await
        } else {
            self.withdraw_if_recovered(&cluster).await
        }
    }

    /// Records which processes run the memcached servers of shards with replicas. A restart can be too quick for a
    /// probe to fail. `nodes` have just passed their probes.
    async fn notice_restarts(&self, mut nodes: Vec<Node>) -> Result<(), ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        if !cluster.fills_replicas() {
            return Ok(());
        }
        nodes.retain(|node| cluster.shard_of(&node.id).is_some_and(|shard| !shard.value.replicas.is_empty()));
        let (prober, policy) = (&self.prober, &cluster.policy.health);
        let read = |node: Node| async move { (prober.read_run_id(policy, &node).await, node) };
        let results: Vec<_> = stream::iter(nodes).map(read).buffer_unordered(BATCH_SIZE).collect().await;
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

    /// Whether this failed node is a primary to which clients still send requests, or for which a rollout waits. If
    /// failovers need a review, a node whose failover was already proposed is excluded.
    fn needs_failover(&self, cluster: &Cluster, node: &NodeId) -> bool {
        let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
        if shard.primary != *node {
            return false;
        }
        let has_slots = cluster.table.count_of(&shard.id) > 0;
        if cluster.policy.healing == HealingMode::Automatic {
            // A rollout whose target has died before its first move would keep all later requests waiting.
            let mut actions = cluster.list_rollouts().flat_map(|record| &record.plan.body.actions);
            let is_target = actions.any(|action| action.kind.target() == Some(&shard.id));
            return has_slots || is_target && shard.state == ShardState::Active;
        }
        let is_proposed = self.proposed.contains(node)
            || cluster.open_failover().is_some_and(|open| open.changes_node(node))
            || cluster.nodes[node].value.state == NodeState::Lost;
        has_slots && !is_proposed
    }

    async fn eject(&mut self, cluster: &Cluster, failed: &BTreeSet<NodeId>) -> Result<(), ControlError> {
        let caller =
            failover_caller("failover of", cluster, failed.iter().filter(|id| self.needs_failover(cluster, id)));
        let op = self.plan_ejection(&caller, cluster, failed)?;
        self.submit(&caller, op).await?;
        self.proposed.extend(failed.iter().cloned());
        Ok(())
    }

    /// Builds the operation that marks each failed primary as lost. Its replicas that are not healthy are marked too,
    /// so that the plan does not promote them.
    fn plan_ejection(&self, caller: &Caller, cluster: &Cluster, failed: &BTreeSet<NodeId>) -> Result<Op, ControlError> {
        let base = cluster.at_interruption();
        let is_affected = |shard: &&Shard| {
            failed.contains(&shard.primary) && (shard.state == ShardState::Active || base.table.count_of(&shard.id) > 0)
        };
        let nodes = base.shards.values().map(|shard| &shard.value).filter(is_affected).flat_map(Shard::nodes);
        let nodes: Vec<_> = nodes.filter(|id| base.health_status(id) != HealthStatus::Healthy).cloned().collect();
        let changes: Vec<_> = nodes.iter().map(|node| Change::DrainNode { node: node.clone(), lost: true }).collect();
        let plan = self.plan(caller, &base.with_changes(&changes)?, &changes, Some(Goal::DrainOnly))?;
        Ok(Op::Eject { cluster: self.cluster.clone(), plan: plan.filter(|_| !nodes.is_empty()), nodes })
    }

    /// Sends `REPLICAOF` to Redis servers that still replicate from a lost or draining node after a promotion, because
    /// a replica rejects writes and deletes. Runs before every round of probes, so that a new leader completes an
    /// interrupted promotion. Returns the errors to record in each node's health.
    async fn redirect_replicas(&self) -> Result<BTreeMap<NodeId, ProbeError>, ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        let policy = &cluster.policy.health;
        let mut errors = BTreeMap::new();
        if !cluster.manages_replication() {
            return Ok(errors);
        }
        let edits = cluster.list_edits();
        let is_new = |id: &NodeId| edits.iter().any(|edit| matches!(edit, Edit::AddNode { node, .. } if node == id));
        let shards: Vec<&Shard> = cluster.shards.values().map(|shard| &shard.value).collect();
        let departed = list_departed_servers(&cluster);
        for shard in shards {
            let (mut leaving, remaining): (Vec<&Node>, Vec<&Node>) = shard
                .nodes()
                .filter(|id| !is_new(id))
                .map(|id| &cluster.nodes[id].value)
                .partition(|node| node.id != shard.primary && node.state != NodeState::Active);
            leaving.extend(departed.iter().filter(|(id, _)| **id == shard.id).map(|(_, node)| node));
            let primary = &cluster.nodes[&shard.primary].value;
            let is_serving = primary.state != NodeState::Lost && self.tracker.failures(primary) == 0;
            if leaving.is_empty() || !remaining.contains(&primary) || !is_serving {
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
                match self.prober.redirect_replica(policy, node, primary, &leaving).await {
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

    /// Proposes a plan that returns recovered nodes to service. Skips Redis shards with replicas, because flushing one
    /// node could also empty the nodes that replicate from it.
    async fn readmit(&self, cluster: &Cluster) -> Result<(), ControlError> {
        let can_return = |shard: &&Shard| {
            cluster
                .health
                .get(&shard.primary)
                .is_some_and(|health| health.ejected && health.status == HealthStatus::Healthy)
                && (shard.replicas.is_empty() || cluster.run_id(&shard.primary).is_some())
                && self.tracker.failures(&cluster.nodes[&shard.primary].value) == 0
        };
        let shards = cluster.shards.values().map(|shard| &shard.value);
        let nodes: Vec<_> = shards.filter(can_return).map(|shard| shard.primary.clone()).collect();
        if nodes.is_empty() {
            return Ok(());
        }
        let caller = failover_caller("return of", cluster, nodes.iter());
        let changes: Vec<_> = nodes.iter().map(|node| Change::UndrainNode { node: node.clone() }).collect();
        let mut after = cluster.with_changes(&changes)?;
        let Some(mut plan) = self.plan(&caller, &after, &changes, None)? else { return Ok(()) };
        let may_flush = cluster.policy.health.flush_on_return && self.are_exclusive(cluster, &nodes).await;
        // Confirm that the topology is still current. Otherwise, a deposed leader could flush a node that the new
        // leader has already returned to service.
        self.controller.linearize().await?;
        if self.controller.cluster(&self.cluster)?.version() != cluster.version() {
            return Ok(());
        }
        let flushed = may_flush && self.flush(cluster, &nodes).await;
        if flushed {
            // Flushed nodes have no stale values, so plan again without the `stale-cache` warning. The planner warns
            // about the returning nodes that it finds in `undo`, so clear `undo` in this copy of the cluster.
            after.undo = UndoLog::default();
            plan = self.plan(&caller, &after, &changes, None)?.unwrap_or(plan);
        }
        self.submit(&caller, Op::Readmit { cluster: self.cluster.clone(), nodes, plan, flushed }).await
    }

    /// Returns `true` if no other node, in any cluster, refers to the same server as one of `nodes`. This is checked
    /// before a flush, because a node's address may have been given to another server during its outage.
    async fn are_exclusive(&self, cluster: &Cluster, nodes: &[NodeId]) -> bool {
        let clusters = self.controller.clusters();
        for id in nodes {
            let node = &cluster.nodes[id].value;
            let mut others = Vec::new();
            for owner in &clusters {
                let members = owner.nodes.values().map(|other| &other.value);
                others.extend(members.filter(|other| owner.id != cluster.id || other.id != *id));
                others.extend(owner.list_planned_nodes().map(|(_, planned)| planned));
            }
            let error = match contains_server(&cluster.policy.health, &others, node.host.as_str(), node.port).await {
                Ok(false) => continue,
                Ok(true) => "another node uses the same server".to_owned(),
                Err(error) => error.to_string(),
            };
            warn!(cluster = %self.cluster, node = %id, error, "did not flush node; reusing it needs plan approval");
            return false;
        }
        true
    }

    async fn flush(&self, cluster: &Cluster, nodes: &[NodeId]) -> bool {
        for node in nodes {
            if let Err(error) = self.prober.flush(&cluster.policy.health, &cluster.nodes[node].value).await {
                warn!(cluster = %self.cluster, %node, %error, "could not flush node; reusing it needs plan approval");
                return false;
            }
        }
        true
    }

    /// Withdraws a proposed failover whose nodes have all recovered.
    async fn withdraw_if_recovered(&self, cluster: &Cluster) -> Result<(), ControlError> {
        let Some(open) = cluster.open_failover() else {
            return Ok(());
        };
        let has_recovered = |change: &Edit| match change {
            Edit::SetState { node, to: NodeState::Lost, .. } => cluster.health_status(node) == HealthStatus::Healthy,
            _ => false,
        };
        if !open.edits.iter().all(has_recovered) {
            return Ok(());
        }
        let caller = Caller { reason: Some("the nodes have recovered".to_owned()), ..Caller::system("failover") };
        self.submit(&caller, Op::Withdraw { cluster: self.cluster.clone(), plan: open.plan.id.clone() }).await
    }

    fn plan(
        &self,
        caller: &Caller,
        after: &Cluster,
        changes: &[Change],
        goal: Option<Goal>,
    ) -> Result<Option<Arc<Plan>>, ControlError> {
        let mut task = Task::new(goal.map_or(Strategy::Resize, Strategy::Rebalance), changes.to_vec());
        task.reason = caller.reason.clone().unwrap_or_default();
        let now = self.controller.now();
        let random = &|| self.controller.random().bits();
        Ok(draft(after, &task, caller, now, random, None)?.plan.map(Arc::new))
    }

    async fn submit(&self, caller: &Caller, op: Op) -> Result<(), ControlError> {
        let op = Op::InTerm { term: self.term, what: Box::new(op) };
        self.controller.submit_in(self.term, caller, op).await.map(drop)
    }
}

/// Returns the servers that drains have removed, each with its former shard. A plan can promote a replica and remove
/// the former primary between two rounds of probes.
fn list_departed_servers(cluster: &Cluster) -> Vec<(&ShardId, Node)> {
    let gone = cluster.list_departed().filter(|(_, node)| cluster.find_at(&node.address).is_none());
    gone.map(|(shard, node)| {
        let Address { host, port } = node.address.clone();
        (shard, Node { id: node.id.clone(), host, port, zone: None, state: NodeState::Draining, announced: None })
    })
    .collect()
}

/// Returns a caller with a reason such as `failover of 10.0.0.1:11211 and 2 more`.
fn failover_caller<'a>(prefix: &str, cluster: &Cluster, mut nodes: impl Iterator<Item = &'a NodeId>) -> Caller {
    let reason = nodes.next().map(|first| match nodes.count() {
        0 => format!("{prefix} {}", cluster.nodes[first].value),
        more => format!("{prefix} {} and {more} more", cluster.nodes[first].value),
    });
    Caller { reason, ..Caller::system("failover") }
}
