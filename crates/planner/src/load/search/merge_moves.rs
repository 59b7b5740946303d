//! Shortens a load-balancing plan by replacing two slot moves with one.
//!
//! A shard *needs* a move if it would violate its load or slot count limits without it. Suppose that one move is needed
//! only by its donor (source shard) and another only by its receiver (target shard). A single move from that donor to
//! that receiver can then replace both. Other moves may be redirected to allow this, along an augmenting path in the
//! bipartite matching of donors to receivers.

use std::collections::VecDeque;

use super::fixup::is_fixed;
use crate::load::assignment::Assignment;

/// The maximum number of comparisons between moves, which limits the running time on any input.
const COMPARISONS_MAX: u32 = 100_000;

/// The minimum and maximum load of a slot that a shard can give or take and still end within its load limits.
#[derive(Clone, Copy)]
struct Window(u64, u64);

/// A planned slot move. Another slot can replace `slot` if its load is within `gives` (acceptable to the source shard)
/// and `takes` (acceptable to the target shard).
struct Move {
    slot: u16,
    load: u64,
    /// The slot's original owner. `None` if the slot was unassigned or its owner must be emptied, in which case the
    /// move cannot be undone.
    from: Option<usize>,
    to: usize,
    gives: Window,
    takes: Window,
    /// Whether the source shard would exceed its maximum load or slot count without this move.
    donor_needs: bool,
    receiver_needs: bool,
}

/// Merges pairs of moves until no pair can be merged or `COMPARISONS_MAX` comparisons have been made.
pub(crate) fn join(assignment: &mut Assignment<'_>) {
    let mut budget = COMPARISONS_MAX;
    while budget > 0
        && (augment(assignment, &mut budget)
            | merge_same_donor(assignment, &mut budget)
            | merge_same_receiver(assignment, &mut budget))
    {}
}

/// Returns how much load `shard`, whose total is `load`, can give away to end within its load limits.
fn gives(assignment: &Assignment<'_>, shard: usize, load: u64) -> Window {
    // The returned range is empty if the shard is already at or below its minimum load.
    Window(load.saturating_sub(assignment.bands.hi[shard]).max(1), load.saturating_sub(assignment.bands.lo[shard]))
}

fn takes(assignment: &Assignment<'_>, shard: usize, load: u64) -> Window {
    Window(assignment.bands.lo[shard].saturating_sub(load).max(1), assignment.bands.hi[shard].saturating_sub(load))
}

fn moves(assignment: &Assignment<'_>) -> Vec<Move> {
    let indexed = assignment.indexed;
    let moved = (0_u16..).zip(assignment.owner.iter().zip(&indexed.owners)).filter(|(_, (now, before))| now != before);
    let of = |(slot, (&now, &before)): (u16, (&u16, &u16))| {
        let load = assignment.loads[usize::from(slot)];
        let to = usize::from(now);
        let from = Some(usize::from(before)).filter(|&from| before != indexed.no_owner && assignment.is_weighted(from));
        let without = assignment.load[to].checked_sub(load).expect("a shard's load includes its slots");
        let too_few = assignment.count[to] <= indexed.bounds[to].lb;
        let with = from.map(|from| assignment.load[from] + load);
        let too_many = from.is_some_and(|from| assignment.count[from] >= indexed.bounds[from].ub);
        Move {
            slot,
            load,
            from,
            to,
            gives: from.zip(with).map_or(Window(load, load), |(from, with)| gives(assignment, from, with)),
            takes: takes(assignment, to, without),
            donor_needs: too_many || from.zip(with).is_none_or(|(from, with)| with > assignment.bands.hi[from]),
            receiver_needs: too_few || without < assignment.bands.lo[to],
        }
    };
    moved.filter(|(slot, _)| !is_fixed(assignment, *slot)).map(of).collect()
}

/// Finds a slot whose load is within both `gives` and `takes`. Prefers the slot of a move in `moved`. Otherwise picks
/// the matching slot of shard `from` with the highest load.
fn find_slot(
    assignment: &Assignment<'_>,
    from: Option<usize>,
    gives: Window,
    takes: Window,
    moved: &[&Move],
) -> Option<u16> {
    let least = gives.0.max(takes.0);
    let most = gives.1.min(takes.1);
    if least > most {
        return None;
    }
    let fits = |load: u64| (least..=most).contains(&load);
    if let Some(found) = moved.iter().find(|other| fits(other.load)) {
        return Some(found.slot);
    }
    let slots = &assignment.own[from?];
    let end = slots.partition_point(|(load, _)| *load <= most);
    slots[..end].last().filter(|(load, _)| fits(*load)).map(|(_, slot)| *slot)
}

/// Finds a slot that the donor of one move can send to the receiver of another.
fn between(assignment: &Assignment<'_>, donor: &Move, receiver: &Move) -> Option<u16> {
    let apart = donor.from != Some(receiver.to);
    apart.then(|| find_slot(assignment, donor.from, donor.gives, receiver.takes, &[donor])).flatten()
}

/// Replaces `moved` with a move of `slot` to `to`.
fn replace(assignment: &mut Assignment<'_>, moved: &Move, slot: u16, to: usize) {
    if slot != moved.slot {
        revert(assignment, moved);
    }
    assignment.transfer(slot, to);
}

fn revert(assignment: &mut Assignment<'_>, moved: &Move) {
    if let Some(origin) = moved.from {
        assignment.transfer(moved.slot, origin);
    }
}

