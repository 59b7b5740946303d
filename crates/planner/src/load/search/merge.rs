//! Shortens a plan that balances load, by letting one move do the work of two.
//!
//! - Along a path: if only A needs A→B and only D needs C→D, the move A→D can replace both.
//! - In a pair: one larger slot can replace two slots that leave the same shard, or that go to the same shard.
//!
//! As an example of a pair, A sends a load of 10 to B and 15 to C, but B would be fine without its slot. If A has a
//! slot of 25 and C has room for it, the move to B is *dropped*, and the move to C is *kept* with the larger slot.

use std::collections::VecDeque;

use crate::load::assignment::Assignment;

/// Limits the running time of [`merge_moves`] on any input. Stopping early only leaves the plan longer.
const COMPARISONS_MAX: u32 = 100_000;

/// Merges moves until none can be merged or [`COMPARISONS_MAX`] pairs of moves have been compared.
pub(super) fn merge_moves(assignment: &mut Assignment<'_>) {
    let mut comparisons_left = COMPARISONS_MAX;
    while comparisons_left > 0 {
        // Each pass changes a shard at most once, and a merge can make another possible, so repeat all three.
        let mut has_merged = merge_along_paths(assignment, &mut comparisons_left);
        has_merged |= merge_same_donor(assignment, &mut comparisons_left);
        has_merged |= merge_same_receiver(assignment, &mut comparisons_left);
        if !has_merged {
            break;
        }
    }
}

/// Merges pairs of moves that have the same donor. Returns whether there were any.
fn merge_same_donor(assignment: &mut Assignment<'_>, comparisons_left: &mut u32) -> bool {
    merge_pairs(assignment, comparisons_left, find_slot_for_same_donor)
}

/// Merges pairs of moves that have the same receiver. Returns whether there were any.
fn merge_same_receiver(assignment: &mut Assignment<'_>, comparisons_left: &mut u32) -> bool {
    merge_pairs(assignment, comparisons_left, find_slot_for_same_receiver)
}

/// Finds one slot that does the work of both moves for their donor, and also suits the receiver of `kept`.
fn find_slot_for_same_donor(assignment: &Assignment<'_>, dropped: &Move, kept: &Move) -> Option<u16> {
    let donor = kept.donor?;
    if dropped.donor != kept.donor || dropped.receiver == kept.receiver {
        return None;
    }
    // With one move less, the receiver of `dropped` gets nothing, and the donor ends with one more slot.
    if dropped.receiver_needs_it || !assignment.has_room_for_slot(donor) {
        return None;
    }
    let load_without_moves = assignment.shard_loads[donor] + dropped.load + kept.load;
    let window = Window::for_donor(assignment, donor, load_without_moves).intersect(kept.receiver_window);
    if window.contains(dropped.load) { Some(dropped.slot) } else { window.find_slot(assignment, donor) }
}

/// Finds one slot that does the work of both moves for their receiver, and also suits the donor of `kept`.
fn find_slot_for_same_receiver(assignment: &Assignment<'_>, dropped: &Move, kept: &Move) -> Option<u16> {
    let donor = kept.donor?;
    let receiver = kept.receiver;
    if dropped.receiver != receiver || dropped.donor == kept.donor {
        return None;
    }
    // With one move less, the donor of `dropped` keeps its slot, and the receiver ends with one slot less.
    if dropped.donor_needs_it || !assignment.has_spare_slot(receiver) {
        return None;
    }
    let load_without_moves = assignment.shard_loads[receiver] - dropped.load - kept.load;
    let window = Window::for_receiver(assignment, receiver, load_without_moves).intersect(kept.donor_window);
    window.find_slot(assignment, donor)
}

