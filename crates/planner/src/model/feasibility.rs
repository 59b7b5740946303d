//! Derives each shard's minimum and maximum slot count from its settings, and checks that all of them can be met.
//!
//! The minimum is the larger of the shard's `min_slots` and its number of pinned slots. The minimums must fit into the
//! 16,384 slots, and the maximums must cover them. Otherwise the error suggests an [`Adjustment`] of the settings. The
//! slices `shards`, `bounds` and `pins` have the same order.

use slotkeeper_core::domain::{SLOT_COUNT, Shard, ShardState};

use super::quota::Bounds;
use crate::PlanError;
use crate::error::{Adjustment, Setting, SuggestedValue};

/// Returns each shard's minimum and maximum slot count, given its number of pinned slots in `pins`. Fails on the first
/// setting that cannot be met.
pub(super) fn feasible_bounds(shards: &[Shard], pins: &[u32]) -> Result<Vec<Bounds>, PlanError> {
    let bounds = shards.iter().zip(pins).map(|(shard, &pins)| bounds_of(shard, pins)).collect::<Result<Vec<_>, _>>()?;
    check_feasible(shards, &bounds, pins, u32::try_from(SLOT_COUNT).expect("SLOT_COUNT fits in u32"))?;
    Ok(bounds)
}

/// Returns one shard's weight and slot count limits. A draining shard keeps exactly its pinned slots, and a shard of
/// weight 0 exactly its minimum.
fn bounds_of(shard: &Shard, pins: u32) -> Result<Bounds, PlanError> {
    let total = u32::try_from(SLOT_COUNT).expect("SLOT_COUNT fits in u32");
    let max = shard.max_slots.map(u32::from);
    if let Some(max) = max.filter(|&max| pins > max) {
        let adjustments = [(Setting::Pins, max), (Setting::MaxSlots, pins)]
            .map(|(setting, to)| Adjustment::one(&shard.id, setting, to));
        return Err(PlanError::PinsAboveMax {
            shard: shard.id.clone(),
            pinned: pins,
            max,
            adjustments: adjustments.into(),
        });
    }
    if shard.state == ShardState::Draining {
        return Ok(Bounds { weight: 0, min_count: pins, max_count: pins });
    }
    let min = shard.min_slots.map_or(0, u32::from);
    if let Some(max) = max.filter(|&max| min > max) {
        let adjustments = [(Setting::MaxSlots, min), (Setting::MinSlots, max)]
            .map(|(setting, to)| Adjustment::one(&shard.id, setting, to));
        return Err(PlanError::MinAboveMax { shard: shard.id.clone(), min, max, adjustments: adjustments.into() });
    }
    let min_count = pins.max(min);
    let max_count = if shard.weight.get() == 0 { min_count } else { max.unwrap_or(total).min(total).max(min_count) };
    Ok(Bounds { weight: shard.weight.get(), min_count, max_count })
}

/// Checks that the shards' minimums fit into `total` slots, and that their maximums cover them.
fn check_feasible(shards: &[Shard], bounds: &[Bounds], pins: &[u32], total: u32) -> Result<(), PlanError> {
    let required: u32 = bounds.iter().map(|b| b.min_count).sum();
    if required > total {
        let adjustment = Adjustment::lower_min_slots(shards, bounds, pins, required - total);
        // The error lists the shards that contribute most to the conflict first.
        let mut minimums = Vec::new();
        for (shard, bounds) in shards.iter().zip(bounds) {
            if bounds.min_count > 0 {
                minimums.push((shard.id.clone(), bounds.min_count));
            }
        }
        minimums.sort_by_key(|(_, min_count)| std::cmp::Reverse(*min_count));
        return Err(PlanError::TooManyRequired { required, total, bounds: minimums, adjustment });
    }
    let capacity: u32 = bounds.iter().map(|b| b.max_count).sum();
    if capacity >= total {
        return Ok(());
    }
    if bounds.iter().all(|b| b.weight == 0) {
        let unplaced = total - required;
        let adjustment = Adjustment::raise_weight(shards, |i| bounds[i].min_count, unplaced);
        return Err(PlanError::NoActiveShard { shards: shards.len(), unplaced, adjustment });
    }
    let adjustment = Adjustment::raise_max_slots(shards, |i| bounds[i].max_count, total - capacity);
    let mut maximums = Vec::new();
    for (shard, bounds) in shards.iter().zip(bounds) {
        if shard.state == ShardState::Active {
            maximums.push((shard.id.clone(), bounds.max_count));
        }
    }
    maximums.sort_by_key(|(_, max_count)| *max_count);
    Err(PlanError::InsufficientCapacity { capacity, total, bounds: maximums, adjustment })
}

impl Adjustment {
    /// Suggests lowering the shards' `min_slots` by `excess` in total, starting with the shard that allows the largest
    /// reduction. No slot has to be unpinned, because there cannot be more pinned slots than slots in the table.
    fn lower_min_slots(shards: &[Shard], bounds: &[Bounds], pins: &[u32], excess: u32) -> Self {
        let reducible = |i: usize| match shards[i].min_slots {
            Some(min) if shards[i].state == ShardState::Active => {
                u32::from(min).saturating_sub(pins[i]).min(bounds[i].min_count)
            }
            _ => 0,
        };
        let mut order: Vec<usize> = (0..shards.len()).filter(|&i| reducible(i) > 0).collect();
        order.sort_by_key(|&i| (std::cmp::Reverse(reducible(i)), i));
        let mut left = excess;
        let mut changes = Vec::new();
        for i in order {
            let less = reducible(i).min(left);
            if less > 0 {
                left -= less;
                changes.push(SuggestedValue {
                    shard: shards[i].id.clone(),
                    setting: Setting::MinSlots,
                    to: bounds[i].min_count - less,
                });
            }
        }
        Self(changes)
    }

    /// Suggests raising `max_slots` of the highest-weight active shard by `missing` slots. `max_count` returns a
    /// shard's current maximum slot count.
    pub(super) fn raise_max_slots(shards: &[Shard], max_count: impl Fn(usize) -> u32, missing: u32) -> Self {
        let grows = |i: &usize| shards[*i].state == ShardState::Active && shards[*i].weight.get() > 0;
        let heaviest = (0..shards.len()).filter(grows).max_by_key(|&i| (shards[i].weight.get(), std::cmp::Reverse(i)));
        heaviest.map_or_else(Self::default, |i| Self::one(&shards[i].id, Setting::MaxSlots, max_count(i) + missing))
    }

    /// For a cluster in which every shard has weight 0 or is draining, so that `unplaced` slots have nowhere to go.
    /// Suggests a weight of 1 for the active shard with the highest `max_slots`, and a higher `max_slots` if it could
    /// not take them all. `owned` returns the number of slots that a shard must keep anyway.
    pub(super) fn raise_weight(shards: &[Shard], owned: impl Fn(usize) -> u32, unplaced: u32) -> Self {
        let active = (0..shards.len()).filter(|&i| shards[i].state == ShardState::Active);
        let largest = active.max_by_key(|&i| (shards[i].max_slots.unwrap_or(u16::MAX), std::cmp::Reverse(i)));
        let Some(i) = largest else { return Self::default() };
        let mut adjustment = Self::one(&shards[i].id, Setting::Weight, 1);
        let needed = owned(i) + unplaced;
        if shards[i].max_slots.is_some_and(|max| u32::from(max) < needed) {
            adjustment.0.push(SuggestedValue { shard: shards[i].id.clone(), setting: Setting::MaxSlots, to: needed });
        }
        adjustment
    }
}
