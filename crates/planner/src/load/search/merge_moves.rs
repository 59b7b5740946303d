//! Shortens a load-balancing plan by replacing two slot moves with one.
//!
//! A slot's *load* is its keys, bytes or operations, and the plan must bring each shard's total within limits. A move
//! takes one slot from a *donor* shard to a *receiver* shard. A shard *needs* a move if it would violate its load or
//! slot count limits without it.
//!
//! Suppose that overloaded A sends a slot to B, and C sends one to underloaded D, but B and C would be fine without
//! these moves. The single move A→D can then replace both, if A has a slot of a suitable load. [`augment`] finds such
//! pairs, and longer chains of the same kind.
//!
//! The search for a plan (simulated annealing) calls [`join`] after each round. `join` also merges two moves that have
//! the same donor or the same receiver, by choosing one larger slot.
//!
//! A shard's *load limits* are `bands.lo..=bands.hi`, and its *slot count limits* are `bounds.lb..=bounds.ub`. The
//! [`Assignment`] already includes all planned moves: `owner`, `load` and `count` describe the state after the plan,
//! and `indexed.owners` has the original owners. Undoing a move therefore means transferring its slot back.

use std::collections::VecDeque;

use super::fixup::is_fixed;
use crate::load::assignment::Assignment;

/// The maximum number of comparisons between moves in one call of [`join`], which limits the running time on any input.
/// The functions below count down what is left of it in `budget`. Stopping early only leaves the plan longer.
const COMPARISONS_MAX: u32 = 100_000;

/// The minimum and maximum load of a slot that a shard can give or take and still end within its load limits. For
/// example, a shard with load 130 and limits `90..=110` can give a slot whose load is from 20 to 40. The window is
/// empty if `least > most`.
#[derive(Clone, Copy)]
struct Window {
    least: u64,
    most: u64,
}

/// A planned slot move. Another slot can replace `slot` if its load is within `gives` (acceptable to the donor)
/// and `takes` (acceptable to the receiver).
///
/// Both windows assume that the other moves of the two shards stay as they are.
struct Move {
    slot: u16,
    load: u64,
    /// The slot's original owner. `None` if the slot was unassigned or its owner must be emptied, in which case the
    /// move cannot be undone.
    from: Option<usize>,
    /// The slot's planned owner.
    to: usize,
    gives: Window,
    takes: Window,
    /// Whether the donor would exceed its maximum load or slot count without this move.
    donor_needs: bool,
    /// Whether the receiver would fall below its minimum load or slot count without this move.
    receiver_needs: bool,
}

/// Merges pairs of moves until no pair can be merged or `COMPARISONS_MAX` comparisons have been made.
pub(crate) fn join(assignment: &mut Assignment<'_>) {
    let mut budget = COMPARISONS_MAX;
    while budget > 0 {
        // Each pass changes a shard at most once, and a merge can make another possible, so repeat all three.
        let mut has_merged = augment(assignment, &mut budget);
        has_merged |= merge_same_donor(assignment, &mut budget);
        has_merged |= merge_same_receiver(assignment, &mut budget);
        if !has_merged {
            break;
        }
    }
}

/// Returns how much load `shard`, whose total is `load`, can give away to end within its load limits.
fn gives(assignment: &Assignment<'_>, shard: usize, load: u64) -> Window {
    // `least` is at least 1, so the window is empty if the shard is already at or below its minimum load.
    Window {
        least: load.saturating_sub(assignment.bands.hi[shard]).max(1),
        most: load.saturating_sub(assignment.bands.lo[shard]),
    }
}

/// Returns how much load `shard`, whose total is `load`, can take to end within its load limits.
fn takes(assignment: &Assignment<'_>, shard: usize, load: u64) -> Window {
    Window {
        least: assignment.bands.lo[shard].saturating_sub(load).max(1),
        most: assignment.bands.hi[shard].saturating_sub(load),
    }
}

/// Returns the planned moves that may still be changed, in slot order.
fn list_moves(assignment: &Assignment<'_>) -> Vec<Move> {
    let mut moves = Vec::new();
    for (slot, (now, before)) in (0_u16..).zip(assignment.owner.iter().zip(&assignment.indexed.owners)) {
        // A fixed slot is one whose load alone exceeds every shard's limit. It must stay on the shard chosen for it.
        if now != before && !is_fixed(assignment, slot) {
            moves.push(describe_move(assignment, slot));
        }
    }
    moves
}

