//! Saves a move by letting each donor in a chain of planned moves serve the receiver of the next one.
//!
//! Take the moves A→B, C→D and E→F, where B and E would be fine without theirs. The moves A→D and C→F then serve the
//! other four shards. Such a *path* starts at a move that its receiver does not need, and ends at a move that its donor
//! does not need. Paths are found breadth-first, like the augmenting paths of a matching.

use std::collections::VecDeque;

use super::moves::{Move, list_moves};
use crate::load::assignment::Assignment;

/// How the search has reached a move: the donor of the move at index `previous` can send `slot` to its receiver.
#[derive(Clone, Copy)]
struct Link {
    previous: usize,
    slot: u16,
}

/// Finds and applies paths that have no shard in common. Returns whether there were any.
pub(super) fn merge_along_paths(assignment: &mut Assignment<'_>, comparisons_left: &mut u32) -> bool {
    let moves = list_moves(assignment);
    let can_start = |index: usize| !moves[index].receiver_needs_it;
    let can_end = |index: usize| !moves[index].donor_needs_it;
    // The moves whose donors are free to serve another receiver.
    let mut queue: VecDeque<usize> = (0..moves.len()).filter(|&index| can_start(index)).collect();
    // The moves that can continue a path. Those that can end it come first.
    let mut continuations: Vec<usize> = (0..moves.len()).filter(|&index| !can_start(index)).collect();
    continuations.sort_by_key(|&index| !can_end(index));
    if queue.is_empty() || !continuations.iter().any(|&index| can_end(index)) {
        return false;
    }

    // These three are indexed like `moves`.
    let mut links: Vec<Option<Link>> = vec![None; moves.len()];
    let mut start_of: Vec<usize> = (0..moves.len()).collect();
    let mut is_used_start = vec![false; moves.len()];
    let mut is_changed_shard = vec![false; assignment.shard_count()];
    while let Some(current) = queue.pop_front() {
        let start = start_of[current];
        for &next in &continuations {
            if is_used_start[start] || *comparisons_left == 0 {
                break;
            }
            // Each move belongs to at most one path.
            if links[next].is_some() || next == current {
                continue;
            }
            *comparisons_left -= 1;
            let Some(slot) = find_linking_slot(assignment, &moves[current], &moves[next]) else { continue };
            links[next] = Some(Link { previous: current, slot });
            start_of[next] = start;
            if !can_end(next) {
                // The donor of `next` must now find another receiver.
                queue.push_back(next);
            } else if claim_shards(&moves, &links, next, &mut is_changed_shard) {
                apply_path(assignment, &moves, &links, next);
                is_used_start[start] = true;
            } else {
                // Let another path reach `next`.
                links[next] = None;
            }
        }
    }
    is_used_start.contains(&true)
}

/// Finds a slot that suits both the donor of `current` and the receiver of `next`. Prefers the one that moves anyway.
fn find_linking_slot(assignment: &Assignment<'_>, current: &Move, next: &Move) -> Option<u16> {
    if current.donor == Some(next.receiver) {
        return None;
    }
    let window = current.donor_window.intersect(next.receiver_window);
    if window.contains(current.load) {
        return Some(current.slot);
    }
    window.find_slot(assignment, current.donor?)
}

/// Marks the shards of the path that ends at the move `end` as changed. Returns false and marks nothing if a shard
/// would be changed twice, because the description of a [`Move`] holds only for the first change.
fn claim_shards(moves: &[Move], links: &[Option<Link>], end: usize, is_changed: &mut [bool]) -> bool {
    let mut shards: Vec<usize> = moves[end].shards().collect();
    let mut current = end;
    while let Some(Link { previous, .. }) = links[current] {
        shards.extend(moves[previous].shards());
        current = previous;
    }
    shards.sort_unstable();
    let repeats_shard = shards.windows(2).any(|pair| pair[0] == pair[1]);
    if repeats_shard || shards.iter().any(|&shard| is_changed[shard]) {
        return false;
    }
    for shard in shards {
        is_changed[shard] = true;
    }
    true
}

/// Drops the move `end`, and gives each receiver of its path a slot from the donor of the preceding move.
fn apply_path(assignment: &mut Assignment<'_>, moves: &[Move], links: &[Option<Link>], end: usize) {
    moves[end].undo(assignment);
    let mut current = end;
    while let Some(Link { previous, slot }) = links[current] {
        moves[previous].replace(assignment, slot, moves[current].receiver);
        current = previous;
    }
}
