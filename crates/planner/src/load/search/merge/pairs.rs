//! Replaces two planned moves that have the same donor, or the same receiver, with one move of a larger slot.
//!
//! For example, A sends a load of 10 to B and 15 to C, but B would be fine without its slot. If A has a slot of 25 and
//! C has room for it, the move to B is *dropped*, and the move to C is *kept* with the larger slot.

use super::moves::{Move, Window, list_moves};
use crate::load::assignment::Assignment;

/// Returns whether any pair was merged.
pub(super) fn merge_same_donor(assignment: &mut Assignment<'_>, comparisons_left: &mut u32) -> bool {
    merge_pairs(assignment, comparisons_left, find_slot_for_same_donor)
}

/// Returns whether any pair was merged.
pub(super) fn merge_same_receiver(assignment: &mut Assignment<'_>, comparisons_left: &mut u32) -> bool {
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
