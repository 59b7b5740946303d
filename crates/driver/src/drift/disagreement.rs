//! Finds primaries whose `CLUSTER NODES` output names another owner for a slot than the node that claims it.
//!
//! The comparison runs for every slot and every primary, so it gives each owner a number, and compares those instead of
//! node IDs.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Drift, Finding, NodeId, SLOT_COUNT, Slot, SlotRange, SlotSet};

use super::index::SurveyIndex;
use super::{ExpectedChanges, node_drift};
use crate::reading::Reading;

/// The number that stands for no node.
const NO_OWNER: u32 = 0;
/// Nearly all owners are equal, so they are first compared in blocks of this many slots.
const BLOCK_SLOTS: usize = 128;

/// Returns one item for each primary that has a wrong owner for some slots.
pub(super) fn find(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    let (numbers, mut actual) = number_sole_claimants(index);
    exclude_unchecked_slots(index, expected_changes, &mut actual);
    let mut found = Vec::new();
    for (observer, reading) in index.primaries().filter(|(node, _)| !index.is_alone(node)) {
        let reported = list_reported_owners(reading, &numbers);
        let differing = list_differing_slots(&actual, &reported).into_iter();
        let slots: SlotSet = differing.filter(|slot| can_know_owner(index, reading, *slot)).collect();
        if !slots.is_empty() {
            let is_down = index.reports_cluster_down(observer);
            let finding = Finding::StaleView { slots: slots.ranges(), node: index.name(observer), is_down };
            found.push(Drift { slots, ..node_drift(index, observer, finding) });
        }
    }
    found
}

/// Returns the number of each node that owns slots and, for each slot, the number of its owner. A slot that no node or
/// several nodes claim gets [`NO_OWNER`].
fn number_sole_claimants<'a>(index: &SurveyIndex<'a>) -> (BTreeMap<&'a NodeId, u32>, Vec<u32>) {
    let mut numbers = BTreeMap::new();
    let mut owners = vec![NO_OWNER; SLOT_COUNT];
    for (run, claimants) in index.claims.runs() {
        if let [owner] = claimants {
            let next = u32::try_from(numbers.len() + 1).expect("at most one owner per slot");
            set_owner(&mut owners, run, *numbers.entry(*owner).or_insert(next));
        }
    }
    (numbers, owners)
}

/// Clears the owner of the slots that a rollout is moving. Does the same for the slots of a node that has met no peer,
/// which is reported as one finding of its own.
fn exclude_unchecked_slots(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges, owners: &mut [u32]) {
    for slot in expected_changes.busy.keys() {
        owners[slot.index()] = NO_OWNER;
    }
    for (run, claimants) in index.claims.runs() {
        if claimants.iter().any(|node| index.is_alone(node)) {
            set_owner(owners, run, NO_OWNER);
        }
    }
}

/// Returns the number of each slot's owner according to `reading`.
fn list_reported_owners(reading: &Reading, numbers: &BTreeMap<&NodeId, u32>) -> Vec<u32> {
    let mut owners = vec![NO_OWNER; SLOT_COUNT];
    for entry in reading.slot_owners() {
        let number = numbers.get(&entry.id).copied().unwrap_or(NO_OWNER);
        for range in &entry.ranges {
            set_owner(&mut owners, *range, number);
        }
    }
    owners
}

/// Returns the slots that have an `actual` owner, and another `reported` one.
fn list_differing_slots(actual: &[u32], reported: &[u32]) -> Vec<Slot> {
    let mut slots = Vec::new();
    for first in (0..SLOT_COUNT).step_by(BLOCK_SLOTS) {
        let block = first..first + BLOCK_SLOTS;
        if actual[block.clone()] != reported[block.clone()] {
            slots.extend(block.filter(|at| actual[*at] != NO_OWNER && actual[*at] != reported[*at]).map(Slot::at));
        }
    }
    slots
}

/// A server learns a claim only from the node that makes it. A server that has just joined therefore cannot know the
/// slots of a dead node.
fn can_know_owner(index: &SurveyIndex<'_>, reading: &Reading, slot: Slot) -> bool {
    reading.owner(slot).is_some() || index.claims.of(slot).iter().any(|owner| index.is_member(owner))
}

fn set_owner(owners: &mut [u32], range: SlotRange, number: u32) {
    owners[range.first().index()..=range.last().index()].fill(number);
}
