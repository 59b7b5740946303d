//! Proposes the plan that gives slots again to the primaries that have recovered from a failover.
//!
//! Such a server can still have cached values from before its outage, which may be stale by now. With the policy
//! `flush_on_return`, the leader deletes them first. Otherwise the plan warns of them.

use std::sync::Arc;

use slotkeeper_core::domain::{HealthStatus, NodeId, Shard};
use slotkeeper_driver::health::contains_server;
use tracing::warn;

use super::{HealthChecker, failover_caller};
use crate::controller::{Change, Cluster, ControlError, Op, Request};
use crate::state::UndoLog;

impl HealthChecker {
    pub(super) async fn readmit(&self, cluster: &Cluster) -> Result<(), ControlError> {
        let nodes = self.list_recovered_primaries(cluster);
        if nodes.is_empty() {
            return Ok(());
        }
        let caller = failover_caller("return of", cluster, nodes.iter());
        let changes: Vec<_> = nodes.iter().map(|node| Change::UndrainNode { node: node.clone() }).collect();
        let mut after = cluster.with_changes(&changes)?;
        let request = Request::readmission(nodes.clone());
        let Some(mut proposal) = self.plan(&caller, request.clone(), &after, &changes)? else { return Ok(()) };

        let may_flush = cluster.policy.health.flush_on_return && self.are_exclusive(cluster, &nodes).await;
        // Confirm that the topology is still current. Otherwise, a deposed leader could flush a node that the new
        // leader has already returned to service.
        self.controller.linearize().await?;
        if self.controller.cluster(&self.cluster)?.version() != cluster.version() {
            return Ok(());
        }
        if may_flush && self.flush(cluster, &nodes).await {
            // Flushed nodes have no stale values, so plan again without the warning.
            forget_that_nodes_were_lost(&mut after);
            proposal = self.plan(&caller, request, &after, &changes)?.unwrap_or(proposal);
            Arc::make_mut(&mut proposal.derivation).has_flushed_nodes = true;
        }
        self.submit(&caller, Op::Readmit { cluster: self.cluster.clone(), nodes, proposal }).await
    }

    fn list_recovered_primaries(&self, cluster: &Cluster) -> Vec<NodeId> {
        let shards = cluster.shards.values().map(|shard| &shard.value);
        shards.filter(|shard| self.can_readmit(cluster, shard)).map(|shard| shard.primary.clone()).collect()
    }

    fn can_readmit(&self, cluster: &Cluster, shard: &Shard) -> bool {
        let Some(health) = cluster.health.get(&shard.primary) else { return false };
        let has_recovered_from_failover = health.ejected && health.status == HealthStatus::Healthy;
        if !has_recovered_from_failover {
            return false;
        }
        // Flushing a Redis server could also empty its replicas. memcached does not replicate.
        if !shard.replicas.is_empty() && may_be_redis(cluster, &shard.primary) {
            return false;
        }
        // The recorded status changes only after several failed probes, so also require that the last probe passed.
        self.tracker.failures(&cluster.nodes[&shard.primary].value) == 0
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

    /// Deletes all values on `nodes`, and returns whether that has succeeded on each.
    async fn flush(&self, cluster: &Cluster, nodes: &[NodeId]) -> bool {
        for node in nodes {
            if let Err(error) = self.prober.flush(&cluster.policy.health, &cluster.nodes[node].value).await {
                warn!(cluster = %self.cluster, %node, %error, "could not flush node; reusing it needs plan approval");
                return false;
            }
        }
        true
    }
}

/// Only a memcached server has a run ID on record.
fn may_be_redis(cluster: &Cluster, node: &NodeId) -> bool {
    cluster.run_id(node).is_none()
}

/// Keeps the check `stale-cache` from warning. That check reads the former states of the nodes from the undo log.
fn forget_that_nodes_were_lost(cluster: &mut Cluster) {
    cluster.undo = UndoLog::default();
}
