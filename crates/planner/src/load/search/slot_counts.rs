//! Enforces each shard's `min_slots` and `max_slots` in a plan that balances load.

use std::cmp::Reverse;

use super::swap;
use crate::load::assignment::{Assignment, SlotLoad};

/// Corrects the slot counts by moving the slots with the least load. Then restores the load balance with swaps.
pub(super) fn enforce_bounds(assignment: &mut Assignment<'_>) {
    let before = assignment.checkpoint();
    for shard in 0..assignment.shard_count() {
        shrink_to_maximum(assignment, shard);
    }
    for shard in 0..assignment.shard_count() {
        grow_to_minimum(assignment, shard);
    }
    let has_moved_slots = assignment.checkpoint() != before;
    if has_moved_slots {
        swap::balance(assignment);
    }
}

fn shrink_to_maximum(assignment: &mut Assignment<'_>, shard: usize) {
    while assignment.slot_counts[shard] > assignment.indexed.bounds[shard].max_count
        && let Some(smallest) = find_smallest_slot(assignment, shard)
    {
        let to = choose_receiver(assignment);
        assignment.transfer(smallest.slot, to);
    }
}

/// Prefers a shard below `min_slots`, then the one with the most free capacity, then the one with the lowest load
/// relative to its share.
fn choose_receiver(assignment: &Assignment<'_>) -> usize {
    let priority = |&to: &usize| {
        let capacity = assignment.free_capacity(to).unwrap_or(0);
        let share = assignment.bands.share[to].max(1);
        let fill_ppm = u128::from(assignment.shard_loads[to]) * 1_000_000 / u128::from(share);
        (assignment.lacks_slots(to), capacity, Reverse(fill_ppm), Reverse(to))
    };
    let receivers = (0..assignment.shard_count()).filter(|&to| assignment.has_room_for_slot(to));
    receivers.max_by_key(priority).expect("the slot limits were validated, so some shard has room")
}

fn grow_to_minimum(assignment: &mut Assignment<'_>, shard: usize) {
    while assignment.lacks_slots(shard) {
        let donors = (0..assignment.shard_count()).filter(|&from| from != shard && assignment.has_spare_slot(from));
        let Some(smallest) = donors.filter_map(|from| find_smallest_slot(assignment, from)).min() else { break };
        assignment.transfer(smallest.slot, shard);
    }
}

/// Returns the shard's unmoved slot with the least load or, if it has none, its received slot with the least load.
fn find_smallest_slot(assignment: &Assignment<'_>, shard: usize) -> Option<SlotLoad> {
    assignment.unmoved[shard].first().or_else(|| assignment.received[shard].first()).copied()
}
