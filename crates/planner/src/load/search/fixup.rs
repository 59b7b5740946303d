//! Local search that repairs and shortens the slot assignment of a plan that balances load.
//!
//! A shard's *band* is the range of loads that is acceptable for it, such as `90..=110` for a share of 100. Greedy
//! moves of single slots can leave shards outside their bands, or make moves that later turn out to be needless. The
//! search calls these functions after its greedy steps, and some of them again after each round of simulated annealing:
//!
//! - [`swaps`] exchanges two slots where each single slot is too large.
//! - [`eject`] forces a large slot onto a full shard, which then gives other slots away.
//! - [`counts`] enforces each shard's minimum and maximum slot count, `lb` and `ub`.
//! - [`revert_redundant`] undoes the moves that no shard needs.
//! - [`minimize_moved_load`] moves smaller slots where those suffice.
//!
//! All of them change an `Assignment`, the search's working copy of the slot table, in which shards and slots are
//! indices:
//!
//! - `loads` and `owner` are per slot, and `load` and `count` per shard. `indexed.owners` has the original owners.
//! - `own` lists the unpinned slots that a shard has had from the start, and `received` those that the search has moved
//!   to it. Both hold ascending `(load, slot)` pairs.
//! - `excess` and `deficit` are the load by which a shard is above or below its band. `outside` lists the shards that
//!   are above, and those that are below.
//! - `may_give` and `may_take` return the most load that a shard can give or take without leaving its band, or `None`
//!   if it cannot give or take any slot.
//! - `transfer` moves a slot and logs that in `journal`, so that `revert` can undo it. `level` moves single slots
//!   greedily.
//! - `cost` compares first the violated slot count limits, then the load outside the bands, and then the moves.

use std::cmp::Reverse;

use crate::load::assignment::{Assignment, FULL_SEARCH_SHARDS_MAX};

/// How many slots, receivers and overloaded shards `eject_once` tries. Each combination costs a run of `level`, so
/// these numbers limit the planning time.
const SLOTS_TRIED: usize = 4;
const RECEIVERS_TRIED: usize = 3;
const SHARDS_TRIED: usize = 4;

/// `eject` does nothing if more than this many shards are outside their allowed load ranges.
const STUCK_MAX: usize = 100;

/// `eject` stops after this many improvements.
const EJECTIONS_MAX: u32 = 40;

/// Fixes shards that no single move can bring into their allowed load range, by swapping two slots or by changing the
/// target of a planned move. For example, a shard at 115 with the band `90..=110` cannot give away a slot of 30, but it
/// can swap that slot for one of 20.
pub(crate) fn swaps(assignment: &mut Assignment<'_>) {
    let (over, under) = assignment.outside();
    for shard in over {
        while assignment.excess(shard) > 0
            && let Some((larger_slot, smaller_slot, partner)) = find_swap(assignment, shard, true)
        {
            exchange(assignment, shard, larger_slot, smaller_slot, partner);
        }
    }
    for shard in under {
        while assignment.deficit(shard) > 0 {
            if let Some(slot) = find_redirect(assignment, shard) {
                assignment.transfer(slot, shard);
            } else if let Some((larger_slot, smaller_slot, partner)) = find_swap(assignment, shard, false) {
                exchange(assignment, partner, larger_slot, smaller_slot, shard);
            } else {
                break;
            }
        }
    }
}

/// Moves `larger_slot` from shard `from` to shard `to`, and `smaller_slot` the other way.
fn exchange(assignment: &mut Assignment<'_>, from: usize, larger_slot: u16, smaller_slot: u16, to: usize) {
    assignment.transfer(larger_slot, to);
    assignment.transfer(smaller_slot, from);
}

/// Finds the largest slot that is already planned to move and could go to shard `to` instead. Changing its target does
/// not increase the move count.
fn find_redirect(assignment: &Assignment<'_>, to: usize) -> Option<u16> {
    let capacity = assignment.may_take(to)?;
    let can_redirect = |slot: &u16| {
        let index = usize::from(*slot);
        let owner = usize::from(assignment.owner[index]);
        let origin = usize::from(assignment.indexed.owners[index]);
        // Sending a slot to its original owner would undo its move, which is left to `revert_redundant`.
        if owner == to || origin == to || is_fixed(assignment, *slot) {
            return false;
        }
        let load = assignment.loads[index];
        (1..=capacity).contains(&load) && assignment.may_give(owner).is_some_and(|most| load <= most)
    };
    assignment.moved.iter().copied().filter(can_redirect).max_by_key(|&slot| assignment.loads[usize::from(slot)])
}

