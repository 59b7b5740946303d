//! Finds and probes the node that is the primary of a shard now. The recorded topology can lag behind a failover.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{ClusterName, Node, NodeId, NodeState, ShardId, Slot, Topology, TopologyShard};
use tokio::time::timeout;

use super::{NodeError, NodeProbe, members};
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::hints;
use crate::{Job, Reason};

/// The probe timeout for a node that is expected to be down.
pub(crate) const LOST_NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// The cluster in which to look for a shard's primary.
///
/// An action passes its [`Job`], which sets `cluster`. The probes then use the same connections as the action's
/// commands. Opening one also closes the connections of former Raft leaders to that server. A caller that only reads
/// passes a [`Topology`], and gets plain connections.
#[derive(Clone, Copy, Debug)]
pub struct ProbeScope<'a> {
    cluster: Option<&'a ClusterName>,
    topology: &'a Topology,
}

impl<'a> From<&'a Job> for ProbeScope<'a> {
    fn from(job: &'a Job) -> Self {
        Self { cluster: Some(&job.cluster), topology: &job.topology }
    }
}

impl<'a> From<&'a Topology> for ProbeScope<'a> {
    fn from(topology: &'a Topology) -> Self {
        Self { cluster: None, topology }
    }
}

/// Probes the current primary of a shard. That is `last_primary` if it has not been replaced. Otherwise it is the
/// shard's primary with the highest config epoch, preferring one that owns slots.
///
/// # Errors
/// Fails if no node reports itself as a primary. The message includes each node's result.
pub async fn probe_primary(
    pool: &ConnectionPool,
    ProbeScope { cluster, topology }: ProbeScope<'_>,
    shard: &TopologyShard,
    last_primary: &NodeId,
    slots: &[Slot],
) -> Result<NodeProbe, NodeError> {
    let preferred = members(shard).find(|node| node.id == *last_primary).unwrap_or(&shard.primary);
    let first = probe_member(pool, cluster, preferred, slots).await;
    if first.as_ref().is_ok_and(|probe| probe.is_primary && !probe.is_former_primary(topology, shard)) {
        return first;
    }
    let others: Vec<&Node> = members(shard).filter(|node| node.id != preferred.id).collect();
    let results = join_all(others.iter().map(|node| probe_member(pool, cluster, node, slots))).await;
    let mut primaries = Vec::new();
    let mut rest = Vec::new();
    for (node, result) in [(preferred, first)].into_iter().chain(others.into_iter().zip(results)) {
        match result {
            Ok(probe) if probe.is_primary => primaries.push(probe),
            result => rest.push((node, result)),
        }
    }
    let newest = primaries.into_iter().max_by_key(|probe| (probe.has_slots(), probe.config_epoch()));
    newest.ok_or_else(|| explain_missing_primary(topology, shard, preferred, &rest))
}

/// Probes a node, and records in `pool.outages` whether it is reachable. `pool.locate` supplies the latest address,
/// because that can change while an action runs.
async fn probe_member(
    pool: &ConnectionPool,
    cluster: Option<&ClusterName>,
    node: &Node,
    slots: &[Slot],
) -> Result<NodeProbe, NodeError> {
    let node = &cluster.map_or_else(|| node.clone(), |cluster| pool.locate(cluster, node));
    let probing = async {
        let conn = pool.shared_at(cluster, &node.host, node.port).await?;
        let mut probe = NodeProbe::fetch(&conn, node, slots).await?;
        if probe.id != node.id {
            let address = node.to_string();
            let expected = node.id.clone();
            return Err(ConnectionError::OtherNode { address, expected, found: probe.id }.into());
        }
        // A restart can lose the keys that were moved to this server. `last_keys` remembers the names of the latest
        // ones. If those exist after a restart, the append-only file has kept all earlier ones too, and `examine` notes
        // that in the checkpoint.
        if probe.is_primary {
            pool.last_keys.examine(&conn, &mut probe.checkpoint).await?;
        }
        Ok(probe)
    };
    let result = probing.await;
    if !matches!(result, Err(NodeError::Permanent(_))) {
        pool.outages.record_probe(node, result.is_ok());
    }
    result
}

