//! Finds open slots that slotkeeper has not opened itself. An interrupted `redis-cli --cluster reshard`, for example,
//! leaves one behind.

use std::collections::BTreeMap;

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{Drift, Finding, NodeId, Slot, SlotSet};

use super::index::SurveyIndex;
use super::unrepairable::list_unrepairable_slots;
use super::{ExpectedChanges, node_drift, remedies};

/// Finds unexpected migrating and importing flags on primaries.
pub(super) fn on_primaries(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    let mut found: BTreeMap<(&NodeId, &Flag), SlotSet> = BTreeMap::new();
    for (node, reading) in index.primaries().filter(|(node, _)| !expected_changes.collected.contains(node)) {
        for open in reading.open_slots().filter(|open| !expected_changes.busy.contains_key(&open.slot)) {
            found.entry((node, &open.flag)).or_default().insert(open.slot);
        }
    }
    if found.is_empty() {
        return Vec::new();
    }
    let unrepairable = list_unrepairable_slots(index);
    let to_drift = |((node, flag), slots): ((&NodeId, &Flag), SlotSet)| {
        let finding = match flag {
            Flag::Migrating(to) => {
                Finding::Migrating { slots: slots.ranges(), node: index.name(node), to: index.name(to) }
            }
            Flag::Importing(from) => {
                Finding::Importing { slots: slots.ranges(), node: index.name(node), from: index.name(from) }
            }
        };
        let remedy = remedies::choose_for_slots(index, &unrepairable, &slots);
        Drift { slots, remedy, ..node_drift(index, node, finding) }
    };
    found.into_iter().map(to_drift).collect()
}

/// Finds slots that a replica still marks as migrating or importing although its primary does not. Valkey 8 clears the
/// mark only on replicas that are online. If a replica with a stale mark is promoted, requests for new keys are
/// redirected in a loop.
pub(super) fn on_replicas(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    let mut found = Vec::new();
    for (node, reading) in index.readings.iter().copied() {
        let Some(primary) = reading.followed_primary() else { continue };
        let Some(upstream) = index.reading(primary).filter(|primary| primary.has_primary_role()) else {
            continue;
        };
        let is_stale = |slot: &Slot| upstream.flag(*slot).is_none() && !expected_changes.busy.contains_key(slot);
        let slots: SlotSet = reading.open_slots().map(|open| open.slot).filter(is_stale).collect();
        if slots.is_empty() {
            continue;
        }
        let finding =
            Finding::OpenAtReplica { slots: slots.ranges(), replica: index.name(node), primary: index.name(primary) };
        found.push(Drift { slots, ..node_drift(index, node, finding) });
    }
    found
}
