//! Classifies a server that replies at the address of a recorded node, but from outside the cluster.

use slotkeeper_core::domain::{NodeId, NodeState, ShardState};

use super::index::SurveyIndex;
use super::members::{can_return, has_expected_id};

/// Whether the server at a node's address replies, but has left the cluster. It either still has the node's ID, or
/// knows no other node, as after `CLUSTER RESET HARD`. Another ID with peers may only mean that addresses have changed.
pub(super) fn has_departed(index: &SurveyIndex<'_>, node: &NodeId) -> bool {
    let Some(report) = index.survey.report(node) else { return false };
    !index.is_member(node) && (has_expected_id(node, report) || report.node_count() == 1)
}

/// Returns the needed nodes that have kept their ID but have no peers and no slots, as after `CLUSTER RESET SOFT`.
pub(super) fn list_isolated<'a>(index: &SurveyIndex<'a>) -> impl Iterator<Item = &'a NodeId> {
    let nodes = index.topology.nodes().map(|node| &node.id);
    nodes.filter(move |node| is_isolated(index, node) && is_needed(index, node))
}

fn is_isolated(index: &SurveyIndex<'_>, node: &NodeId) -> bool {
    let Some(report) = index.survey.report(node) else { return false };
    has_expected_id(node, report) && !index.is_member(node) && report.has_no_peers() && !report.owns_slots_alone()
}

/// Returns the new ID of the server at the address of `node`, if a repair can let it take that node's place. A
/// server gets a new ID when it loses its `nodes.conf`.
pub(super) fn find_new_identity<'a>(index: &SurveyIndex<'a>, node: &NodeId) -> Option<&'a NodeId> {
    let reading = index.survey.report(node)?;
    let id = reading.own_id()?;
    // A recorded ID is no new identity. `can_return` rules out a server that belongs to another cluster.
    if index.is_recorded(id) || !can_return(index.topology, reading) {
        return None;
    }
    // If a peer still reaches the old ID, that node is running somewhere else.
    let is_gone = index.connected_peers(node).is_empty();
    if is_gone && is_needed(index, node) { Some(id) } else { None }
}

/// Whether the cluster still depends on a node: it is active, or its drain has yet to hand over its work.
pub(super) fn is_needed(index: &SurveyIndex<'_>, id: &NodeId) -> bool {
    for shard in &index.topology.shards {
        let Some(node) = shard.nodes().find(|node| node.id == *id) else { continue };
        return match node.state {
            NodeState::Active => true,
            // A draining primary serves its slots until it has none. If its whole shard is draining, the replicas
            // protect their keys for as long.
            NodeState::Draining => {
                let serves = shard.primary.state == NodeState::Draining && index.topology.table.count_of(&shard.id) > 0;
                serves && (shard.primary.id == *id || shard.state == ShardState::Draining)
            }
            NodeState::Lost => false,
        };
    }
    false
}
