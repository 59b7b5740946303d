//! Translates a goal into the slot count that each shard should end with.
//!
//! The goal is to balance the shards within a tolerance, to balance them as far as a limited number of moves can, or
//! only to empty the draining shards.
//!
//! The goal gives every shard a band around its share. For a share of 5461.33, that is 5461 to 5462 for exact balance,
//! and more with a tolerance. `choose` then picks the counts within the bands that take the fewest moves.

use slotkeeper_core::domain::{Goal, Tolerance};

use super::budget;
use super::index::IndexedInput;
use super::quota::{Bounds, water_fill};
use super::targets::{Bands, choose};
use crate::PlanError;
use crate::error::Adjustment;

/// The slot count that each shard must reach. `bands` holds the range of counts that the goal accepts for each shard,
/// which determines the lower bound on moves.
#[derive(Clone)]
pub(crate) struct TargetCounts {
    pub bands: Bands,
    /// Each shard's slot count after the plan.
    pub targets: Vec<u32>,
    /// The number of slots that remain unassigned.
    pub left_unassigned: u32,
}

impl TargetCounts {
    /// Computes the targets for `goal`. Fails if the other shards cannot take the slots of a drain. The caller must
    /// pass `Goal::BalanceLoad` to the load planner instead.
    pub fn of(goal: Goal, indexed: &IndexedInput<'_>) -> Result<Self, PlanError> {
        match goal {
            Goal::Balance { tolerance } => Ok(Self::balance(indexed, tolerance)),
            Goal::Budget { max_moves } => Ok(Self::budget(indexed, max_moves)),
            Goal::DrainOnly => Self::drain(indexed),
            Goal::BalanceLoad { .. } => unreachable!("load goals are handled by the load planner"),
        }
    }

    fn balance(indexed: &IndexedInput<'_>, tolerance: Tolerance) -> Self {
        let bands = match tolerance {
            Tolerance(0) => Bands::exact(&indexed.shares),
            tolerance => Bands::tolerant(&indexed.shares, &indexed.bounds, tolerance),
        };
        let targets = choose(&indexed.counts, &bands, &indexed.shares, indexed.unassigned, indexed.total, |i| {
            indexed.first_slots[i]
        });
        Self { bands, targets, left_unassigned: 0 }
    }

    /// Moves slots off draining shards only; unassigned slots remain unassigned. The slots go to the shards with the
    /// fewest slots per unit of weight. Shards below `min_slots` come first, if there are enough drained slots to
    /// satisfy all of them.
    fn drain(indexed: &IndexedInput<'_>) -> Result<Self, PlanError> {
        let total = indexed.total - indexed.unassigned;
        let mut bounds = drain_bounds(indexed, MinSlots::Required);
        if sum_minimums(&bounds) > total {
            bounds = drain_bounds(indexed, MinSlots::Ignored);
        }
        check_drain_capacity(indexed, &bounds, total)?;
        // Divide the slots in proportion to the weights, within the bounds.
        let shares = water_fill(&bounds, total);
        let bands = Bands::exact(&shares);
        let targets = choose(&indexed.counts, &bands, &shares, 0, total, |i| indexed.first_slots[i]);
        Ok(Self { bands, targets, left_unassigned: indexed.unassigned })
    }

    /// Targets exact balance if `max_moves` allows it, otherwise the best reachable counts.
    fn budget(indexed: &IndexedInput<'_>, max_moves: u32) -> Self {
        let exact = Self::balance(indexed, Tolerance(0));
        let bound = exact.bands.lower_bound(&indexed.counts, indexed.unassigned);
        if max_moves >= bound.moves {
            return exact;
        }
        let targets = budget::counts(indexed, max_moves);
        Self { bands: Bands::fixed(&targets), targets, left_unassigned: 0 }
    }
}

/// Whether a drain must bring the shards up to their `min_slots`.
#[derive(Clone, Copy)]
enum MinSlots {
    Required,
    Ignored,
}

/// Returns slot count bounds under which only draining shards give slots: no other shard may fall below its current
/// count.
fn drain_bounds(indexed: &IndexedInput<'_>, min_slots: MinSlots) -> Vec<Bounds> {
    let mut all = Vec::with_capacity(indexed.bounds.len());
    for (shard, (&bounds, &count)) in indexed.bounds.iter().zip(&indexed.counts).enumerate() {
        if indexed.draining(shard) {
            // A draining shard already has weight 0, and bounds that leave it only the slots pinned to it.
            all.push(bounds);
        } else if bounds.weight == 0 {
            all.push(Bounds { weight: 0, min_count: count, max_count: count });
        } else {
            let min_count = match min_slots {
                MinSlots::Required => bounds.min_count.max(count),
                MinSlots::Ignored => count,
            };
            all.push(Bounds { weight: bounds.weight, min_count, max_count: bounds.max_count.max(count) });
        }
    }
    all
}

fn sum_minimums(bounds: &[Bounds]) -> u32 {
    bounds.iter().map(|b| b.min_count).sum()
}

/// Fails if the shards cannot hold `total` slots within `bounds`. The error suggests which setting to raise.
fn check_drain_capacity(indexed: &IndexedInput<'_>, bounds: &[Bounds], total: u32) -> Result<(), PlanError> {
    // The slots that remain after each shard has got its minimum, and the room for them.
    let slots = total - sum_minimums(bounds);
    let capacity: u32 = bounds.iter().map(|b| b.max_count - b.min_count).sum();
    if slots <= capacity {
        return Ok(());
    }
    if bounds.iter().all(|b| b.weight == 0) {
        let adjustment = Adjustment::raise_weight(indexed.shards, |i| indexed.counts[i], slots);
        return Err(PlanError::NoActiveShard { shards: indexed.shards.len(), unplaced: slots, adjustment });
    }
    let adjustment = Adjustment::raise_max_slots(indexed.shards, |i| bounds[i].max_count, slots - capacity);
    let mut capacities = Vec::new();
    for (shard, bounds) in indexed.shards.iter().zip(bounds) {
        if bounds.weight > 0 {
            capacities.push((shard.id.clone(), bounds.max_count - bounds.min_count));
        }
    }
    capacities.sort_by_key(|(_, capacity)| *capacity);
    Err(PlanError::InsufficientDrainCapacity { slots, capacity, bounds: capacities, adjustment })
}
