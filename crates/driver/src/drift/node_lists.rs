//! Compares the nodes that each server lists in `CLUSTER NODES` with those of the topology.
//!
//! A node is *unknown* if only the server lists it, and *missing* if only the topology does.

use std::collections::BTreeMap;

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Drift, Finding, NodeId, Remedy, Until};

use super::departed::{find_new_identity, has_departed};
use super::index::SurveyIndex;
use super::node_repairs::is_ghost;
use super::{ExpectedChanges, new_drift, node_drift, remedies};
use crate::reading::Reading;

/// Returns one item for each unknown node, and then one for each missing node.
pub(super) fn find(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    // For each unknown node: the first entry that was found for it, and the nodes that list it.
    let mut unknown: BTreeMap<&NodeId, (&NodeEntry, Vec<&NodeId>)> = BTreeMap::new();
    // For each missing node: the nodes that do not list it.
    let mut missing: BTreeMap<&NodeId, Vec<&NodeId>> = BTreeMap::new();
    for (observer, reading) in index.readings.iter().copied() {
        let (unknown_entries, missing_nodes) = compare_with_topology(index, reading);
        for entry in unknown_entries {
            let (_, peers) = unknown.entry(&entry.id).or_insert((entry, Vec::new()));
            peers.push(observer);
        }
        for node in missing_nodes {
            if should_know(index, observer, node) {
                missing.entry(node).or_default().push(observer);
            }
        }
    }
    let mut found = Vec::new();
    for (entry, peers) in unknown.into_values() {
        found.push(describe_unknown(index, expected_changes, entry, &peers));
    }
    for (node, peers) in missing {
        let finding = Finding::UnknownToPeers { node: index.name(node), peers: index.names(&peers) };
        found.push(node_drift(index, node, finding));
    }
    found
}

/// Returns the entries of `reading` that are not in the topology, and the recorded nodes that it has no entry for.
fn compare_with_topology<'a>(index: &SurveyIndex<'a>, reading: &'a Reading) -> (Vec<&'a NodeEntry>, Vec<&'a NodeId>) {
    let mut unknown = Vec::new();
    let mut missing = Vec::new();
    // Both lists are sorted by ID, so one pass is enough.
    let mut entries = reading.entries().peekable();
    for id in index.recorded.keys().copied() {
        while let Some(entry) = entries.next_if(|entry| entry.id < *id) {
            unknown.push(entry);
        }
        if entries.next_if(|entry| entry.id == *id).is_none() {
            missing.push(id);
        }
    }
    unknown.extend(entries);
    (unknown, missing)
}

/// Whether it is drift that `observer` does not list the recorded `node`.
fn should_know(index: &SurveyIndex<'_>, observer: &NodeId, node: &NodeId) -> bool {
    // A restored node that has met no other node yet is reported once, as a stale address.
    let has_yet_to_meet = index.is_alone(node) || index.is_alone(observer);
    !has_yet_to_meet && !index.is_lost(node) && !has_departed(index, node)
}

/// Returns the drift for an unknown node, which `peers` list as in `entry`.
fn describe_unknown(
    index: &SurveyIndex<'_>,
    expected_changes: &ExpectedChanges,
    entry: &NodeEntry,
    peers: &[&NodeId],
) -> Drift {
    let node = &entry.id;
    let address = match &entry.invalid_host {
        Some(text) => Some(format!("the invalid address {text:?}")),
        None => entry.host.as_ref().map(|host| format!("{host}:{}", entry.port)),
    };
    let peers = index.names(peers);
    let finding = if entry.is_in_handshake() {
        Finding::Handshake { address, peers }
    } else {
        let was_removed = expected_changes.removed.contains(node);
        let is_dead_owner = index.claims.has(node) && !index.is_running_unknown_node(node);
        Finding::UnknownNode { id: node.clone(), address, peers, was_removed, is_dead_owner }
    };
    let remedy = if is_ghost(index, node) {
        Remedy::Forget
    } else if entry.invalid_host.is_some() {
        Remedy::UseReachableAddress
    } else if has_replaced_recorded_node(index, node) {
        Remedy::Repair
    } else if takes_part_in_cluster(index, entry) {
        remedies::import(index)
    } else {
        Remedy::Wait(Until::Gossip)
    };
    Drift { node: Some(node.clone()), remedy, ..new_drift(finding) }
}

/// Whether `node` is the new ID of a server that has returned at the address of a recorded node.
fn has_replaced_recorded_node(index: &SurveyIndex<'_>, node: &NodeId) -> bool {
    index.recorded.keys().any(|recorded| find_new_identity(index, recorded) == Some(node))
}

fn takes_part_in_cluster(index: &SurveyIndex<'_>, entry: &NodeEntry) -> bool {
    let node = &entry.id;
    let is_connected = !entry.is_in_handshake() && !index.connected_peers(node).is_empty();
    index.claims.has(node) || is_connected || index.readings.iter().any(|(_, reading)| reading.depends_on(node))
}
