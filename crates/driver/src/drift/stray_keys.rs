//! Finds *stray keys*: keys that a server stores although no client is sent there for them. They remain, for example,
//! if someone closes a slot in the middle of a move.
//!
//! The search has three steps:
//!
//! 1. [`list_foreign_slots`] derives each node's *foreign* slots, in which any key would be a stray key. It compares
//!    the recorded topology with a *survey*, which has the reply of each node.
//! 2. `redis::nodes` counts the keys in those slots, and adds the counts to the survey.
//! 3. [`find`] reports the nodes that have such keys as drift.
//!
//! Clients may have deleted or changed such a key at its owner, so only an operator can decide whether it is wanted.
//!
//! A node *claims* a slot if it lists itself as the owner, or, if it did not reply, if most primaries list it so. A
//! node is *lost* if an operator has declared that it will not return.

use std::collections::BTreeMap;

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{Drift, Finding, NodeId, Remedy, Slot, SlotSet, Topology};

use super::index::SurveyIndex;
use super::{new_drift, remedies};
use crate::nodes::Survey;
use crate::reading::Reading;

/// A repair covers at most this many unassigned slots one by one, with their keys. It assigns more as whole ranges.
pub const COVERED_MAX: usize = 1_024;

/// Returns the slots in which a key would be a stray key, for each running primary and its linked replicas.
pub(crate) fn list_foreign_slots(topology: &Topology, survey: &Survey) -> BTreeMap<NodeId, SlotSet> {
    let index = SurveyIndex::new(topology, survey);
    let open: SlotSet = index.primaries().flat_map(|(_, reading)| reading.open_slots()).map(|open| open.slot).collect();
    let bulk_assigned = list_bulk_assigned_slots(&index);
    let mut slots = BTreeMap::new();
    // An isolated node has lost its peers and slots in a soft reset, and runs as a primary too.
    for node in index.primaries().map(|(node, _)| node).chain(index.list_isolated()) {
        slots.insert(node.clone(), list_foreign_to_primary(&index, node, &open, &bulk_assigned));
    }
    for shard in &topology.shards {
        let Some(mut foreign) = slots.get(&shard.primary.id).cloned() else { continue };
        // A replica can still have the keys that its primary deleted when another node took their slot.
        for slot in topology.table.ranges_of(&shard.id).iter().flat_map(|range| range.slots()) {
            let claimants = index.claims.of(slot);
            if !claimants.is_empty() && !claimants.contains(&&shard.primary.id) {
                foreign.insert(slot);
            }
        }
        for replica in &shard.replicas {
            let Some(reading) = index.reading(&replica.id) else { continue };
            if reading.follows(&shard.primary.id) && reading.facts.is_linked_replica() {
                slots.insert(replica.id.clone(), foreign.clone());
            }
        }
    }
    // An empty server needs no count.
    slots.retain(|node, _| survey.report(node).is_some_and(|report| report.facts.may_hold_keys()));
    slots
}

/// Returns the slots that a repair would assign as whole ranges if no node serves them: those of lost shards, and the
/// unassigned ones if there are many or a shard is lost. Unlike the repair of a single slot, such an assignment leaves
/// the keys on other nodes where they are.
fn list_bulk_assigned_slots(index: &SurveyIndex<'_>) -> SlotSet {
    let table = &index.topology.table;
    let mut slots = SlotSet::new();
    let mut has_lost_shard = false;
    for shard in index.topology.shards.iter().filter(|shard| index.is_lost(&shard.primary.id)) {
        has_lost_shard = true;
        for range in table.ranges_of(&shard.id) {
            slots.insert_range(range);
        }
    }
    if has_lost_shard || table.unassigned_count() > COVERED_MAX {
        for slot in Slot::all().filter(|slot| table.owner(*slot).is_none()) {
            slots.insert(slot);
        }
    }
    slots
}

/// Returns the foreign slots of a node that runs as a primary. `open` has the slots that any primary has marked as
/// `MIGRATING` or `IMPORTING`.
fn list_foreign_to_primary(index: &SurveyIndex<'_>, node: &NodeId, open: &SlotSet, bulk_assigned: &SlotSet) -> SlotSet {
    let topology = index.topology;
    let is_recorded_primary = topology.shards.iter().any(|shard| shard.primary.id == *node);
    let mut foreign = SlotSet::new();
    // The slots of each range have the same claimants and the same recorded owner. Unless one of them is open, the
    // first slot therefore decides for all.
    for (_, range) in index.claims.runs().flat_map(|(run, _)| topology.table.runs_in(run)) {
        if !open.is_empty() && range.slots().any(|slot| open.contains(slot)) {
            for slot in range.slots() {
                if is_foreign(index, node, is_recorded_primary, slot, bulk_assigned) {
                    foreign.insert(slot);
                }
            }
        } else if is_foreign(index, node, is_recorded_primary, range.first(), bulk_assigned) {
            foreign.insert_range(range);
        }
    }
    foreign
}

