//! Selects which slots move, once the planner has decided how many slots each shard should own.
//!
//! Every selection takes the same number of moves, so other criteria decide. [`affinity`] returns slots to their
//! previous owners if it can. Otherwise [`choose_owners`] leaves as few slot ranges as possible, and then moves as few
//! bytes as possible. A *donor* is a shard that gives slots, and a *pinned* slot may not move.

use slotkeeper_core::domain::{LoadMetric, Slot};

use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::schedule;

pub(super) mod affinity;

/// Returns each slot's new owner, so that the table has few ranges. The smallest slots move if that adds no range.
pub(super) fn choose_owners(indexed: &IndexedInput<'_>, desired: &TargetCounts) -> Vec<u16> {
    // Skip the per-slot lookup if nothing is pinned.
    let few_ranges = if indexed.pinned.is_empty() {
        schedule::owners(indexed, desired, |_| true)
    } else {
        schedule::owners(indexed, desired, |slot| !indexed.pinned.contains(Slot::at(slot)))
    };
    // The statistics must cover every assigned slot, because a missing slot would count as empty.
    let Ok(bytes) = indexed.slot_metric(LoadMetric::Bytes) else { return few_ranges };
    // Select again, but allow only the smallest slots to move.
    let moving = mark_smallest_slots(indexed, &desired.targets, bytes);
    let few_bytes = schedule::owners(indexed, desired, |slot| moving[slot]);
    let adds_ranges = schedule::ranges(&few_bytes, indexed.no_owner) > schedule::ranges(&few_ranges, indexed.no_owner);
    let saves_bytes = schedule::moved(indexed, &few_bytes, LoadMetric::Bytes)
        < schedule::moved(indexed, &few_ranges, LoadMetric::Bytes);
    if saves_bytes && !adds_ranges { few_bytes } else { few_ranges }
}

/// Marks the unassigned slots, and the smallest slots that take each donor down to its target count.
fn mark_smallest_slots(indexed: &IndexedInput<'_>, targets: &[u32], bytes: &[u64]) -> Vec<bool> {
    let mut slots: Vec<usize> = (0..indexed.owners.len()).collect();
    slots.sort_by_key(|&slot| bytes[slot]);
    let mut counts = indexed.counts.clone();
    let mut moving = vec![false; slots.len()];
    for slot in slots {
        let owner = usize::from(indexed.owners[slot]);
        if indexed.owners[slot] == indexed.no_owner {
            moving[slot] = true;
        } else if counts[owner] > targets[owner] && !indexed.pinned.contains(Slot::at(slot)) {
            counts[owner] -= 1;
            moving[slot] = true;
        }
    }
    moving
}
