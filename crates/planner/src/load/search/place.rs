//! The first steps of the load search. They place the slots that have few possible owners, while there is still room
//! for them, and the slots that move in any case.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::load::assignment::Assignment;
use crate::load::ranking::Ranking;

/// Moves each hot slot to the shard that was chosen for it. That shard may become overloaded here. Later steps move its
/// other slots away.
pub(super) fn place_hot_slots(assignment: &mut Assignment<'_>) {
    let bands = assignment.bands;
    for &(slot, holder) in &bands.hot {
        let holder = usize::from(holder);
        if assignment.owner(slot) != holder && can_make_room(assignment, holder) {
            assignment.transfer(slot, holder);
        }
    }
}

/// Whether `max_slots` would let the shard take another slot if it gave away all of its unmoved slots.
fn can_make_room(assignment: &Assignment<'_>, shard: usize) -> bool {
    let kept = assignment.slot_counts[shard] as usize - assignment.unmoved[shard].len();
    kept < assignment.indexed.bounds[shard].max_count as usize
}

/// Places the slots that fit only some shards, such as a load of 300 if the shards may have at most 200 and 400. The
/// largest goes first. Each stays with its owner if it fits there, and otherwise moves to the most underloaded shard
/// that can hold it.
pub(super) fn place_large_slots(assignment: &mut Assignment<'_>, ranking: &Ranking) {
    let bands = assignment.bands;
    let receivers: Vec<usize> = (0..assignment.shard_count())
        .filter(|&shard| assignment.is_weighted(shard) && can_make_room(assignment, shard))
        .collect();
    let fits_every_shard = receivers.iter().map(|&shard| bands.hi[shard]).min().unwrap_or(0);
    // The load that each shard could hold if it gave away all of its unmoved slots.
    let mut capacities = vec![0; assignment.shard_count()];
    for &shard in &receivers {
        capacities[shard] =
            (bands.hi[shard] + assignment.unmoved_load(shard)).saturating_sub(assignment.shard_loads[shard]);
    }
    for &slot in &ranking.slots {
        let load = assignment.slot_load(slot);
        if load <= fits_every_shard {
            break;
        }
        if assignment.is_hot(slot) || assignment.is_pinned(slot) {
            continue;
        }
        let owner = assignment.owner(slot);
        let has_owner = owner < assignment.shard_count();
        if has_owner && load <= capacities[owner] {
            capacities[owner] -= load;
            continue;
        }
        let with_room = receivers.iter().copied().filter(|&shard| load <= capacities[shard]);
        if let Some(to) = with_room.max_by_key(|&shard| missing_load(assignment, shard)) {
            capacities[to] -= load;
            assignment.transfer(slot, to);
        }
    }
}

/// Returns how much load the shard lacks to its share. The result is negative if it has more.
fn missing_load(assignment: &Assignment<'_>, shard: usize) -> i128 {
    i128::from(assignment.bands.share[shard]) - i128::from(assignment.shard_loads[shard])
}

/// Places the *orphans*: unassigned slots, and the slots of shards that are being emptied. In descending order of load,
/// each goes to the shard that is farthest below its share. This is the longest-processing-time rule (Graham, 1969).
pub(super) fn place_orphans(assignment: &mut Assignment<'_>) {
    let mut orphans = list_orphans(assignment);
    // First give the smallest orphans to the shards that are below their `min_slots`.
    for shard in 0..assignment.shard_count() {
        while assignment.lacks_slots(shard)
            && let Some(slot) = orphans.pop()
        {
            assignment.transfer(slot, shard);
        }
    }
    let mut receivers: BinaryHeap<Receiver> =
        (0..assignment.shard_count()).filter_map(|shard| rank_receiver(assignment, shard)).collect();
    for slot in orphans {
        let receiver = receivers.pop().expect("the slot limits were validated, so some shard has room");
        let Reverse(to) = receiver.shard;
        assignment.transfer(slot, to);
        if let Some(receiver) = rank_receiver(assignment, to) {
            receivers.push(receiver);
        }
    }
}

/// Returns the orphans, the largest first.
fn list_orphans(assignment: &Assignment<'_>) -> Vec<u16> {
    let mut orphans = Vec::new();
    for (slot, &owner) in (0_u16..).zip(&assignment.owners) {
        let is_unassigned = owner == assignment.indexed.no_owner;
        if is_unassigned || (!assignment.is_weighted(usize::from(owner)) && !assignment.is_pinned(slot)) {
            orphans.push(slot);
        }
    }
    orphans.sort_by_key(|&slot| Reverse(assignment.slot_load(slot)));
    orphans
}

/// A shard's priority for the next orphan. The greatest wins, and the fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Receiver {
    missing_load: i128,
    missing_slots: i64,
    shard: Reverse<usize>,
}

/// Returns `None` if the shard cannot take another slot.
fn rank_receiver(assignment: &Assignment<'_>, shard: usize) -> Option<Receiver> {
    if !assignment.is_weighted(shard) || !assignment.has_room_for_slot(shard) {
        return None;
    }
    let missing_slots = i64::from(assignment.indexed.shares.floor(shard)) - i64::from(assignment.slot_counts[shard]);
    Some(Receiver { missing_load: missing_load(assignment, shard), missing_slots, shard: Reverse(shard) })
}
