//! Searches heuristically for a slot assignment that keeps every shard within its load limits: greedy construction,
//! local search, then simulated annealing.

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
    assignment.place_hot();
    assignment.place_large(ranking);
    assignment.place_orphans();
    assignment.level();
    fixup::swaps(&mut assignment);
    fixup::eject(&mut assignment);
    fixup::counts(&mut assignment);
    fixup::revert_redundant(&mut assignment);
    anneal::improve(&mut assignment, ranking, bound);
    fixup::minimize_moved_load(&mut assignment);
    assignment.owner
}