/// Returns the error for a shard in which each node is a replica or has failed its probe. It is permanent only if all
/// errors are. `results` begins with `last_primary`, whose error therefore provides the remedy.
fn explain_missing_primary(
    topology: &Topology,
    shard: &TopologyShard,
    last_primary: &Node,
    results: &[(&Node, Result<NodeProbe, NodeError>)],
) -> NodeError {
    let mut messages = Vec::new();
    let mut replicas = Vec::new();
    let mut errors = Vec::new();
    for (node, result) in results {
        match result {
            Ok(replica) => {
                messages.push(format!("{node} is a replica"));
                replicas.push(replica);
            }
            Err(error) => {
                messages.push(error.reason().message.clone());
                errors.push(error);
            }
        }
    }
    // Redis never fails over a primary without slots, so waiting would not help.
    let will_not_fail_over = replicas.iter().any(|replica| follows_failed_empty_primary(replica, &last_primary.id))
        && topology.table.count_of(&shard.id) == 0;
    let remedy = if will_not_fail_over {
        Some(hints::no_failover(last_primary))
    } else if let Some(first) = errors.first() {
        first.reason().remedy.clone()
    } else {
        Some(hints::unreachable_node())
    };
    let reason = Reason::new(format!("shard {} has no reachable primary: {}", shard.id, messages.join("; ")), remedy);
    let is_permanent = replicas.is_empty() && errors.iter().all(|error| matches!(error, NodeError::Permanent(_)));
    if is_permanent { NodeError::Permanent(reason) } else { NodeError::Transient(reason) }
}

/// Returns whether `replica` follows `primary`, and lists it as unhealthy and without slots.
fn follows_failed_empty_primary(replica: &NodeProbe, primary: &NodeId) -> bool {
    let is_failed_and_empty = |entry: &NodeEntry| !entry.has_slots() && !entry.is_healthy();
    replica.follows(primary) && replica.entry(primary).is_some_and(is_failed_and_empty)
}

/// Runs [`probe_primary`] concurrently for each shard.
pub async fn probe_primaries<'a>(
    pool: &ConnectionPool,
    scope: ProbeScope<'_>,
    shards: impl IntoIterator<Item = &'a TopologyShard>,
    slots: &[Slot],
) -> Vec<Result<NodeProbe, NodeError>> {
    let mut pending: Vec<BoxFuture<'_, _>> = Vec::new();
    for shard in shards {
        let lookup = probe_primary(pool, scope, shard, &shard.primary.id, slots);
        if !members(shard).all(|node| node.state == NodeState::Lost) {
            pending.push(Box::pin(lookup));
            continue;
        }
        // The operator has declared this shard's nodes lost. Use a short timeout, because a dead host may drop packets
        // instead of refusing the connection.
        pending.push(Box::pin(async move {
            let timed_out =
                || Err(NodeError::Transient(format!("shard {} was declared lost and is unreachable", shard.id).into()));
            timeout(LOST_NODE_TIMEOUT, lookup).await.unwrap_or_else(|_| timed_out())
        }));
    }
    join_all(pending).await
}

/// Probes the primaries of all shards except `excluded`. Omits a shard if it has no slots and its primary has left the
/// cluster, because that node's `CLUSTER NODES` output describes another cluster.
pub(crate) async fn probe_topology<'a>(
    pool: &ConnectionPool,
    scope: ProbeScope<'a>,
    excluded: Option<&ShardId>,
    slots: &[Slot],
) -> Vec<(&'a TopologyShard, Result<NodeProbe, NodeError>)> {
    let topology = scope.topology;
    let shards: Vec<&TopologyShard> = topology.shards.iter().filter(|shard| Some(&shard.id) != excluded).collect();
    let results = probe_primaries(pool, scope, shards.clone(), slots).await;
    let mut results: Vec<_> = shards.into_iter().zip(results).collect();
    results.retain(|(shard, result)| {
        topology.table.count_of(&shard.id) > 0 || !result.as_ref().is_ok_and(|probe| probe.has_left_cluster(topology))
    });
    results
}
