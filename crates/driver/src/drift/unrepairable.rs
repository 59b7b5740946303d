//! Finds the slots that a repair plan must skip. A repair collects keys only from the shards' primaries, so it would
//! lose the keys that are on any other node.

use std::collections::BTreeMap;

use slotkeeper_cluster_nodes::{Flag, LineRole};
use slotkeeper_core::domain::{NodeId, ShardId, Slot, SlotSet};

use super::index::SurveyIndex;

/// Returns the slots whose keys a repair would miss.
pub(super) fn list_unrepairable_slots(index: &SurveyIndex<'_>) -> SlotSet {
    let mut slots = SlotSet::new();
    add_claimed_by_unknown_nodes(index, &mut slots);
    add_claimed_by_replicas(index, &mut slots);
    add_open_with_unknown_nodes(index, &mut slots);
    slots
}

/// Adds the slots that a node outside the topology claims, even if that node is down.
fn add_claimed_by_unknown_nodes(index: &SurveyIndex<'_>, slots: &mut SlotSet) {
    for (run, claimants) in index.claims.runs() {
        if claimants.iter().any(|node| !index.is_recorded(node)) {
            slots.insert_range(run);
        }
    }
}

/// Adds the slots that a recorded replica claims although they are not assigned to its shard.
fn add_claimed_by_replicas(index: &SurveyIndex<'_>, slots: &mut SlotSet) {
    let mut replicas: BTreeMap<&NodeId, &ShardId> = BTreeMap::new();
    for shard in &index.topology.shards {
        // After a failover, the repair does read keys from the promoted replica.
        if index.role(&shard.primary.id) == Some(&LineRole::Master) {
            replicas.extend(shard.replicas.iter().map(|node| (&node.id, &shard.id)));
        }
    }
    for (run, claimants) in index.claims.runs() {
        for shard in claimants.iter().filter_map(|node| replicas.get(node).copied()) {
            let is_foreign = |slot: &Slot| index.topology.table.owner(*slot) != Some(shard);
            for slot in run.slots().filter(is_foreign) {
                slots.insert(slot);
            }
        }
    }
}

/// Adds the slots that are migrating to, or importing from, a running node outside the topology.
fn add_open_with_unknown_nodes(index: &SurveyIndex<'_>, slots: &mut SlotSet) {
    // Many open slots name the same node, and each lookup reads all primaries.
    let mut is_running_unknown: BTreeMap<&NodeId, bool> = BTreeMap::new();
    for open in index.primaries().flat_map(|(_, reading)| reading.open_slots()) {
        let (Flag::Migrating(other) | Flag::Importing(other)) = &open.flag;
        if *is_running_unknown.entry(other).or_insert_with(|| index.is_running_unknown_node(other)) {
            slots.insert(open.slot);
        }
    }
}