/// Returns whether a key that `node` has in `slot` would be a stray key. It is not if clients can read it there, or if
/// the ordinary repair of the slot would bring it to its owner. Such a repair reads only from recorded primaries.
fn is_foreign(
    index: &SurveyIndex<'_>,
    node: &NodeId,
    is_recorded_primary: bool,
    slot: Slot,
    bulk_assigned: &SlotSet,
) -> bool {
    // The slot is recorded for this node, so a repair would return it here even if another node claims it now.
    if is_recorded_primary && index.topology.table.owner(slot) == index.shard_of(node) {
        return false;
    }
    let claimants = index.claims.of(slot);
    if claimants.contains(&node) {
        // Of several nodes that claim a slot, the one with the highest config epoch wins.
        return claimants.iter().any(|other| read_epoch(index, other) > read_epoch(index, node));
    }
    if !is_recorded_primary {
        return true;
    }
    if claimants.is_empty() {
        // No node serves the slot. Its repair collects the keys from all primaries, unless it is assigned in bulk.
        return bulk_assigned.contains(slot);
    }
    // Another node serves the slot. Keys here are legitimate only as the moved part of an unfinished move.
    !claimants.iter().all(|owner| is_receiver(index, owner, node, slot))
}

fn read_epoch(index: &SurveyIndex<'_>, node: &NodeId) -> Option<u64> {
    Some(index.reading(node)?.own_entry()?.config_epoch)
}

/// Returns whether the keys that `node` has in `slot` came from `owner` in an unfinished move, and are thus the only
/// and current copies. That holds in two cases:
///
/// - The owner is down or redirects clients, even to the wrong node. It has then deleted or replaced none of the keys.
/// - The owner was promoted during the move. It has lost the `MIGRATING` flag, but has no copies of the keys.
fn is_receiver(index: &SurveyIndex<'_>, owner: &NodeId, node: &NodeId, slot: Slot) -> bool {
    let imports = |id: &NodeId| index.reading(id).is_some_and(|reading| reading.imports_slot(slot));
    let Some(reading) = index.reading(owner) else { return imports(node) };
    match reading.flag(slot) {
        // The flags of both sides match, so only the named node is the receiver.
        Some(Flag::Migrating(named)) if imports(named) => named == node,
        // After an interrupted `MIGRATE`, the owner names a third node. After a failover, the receiver has no flag.
        Some(Flag::Migrating(_)) => imports(node) || !index.primaries().any(|(other, _)| imports(other)),
        _ => index.reading(node).is_some_and(|importer| has_lost_redirect(reading, importer, slot)),
    }
}

/// Returns whether `importer` imports `slot` from a primary that `owner` has replaced in a failover.
///
/// The promoted owner has no `MIGRATING` flag, so it does not redirect clients to the keys that have already moved. The
/// former source shows as failed without slots, or as a replica of the owner.
pub(crate) fn has_lost_redirect(owner: &Reading, importer: &Reading, slot: Slot) -> bool {
    let Some(Flag::Importing(source)) = importer.flag(slot) else { return false };
    let Some((source, me)) = owner.entry(source).zip(owner.own_entry()) else { return false };
    let has_failed = source.has_failed() && !source.has_slots();
    owner.flag(slot).is_none() && (has_failed || source.follows(&me.id))
}

/// Reports each node on which the survey has counted stray keys.
pub(super) fn find(index: &SurveyIndex<'_>) -> Vec<Drift> {
    let holders = index.survey.reports().filter(|(_, report)| report.facts.stray_keys.found() > 0);
    let found = holders.map(|(node, report)| {
        let finding = Finding::StrayKeys { node: index.name(node), keys: report.facts.stray_keys.found() };
        let shard = index.shard_of(node).cloned();
        // Whether a foreign slot of the node is still recorded for its own shard, because another node has taken it.
        let is_taken = |slot| index.topology.table.owner(slot) == shard.as_ref();
        // Before Redis 7.2, a primary that loses a slot deletes its keys without telling its replicas. A repair would
        // return the slot to that primary, and the keys would stay on the replica alone. An import accepts the new
        // owner instead.
        let remedy = if report.facts.is_replica_with_stray_keys() && report.facts.foreign_slots.iter().any(is_taken) {
            remedies::import(index)
        } else if index.primaries().any(|(_, reading)| reading.has_open_slots()) {
            // An unfinished move has probably brought the keys here, and their owner then has no copies.
            Remedy::Repair
        } else {
            Remedy::CollectKeys
        };
        Drift { node: Some(node.clone()), shard, remedy, ..new_drift(finding) }
    });
    found.collect()
}
