//! Proposes the random changes that simulated annealing tries.
//!
//! A function returns `None` if its random choice is not possible. The step then changes nothing.

use std::ops::RangeInclusive;

use super::Random;
use super::candidate::{Candidate, Change};

/// How many random slots [`find_moved_partner`] examines.
const PARTNERS_TRIED: usize = 4;

/// Proposes the change for the step with this number. The kinds of change alternate.
pub(super) fn propose(candidate: &Candidate, step: usize, random: &mut Random) -> Option<Change> {
    if step.is_multiple_of(2)
        && let Some(change) = swap_into_band(candidate, random)
    {
        return Some(change);
    }
    match step % 5 {
        0 | 1 => add_move(candidate, random),
        2 => redirect_move(candidate, random),
        _ => undo_move(candidate, random),
    }
}

/// Moves a slot away from its origin. Favors larger slots, and shards that are outside their bands.
fn add_move(candidate: &Candidate, random: &mut Random) -> Option<Change> {
    let mut from = pick_shard(candidate, random)?;
    let mut to = pick_shard(candidate, random)?;
    // In three of four cases, one of the two shards is outside its band.
    if random.below(4) > 0
        && let Some(shard) = random.one_of(candidate.unbalanced.entries()).map(usize::from)
    {
        let is_overloaded = candidate.shards[shard].load > candidate.shards[shard].hi;
        if is_overloaded {
            from = shard;
        } else {
            to = shard;
        }
    }
    let largest_first = &candidate.original_slots[from];
    // The lower of two random indexes favors large slots.
    let index = random.below(largest_first.len()).min(random.below(largest_first.len()));
    let slot = *largest_first.get(index)?;
    if from == to || !candidate.is_at_origin(slot) {
        return None;
    }
    Some(Change { added_moves: 1, ..send(candidate, slot, to) })
}

/// Sends a moved slot to a different shard.
fn redirect_move(candidate: &Candidate, random: &mut Random) -> Option<Change> {
    let slot = random.one_of(candidate.moved.entries())?;
    let to = pick_shard(candidate, random)?;
    if to == candidate.owner(slot) || candidate.origin(slot) == Some(to) {
        return None;
    }
    Some(send(candidate, slot, to))
}

/// Returns a moved slot to its origin.
fn undo_move(candidate: &Candidate, random: &mut Random) -> Option<Change> {
    let slot = random.one_of(candidate.moved.entries())?;
    let origin = candidate.origin(slot)?;
    Some(Change { added_moves: -1, ..send(candidate, slot, origin) })
}

/// Swaps a moved slot for another, so that a random shard enters its band and the move count stays the same. The swap
/// may harm the other shard.
///
/// For example, a slot of load 50 has moved from shard A to shard B, and B is now 10 above its band. Returning that
/// slot and sending one of load 40 instead fixes B.
fn swap_into_band(candidate: &Candidate, random: &mut Random) -> Option<Change> {
    let shard = usize::from(random.one_of(candidate.unbalanced_with_moves.entries())?);
    let slot = random.one_of(&candidate.moves_by_shard[shard])?;
    let state = &candidate.shards[shard];
    let is_overloaded = state.load > state.hi;
    // The loads of the two slots must differ by `least..=most`.
    let (least, most) = if is_overloaded {
        (state.load - state.hi, state.load - state.lo)
    } else {
        (state.lo - state.load, state.hi - state.load)
    };
    // An overloaded shard must give the larger slot, and an underloaded one the smaller. `slot` is the one that it
    // gives if it has that slot now. Otherwise `slot` has left the shard, and comes back in the swap.
    let gives_slot = candidate.owner(slot) == shard;
    let slot_is_larger = gives_slot == is_overloaded;
    let load = candidate.load(slot);
    let partner_loads =
        if slot_is_larger { load.saturating_sub(most)..=load.checked_sub(least)? } else { load + least..=load + most };

    let partner = if random.below(2) == 0 {
        // `slot` returns to its origin, which sends another slot instead.
        find_unmoved_partner(candidate, candidate.origin(slot)?, &partner_loads, random)?
    } else if gives_slot {
        // Two moved slots trade their targets.
        find_moved_partner(candidate, slot, &partner_loads, random)?
    } else {
        // Trading targets would not change the load of the shard that `slot` has left.
        return None;
    };
    let (larger, smaller) = if slot_is_larger { (slot, partner) } else { (partner, slot) };
    Some(Change {
        load: candidate.load(larger) - candidate.load(smaller),
        swapped_with: Some(smaller),
        ..send(candidate, larger, candidate.owner(smaller))
    })
}

/// Picks one of the shard's three largest unmoved slots with a load in `loads`.
fn find_unmoved_partner(
    candidate: &Candidate,
    shard: usize,
    loads: &RangeInclusive<u64>,
    random: &mut Random,
) -> Option<u16> {
    let skipped = random.below(3);
    let largest_first = &candidate.original_slots[shard];
    let start = largest_first.partition_point(|&slot| candidate.load(slot) > *loads.end());
    let fitting = largest_first[start..].iter().take_while(|&&slot| candidate.load(slot) >= *loads.start());
    fitting.filter(|&&slot| candidate.is_at_origin(slot)).take(skipped + 1).last().copied()
}

/// Looks among a few random moved slots for one with a load in `loads` that can trade places with `slot`.
fn find_moved_partner(
    candidate: &Candidate,
    slot: u16,
    loads: &RangeInclusive<u64>,
    random: &mut Random,
) -> Option<u16> {
    let shard = candidate.owner(slot);
    for _ in 0..PARTNERS_TRIED {
        let other = random.one_of(candidate.moved.entries())?;
        let other_shard = candidate.owner(other);
        // A swap is rated as leaving the move count unchanged, so neither slot may return to its origin.
        let undoes_move = candidate.origin(other) == Some(shard) || candidate.origin(slot) == Some(other_shard);
        if other_shard != shard && !undoes_move && loads.contains(&candidate.load(other)) {
            return Some(other);
        }
    }
    None
}

fn pick_shard(candidate: &Candidate, random: &mut Random) -> Option<usize> {
    let at = random.below(candidate.weighted_shards.len());
    candidate.weighted_shards.get(at).map(|&shard| usize::from(shard))
}

/// Describes a change that sends `slot` to the shard `to` and adds no move.
fn send(candidate: &Candidate, slot: u16, to: usize) -> Change {
    Change { from: candidate.owner(slot), to, load: candidate.load(slot), slot, swapped_with: None, added_moves: 0 }
}
