//! Balances load by moving one slot at a time.
//!
//! No move here takes a shard out of its band. For example, with bands of `90..=110`, a shard at 130 can give a slot of
//! at most 25 to a shard at 85.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use crate::load::assignment::{Assignment, SlotLoad};

/// How many other shards to try as the donor or receiver of a move before giving up on a shard.
const PARTNERS_MAX: usize = 24;

struct Move {
    slot: u16,
    to: usize,
}

/// Moves slots until each shard is within its band, or no move brings it closer. Helps the most overloaded shard first,
/// and the underloaded shards last.
pub(super) fn balance(assignment: &mut Assignment<'_>) {
    // The queue entries for which no move was found. An entry includes the distance from the band, so a shard is tried
    // again once its load has changed.
    let mut stuck = BTreeSet::new();
    loop {
        let overloaded = assignment.overloaded.iter().rev().find(|entry| !stuck.contains(*entry)).copied();
        let underloaded = assignment.underloaded.iter().rev().find(|entry| !stuck.contains(*entry)).copied();
        let (entry, found) = match (overloaded, underloaded) {
            (None, None) => return,
            (Some(entry @ (_, from)), _) => (entry, find_move_from(assignment, from)),
            (None, Some(entry @ (_, to))) => (entry, find_move_to(assignment, to)),
        };
        match found {
            Some(Move { slot, to }) => assignment.transfer(slot, to),
            None => _ = stuck.insert(entry),
        }
    }
}

/// Finds a move for the overloaded shard `from`, preferring underloaded receivers.
fn find_move_from(assignment: &Assignment<'_>, from: usize) -> Option<Move> {
    if let Some(found) = find_move_fixing_both(assignment, from) {
        return Some(found);
    }
    let underloaded = assignment.underloaded.iter().rev().take(PARTNERS_MAX);
    let with_capacity = assignment.capacities.iter().rev().take(PARTNERS_MAX);
    underloaded.chain(with_capacity).find_map(|&(_, to)| find_move_between(assignment, from, to))
}

/// Finds the largest slot of `from` whose move brings both `from` and an underloaded receiver into their bands.
fn find_move_fixing_both(assignment: &Assignment<'_>, from: usize) -> Option<Move> {
    let least = assignment.excess(from);
    let most = assignment.may_give(from)?;
    let slots = &assignment.unmoved[from];
    let start = slots.partition_point(|entry| entry.load < least);
    let end = slots.partition_point(|entry| entry.load <= most);
    for &SlotLoad { load, slot } in slots[start..end].iter().rev() {
        // Try the shard with the largest deficit that this slot covers.
        let (covered, _) = assignment.underloaded.split((load, usize::MAX));
        if let Some(&(_, to)) = covered.last()
            && assignment.may_take(to).is_some_and(|capacity| load <= capacity)
        {
            return Some(Move { slot, to });
        }
    }
    None
}

/// Finds a move for the underloaded shard `to`, preferring the largest slot that fits.
fn find_move_to(assignment: &Assignment<'_>, to: usize) -> Option<Move> {
    let capacity = assignment.may_take(to)?;
    // Try first the donor with the largest offer that fits. Donors with larger offers may have smaller slots too.
    let (fitting, larger) = assignment.offers.split((capacity, usize::MAX));
    let mut donors = fitting.iter().rev().take(1).chain(larger.iter().take(PARTNERS_MAX));
    donors.find_map(|&(_, from)| find_move_between(assignment, from, to))
}

/// Selects a slot to move from shard `from` to shard `to`. Prefers one that brings both into their bands and close to
/// their shares. Otherwise takes the largest slot that `from` can spare and `to` can hold.
fn find_move_between(assignment: &Assignment<'_>, from: usize, to: usize) -> Option<Move> {
    if from == to {
        return None;
    }
    let most = assignment.may_give(from)?.min(assignment.may_take(to)?);
    let least_fixing_both = assignment.excess(from).max(assignment.deficit(to));
    if least_fixing_both <= most {
        let above_share = assignment.shard_loads[from].saturating_sub(assignment.bands.share[from]);
        let below_share = assignment.bands.share[to].saturating_sub(assignment.shard_loads[to]);
        let wanted = above_share.min(below_share).clamp(least_fixing_both, most);
        if let Some(nearest) = find_nearest(&assignment.unmoved[from], &(least_fixing_both..=most), wanted) {
            return Some(Move { slot: nearest.slot, to });
        }
    }
    let largest = assignment.find_largest(from, most)?;
    Some(Move { slot: largest.slot, to })
}

/// Among the ascending `slots` with a positive load in `allowed`, returns the one whose load is closest to `wanted`.
fn find_nearest(slots: &[SlotLoad], allowed: &RangeInclusive<u64>, wanted: u64) -> Option<SlotLoad> {
    let end = slots.partition_point(|entry| entry.load < wanted);
    let above = slots.get(end).copied();
    let below = slots[..end].last().copied();
    let fits = |entry: &SlotLoad| allowed.contains(&entry.load) && entry.load > 0;
    [above, below].into_iter().flatten().filter(fits).min_by_key(|entry| (entry.load.abs_diff(wanted), entry.slot))
}