/// Calls `find_slot(assignment, dropped, kept)` on pairs of moves that have a shard in common. If it returns a slot,
/// undoes `dropped` and lets `kept` move that slot.
fn merge_pairs(
    assignment: &mut Assignment<'_>,
    comparisons_left: &mut u32,
    find_slot: impl Fn(&Assignment<'_>, &Move, &Move) -> Option<u16>,
) -> bool {
    let moves = list_moves(assignment);
    let mut moves_by_shard: Vec<Vec<&Move>> = vec![Vec::new(); assignment.shard_count()];
    for planned in &moves {
        for shard in planned.shards() {
            moves_by_shard[shard].push(planned);
        }
    }
    // A merge changes the loads of its shards, which outdates the descriptions of their other moves.
    let mut is_changed = vec![false; assignment.shard_count()];
    let mut has_merged = false;
    for dropped in &moves {
        // A move can be dropped only if its slot can return, and one of its two shards does not need it.
        let Some(donor) = dropped.donor else { continue };
        if dropped.donor_needs_it && dropped.receiver_needs_it {
            continue;
        }
        for &kept in moves_by_shard[donor].iter().chain(&moves_by_shard[dropped.receiver]) {
            if *comparisons_left == 0 || is_changed[donor] || is_changed[dropped.receiver] {
                break;
            }
            *comparisons_left -= 1;
            if kept.slot == dropped.slot || kept.shards().any(|shard| is_changed[shard]) {
                continue;
            }
            let Some(slot) = find_slot(assignment, dropped, kept) else { continue };
            // If the chosen slot is that of `dropped`, `replace` sends it straight to its new receiver.
            if slot != dropped.slot {
                dropped.undo(assignment);
            }
            kept.replace(assignment, slot, kept.receiver);
            for shard in dropped.shards().chain(kept.shards()) {
                is_changed[shard] = true;
            }
            has_merged = true;
        }
    }
    has_merged
}

/// A planned move, described by what its two shards need from it, so that another move can take its place. The
/// description holds only while the other moves of its two shards stay as they are.
///
/// The [`Assignment`] already includes all planned moves, so the needs are computed from the loads that the shards
/// would have without the move.
struct Move {
    pub slot: u16,
    pub load: u64,
    /// The slot's original owner. `None` if the slot was unassigned or its owner is being emptied, in which case the
    /// move cannot be undone.
    pub donor: Option<usize>,
    pub receiver: usize,
    /// The slot loads that the donor could give instead.
    pub donor_window: Window,
    /// The slot loads that the receiver could take instead.
    pub receiver_window: Window,
    /// Whether the donor would exceed its maximum load or slot count without this move.
    pub donor_needs_it: bool,
    /// Whether the receiver would fall below its minimum load or slot count without this move.
    pub receiver_needs_it: bool,
}

/// Returns the planned moves in slot order, except those of hot slots, which must not be changed.
fn list_moves(assignment: &Assignment<'_>) -> Vec<Move> {
    let slots = assignment.moved.iter().filter(|&&slot| !assignment.is_hot(slot));
    slots.map(|&slot| Move::describe(assignment, slot)).collect()
}

impl Move {
    fn describe(assignment: &Assignment<'_>, slot: u16) -> Self {
        let bands = assignment.bands;
        let load = assignment.slot_load(slot);

        let receiver = assignment.owner(slot);
        let load_without_slot =
            assignment.shard_loads[receiver].checked_sub(load).expect("a shard's load includes its slots");
        let receiver_window = Window::for_receiver(assignment, receiver, load_without_slot);
        let receiver_needs_it = !assignment.has_spare_slot(receiver) || load_without_slot < bands.lo[receiver];

        let donor = assignment.weighted_origin(slot);
        let (donor_window, donor_needs_it) = match donor {
            // This very slot must move, so no other can replace it.
            None => (Window { least: load, most: load }, true),
            Some(donor) => {
                let load_with_slot = assignment.shard_loads[donor] + load;
                let needs_it = !assignment.has_room_for_slot(donor) || load_with_slot > bands.hi[donor];
                (Window::for_donor(assignment, donor, load_with_slot), needs_it)
            }
        };
        Self { slot, load, donor, receiver, donor_window, receiver_window, donor_needs_it, receiver_needs_it }
    }

    /// Returns the donor, if there is one, and the receiver.
    pub fn shards(&self) -> impl Iterator<Item = usize> {
        self.donor.into_iter().chain([self.receiver])
    }

    /// Returns the slot to its donor. Callers never undo a move without one.
    pub fn undo(&self, assignment: &mut Assignment<'_>) {
        if let Some(donor) = self.donor {
            assignment.transfer(self.slot, donor);
        }
    }

    /// Replaces this move with a move of `slot` to the shard `to`.
    pub fn replace(&self, assignment: &mut Assignment<'_>, slot: u16, to: usize) {
        if slot != self.slot {
            self.undo(assignment);
        }
        assignment.transfer(slot, to);
    }
}

/// The loads of the slots that bring a shard into its band. For example, a shard at 130 with the band `90..=110` can
/// give a slot of 20 to 40. The window is empty if `least > most`.
#[derive(Clone, Copy)]
struct Window {
    least: u64,
    most: u64,
}

impl Window {
    /// Returns what `shard` can give if it has `shard_load`. A slot without load never qualifies.
    pub fn for_donor(assignment: &Assignment<'_>, shard: usize, shard_load: u64) -> Self {
        Self {
            least: shard_load.saturating_sub(assignment.bands.hi[shard]).max(1),
            most: shard_load.saturating_sub(assignment.bands.lo[shard]),
        }
    }

    /// Returns what `shard` can take if it has `shard_load`. A slot without load never qualifies.
    pub fn for_receiver(assignment: &Assignment<'_>, shard: usize, shard_load: u64) -> Self {
        Self {
            least: assignment.bands.lo[shard].saturating_sub(shard_load).max(1),
            most: assignment.bands.hi[shard].saturating_sub(shard_load),
        }
    }

    pub fn intersect(self, other: Self) -> Self {
        Self { least: self.least.max(other.least), most: self.most.min(other.most) }
    }

    pub fn contains(self, load: u64) -> bool {
        (self.least..=self.most).contains(&load)
    }

    /// Returns the largest unmoved slot of `shard` whose load is in the window.
    pub fn find_slot(self, assignment: &Assignment<'_>, shard: usize) -> Option<u16> {
        if self.least > self.most {
            return None;
        }
        let largest = assignment.find_largest(shard, self.most)?;
        self.contains(largest.load).then_some(largest.slot)
    }
}

/// How the search has reached a move: the donor of the move at index `previous` can send `slot` to its receiver.
#[derive(Clone, Copy)]
struct Link {
    previous: usize,
    slot: u16,
}

/// Finds and applies paths that have no shard in common. Returns whether there were any.
///
/// A path saves a move by letting each donor in a chain of planned moves serve the receiver of the next one. Take the
/// moves A→B, C→D and E→F, where B and E would be fine without theirs. The moves A→D and C→F then serve the other four
/// shards. Such a path starts at a move that its receiver does not need, and ends at a move that its donor does not
/// need. Paths are found breadth-first, like the augmenting paths of a matching.
fn merge_along_paths(assignment: &mut Assignment<'_>, comparisons_left: &mut u32) -> bool {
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
            } else if mark_shards_changed(&moves, &links, next, &mut is_changed_shard) {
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
fn mark_shards_changed(moves: &[Move], links: &[Option<Link>], end: usize, is_changed: &mut [bool]) -> bool {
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
