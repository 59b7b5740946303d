//! Determines which nodes of the topology still belong to the cluster.
//!
//! A reply does not prove that the server belongs to the cluster: it may have been reset with `CLUSTER RESET`, or have
//! joined another cluster. The code that compares the servers with the topology, and joins and removals, therefore
//! trust only the nodes that [`members`] returns.

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Node, NodeId, NodeState, SLOT_COUNT, SlotSet, Topology, TopologyShard};

use crate::nodes::Survey;
use crate::reading::Reading;

/// Returns the nodes that still belong to the cluster, ordered by ID. Such a node reports its recorded ID, and meets
/// one of these conditions:
///
/// - It knows a majority of the shards, such as two of the three primaries.
/// - It knows a node that does. This covers a node that has forgotten a dead shard that other nodes still list.
/// - It is a primary that was restored from a backup, and has not met the others yet.
///
/// The ID alone is not enough, because a node keeps it when it joins another cluster. Sending that node `CLUSTER MEET`
/// would merge the two clusters.
pub(crate) fn members<'a>(topology: &Topology, survey: &'a Survey) -> Vec<(&'a NodeId, &'a Reading)> {
    let shards: Vec<Vec<&NodeId>> =
        quorum_shards(topology).into_iter().map(|shard| representatives(shard, survey)).collect();
    let mut members: Vec<(&NodeId, &Reading)> =
        survey.reports().filter(|(id, report)| has_expected_id(id, report)).collect();
    let confirmed: Vec<&NodeId> =
        members.iter().filter(|(_, report)| knows_majority(report, &shards)).map(|(id, _)| *id).collect();
    // A confirmed node passes this test too, because it lists itself.
    members.retain(|(id, report)| {
        confirmed.iter().any(|id| report.knows(id)) || is_restored(topology, survey, id, report)
    });
    members
}

/// Whether `report` lists a node of most of the `shards`, each of which is given by its [`representatives`].
fn knows_majority(report: &Reading, shards: &[Vec<&NodeId>]) -> bool {
    let majority = shards.len() / 2 + 1;
    let known = shards.iter().filter(|nodes| nodes.iter().any(|id| report.knows(id)));
    // Stop at the majority, because checking every shard for every node takes quadratic time.
    known.take(majority).count() == majority
}

/// Returns whether a repair can send `CLUSTER MEET` to a server that is not in the topology, without harm to another
/// cluster. An example is a node that has restarted without its `nodes.conf`, and thus has a new ID. There are two safe
/// cases:
///
/// - The server has no peers, and claims fewer than all slots. With all slots, it would be a complete cluster of its
///   own, unless this cluster has only one shard and the server can thus be its primary.
/// - The server has no slots and knows most slot owners of this cluster, so its peers are this cluster's nodes.
#[must_use]
pub fn can_return(topology: &Topology, reading: &Reading) -> bool {
    let claimed = reading.slot_count();
    if reading.has_no_peers() {
        return claimed < SLOT_COUNT || topology.shards.len() == 1;
    }
    let shards = quorum_shards(topology);
    claimed == 0 && 2 * shards.iter().filter(|shard| reading.knows(&shard.primary.id)).count() > shards.len()
}

/// Returns whether a recorded primary that knows too few peers still belongs to the cluster, as after a restore from a
/// backup. Meeting the others must not merge clusters or change an owner, so all of this must hold:
///
/// - It claims slots, and only slots that are recorded for its shard.
/// - It knows no node outside the topology.
/// - No node lists another owner for any of those slots.
fn is_restored(topology: &Topology, survey: &Survey, id: &NodeId, reading: &Reading) -> bool {
    let Some(shard) = topology.shards.iter().find(|shard| shard.primary.id == *id) else { return false };
    let claimed: SlotSet = reading.owned().collect();
    let others = survey.reports().flat_map(|(_, report)| report.entries()).filter(|entry| entry.id != *id);
    // The slots that any report attributes to another node.
    let mut taken = others.flat_map(NodeEntry::slots);
    !claimed.is_empty()
        && reading.entries().all(|entry| entry.is_in_handshake() || survey.nodes.contains_key(&entry.id))
        && claimed.iter().all(|slot| topology.table.owner(slot) == Some(&shard.id))
        && !taken.any(|slot| claimed.contains(slot))
}

/// Returns whether the report comes from the node with this ID.
pub(crate) fn has_expected_id(id: &NodeId, report: &Reading) -> bool {
    report.own_id() == Some(id)
}

/// Returns the shards whose primary is not marked as lost.
pub(crate) fn live_shards(topology: &Topology) -> impl Iterator<Item = &TopologyShard> {
    topology.shards.iter().filter(|shard| shard.primary.state != NodeState::Lost)
}

/// Returns the shards of which a node must know a majority to count as part of this cluster. These are the shards that
/// own slots and are not lost. If there are none, falls back to the shards that are not lost, and then to all shards.
fn quorum_shards(topology: &Topology) -> Vec<&TopologyShard> {
    let with_slots = |shard: &&TopologyShard| topology.table.count_of(&shard.id) > 0;
    let owners = live_shards(topology).filter(with_slots).collect();
    let others = live_shards(topology).collect();
    let all: Vec<&TopologyShard> = topology.shards.iter().collect();
    [owners, others, all].into_iter().find(|shards| !shards.is_empty()).unwrap_or_default()
}

/// Returns the node IDs to look for in a peer's `CLUSTER NODES` output to decide whether the peer knows `shard`.
/// Normally this is just the primary. If the primary is unreachable, the replicas are included, because one may have
/// replaced it. If the primary was reset, only the replicas are returned.
fn representatives<'a>(shard: &'a TopologyShard, survey: &Survey) -> Vec<&'a NodeId> {
    let primary = &shard.primary.id;
    let report = survey.report(primary).filter(|report| has_expected_id(primary, report));
    // A primary without slots that knows only itself counts as reset. `CLUSTER RESET SOFT` keeps the node ID.
    if !shard.replicas.is_empty() && report.is_some_and(|report| !report.has_slots() && report.node_count() == 1) {
        return shard.replicas.iter().map(|node| &node.id).collect();
    }
    let others: &[Node] = if report.is_some() { &[] } else { &shard.replicas };
    std::iter::once(&shard.primary).chain(others).map(|node| &node.id).collect()
}
