//! Converts the replies of nodes to the facts that the planner's checks read.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{NodeFacts, NodeId, NodeState};
use slotkeeper_driver::nodes::{NodeSurvey, missed_s};

use crate::controller::Cluster;

/// Converts the replies of nodes to facts. `runs` tells whether a node that is marked as lost is in fact running.
pub(super) fn collect_node_facts<'a>(
    cluster: &Cluster,
    replies: impl IntoIterator<Item = (&'a NodeId, &'a NodeSurvey)>,
    runs: impl Fn(&NodeId) -> bool,
) -> BTreeMap<NodeId, NodeFacts> {
    replies.into_iter().map(|(id, node)| (id.clone(), node_facts(cluster, id, node, &runs))).collect()
}

/// Adds to the reply of node `id` what only the controller's records show. A node that has not replied gets only the
/// reason.
fn node_facts(cluster: &Cluster, id: &NodeId, node: &NodeSurvey, runs: impl Fn(&NodeId) -> bool) -> NodeFacts {
    let lost = cluster.nodes.get(id).is_some_and(|node| node.value.state == NodeState::Lost);
    // `alive` is set only for a node that is wrongly marked as lost, which a check then refuses.
    let alive = lost && runs(id);
    let address = node.address.to_string();
    let reading = match &node.report {
        Ok(reading) => reading,
        Err(reason) => {
            return NodeFacts { address, diagnosis: Some(reason.diagnosis()), lost, alive, ..NodeFacts::default() };
        }
    };
    let facts = &reading.facts;
    // For a replica, `missed_s` says for how many seconds it may have missed the writes of its recorded primary.
    let replicated_shard = cluster.shard_of(id).map(|shard| &shard.value).filter(|shard| shard.primary != *id);
    NodeFacts {
        address,
        lost,
        alive,
        missed_s: replicated_shard.and_then(|shard| missed_s(reading, &shard.primary, facts.replica()?.link_lost_ms)),
        ..facts.clone()
    }
}