/// Whether the slot is *hot*: its load alone exceeds every band, so it stays on the shard that was chosen for it.
pub(crate) fn is_fixed(assignment: &Assignment<'_>, slot: u16) -> bool {
    assignment.hot[usize::from(slot)]
}

/// Tries ejection chains: moves a slot from an overloaded shard to a receiver that has no room for it, then rebalances
/// greedily so that the receiver gives other slots away. Keeps those moves only if they lower `Assignment::cost`.
pub(crate) fn eject(assignment: &mut Assignment<'_>) {
    let (over, under) = assignment.outside();
    // `eject_once` is slow in large clusters, and when many shards are outside their allowed load ranges (a sign that
    // the slots are too large for the tolerance). Leave those cases to simulated annealing.
    if over.len() + under.len() <= STUCK_MAX && assignment.load.len() <= FULL_SEARCH_SHARDS_MAX {
        for _ in 0..EJECTIONS_MAX {
            if !eject_once(assignment) {
                break;
            }
        }
    }
}

/// Returns up to `RECEIVERS_TRIED` shards, other than `except`, that could make room for a large slot: those with the
/// least load left if they gave away all the movable slots that they started with.
fn least_constrained(assignment: &Assignment<'_>, except: usize) -> Vec<usize> {
    let open = |to: &usize| *to != except && assignment.may_take(*to).is_some();
    let stays = |to: usize| assignment.load[to] - assignment.own[to].iter().map(|(load, _)| load).sum::<u64>();
    let mut receivers: Vec<(u64, usize)> = (0..assignment.load.len()).filter(open).map(|to| (stays(to), to)).collect();
    receivers.sort_unstable();
    receivers.into_iter().take(RECEIVERS_TRIED).map(|(_, to)| to).collect()
}

/// Tries forcing a large slot of an overloaded shard onto another shard and then rebalancing. Applies the best attempt
/// for the first shard where this improves the assignment. Returns whether anything changed.
fn eject_once(assignment: &mut Assignment<'_>) -> bool {
    for from in assignment.outside().0.into_iter().take(SHARDS_TRIED) {
        // Try each of the shard's largest slots on each receiver, and undo every attempt through the journal.
        let mut largest: Vec<(u64, u16)> = list_received(assignment, from).collect();
        largest.extend(assignment.own[from].iter().rev().take(SLOTS_TRIED));
        largest.sort_unstable_by(|a, b| b.cmp(a));
        largest.truncate(SLOTS_TRIED);
        let receivers = least_constrained(assignment, from);
        let before = assignment.cost();
        let mark = assignment.journal.len();
        // `None` sorts before `Some`, so an attempt wins only if it costs strictly less than doing nothing.
        let mut best = (before, None);
        for (slot, to) in largest.iter().flat_map(|(_, slot)| receivers.iter().map(|to| (*slot, *to))) {
            assignment.transfer(slot, to);
            assignment.level();
            best = best.min((assignment.cost(), Some((slot, to))));
            assignment.revert(mark);
        }
        if let Some((slot, to)) = best.1 {
            assignment.transfer(slot, to);
            assignment.level();
            return true;
        }
    }
    false
}

