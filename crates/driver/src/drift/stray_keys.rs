//! Finds stray keys.
//!
//! For example, A has moved half of a slot's keys to B when someone sends `CLUSTER SETSLOT STABLE` to both. A owns the
//! slot and no longer replies `ASK`, so the keys on B are stray. Clients may since have deleted or rewritten such a key
//! on A, so only an operator can decide whether it is wanted.
//!
//! The search has three steps:
//!
//! 1. [`list_foreign_slots`] derives each node's *foreign* slots, in which any key would be a stray key. It compares
//!    the recorded topology with a survey.
//! 2. `redis::nodes` counts the keys in those slots, and adds the counts to the survey.
//! 3. [`find`] reports the nodes that have such keys, each with a remedy.
//!
//! The repair of a half-moved or unowned slot moves the keys from the recorded primaries to the slot's owner. Keys that
//! it will rescue in this way are not stray.

use std::collections::BTreeMap;

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{Drift, Finding, NodeId, Remedy, Slot, SlotSet, Topology};

use super::departed::list_isolated;
use super::index::SurveyIndex;
use super::{new_drift, remedies};
use crate::nodes::Survey;
use crate::reading::Reading;

/// Up to this many unassigned slots, a repair gives each one an action of its own, which also gathers its keys. If
/// there are more, it assigns them as whole ranges, and moves no keys.
pub const COVERED_MAX: usize = 1_024;

/// Returns the slots in which a key would be a stray key, for each running primary and the replicas whose replication
/// link to it is up.
pub(crate) fn list_foreign_slots(topology: &Topology, survey: &Survey) -> BTreeMap<NodeId, SlotSet> {
    let index = SurveyIndex::new(topology, survey);
    let open: SlotSet = index.primaries().flat_map(|(_, reading)| reading.open_slots()).map(|open| open.slot).collect();
    let bulk_assigned = list_bulk_assigned_slots(&index);
    let mut slots = BTreeMap::new();
    // An isolated node has no peers and no slots, as after `CLUSTER RESET SOFT`. It runs as a primary too.
    for node in index.primaries().map(|(node, _)| node).chain(list_isolated(&index)) {
        slots.insert(node.clone(), list_foreign_to_primary(&index, node, &open, &bulk_assigned));
    }
    for shard in &topology.shards {
        let Some(mut foreign) = slots.get(&shard.primary.id).cloned() else { continue };
        // The replicas have the foreign slots of their primary, plus the shard's slots that another node has taken.
        // Before Redis 7.2, the primary deletes the keys of such a slot without telling its replicas.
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

/// Returns whether `node` is the target of an unfinished move of `slot` from `owner`, so that its keys are the only and
/// current copies. That holds in three cases:
///
/// - The owner is down, so it serves no client.
/// - The owner has a `MIGRATING` flag. It answers `ASK` for a key that it lacks, and so cannot delete or recreate that
///   key. This is true even if the flag names the wrong node.
/// - The owner is a replica that was promoted during the move. It has no `MIGRATING` flag, and no copies of the keys.
fn is_receiver(index: &SurveyIndex<'_>, owner: &NodeId, node: &NodeId, slot: Slot) -> bool {
    let imports = |id: &NodeId| index.reading(id).is_some_and(|reading| reading.imports_slot(slot));
    let Some(reading) = index.reading(owner) else { return imports(node) };
    match reading.flag(slot) {
        // The flags of both sides match, so only the named node is the receiver.
        Some(Flag::Migrating(named)) if imports(named) => named == node,
        // The named node does not import the slot. Either slotkeeper has pointed the flag at a third node after a
        // `MIGRATE` with an unknown outcome, and the receiver is the node that imports. Or the receiver has lost its
        // flag in a failover. No node imports then, and any node may be the receiver.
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
        // return the slot to that primary, and the keys would stay on the replica alone. Advise importing the topology
        // from the servers instead, which records the new owner.
        let remedy = if report.facts.is_replica_with_stray_keys() && report.facts.foreign_slots.iter().any(is_taken) {
            remedies::import(index)
        } else if index.primaries().any(|(_, reading)| reading.has_open_slots()) {
            // An unfinished move has probably brought the keys here, and their owner then has no copies.
            Remedy::Repair
        } else {
            // The operator must choose between moving the keys to their owners and deleting them.
            Remedy::CollectKeys
        };
        Drift { node: Some(node.clone()), shard, remedy, ..new_drift(finding) }
    });
    found.collect()
}
