//! Selects which slots move, once the planner has decided how many slots each shard should own.
//!
//! If shard A must give 100 slots to shard B, any 100 of its slots take the same number of moves, so other criteria
//! decide. [`affinity`] returns slots to their previous owners if it can. Otherwise [`choose_owners`] leaves as few
//! contiguous slot ranges as possible, and then moves as few bytes as possible.
//!
//! `IndexedInput` numbers the shards from 0. `owners[slot]` is the number of the slot's present owner, or `no_owner`
//! for an unassigned slot. `counts[shard]` is how many slots a shard has, and `targets[shard]` how many it should have.
//! A *pinned* slot may not move.

use slotkeeper_core::domain::{LoadMetric, Slot};

use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::schedule;

pub(super) mod affinity;
pub(super) mod history;

/// Returns the number of each slot's new owner, indexed by slot.
///
/// This compares two selections. The first may move any slot that is not pinned. The second may move only the slots
/// with the fewest bytes, and wins if it moves less data without leaving more ranges.
pub(super) fn choose_owners(indexed: &IndexedInput<'_>, desired: &TargetCounts) -> Vec<u16> {
    // `schedule::owners` reaches the desired counts with few ranges, and moves only slots for which the closure returns
    // true. The first branch merely saves the lookup for each slot.
    let few_ranges = if indexed.pinned.is_empty() {
        schedule::owners(indexed, desired, |_| true)
    } else {
        schedule::owners(indexed, desired, |slot| !indexed.pinned.contains(Slot::at(slot)))
    };
    // This fails unless the size of every assigned slot is known. A slot of unknown size would count as empty, so sizes
    // are then ignored.
    let Ok(bytes) = indexed.slot_metric(LoadMetric::Bytes) else { return few_ranges };
    // Select again, but allow only the smallest slots to move.
    let moving = mark_smallest_slots(indexed, &desired.targets, bytes);
    let few_bytes = schedule::owners(indexed, desired, |slot| moving[slot]);
    let adds_ranges =
        schedule::count_ranges(&few_bytes, indexed.no_owner) > schedule::count_ranges(&few_ranges, indexed.no_owner);
    let saves_bytes = schedule::moved(indexed, &few_bytes, LoadMetric::Bytes)
        < schedule::moved(indexed, &few_ranges, LoadMetric::Bytes);
    if saves_bytes && !adds_ranges { few_bytes } else { few_ranges }
}

/// Returns for each slot whether it may move. That is true for the unassigned slots and, on a shard that has N slots
/// too many, for its N smallest ones that are not pinned.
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
