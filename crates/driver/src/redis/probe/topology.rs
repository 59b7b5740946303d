//! Looks up shards and nodes in the recorded topology.

use slotkeeper_core::domain::{Node, NodeId, ShardId, Topology, TopologyShard};

use crate::DriverError;

/// Returns the shard with this id, or fails the action if the topology has none.
pub(crate) fn shard<'a>(topology: &'a Topology, id: &ShardId) -> Result<&'a TopologyShard, DriverError> {
    let found = topology.shards.iter().find(|shard| shard.id == *id);
    found.ok_or_else(|| DriverError::Failed(format!("the cluster has no shard {id}").into()))
}

/// Returns the node's address, or its id if it is not in the topology.
pub(crate) fn find_address(topology: &Topology, id: &NodeId) -> String {
    topology.nodes().find(|node| node.id == *id).map_or_else(|| id.to_string(), ToString::to_string)
}

/// Returns the primary and the replicas of a shard.
pub fn members(shard: &TopologyShard) -> impl Iterator<Item = &Node> {
    std::iter::once(&shard.primary).chain(&shard.replicas)
}

/// Returns the ids of a shard's nodes.
#[must_use]
pub fn member_ids(shard: &TopologyShard) -> Vec<NodeId> {
    members(shard).map(|node| node.id.clone()).collect()
}
