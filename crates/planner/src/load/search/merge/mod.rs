//! Shortens a plan that balances load, by letting one move do the work of two.
//!
//! - `paths`: if only A needs A→B and only D needs C→D, the move A→D can replace both.
//! - `pairs`: one larger slot can replace two slots that leave the same shard, or that go to the same shard.

use crate::load::assignment::Assignment;

mod moves;
mod pairs;
mod paths;

/// Limits the running time of [`merge_moves`] on any input. Stopping early only leaves the plan longer.
const COMPARISONS_MAX: u32 = 100_000;

/// Merges moves until none can be merged or [`COMPARISONS_MAX`] pairs of moves have been compared.
pub(super) fn merge_moves(assignment: &mut Assignment<'_>) {
    let mut comparisons_left = COMPARISONS_MAX;
    while comparisons_left > 0 {
        // Each pass changes a shard at most once, and a merge can make another possible, so repeat all three.
        let mut has_merged = paths::merge_along_paths(assignment, &mut comparisons_left);
        has_merged |= pairs::merge_same_donor(assignment, &mut comparisons_left);
        has_merged |= pairs::merge_same_receiver(assignment, &mut comparisons_left);
        if !has_merged {
            break;
        }
    }
}