/// Finds a slot swap between `shard` and a partner shard. Picks the one that corrects the most of `shard`'s imbalance
/// per added move, without pushing the partner out of its allowed load range. Returns
/// `(larger slot, smaller slot, partner)`. The larger slot belongs to `shard` if `is_overloaded`, and otherwise to the
/// partner.
fn find_swap(assignment: &Assignment<'_>, shard: usize, is_overloaded: bool) -> Option<(u16, u16, usize)> {
    // `need` is the load that brings `shard` into its band, and `own_room` the most that does not carry it past it.
    let (need, own_room) = if is_overloaded {
        (assignment.excess(shard), assignment.load[shard].checked_sub(assignment.bands.lo[shard])?)
    } else {
        (assignment.deficit(shard), assignment.bands.hi[shard].checked_sub(assignment.load[shard])?)
    };
    let is_at_slot_limit = |shard: usize| {
        let count = assignment.count[shard];
        let bounds = &assignment.indexed.bounds[shard];
        count <= bounds.lb || bounds.ub <= count
    };
    // The best swap so far, as `(score, larger slot, smaller slot, partner)`.
    let mut best: Option<(u64, u16, u16, usize)> = None;
    for partner in (0..assignment.load.len()).filter(|&partner| partner != shard && assignment.is_weighted(partner)) {
        let partner_room = if is_overloaded {
            assignment.bands.hi[partner].saturating_sub(assignment.load[partner])
        } else {
            assignment.load[partner].saturating_sub(assignment.bands.lo[partner])
        };
        let most = own_room.min(partner_room);
        let (large, small) = if is_overloaded { (shard, partner) } else { (partner, shard) };
        // Each option is `(candidates for the larger slot, candidates for the smaller slot, score factor)`. A received
        // slot doubles the score, because it moves anyway, and another target for it adds no move.
        //
        // Received slots are tried only if one of the shards is at `min_slots` or `max_slots`, because such a shard
        // needs many swaps. Without them, the slots from a draining shard would keep the first target chosen for them,
        // and other slots would move instead.
        let options = [
            (&assignment.own[large], &assignment.own[small], 1),
            (&assignment.own[large], &assignment.received[small], 2),
            (&assignment.received[large], &assignment.own[small], 2),
            (&assignment.received[large], &assignment.received[small], 4),
        ];
        let options = if is_at_slot_limit(shard) || is_at_slot_limit(partner) { &options[..] } else { &options[..1] };
        for &(larger, smaller, factor) in options.iter().rev() {
            // Skip the scan if even a perfect swap could not beat the best one.
            if most == 0 || best.is_some_and(|(gain, ..)| most.min(need) * factor <= gain) {
                continue;
            }
            if let Some((gain, larger, smaller)) = find_widest_pair(larger, smaller, most)
                && best.is_none_or(|(found, ..)| gain.min(need) * factor > found)
            {
                best = Some((gain.min(need) * factor, larger, smaller, partner));
            }
        }
    }
    best.map(|(_, larger, smaller, partner)| (larger, smaller, partner))
}

/// Picks one slot from `large` and one from `small` so that the first's load exceeds the second's by as much as
/// possible, up to `most`. Returns `(difference, first slot, second slot)`. Both lists hold `(load, slot)` pairs in
/// ascending order.
fn find_widest_pair(large: &[(u64, u16)], small: &[(u64, u16)], most: u64) -> Option<(u64, u16, u16)> {
    let mut best: Option<(u64, u16, u16)> = None;
    let mut at = 0;
    for &(load, slot) in large {
        // Skip the slots in `small` whose load is more than `most` below `load`.
        while at < small.len() && small[at].0 + most < load {
            at += 1;
        }
        let Some(&(other, partner)) = small.get(at) else { break };
        if other < load && best.is_none_or(|(found, ..)| load - other > found) {
            best = Some((load - other, slot, partner));
        }
    }
    best
}

/// Enforces `min_slots` and `max_slots` by moving the slots with the least load. Then restores the load balance with
/// swaps, which do not change any shard's slot count.
pub(crate) fn counts(assignment: &mut Assignment<'_>) {
    let before = assignment.journal.len();
    let bounds = &assignment.indexed.bounds;
    for shard in 0..bounds.len() {
        while assignment.count[shard] > bounds[shard].ub
            && let Some((_, slot)) = coldest(assignment, shard)
        {
            let open = (0..bounds.len()).filter(|&to| assignment.count[to] < bounds[to].ub);
            // Choose the receiver: prefer a shard below `min_slots`, then the one with the most free capacity, then the
            // one with the lowest load relative to its fair share.
            let full =
                |to: usize| u128::from(assignment.load[to]) * 1_000_000 / u128::from(assignment.bands.mid[to].max(1));
            let capacity = |to: usize| assignment.bands.hi[to].saturating_sub(assignment.load[to]);
            let priority = |to: usize| (assignment.count[to] < bounds[to].lb, capacity(to), Reverse(full(to)));
            let to = open
                .max_by_key(|&to| (priority(to), Reverse(to)))
                .expect("the slot limits were validated, so some shard has room");
            assignment.transfer(slot, to);
        }
    }
    for shard in 0..bounds.len() {
        while assignment.count[shard] < bounds[shard].lb {
            let open = (0..bounds.len()).filter(|&from| from != shard && assignment.count[from] > bounds[from].lb);
            let Some((_, slot)) = open.filter_map(|from| coldest(assignment, from)).min() else { break };
            assignment.transfer(slot, shard);
        }
    }
    // The journal logs every transfer, so it has grown if the loops above have changed any load.
    if assignment.journal.len() > before {
        swaps(assignment);
    }
}

