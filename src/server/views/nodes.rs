//! The views of nodes and shards.
//!
//! Two kinds of health appear. The health of a cache node comes from probes, and is part of the replicated state. The
//! status of a Redis node comes from the leader's polls and is not replicated, so the caller passes it in.

use slotkeeper_core::domain::{Address, Exposure, Node, NodeId, NodeStatus, ShardId};
use slotkeeper_core::wire::{NodeHealthView, NodeRole, NodeView, Revision, ShardStatusView, ShardView};

use crate::controller::{Cluster, ClusterStatus, Versioned};

/// Builds the API view of a node. Returns `None` if the node does not exist.
pub fn node(cluster: &Cluster, id: &NodeId) -> Option<NodeView> {
    let Versioned { revision, value } = &**cluster.nodes.get(id)?;
    let Node { id, host, port, zone, state, announced } = value.clone();
    let shard = &cluster.shard_of(&id).expect("every node belongs to a shard").value;
    let role = if shard.primary == id { NodeRole::Primary } else { NodeRole::Replica };
    let recorded = cluster.health.get(&id);
    let health = cluster.policy.health.is_enabled().then(|| NodeHealthView {
        status: cluster.health_status(&id),
        since: recorded.map(|health| health.since.into()),
        error: recorded.and_then(|health| health.error.clone()),
        outages: recorded.map_or(0, |health| health.outages),
        values: if role == NodeRole::Replica { cluster.fill_state(&id) } else { None },
    });
    Some(NodeView {
        unjoined: !cluster.has_joined(&id),
        maintenance: cluster.is_reserved(&id),
        id,
        address: Address { host, port },
        announced,
        zone,
        state,
        shard: shard.id.clone(),
        role,
        revision: Revision(*revision),
        health,
        status: None,
    })
}

/// Like [`node`], with what the leader's polls have found.
pub fn node_with_status(cluster: &Cluster, id: &NodeId, status: Option<&ClusterStatus>) -> Option<NodeView> {
    let mut view = node(cluster, id)?;
    if let Some(status) = status
        && cluster.has_joined(id)
    {
        view.status = Some(status.node(id).into());
    }
    Some(view)
}

/// Builds the API view of a shard. Returns `None` if the shard does not exist.
fn shard(cluster: &Cluster, id: &ShardId) -> Option<ShardView> {
    let Versioned { revision, value } = &**cluster.shards.get(id)?;
    Some(ShardView::new(value, *revision, &cluster.table))
}

/// Like `shard`, with what the leader's polls have found. It adds the shard's exposure, which says whether the failure
/// of one node or one zone would take down all copies of its keys.
pub fn shard_with_status(cluster: &Cluster, id: &ShardId, status: Option<&ClusterStatus>) -> Option<ShardView> {
    let view = shard(cluster, id)?;
    let nodes = cluster.shards.get(id)?.value.nodes().filter_map(|id| Some(&cluster.nodes.get(id)?.value));
    let nodes: Vec<&Node> = nodes.filter(|node| cluster.may_hold_data(&node.id)).collect();
    let holds_data = view.slots > 0 && cluster.driver.capabilities().moves_data;
    let exposure = if holds_data { Exposure::of(nodes.iter().map(|node| node.zone.as_ref())) } else { None };
    let status = match status {
        Some(status) if cluster.has_joined(&view.primary) => {
            let replicas = nodes.iter().filter(|node| node.id != view.primary);
            let replicas: Vec<NodeStatus> = replicas.map(|node| status.node(&node.id)).collect();
            Some(ShardStatusView::new(&status.node(&view.primary), &replicas))
        }
        _ => None,
    };
    Some(ShardView { exposure, status, ..view })
}
