//! Reads which process runs each server of a cache, and records the changes. A restart can be too quick for a probe to
//! fail. The state machine decides what follows from it.

use std::collections::BTreeSet;

use futures::{StreamExt as _, future, stream};
use slotkeeper_core::domain::{Address, CacheProcess, ClusterName, Node, NodeId};
use slotkeeper_driver::health::Prober;
use tracing::info;

use super::{BATCH_SIZE, HealthChecker};
use crate::controller::{Caller, Cluster, ControlError, Controller, Op};
use crate::state::VERSION_18;

/// Records the processes of `nodes` at once, if the group supports that. Skips a server that does not reply.
///
/// # Errors
/// Fails if the cluster is gone, or if `term` has ended.
pub async fn record_processes(
    controller: &Controller,
    prober: &dyn Prober,
    name: &ClusterName,
    term: u64,
    nodes: Vec<Node>,
) -> Result<(), ControlError> {
    if !supports_processes(controller) {
        return Ok(());
    }
    let before = controller.cluster(name)?;
    let found = read_processes(prober, &before, nodes).await;
    let cluster = controller.cluster(name)?;
    let mut processes = Vec::new();
    for (node, process) in found {
        let recorded = cluster.process(&node.id);
        // If another task has recorded a process meanwhile, this reading may be the older one.
        if recorded.as_ref() == Some(&process) || recorded != before.process(&node.id) {
            continue;
        }
        if process.replaces(cluster.run_id(&node.id)) {
            info!(cluster = %name, address = %node, "node has restarted");
        }
        processes.push((Address::from(&node), process));
    }
    if processes.is_empty() {
        return Ok(());
    }
    let op = Op::InTerm { term, what: Box::new(Op::ReportProcesses { cluster: name.clone(), processes }) };
    controller.submit_in(term, &Caller::system("health-check"), op).await.map(drop)
}

fn supports_processes(controller: &Controller) -> bool {
    controller.inner.group.feature_level() >= VERSION_18
}

async fn read_processes(prober: &dyn Prober, cluster: &Cluster, nodes: Vec<Node>) -> Vec<(Node, CacheProcess)> {
    if !cluster.tracks_processes() {
        return Vec::new();
    }
    let mut reads = Vec::new();
    for node in nodes {
        reads.push(async move {
            let process = prober.read_process(&cluster.policy.health, &node).await?;
            Some((node, process))
        });
    }
    stream::iter(reads).buffer_unordered(BATCH_SIZE).filter_map(future::ready).collect().await
}

impl HealthChecker {
    /// Records the processes of `nodes`, which have just replied to their probes.
    pub(super) async fn notice_restarts(&mut self, nodes: Vec<Node>) -> Result<(), ControlError> {
        if supports_processes(&self.controller) {
            record_processes(&self.controller, self.prober.as_ref(), &self.cluster, self.term, nodes).await
        } else {
            self.notice_restarts_during_upgrade(nodes).await
        }
    }

    /// Records the processes of the nodes that were added since the last round, because a restart before the first
    /// reading would go unnoticed. Each node is asked once, and then added to `asked`.
    pub(super) async fn meet_new_nodes(
        &mut self,
        cluster: &Cluster,
        asked: &mut BTreeSet<NodeId>,
    ) -> Result<(), ControlError> {
        if !cluster.tracks_processes() {
            return Ok(());
        }
        let mut nodes = Vec::new();
        for node in cluster.nodes.values().map(|node| &node.value) {
            let was_probed = cluster.health.contains_key(&node.id) || self.tracker.failures(node) > 0;
            if !was_probed && cluster.process(&node.id).is_none() && asked.insert(node.id.clone()) {
                nodes.push(node.clone());
            }
        }
        self.notice_restarts(nodes).await
    }

    /// Uses the commands of a group below version 18. It can record only the memcached servers of shards with
    /// replicas, so this leader remembers the run IDs with which it notices the restart of a previous owner.
    async fn notice_restarts_during_upgrade(&mut self, nodes: Vec<Node>) -> Result<(), ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        let caller = Caller::system("health-check");
        let mut run_ids = Vec::new();
        for (node, process) in read_processes(self.prober.as_ref(), &cluster, nodes).await {
            let Some(shard) = cluster.shard_of(&node.id).map(|shard| &shard.value) else { continue };
            let address = Address::from(&node);
            let earlier = self.unrecorded_processes.get(&address).and_then(CacheProcess::run_id);
            if shard.primary == node.id && process.replaces(earlier) {
                self.submit(&caller, Op::EndOverlaps { cluster: self.cluster.clone(), shard: shard.id.clone() })
                    .await?;
            }
            if let CacheProcess::Memcached(run_id) = &process
                && cluster.fills_replicas()
                && !shard.replicas.is_empty()
                && cluster.run_id(&node.id) != Some(run_id)
            {
                run_ids.push((address.clone(), run_id.clone()));
            }
            self.unrecorded_processes.insert(address, process);
        }
        if run_ids.is_empty() {
            return Ok(());
        }
        self.submit(&caller, Op::ReportRunIds { cluster: self.cluster.clone(), run_ids }).await
    }
}
