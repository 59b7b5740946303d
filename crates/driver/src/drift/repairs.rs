//! Finds the nodes that a repair plan can fix.

use std::collections::BTreeSet;

use slotkeeper_cluster_nodes::{Health, Role};
use slotkeeper_core::domain::{NodeId, NodeRepair, NodeState, Topology, TopologyShard};

use super::index::SurveyIndex;
use crate::nodes::Survey;

/// Returns the node repairs needed to make the Redis cluster's membership and replication match the topology.
#[must_use]
pub fn node_repairs(topology: &Topology, survey: &Survey) -> BTreeSet<(NodeRepair, NodeId)> {
    let index = SurveyIndex::new(topology, survey);
    let mut repairs: BTreeSet<_> =
        super::misaddressed(topology, survey).into_keys().map(|id| (NodeRepair::Meet, id.clone())).collect();
    for shard in &topology.shards {
        let detached = shard.replicas.iter().filter(|node| can_reattach(&index, shard, &node.id));
        repairs.extend(detached.map(|node| (NodeRepair::Reattach, node.id.clone())));
    }
    let entries = index.views.iter().flat_map(|(_, view)| &view.nodes);
    let failed: BTreeSet<&NodeId> = entries.filter(|node| node.health >= Health::Failed).map(|node| &node.id).collect();
    repairs.extend(failed.into_iter().filter(|id| is_ghost(&index, id)).map(|id| (NodeRepair::Forget, id.clone())));
    repairs
}

/// Returns the nodes that a peer flags as `noaddr`, because a server with another ID has replied at their address.
#[must_use]
pub fn find_replaced_nodes(survey: &Survey) -> BTreeSet<NodeId> {
    let entries = survey.reports().flat_map(|(_, report)| &report.view.nodes);
    entries.filter(|node| node.health == Health::Addressless).map(|node| node.id.clone()).collect()
}

/// Whether it is safe to `CLUSTER FORGET` a node: it is not in the topology, is down, owns no slots, takes part in no
/// migration and has no running replica.
pub(super) fn is_ghost(index: &SurveyIndex<'_>, node: &NodeId) -> bool {
    let entries = || index.views.iter().filter_map(|(_, view)| view.node(node));
    index.shard_of(node).is_none()
        && entries().any(|entry| entry.health >= Health::Failed)
        && entries().all(|entry| entry.health != Health::Good && entry.ranges.is_empty())
        && !index.views.iter().any(|(_, view)| view.depends_on(node))
}

/// Whether a repair can safely make `node` a replica of `shard` again. The topology must list `node` as an active
/// replica of `shard`, while it is actually a primary without slots or a replica of another primary.
pub(super) fn can_reattach(index: &SurveyIndex<'_>, shard: &TopologyShard, node: &NodeId) -> bool {
    let primary = &shard.primary.id;
    let is_primary = |id: &NodeId| index.role(id) == Some(&Role::Master);
    let replica_count = |of: &NodeId| {
        index.views.iter().filter(|(id, _)| matches!(index.role(id), Some(Role::ReplicaOf(id)) if id == of)).count()
    };
    let is_detached = match index.role(node) {
        Some(Role::Master) => !index.claims.has(node),
        // Do not take away another primary's only replica unless this shard has none. Redis would undo that with its
        // automatic replica migration.
        Some(Role::ReplicaOf(other)) => {
            other != primary && is_primary(other) && (replica_count(primary) == 0 || replica_count(other) > 1)
        }
        _ => false,
    };
    is_detached
        && shard.replicas.iter().any(|replica| replica.id == *node && replica.state == NodeState::Active)
        && is_primary(primary)
        && index.failover(shard).is_none()
}
