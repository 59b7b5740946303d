//! Looks up, for one node or shard, what the topology records and what the servers have reported in a survey. All
//! checks for drift share this index.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_cluster_nodes::{LineRole, NodeEntry};
use slotkeeper_core::domain::{Address, NodeId, NodeState, ShardId, Topology, is_redis_id};

use super::claims::Claims;
use super::members::{has_expected_id, members};
use crate::nodes::Survey;
use crate::reading::Reading;

/// One survey, and the topology with which it is compared.
pub(super) struct SurveyIndex<'a> {
    pub topology: &'a Topology,
    /// The reply of whichever server is at each node's address. That server may be another node.
    pub survey: &'a Survey,
    /// The nodes of the topology.
    pub recorded: BTreeMap<&'a NodeId, RecordedNode<'a>>,
    /// The replies of the nodes that have their recorded ID and still belong to the cluster. Sorted by ID.
    pub readings: Vec<(&'a NodeId, &'a Reading)>,
    /// The subset of `readings` from nodes that report the primary role.
    primaries: Vec<(&'a NodeId, &'a Reading)>,
    /// Which nodes own each slot according to the servers.
    pub claims: Claims<'a>,
    /// The nodes of `readings` that own slots but know no peer.
    alone: BTreeSet<&'a NodeId>,
}

/// What the topology says about a node.
pub(super) struct RecordedNode<'a> {
    shard: &'a ShardId,
    pub address: Address,
    is_lost: bool,
}

impl<'a> SurveyIndex<'a> {
    pub fn new(topology: &'a Topology, survey: &'a Survey) -> Self {
        let mut recorded = BTreeMap::new();
        for shard in &topology.shards {
            for node in shard.nodes() {
                let is_lost = node.state == NodeState::Lost;
                recorded.insert(&node.id, RecordedNode { shard: &shard.id, address: Address::from(node), is_lost });
            }
        }

        let mut readings = members(topology, survey);
        // This must precede the fallback below, which would also admit servers that own the slots of another cluster.
        let alone = readings.iter().filter(|(_, reading)| reading.owns_slots_alone()).map(|(id, _)| *id).collect();
        if readings.is_empty() {
            // No node knows most of the recorded shards, so the topology is outdated. Go by the IDs alone.
            readings = survey.reports().filter(|(id, report)| has_expected_id(id, report)).collect();
        }
        readings.retain(|(id, _)| recorded.contains_key(*id));

        let primaries: Vec<(&NodeId, &Reading)> =
            readings.iter().copied().filter(|(_, reading)| reading.has_primary_role()).collect();
        let claims = Claims::from_readings(&readings, &primaries);
        Self { topology, survey, recorded, readings, primaries, claims, alone }
    }

    // What the topology records.

    pub fn is_recorded(&self, node: &NodeId) -> bool {
        self.recorded.contains_key(node)
    }

