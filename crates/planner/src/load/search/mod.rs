//! Searches heuristically for a slot assignment that keeps every shard within its load limits: greedy construction,
//! local search, then simulated annealing.

use branch_and_bound::ProvenBound;

use super::assignment::Assignment;
use super::bands::LoadBands;
use super::ranking::Ranking;
use crate::model::index::IndexedInput;

mod anneal;
pub(super) mod branch_and_bound;
pub(super) mod fixup;
mod merge_moves;

/// Returns the new owner of every slot. May also raise `proven`, the lower bound on the number of moves.
pub(crate) fn owners(
    indexed: &IndexedInput<'_>,
    loads: &[u64],
    ranking: &Ranking,
    bands: &LoadBands,
    proven: &mut ProvenBound,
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
    anneal::improve(&mut assignment, ranking, proven);
    fixup::minimize_moved_load(&mut assignment);
    assignment.owner
}