/// Searches breadth-first for augmenting paths: chains of moves in which each source shard can send a slot to the next
/// move's target instead, which saves one move. A path starts at a move that its target does not need and ends at a
/// move that its source does not need. The applied paths have no shard in common, so they cannot invalidate each other.
/// Returns whether any path was applied.
fn augment(assignment: &mut Assignment<'_>, budget: &mut u32) -> bool {
    let moves = moves(assignment);
    let mut targets: Vec<usize> = (0..moves.len()).filter(|&n| moves[n].receiver_needs).collect();
    targets.sort_by_key(|&n| moves[n].donor_needs);
    let mut queue: VecDeque<usize> = (0..moves.len()).filter(|&m| !moves[m].receiver_needs).collect();
    if queue.is_empty() || targets.first().is_none_or(|&n| moves[n].donor_needs) {
        return false;
    }
    let mut came_from: Vec<Option<(usize, u16)>> = vec![None; moves.len()];
    let mut root: Vec<usize> = (0..moves.len()).collect();
    let mut used = vec![false; moves.len()];
    let mut touched = vec![false; assignment.load.len()];
    let mut joined = false;
    while let Some(m) = queue.pop_front() {
        for &n in &targets {
            if used[root[m]] || *budget == 0 {
                break;
            }
            if came_from[n].is_some() || n == m {
                continue;
            }
            *budget -= 1;
            let Some(slot) = between(assignment, &moves[m], &moves[n]) else { continue };
            came_from[n] = Some((m, slot));
            root[n] = root[m];
            if moves[n].donor_needs {
                queue.push_back(n);
            } else if apply(assignment, &moves, &came_from, n, &mut touched) {
                used[root[n]] = true;
                joined = true;
            } else {
                came_from[n] = None;
            }
        }
    }
    joined
}

/// Redirects the moves along the augmenting path that ends at move `end`. Returns false and changes nothing if the path
/// visits a shard twice or includes a shard marked in `touched`.
fn apply(
    assignment: &mut Assignment<'_>,
    moves: &[Move],
    came_from: &[Option<(usize, u16)>],
    end: usize,
    touched: &mut [bool],
) -> bool {
    let mut chain = vec![end];
    while let Some((before, _)) = came_from[chain[chain.len() - 1]] {
        chain.push(before);
    }
    let mut shards: Vec<usize> = chain.iter().flat_map(|&n| moves[n].from.into_iter().chain([moves[n].to])).collect();
    shards.sort_unstable();
    if shards.windows(2).any(|pair| pair[0] == pair[1]) || shards.iter().any(|&shard| touched[shard]) {
        return false;
    }
    for shard in shards {
        touched[shard] = true;
    }
    revert(assignment, &moves[end]);
    for &n in &chain {
        if let Some((donor, slot)) = came_from[n] {
            replace(assignment, &moves[donor], slot, moves[n].to);
        }
    }
    true
}

/// Replaces two moves from the same shard with one move of a slot with more load. This requires that one of the two
/// target shards stays within its limits without receiving its slot.
fn merge_same_donor(assignment: &mut Assignment<'_>, budget: &mut u32) -> bool {
    merge(assignment, budget, |assignment, dropped, kept| {
        let from =
            kept.from.filter(|_| dropped.from == kept.from && !dropped.receiver_needs && dropped.to != kept.to)?;
        if assignment.count[from] >= assignment.indexed.bounds[from].ub {
            return None;
        }
        let window = gives(assignment, from, assignment.load[from] + dropped.load + kept.load);
        find_slot(assignment, Some(from), window, kept.takes, &[dropped])
    })
}

/// Replaces two moves to the same shard with one move of a slot with more load. This requires that one of the two
/// source shards stays within its limits when it keeps its slot.
fn merge_same_receiver(assignment: &mut Assignment<'_>, budget: &mut u32) -> bool {
    merge(assignment, budget, |assignment, dropped, kept| {
        let from = kept.from.filter(|_| dropped.to == kept.to && !dropped.donor_needs && dropped.from != kept.from)?;
        if assignment.count[kept.to] <= assignment.indexed.bounds[kept.to].lb {
            return None;
        }
        let window = takes(assignment, kept.to, assignment.load[kept.to] - dropped.load - kept.load);
        find_slot(assignment, Some(from), kept.gives, window, &[])
    })
}

/// Calls `found` on pairs of moves that have a shard in common. If it returns a slot, undoes the first move and changes
/// the second to move that slot. Returns whether any pair was merged.
fn merge(
    assignment: &mut Assignment<'_>,
    budget: &mut u32,
    found: impl Fn(&Assignment<'_>, &Move, &Move) -> Option<u16>,
) -> bool {
    let moves = moves(assignment);
    let mut at: Vec<Vec<usize>> = vec![Vec::new(); assignment.load.len()];
    for (n, each) in moves.iter().enumerate() {
        for shard in each.from.into_iter().chain([each.to]) {
            at[shard].push(n);
        }
    }
    let mut touched = vec![false; assignment.load.len()];
    let mut joined = false;
    for dropped in &moves {
        let Some(origin) = dropped.from.filter(|_| !dropped.donor_needs || !dropped.receiver_needs) else { continue };
        for &n in at[origin].iter().chain(&at[dropped.to]) {
            let kept = &moves[n];
            let shards = [Some(origin), Some(dropped.to), kept.from, Some(kept.to)];
            if *budget == 0 || touched[origin] || touched[dropped.to] {
                break;
            }
            *budget -= 1;
            if kept.slot == dropped.slot || shards.iter().flatten().any(|&shard| touched[shard]) {
                continue;
            }
            if let Some(slot) = found(assignment, dropped, kept) {
                if slot != dropped.slot {
                    revert(assignment, dropped);
                }
                replace(assignment, kept, slot, kept.to);
                for &shard in shards.iter().flatten() {
                    touched[shard] = true;
                }
                joined = true;
            }
        }
    }
    joined
}
