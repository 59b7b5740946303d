//! Probes every node of a cluster once.
//!
//! A probe *fails* if the server does not reply, and only that counts towards a failover. It is *inconclusive* if the
//! server runs but is set up wrongly.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{HealthStatus, Node, NodeId, NodeState};
use slotkeeper_driver::health::ProbeError;

use super::{BATCH_SIZE, HealthChecker, ProbedNode, list_passed};
use crate::controller::Cluster;
use crate::controller::nodes::fitness::{ServerRole, check_servers};

impl HealthChecker {
    /// Probes every node once. `errors` has the nodes on which a promotion could not be completed.
    ///
    /// Such a node gets an inconclusive result even if it replies, and so does a Redis replica that may have missed
    /// writes. Its health then becomes unknown, so a failover does not promote it.
    pub(in crate::controller) async fn probe_nodes(
        &self,
        cluster: &Cluster,
        mut errors: BTreeMap<NodeId, ProbeError>,
    ) -> Vec<ProbedNode> {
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
        let results = check_servers(self.prober.as_ref(), cluster, servers, None).await;
        let mut results: Vec<_> = results.into_iter().map(|(node, result)| (node.clone(), result)).collect();

        let passed: BTreeSet<&NodeId> = list_passed(&results).map(|node| &node.id).collect();
        for (replica, error) in broken_links {
            let is_primary_running = passed.contains(&primary_of(cluster, replica).id);
            let was_healthy = cluster.health_status(&replica.id) == HealthStatus::Healthy;
            // All links go down when the primary fails. A replica that was healthy until then has missed nothing.
            let is_up_to_date = !is_primary_running && was_healthy;
            if !is_up_to_date {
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
}

fn primary_of<'c>(cluster: &'c Cluster, node: &Node) -> &'c Node {
    let shard = &cluster.shard_of(&node.id).expect("every node is in a shard").value;
    &cluster.nodes[&shard.primary].value
}
