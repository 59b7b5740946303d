//! Searches heuristically for a slot assignment that brings every shard into its band in few moves.
//!
//! The search ignores how many slot ranges it leaves, which later steps reduce.

use super::assignment::Assignment;
use super::bands::LoadBands;
use super::ranking::Ranking;
use crate::model::index::IndexedInput;

mod anneal;
mod force;
mod greedy;
mod merge;
mod place;
mod slot_counts;
mod swap;
mod undo;

/// Returns the index of the new owner of every slot. The search stops improving when it needs only `lower_bound` moves,
/// because no plan can have fewer.
///
/// If the search cannot bring every shard into its band, it returns the assignment that it has reached, and the caller
/// reports the remaining imbalance in the plan.
pub(crate) fn owners(
    indexed: &IndexedInput<'_>,
    slot_loads: &[u64],
    ranking: &Ranking,
    bands: &LoadBands,
    lower_bound: u32,
) -> Vec<u16> {
    let mut assignment = Assignment::new(indexed, slot_loads, bands);

    // Build a first assignment.
    place::place_hot_slots(&mut assignment);
    place::place_large_slots(&mut assignment, ranking);
    place::place_orphans(&mut assignment);
    greedy::balance(&mut assignment);

    // Repair the shards that no single move helps.
    swap::balance(&mut assignment);
    force::balance(&mut assignment);
    slot_counts::enforce_bounds(&mut assignment);

    // Look for fewer moves, and then for moves that carry less load.
    undo::undo_needless_moves(&mut assignment);
    anneal::improve(&mut assignment, ranking, lower_bound);
    undo::substitute_smaller_slots(&mut assignment);
    assignment.owners
}

/// Like [`owners`], but without exchanges: a shard that begins above its band only gives. It still gets a hot slot that
/// it must hold, and the slots that a drain or its `min_slots` leave no other place for.
pub(super) fn owners_without_exchanges(indexed: &IndexedInput<'_>, slot_loads: &[u64], bands: &LoadBands) -> Vec<u16> {
    let mut assignment = Assignment::new(indexed, slot_loads, bands);
    assignment.close_overloaded();
    place::place_hot_slots(&mut assignment);
    place::place_orphans(&mut assignment);
    greedy::balance(&mut assignment);
    slot_counts::enforce_bounds(&mut assignment);
    assignment.owners
}

/// A shorter search for a table that is almost balanced. Returns the new owners, or `None` if a shard remains outside
/// its band or its slot count bounds.
pub(super) fn complete(indexed: &IndexedInput<'_>, slot_loads: &[u64], bands: &LoadBands) -> Option<Vec<u16>> {
    let mut assignment = Assignment::new(indexed, slot_loads, bands);
    place::place_orphans(&mut assignment);
    greedy::balance(&mut assignment);
    swap::balance(&mut assignment);
    slot_counts::enforce_bounds(&mut assignment);
    assignment.is_feasible().then_some(assignment.owners)
}
