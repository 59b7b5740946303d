//! Finds the standing risks of a cluster. The controller shows them in `slotkeeper check` and on the cluster page.
//!
//! The `Topology` is what the controller has recorded, and the `Facts` are what it has read from the nodes.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Check, Condition, Finding, NodeFacts, NodeId, Topology, TopologyShard};

use super::if_any;
use super::shard_risks::{RiskRules, ShardLayout, ShardRisk};
use crate::redis::full_shards::find_full_shards;
use crate::redis::preflight::{LAG_MAX_BYTES, list_slot_loss_nodes, unknown_facts};
use crate::{Facts, Roles};

/// Returns a warning for each risk of the shards that own slots. `reserved` has the nodes in maintenance.
#[must_use]
pub fn standing_warnings(topology: &Topology, facts: &Facts, reserved: &BTreeSet<NodeId>) -> Vec<Check> {
    let nodes = &facts.nodes;
    let shards: Vec<&TopologyShard> =
        topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) > 0).collect();

    let mut findings: Vec<Finding> = find_full_shards(topology, nodes, &BTreeSet::new()).into_values().collect();
    findings.extend(find_shard_risks(topology, &shards, nodes, reserved));
    // One zone or host has so many primaries that the others could not elect their replicas.
    findings.extend(Roles { topology, facts: Some(facts), reserved }.check_concentration());
    for shard in &shards {
        findings.extend(find_unknown_replica(shard, nodes));
    }
    let in_maintenance = topology.nodes().filter(|node| reserved.contains(&node.id));
    // `if_any` makes one finding of a list, and none if the list is empty.
    findings.extend(if_any(in_maintenance.map(ToString::to_string), Finding::InMaintenance));
    for replica in topology.shards.iter().flat_map(|shard| &shard.replicas) {
        findings.extend(facts.find_available(&replica.id).and_then(find_lag));
    }
    // Some server releases can drop a slot that returns to them. Without a plan, no slots are `returning`.
    findings.extend(if_any(list_slot_loss_nodes(facts), |nodes| Finding::SlotLossBug { nodes, returning: Vec::new() }));
    // Settings and `INFO` fields that could not be read.
    findings.extend(unknown_facts(nodes));
    Check::list(&findings)
}

/// Reports each [`ShardRisk`] that any of `shards` has.
fn find_shard_risks(
    topology: &Topology,
    shards: &[&TopologyShard],
    nodes: &BTreeMap<NodeId, NodeFacts>,
    reserved: &BTreeSet<NodeId>,
) -> Vec<Finding> {
    let mut layouts = Vec::new();
    for shard in shards {
        let mut layout = ShardLayout::of(shard);
        // A dead replica cannot take over, so it is no copy. One in maintenance still counts, because the maintenance
        // has its own warning.
        layout.copies.retain(|id| **id == shard.primary.id || reserved.contains(*id) || !is_down(nodes, id));
        layouts.push(layout);
    }
    let nodes_by_id = topology.nodes().map(|node| (&node.id, node)).collect();
    let rules = RiskRules::new(&nodes_by_id, nodes, &layouts);
    let mut findings = Vec::new();
    for risk in ShardRisk::ALL {
        let affected: Vec<_> = layouts.iter().filter(|shard| rules.reports(risk, shard)).collect();
        // `needs_ack` is false, because there is no plan that a reviewer could approve.
        findings.extend(rules.describe(risk, &affected, false));
    }
    findings
}

fn is_down(nodes: &BTreeMap<NodeId, NodeFacts>, id: &NodeId) -> bool {
    nodes.get(id).is_some_and(|node| node.outage().is_some())
}

/// Reports a primary that feeds more replicas than its shard has. Such a server may be a node that its peers have
/// forgotten and that slotkeeper cannot reach at the address that the primary sees. It may also be a backup tool.
fn find_unknown_replica(shard: &TopologyShard, nodes: &BTreeMap<NodeId, NodeFacts>) -> Option<Finding> {
    let replicas = shard.replicas.len();
    let primary = nodes.get(&shard.primary.id).filter(|node| node.downstream.len() > replicas)?;
    // `downstream` lists the replicas that are connected to the primary. Redis can turn the servers of an emptied shard
    // into replicas of this primary. They are known nodes, although they are recorded in another shard.
    let follows = |node: &NodeFacts| node.is_linked_replica() && node.replication_id == primary.replication_id;
    let is_from_other_shard = |id: &NodeId| shard.replicas.iter().all(|replica| replica.id != *id);
    let known_outsiders = nodes.iter().filter(|(id, node)| follows(node) && is_from_other_shard(id)).count();
    if primary.downstream.len() <= replicas + known_outsiders {
        return None;
    }
    Some(Finding::UnknownReplica { primary: primary.address.clone(), replicas, downstream: primary.downstream.clone() })
}

/// Reports a replica that is receiving a full copy, or is far behind its primary.
fn find_lag(replica: &NodeFacts) -> Option<Finding> {
    let node = replica.address.clone();
    if replica.diagnosis.as_ref().is_some_and(|diagnosis| diagnosis.condition == Condition::Synchronizing) {
        return Some(Finding::ReplicaSynchronizing(node));
    }
    let lag_bytes = replica.replica()?.lag_bytes.filter(|bytes| *bytes > LAG_MAX_BYTES)?;
    Some(Finding::ReplicaBehind { node, lag_bytes })
}