/// Works out what the two shards of the moved `slot` would need without that move.
fn describe_move(assignment: &Assignment<'_>, slot: u16) -> Move {
    let Assignment { indexed, bands, .. } = *assignment;
    let load = assignment.loads[usize::from(slot)];
    let origin = indexed.owners[usize::from(slot)];
    let to = usize::from(assignment.owner[usize::from(slot)]);

    let load_without_slot = assignment.load[to].checked_sub(load).expect("a shard's load includes its slots");
    let takes = takes(assignment, to, load_without_slot);
    let receiver_needs = assignment.count[to] <= indexed.bounds[to].lb || load_without_slot < bands.lo[to];

    // A shard that is not weighted has weight 0, and is being emptied.
    if origin == indexed.no_owner || !assignment.is_weighted(usize::from(origin)) {
        // This very slot must move, so no other can replace it.
        let gives = Window { least: load, most: load };
        return Move { slot, load, from: None, to, gives, takes, donor_needs: true, receiver_needs };
    }
    let from = usize::from(origin);
    let load_with_slot = assignment.load[from] + load;
    let gives = gives(assignment, from, load_with_slot);
    let donor_needs = assignment.count[from] >= indexed.bounds[from].ub || load_with_slot > bands.hi[from];
    Move { slot, load, from: Some(from), to, gives, takes, donor_needs, receiver_needs }
}

/// Finds a slot whose load is within both `gives` and `takes`. Prefers the slot of one of the planned moves in `moved`,
/// which must come from shard `from`. Otherwise picks the matching slot of that shard with the highest load.
fn find_slot(
    assignment: &Assignment<'_>,
    from: Option<usize>,
    gives: Window,
    takes: Window,
    moved: &[&Move],
) -> Option<u16> {
    let least = gives.least.max(takes.least);
    let most = gives.most.min(takes.most);
    if least > most {
        return None;
    }
    let fits = |load: u64| (least..=most).contains(&load);
    if let Some(found) = moved.iter().find(|other| fits(other.load)) {
        return Some(found.slot);
    }
    // `own` has the shard's unmoved, unpinned slots as ascending `(load, slot)` pairs. A move without a donor has no
    // such slots to choose from.
    let slots = &assignment.own[from?];
    let end = slots.partition_point(|(load, _)| *load <= most);
    slots[..end].last().filter(|(load, _)| fits(*load)).map(|(_, slot)| *slot)
}

/// Finds a slot that the donor of the move `donor` can send to the receiver of the move `receiver`, so that both shards
/// end within their load limits. Returns `None` if there is none, or if the two are the same shard.
fn find_link(assignment: &Assignment<'_>, donor: &Move, receiver: &Move) -> Option<u16> {
    if donor.from == Some(receiver.to) {
        return None;
    }
    find_slot(assignment, donor.from, donor.gives, receiver.takes, &[donor])
}

/// Replaces `moved` with a move of `slot` to `to`.
fn replace(assignment: &mut Assignment<'_>, moved: &Move, slot: u16, to: usize) {
    if slot != moved.slot {
        revert(assignment, moved);
    }
    assignment.transfer(slot, to);
}

/// Returns the moved slot to its original owner. Callers never pass a move without a donor, because its slot must move.
fn revert(assignment: &mut Assignment<'_>, moved: &Move) {
    if let Some(origin) = moved.from {
        assignment.transfer(moved.slot, origin);
    }
}

/// Searches breadth-first for augmenting paths and applies them. Returns whether any path was applied.
///
/// A path is a chain of moves in which each donor can send a slot to the next move's receiver instead of its own. It
/// starts at a move that its receiver does not need, and ends at a move that its donor does not need. For example, take
/// the moves A→B, C→D and E→F, where B and E do not need theirs. The moves A→D and C→F then serve the other four
/// shards, which saves one move.
///
/// The applied paths have no shard in common, so they cannot invalidate each other. The variables `m` and `n` are
/// indexes into `moves`.
fn augment(assignment: &mut Assignment<'_>, budget: &mut u32) -> bool {
    let moves = list_moves(assignment);
    // The moves that can continue a path: their receivers need a slot, but could get it from another donor.
    let mut continuations: Vec<usize> = (0..moves.len()).filter(|&n| moves[n].receiver_needs).collect();
    // Try first the moves that can end a path.
    continuations.sort_by_key(|&n| moves[n].donor_needs);
    // The moves whose donors are free to serve another receiver. At first, these are the starts of the paths.
    let mut queue: VecDeque<usize> = (0..moves.len()).filter(|&m| !moves[m].receiver_needs).collect();
    let has_path_end = continuations.iter().any(|&n| !moves[n].donor_needs);
    if queue.is_empty() || !has_path_end {
        return false;
    }
    // For each move that the search has reached: the previous move of its path with the slot that links them, and the
    // move at which the path starts. A start is `used` once one of its paths has been applied.
    let mut came_from: Vec<Option<(usize, u16)>> = vec![None; moves.len()];
    let mut root: Vec<usize> = (0..moves.len()).collect();
    let mut used = vec![false; moves.len()];
    let mut touched = vec![false; assignment.load.len()];
    let mut has_merged = false;
    while let Some(m) = queue.pop_front() {
        for &n in &continuations {
            if used[root[m]] || *budget == 0 {
                break;
            }
            // Each move belongs to at most one path.
            if came_from[n].is_some() || n == m {
                continue;
            }
            *budget -= 1;
            let Some(slot) = find_link(assignment, &moves[m], &moves[n]) else { continue };
            came_from[n] = Some((m, slot));
            root[n] = root[m];
            if moves[n].donor_needs {
                // `m` now serves the receiver of `n`, so the donor of `n` must find another receiver.
                queue.push_back(n);
                continue;
            }
            // The donor of `n` can keep its slot, so the path is complete.
            let is_applied = apply_path(assignment, &moves, &came_from, n, &mut touched);
            if is_applied {
                used[root[n]] = true;
                has_merged = true;
            } else {
                // Let another path reach `n`.
                came_from[n] = None;
            }
        }
    }
    has_merged
}

