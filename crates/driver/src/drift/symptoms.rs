//! Reports two symptoms that other drift often causes: a running node that is marked as failed, and `CLUSTERDOWN`. Each
//! is reported only if the drift that has been `found` so far does not explain it.

use std::collections::BTreeMap;

use slotkeeper_cluster_nodes::FlagHealth;
use slotkeeper_core::domain::{Drift, Finding, FindingCode, NodeId, Remedy, Slot, SlotSet};

use super::addresses::describe_invalid_host;
use super::index::SurveyIndex;
use super::{is_node_absent, new_drift, node_drift};
use crate::reading::Reading;

/// Finds reachable nodes that a primary marks as failed, unless peers have a wrong or invalid address for them.
pub(super) fn marked_failed(index: &SurveyIndex<'_>, found: &[Drift]) -> Vec<Drift> {
    let mut failed: BTreeMap<&NodeId, Vec<&NodeId>> = BTreeMap::new();
    for (observer, reading) in index.primaries() {
        for entry in reading.entries().filter(|entry| entry.health == FlagHealth::Failed) {
            if index.is_member(&entry.id) && !index.is_lost(&entry.id) {
                failed.entry(&entry.id).or_default().push(observer);
            }
        }
    }
    let mut drifts = Vec::new();
    for (node, peers) in failed {
        let invalid_host = index.reading(node).and_then(Reading::own_entry).and_then(describe_invalid_host);
        if invalid_host.is_none() && !has_drift(found, FindingCode::StaleAddress, node) {
            drifts.push(node_drift(
                index,
                node,
                Finding::MarkedFailed { node: index.name(node), peers: index.names(&peers) },
            ));
        }
    }
    drifts
}

/// Reports the primaries that reply with `CLUSTERDOWN`, unless other drift in `found` explains that.
pub(super) fn cluster_down(index: &SurveyIndex<'_>, found: &[Drift]) -> Option<Drift> {
    let mut down: Vec<&NodeId> = Vec::new();
    for (node, _) in index.primaries() {
        // A primary that wrongly believes that a dead node owns a slot replies with `CLUSTERDOWN`. Skip such primaries:
        // they are already reported as `Disagreement`, and repairing that also ends the `CLUSTERDOWN`.
        if index.reports_cluster_down(node) && !has_drift(found, FindingCode::Disagreement, node) {
            down.push(node);
        }
    }
    if down.is_empty() || found.iter().any(|drift| explains_cluster_down(index, drift)) {
        return None;
    }
    let is_unassigned = |slot: &Slot| index.claims.of(*slot).is_empty() && index.topology.table.owner(*slot).is_none();
    let slots: SlotSet = Slot::all().filter(is_unassigned).collect();
    let drift = new_drift(Finding::ClusterDown { primaries: index.names(&down), unassigned: slots.ranges() });
    Some(if slots.is_empty() { drift } else { Drift { slots, remedy: Remedy::Cover, ..drift } })
}

/// Whether `drift` can be the cause of `CLUSTERDOWN`: a slot has no single reachable owner, or nodes have lost contact.
fn explains_cluster_down(index: &SurveyIndex<'_>, drift: &Drift) -> bool {
    let topology = index.topology;
    match drift.code() {
        FindingCode::ForeignClaim => {
            let mut claimants = drift.slots.iter().flat_map(|slot| index.claims.of(slot));
            claimants.any(|node| !index.is_member(node) && index.connected_peers(node).is_empty())
        }
        FindingCode::Uncovered | FindingCode::TwoOwners | FindingCode::StaleAddress => true,
        code => {
            is_node_absent(code) && topology.shards.iter().any(|shard| drift.node.as_ref() == Some(&shard.primary.id))
        }
    }
}

fn has_drift(found: &[Drift], code: FindingCode, node: &NodeId) -> bool {
    found.iter().any(|drift| drift.code() == code && drift.node.as_ref() == Some(node))
}
