//! Searches heuristically for a slot assignment that brings every shard within its load limits in few moves.
//!
//! This is the main step of a plan that balances keys, bytes or operations. It builds a first assignment greedily,
//! repairs it by local search, and improves it by simulated annealing. The result ignores how many slot ranges it
//! leaves, which later steps reduce.

use super::assignment::Assignment;
use super::bands::LoadBands;
use super::ranking::Ranking;
use crate::model::index::IndexedInput;

mod anneal;
pub(super) mod fixup;
mod merge_moves;

/// Returns the new owner of every slot. The search stops when it reaches `bound`, the lower bound on moves.
pub(crate) fn owners(
    indexed: &IndexedInput<'_>,
    loads: &[u64],
    ranking: &Ranking,
    bands: &LoadBands,
    bound: u32,
) -> Vec<u16> {
    let mut assignment = Assignment::new(indexed, loads, bands);
    // Place the slots that have the fewest possible owners first, while there is room for them.
    assignment.place_hot();
    assignment.place_large(ranking);
    assignment.place_orphans();
    assignment.level();

    // Fix the shards that single moves could not bring within their limits of load and slot count.
    fixup::swaps(&mut assignment);
    fixup::eject(&mut assignment);
    fixup::counts(&mut assignment);

    // Reduce the number of moves, and then the load that they carry.
    fixup::revert_redundant(&mut assignment);
    anneal::improve(&mut assignment, ranking, bound);
    fixup::minimize_moved_load(&mut assignment);
    assignment.owner
}