/// Redirects the moves along the augmenting path that ends at move `end`. Returns false and changes nothing if the path
/// visits a shard twice or includes a shard marked in `touched`.
///
/// The windows of a [`Move`] assume that the other moves of its shards stay as they are. A second change to the same
/// shard could therefore take it outside its limits. `touched` marks the shards that earlier paths have changed.
fn apply_path(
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
    // Drop the last move. Then give each receiver its slot from the donor of the preceding move.
    revert(assignment, &moves[end]);
    for &n in &chain {
        if let Some((donor, slot)) = came_from[n] {
            replace(assignment, &moves[donor], slot, moves[n].to);
        }
    }
    true
}

/// Replaces two moves from the same shard with one move of a slot with more load. This requires that one of the two
/// receivers stays within its limits without receiving its slot.
fn merge_same_donor(assignment: &mut Assignment<'_>, budget: &mut u32) -> bool {
    merge(assignment, budget, |assignment, dropped, kept| {
        let from = kept.from?;
        // The moves must have the same donor and different receivers, and the receiver of `dropped` must do without.
        if dropped.from != kept.from || dropped.to == kept.to || dropped.receiver_needs {
            return None;
        }
        // With one move less, the donor ends with one more slot.
        if assignment.count[from] >= assignment.indexed.bounds[from].ub {
            return None;
        }
        // One slot must do the work of both for the donor, and also suit the receiver of `kept`.
        let window = gives(assignment, from, assignment.load[from] + dropped.load + kept.load);
        find_slot(assignment, Some(from), window, kept.takes, &[dropped])
    })
}

/// Replaces two moves to the same shard with one move of a slot with more load. This requires that one of the two
/// donors stays within its limits when it keeps its slot.
fn merge_same_receiver(assignment: &mut Assignment<'_>, budget: &mut u32) -> bool {
    merge(assignment, budget, |assignment, dropped, kept| {
        let from = kept.from?;
        // The moves must have the same receiver and different donors, and the donor of `dropped` must do without.
        if dropped.to != kept.to || dropped.from == kept.from || dropped.donor_needs {
            return None;
        }
        // With one move less, the receiver ends with one slot less.
        if assignment.count[kept.to] <= assignment.indexed.bounds[kept.to].lb {
            return None;
        }
        // One slot must do the work of both for the receiver, and also suit the donor of `kept`.
        let window = takes(assignment, kept.to, assignment.load[kept.to] - dropped.load - kept.load);
        find_slot(assignment, Some(from), kept.gives, window, &[])
    })
}

/// Calls `find_replacement(assignment, dropped, kept)` on pairs of moves that have a shard in common. If it returns a
/// slot, undoes `dropped` and changes `kept` to move that slot. Returns whether any pair was merged.
fn merge(
    assignment: &mut Assignment<'_>,
    budget: &mut u32,
    find_replacement: impl Fn(&Assignment<'_>, &Move, &Move) -> Option<u16>,
) -> bool {
    let moves = list_moves(assignment);
    let mut moves_by_shard: Vec<Vec<usize>> = vec![Vec::new(); assignment.load.len()];
    for (n, each) in moves.iter().enumerate() {
        for shard in each.from.into_iter().chain([each.to]) {
            moves_by_shard[shard].push(n);
        }
    }
    // A merge changes the loads of its shards, so their entries in `moves` are outdated until the next call.
    let mut touched = vec![false; assignment.load.len()];
    let mut has_merged = false;
    for dropped in &moves {
        // A move can be dropped only if its slot can return, and one of its two shards does not need it.
        let Some(origin) = dropped.from else { continue };
        if dropped.donor_needs && dropped.receiver_needs {
            continue;
        }
        for &n in moves_by_shard[origin].iter().chain(&moves_by_shard[dropped.to]) {
            let kept = &moves[n];
            let shards = [Some(origin), Some(dropped.to), kept.from, Some(kept.to)];
            if *budget == 0 || touched[origin] || touched[dropped.to] {
                break;
            }
            *budget -= 1;
            if kept.slot == dropped.slot || shards.iter().flatten().any(|&shard| touched[shard]) {
                continue;
            }
            if let Some(slot) = find_replacement(assignment, dropped, kept) {
                // If the chosen slot is that of `dropped`, `replace` sends it straight to its new receiver.
                if slot != dropped.slot {
                    revert(assignment, dropped);
                }
                replace(assignment, kept, slot, kept.to);
                for &shard in shards.iter().flatten() {
                    touched[shard] = true;
                }
                has_merged = true;
            }
        }
    }
    has_merged
}