    /// Returns the recorded shard of a node, or `None` if the node is not in the topology.
    pub fn shard_of(&self, node: &NodeId) -> Option<&'a ShardId> {
        self.recorded.get(node).map(|node| node.shard)
    }

    /// Whether a node is the recorded primary of a shard with slots.
    pub fn is_recorded_owner(&self, node: &NodeId) -> bool {
        let shard = self.topology.shards.iter().find(|shard| shard.primary.id == *node);
        shard.is_some_and(|shard| self.topology.table.count_of(&shard.id) > 0)
    }

    /// Whether an operator has declared that the node will not return.
    pub fn is_lost(&self, node: &NodeId) -> bool {
        self.recorded.get(node).is_some_and(|node| node.is_lost)
    }

    /// Whether every node of a shard is lost.
    pub fn is_shard_lost(&self, shard: &ShardId) -> bool {
        self.recorded.values().filter(|node| node.shard == shard).all(|node| node.is_lost)
    }

    /// Returns a node's address, or its ID if it is not in the topology.
    pub fn name(&self, node: &NodeId) -> String {
        self.recorded.get(node).map_or_else(|| node.to_string(), |recorded| recorded.address.to_string())
    }

    pub fn names(&self, nodes: &[&NodeId]) -> Vec<String> {
        nodes.iter().map(|node| self.name(node)).collect()
    }

    /// Names a shard by the address of its primary if its ID is a Redis node ID, and by that ID if a user chose it.
    pub fn name_shard(&self, id: &ShardId) -> String {
        match self.topology.shards.iter().find(|shard| shard.id == *id) {
            Some(shard) if is_redis_id(id.as_str()) => shard.primary.to_string(),
            _ => id.to_string(),
        }
    }

    // What the servers report.

    /// Returns the reading of a node, or `None` if it is down or has left the cluster.
    pub fn reading(&self, node: &NodeId) -> Option<&'a Reading> {
        let position = self.readings.binary_search_by(|(id, _)| (*id).cmp(node)).ok()?;
        let (_, reading) = self.readings[position];
        Some(reading)
    }

    /// Whether a node has replied with its recorded ID, and still belongs to the cluster.
    pub fn is_member(&self, node: &NodeId) -> bool {
        self.reading(node).is_some()
    }

    /// Returns the role that a node reports for itself.
    pub fn role(&self, node: &NodeId) -> Option<&'a LineRole> {
        self.reading(node)?.own_entry().map(|me| &me.role)
    }

    pub fn primaries(&self) -> impl Iterator<Item = (&'a NodeId, &'a Reading)> {
        self.primaries.iter().copied()
    }

    /// Whether a node owns slots but has yet to meet the others, as after a restore from a backup. Such a node and the
    /// others know nothing of each other's IDs and slots, so callers do not report each of those gaps separately.
    pub fn is_alone(&self, node: &NodeId) -> bool {
        self.alone.contains(node)
    }

    pub fn has_reachable_primary(&self) -> bool {
        !self.primaries.is_empty()
    }

    /// Whether the server at a node's address reports `cluster_state:fail`.
    pub fn reports_cluster_down(&self, node: &NodeId) -> bool {
        self.survey.report(node).is_some_and(|report| report.facts.serves == Some(false))
    }

    /// Returns the primaries that have a healthy cluster bus link to `node`, or else the replicas that have one.
    pub fn connected_peers(&self, node: &NodeId) -> Vec<&'a NodeId> {
        let primaries = list_connected(&self.primaries, node);
        if primaries.is_empty() { list_connected(&self.readings, node) } else { primaries }
    }

    /// Whether a node still owns slots, and neither the controller nor any peer can reach it.
    pub fn is_unreachable_owner(&self, node: &NodeId) -> bool {
        !self.is_member(node) && self.connected_peers(node).is_empty() && self.claims.has(node)
    }

    /// Whether a node is outside the topology, and some primary does not mark it as failed.
    pub fn is_running_unknown_node(&self, node: &NodeId) -> bool {
        !self.is_recorded(node) && self.primaries().any(|(_, reading)| reading.sees_as_running(node))
    }

    /// Whether no node of a shard runs as a primary, and one of them replicates a node outside the shard.
    pub fn replicates_other_shard(&self, id: &ShardId) -> bool {
        let Some(shard) = self.topology.shards.iter().find(|shard| shard.id == *id) else { return false };
        let roles = || shard.nodes().filter_map(|node| self.role(&node.id));
        let has_primary = roles().any(|role| *role == LineRole::Master);
        !has_primary
            && roles().any(|role| matches!(role, LineRole::ReplicaOf(followed) if self.shard_of(followed) != Some(id)))
    }
}

/// Returns the nodes of `readings` that have a healthy link to `node`.
fn list_connected<'a>(readings: &[(&'a NodeId, &Reading)], node: &NodeId) -> Vec<&'a NodeId> {
    let mut connected = Vec::new();
    for (peer, reading) in readings.iter().copied() {
        if peer != node && reading.entry(node).is_some_and(NodeEntry::is_reachable) {
            connected.push(peer);
        }
    }
    connected
}
