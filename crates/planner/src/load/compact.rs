//! Reduces the number of slot ranges that a plan for balanced load leaves, without adding moves.
//!
//! The search for such a plan picks slots by their load and ignores their positions. It may move slots 3, 70 and 912,
//! where slots 0-2 would balance as well and keep the slot table small. This step therefore asks `ranges::choose` for
//! the same number of slots in contiguous ranges, and uses them if the balance does not suffer.
//!
//! A hot slot stays where the search has put it.
//!
//! A list of owners is indexed by slot, like `loads`, and each entry is the index of a shard.

use slotkeeper_core::domain::Slot;

use super::bands::LoadBands;
use crate::model::index::IndexedInput;
use crate::ranges::runs::Transfers;
use crate::{ranges, schedule};

/// Tries to reach the same slot count per shard as the planned owners `after` by moving contiguous ranges. Returns the
/// new owners if they form fewer ranges and leave no more load outside the bands, and otherwise returns `after`. The
/// move count never increases.
pub(super) fn owners(indexed: &IndexedInput<'_>, loads: &[u64], bands: &LoadBands, after: Vec<u16>) -> Vec<u16> {
    // Start from the present owners, but with the hot slots already moved. Neither those nor pinned slots may be
    // chosen.
    let mut initial = indexed.owners.clone();
    let mut stays = indexed.pinned.clone();
    for &(slot, _) in &bands.hot {
        initial[usize::from(slot)] = after[usize::from(slot)];
        stays.insert(Slot::at(usize::from(slot)));
    }
    let counts_before = indexed.count_slots(&initial);
    let counts_after = indexed.count_slots(&after);
    // Count how many slots each shard must give away or take to reach its planned slot count.
    let mut transfers = Transfers { give: Vec::new(), take: Vec::new() };
    for (&before, &after) in counts_before.iter().zip(&counts_after) {
        transfers.give.push(before.saturating_sub(after));
        transfers.take.push(after.saturating_sub(before));
    }
    let compacted = ranges::choose(&initial, |slot| stays.contains(Slot::at(slot)), &transfers);

    // `schedule::count_ranges` counts the contiguous slot ranges.
    if schedule::count_ranges(&compacted, indexed.no_owner) >= schedule::count_ranges(&after, indexed.no_owner) {
        return after;
    }
    if sum_load_outside(indexed, loads, bands, &compacted) > sum_load_outside(indexed, loads, bands, &after) {
        return after;
    }
    compacted
}

/// Returns the total load by which the shards lie above or below their bands under `owners`.
fn sum_load_outside(indexed: &IndexedInput<'_>, loads: &[u64], bands: &LoadBands, owners: &[u16]) -> u64 {
    let mut outside = 0;
    for (shard, load) in indexed.sum_loads(loads, owners).into_iter().enumerate() {
        outside += load.saturating_sub(bands.hi[shard]) + bands.lo[shard].saturating_sub(load);
    }
    outside
}
