//! Completes the promotions of a Redis cache. A promotion only changes the primary in the recorded topology, so the
//! servers still need their `REPLICAOF` commands.
//!
//! Suppose that primary A has died, and the topology now has B as the primary, with the replicas A (lost) and C. B and
//! C still replicate from A, so B rejects writes. The leader sends `REPLICAOF NO ONE` to B, and points C at B. It
//! checks for this before every round of probes, so that a new leader completes an interrupted promotion.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Address, Node, NodeId, NodeState, Shard, ShardId};
use slotkeeper_driver::health::ProbeError;
use tracing::info;

use super::HealthChecker;
use crate::controller::{Cluster, ControlError};
use crate::state::Edit;

impl HealthChecker {
    /// Sends `REPLICAOF` to the servers that still replicate from a former primary. Returns the errors to record in
    /// each node's health.
    pub(super) async fn redirect_replicas(&self) -> Result<BTreeMap<NodeId, ProbeError>, ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        let mut errors = BTreeMap::new();
        if !cluster.manages_replication() {
            return Ok(errors);
        }
        let rollout_edits = cluster.list_edits();
        let shards: Vec<&Shard> = cluster.shards.values().map(|shard| &shard.value).collect();
        let departed = list_departed_servers(&cluster);
        for shard in shards {
            // A former primary is a replica that is leaving, or a server that has left.
            let (mut former_primaries, remaining) = split_leaving_nodes(&cluster, shard, &rollout_edits);
            for (former_shard, node) in &departed {
                if **former_shard == shard.id {
                    former_primaries.push(node);
                }
            }
            if former_primaries.is_empty() {
                continue;
            }
            let primary = &cluster.nodes[&shard.primary].value;
            let is_being_added = !remaining.contains(&primary);
            let is_down = primary.state == NodeState::Lost || self.tracker.failures(primary) > 0;
            if is_being_added || is_down {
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
                match self.prober.redirect_replica(&cluster.policy.health, node, primary, &former_primaries).await {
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