/// Returns the shard's movable slot with the least load, as `(load, slot)`. Considers slots that the shard received
/// during the search only if it has no others.
fn coldest(assignment: &Assignment<'_>, shard: usize) -> Option<(u64, u16)> {
    assignment.own[shard].first().copied().or_else(|| list_received(assignment, shard).min())
}

/// Returns the `(load, slot)` pairs that the search has moved to `shard` and may move again.
fn list_received<'a>(assignment: &'a Assignment<'_>, shard: usize) -> impl Iterator<Item = (u64, u16)> + 'a {
    let slots = assignment.moved.iter().copied();
    let here = slots.filter(move |&slot| usize::from(assignment.owner[usize::from(slot)]) == shard);
    here.filter(|&slot| !is_fixed(assignment, slot)).map(|slot| (assignment.loads[usize::from(slot)], slot))
}

/// Undoes each move whose source can take the slot back and whose target can spare it, starting with the smallest slot.
pub(crate) fn revert_redundant(assignment: &mut Assignment<'_>) {
    let mut moved = returnable(assignment);
    moved.sort_by_key(|&(slot, _)| (assignment.loads[usize::from(slot)], slot));
    for (slot, origin) in moved {
        let load = assignment.loads[usize::from(slot)];
        let now = usize::from(assignment.owner[usize::from(slot)]);
        if assignment.may_take(origin).is_some_and(|capacity| load <= capacity)
            && assignment.may_give(now).is_some_and(|most| load <= most)
        {
            assignment.transfer(slot, origin);
        }
    }
}

/// Reduces the load that the plan moves without changing its move count. Replaces each moved slot with the smallest
/// slot of the same source shard that keeps the source and the target within their allowed load ranges.
pub(crate) fn minimize_moved_load(assignment: &mut Assignment<'_>) {
    let mut moved = returnable(assignment);
    moved.sort_by_key(|&(slot, _)| (Reverse(assignment.loads[usize::from(slot)]), slot));
    for (slot, origin) in moved {
        let load = assignment.loads[usize::from(slot)];
        let now = usize::from(assignment.owner[usize::from(slot)]);
        let capacity = assignment.bands.hi[origin].checked_sub(assignment.load[origin]);
        let spare = assignment.load[now].checked_sub(assignment.bands.lo[now]);
        // A smaller slot leaves more load on the source and less on the target, so both need room for the difference.
        // `None` is less than any `Some`, so this skips the move if the source is overloaded or the target underloaded.
        let Some(reduction_max) = capacity.min(spare) else { continue };
        let own = &assignment.own[origin];
        let coldest = own.get(own.partition_point(|(other, _)| *other + reduction_max < load)).copied();
        if let Some((_, colder)) = coldest.filter(|(other, _)| *other < load) {
            assignment.transfer(slot, origin);
            assignment.transfer(colder, now);
        }
    }
}

/// Undoes every move that can be undone, so that annealing can start afresh.
pub(crate) fn revert_all(assignment: &mut Assignment<'_>) {
    for (slot, origin) in returnable(assignment) {
        assignment.transfer(slot, origin);
    }
}

/// Returns the moves that can be reverted, as `(slot, original owner)`.
///
/// This omits the slots that must move: hot ones, unassigned ones, those of a shard that is being emptied, and those
/// that alone exceed the band of their original owner.
fn returnable(assignment: &Assignment<'_>) -> Vec<(u16, usize)> {
    let free = assignment.moved.iter().filter(|&&slot| !is_fixed(assignment, slot));
    free.filter_map(|&slot| Some((slot, assignment.origin(slot)?))).collect()
}
