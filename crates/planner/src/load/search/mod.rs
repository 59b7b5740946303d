//! Searches heuristically for a slot assignment that brings every shard within its load limits in few moves.
//!
//! A slot's *load* is its number of keys, bytes or operations. A shard's *band* is the range of total load that it may
//! have, such as `225..=275`. The search builds a first assignment greedily, repairs it by local search, and improves
//! it by simulated annealing. The result ignores how many slot ranges it leaves, which later steps reduce.

use super::assignment::Assignment;
use super::bands::LoadBands;
use super::ranking::Ranking;
use crate::model::index::IndexedInput;

mod anneal;
pub(super) mod fixup;
mod merge_moves;

/// Returns the index of the new owner of every slot. `loads` is indexed by slot, and `ranking` lists the slots by
/// descending load. The search stops improving when it needs only `bound` moves, because no plan can have fewer.
///
/// The search does not fail if it cannot bring every shard into its band. It returns the assignment that it has
/// reached, and the caller reports the remaining imbalance in the plan.
pub(crate) fn owners(
    indexed: &IndexedInput<'_>,
    loads: &[u64],
    ranking: &Ranking,
    bands: &LoadBands,
    bound: u32,
) -> Vec<u16> {
    let mut assignment = Assignment::new(indexed, loads, bands);
    // Place the slots that have the fewest possible owners first, while there is room for them. A *hot* slot has too
    // much load for any shard, so `bands` has already chosen a shard for it and raised that shard's band.
    assignment.place_hot();
    // A *large* slot fits some shards but not others, such as a load of 300 if the bands end at 200 and 400.
    assignment.place_large(ranking);
    // An *orphan* must get a new owner: it is unassigned, or its shard is being emptied. These slots move in any case,
    // so they fill the underloaded shards before any other slot is moved for that.
    assignment.place_orphans();
    // Move one slot at a time, as long as that brings a shard closer to its band.
    assignment.level();

    // Repair the shards that no single move helps. First exchange two slots, such as a load of 30 for one of 20.
    fixup::swaps(&mut assignment);
    // Then try longer chains: move a slot to a shard that has no room for it, and let that shard pass other slots on.
    fixup::eject(&mut assignment);
    // Enforce each shard's `min_slots` and `max_slots`.
    fixup::counts(&mut assignment);

    // Undo the moves that later ones have made unnecessary. Then search for fewer moves, and for moves that carry less
    // load.
    fixup::revert_redundant(&mut assignment);
    anneal::improve(&mut assignment, ranking, bound);
    fixup::minimize_moved_load(&mut assignment);
    assignment.owner
}
