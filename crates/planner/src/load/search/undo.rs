//! Takes back moves of a plan that balances load, by returning slots to their origin.

use std::cmp::Reverse;

use crate::load::assignment::Assignment;

/// A planned move that the plan is not forced to make.
struct OptionalMove {
    slot: u16,
    load: u64,
    origin: usize,
    target: usize,
}

/// Undoes each move whose origin can take the slot back and whose target can spare it, the smallest slot first.
pub(super) fn undo_needless_moves(assignment: &mut Assignment<'_>) {
    let mut moves = list_optional_moves(assignment);
    moves.sort_by_key(|planned| (planned.load, planned.slot));
    for OptionalMove { slot, load, origin, target } in moves {
        if assignment.may_take(origin).is_some_and(|most| load <= most)
            && assignment.may_give(target).is_some_and(|most| load <= most)
        {
            assignment.transfer(slot, origin);
        }
    }
}

/// Reduces the load that the plan moves without changing its move count. Replaces each moved slot with the smallest
/// slot of the same origin that keeps both shards within their load limits.
pub(super) fn substitute_smaller_slots(assignment: &mut Assignment<'_>) {
    let mut moves = list_optional_moves(assignment);
    moves.sort_by_key(|planned| (Reverse(planned.load), planned.slot));
    for OptionalMove { slot, load, origin, target } in moves {
        // A smaller slot leaves more load on the origin and less on the target, so both need room for the difference.
        let Some(capacity) = assignment.free_capacity(origin) else { continue };
        let Some(spare) = assignment.spare_load(target) else { continue };
        let difference_max = capacity.min(spare);
        let unmoved = &assignment.unmoved[origin];
        let too_small = unmoved.partition_point(|other| other.load + difference_max < load);
        let substitute = unmoved.get(too_small).copied().filter(|other| other.load < load);
        if let Some(substitute) = substitute {
            assignment.transfer(slot, origin);
            assignment.transfer(substitute.slot, target);
        }
    }
}

/// Undoes all optional moves, whatever that does to the balance.
pub(super) fn undo_optional_moves(assignment: &mut Assignment<'_>) {
    for planned in list_optional_moves(assignment) {
        assignment.transfer(planned.slot, planned.origin);
    }
}

/// Lists the planned moves, except those of slots that must move: hot ones, unassigned ones, those of a shard that is
/// being emptied, and those that alone are too much for their origin.
fn list_optional_moves(assignment: &Assignment<'_>) -> Vec<OptionalMove> {
    let mut moves = Vec::new();
    for &slot in assignment.moved.iter() {
        let load = assignment.slot_load(slot);
        if !assignment.is_hot(slot)
            && let Some(origin) = assignment.weighted_origin(slot)
            && load <= assignment.bands.hi[origin]
        {
            moves.push(OptionalMove { slot, load, origin, target: assignment.owner(slot) });
        }
    }
    moves
}
