//! Measures how far the shards are from their *fair shares*, their parts of the total load by weight alone, and how
//! close any plan could get. Deviations are in parts per million (`ppm`) of a share.
//!
//! The examples in this file have three shards with shares of 100.

use slotkeeper_core::domain::{Slot, Tolerance};

use super::MILLION;
use super::division::Division;
use crate::load::ranking::Ranking;
use crate::model::index::IndexedInput;

#[derive(Clone)]
pub(crate) struct FairShares {
    /// Each shard's share, multiplied by `scale` so that it is an integer.
    scaled_shares: Vec<u128>,
    /// The total weight of the shards, and at least 1.
    scale: u128,
    /// The total load of each shard's pinned slots.
    pinned_loads: Vec<u64>,
}

impl FairShares {
    /// Records the shares of a `division` that has just been created.
    pub(super) fn new(indexed: &IndexedInput<'_>, division: &Division<'_>) -> Self {
        let load = division.remaining_load;
        Self {
            scaled_shares: indexed.bounds.iter().map(|bounds| load * u128::from(bounds.weight)).collect(),
            scale: division.remaining_weight.max(1),
            pinned_loads: division.fixed_loads.clone(),
        }
    }

    /// Finds the shard whose load deviates most from its share. Returns the deviation, rounded up, and the shard.
    pub fn farthest(&self, shard_loads: &[u64]) -> (Tolerance, usize) {
        let mut largest_deviation = Tolerance(0);
        let mut farthest_shard = 0;
        for (shard, (&load, &scaled_share)) in shard_loads.iter().zip(&self.scaled_shares).enumerate() {
            if scaled_share == 0 {
                continue;
            }
            let distance = self.ignore_rounding((u128::from(load) * self.scale).abs_diff(scaled_share));
            let deviation = to_tolerance((distance * MILLION).div_ceil(scaled_share));
            if deviation > largest_deviation {
                largest_deviation = deviation;
                farthest_shard = shard;
            }
        }
        (largest_deviation, farthest_shard)
    }

    /// Returns a lower bound on the tolerance that any assignment can reach: the largest of three deviations that
    /// cannot be avoided.
    pub fn floor(&self, indexed: &IndexedInput<'_>, slot_loads: &[u64], ranking: &Ranking) -> Tolerance {
        let pinned = self.pinned_overload_ppm();
        let mut largest_shares: Vec<u128> = self.scaled_shares.iter().copied().filter(|scaled| *scaled > 0).collect();
        largest_shares.sort_unstable_by(|a, b| b.cmp(a));
        if largest_shares.is_empty() {
            return to_tolerance(pinned);
        }
        let largest_loads = list_largest_loads(indexed, slot_loads, ranking, largest_shares.len() + 1);
        let overload = self.large_slot_overload_ppm(&largest_loads, &largest_shares);
        let underload = self.large_slot_underload_ppm(&largest_loads, &largest_shares);
        to_tolerance(pinned.max(overload).max(underload))
    }

    /// Pinned slots may overload their shard. A pinned load of 130 gives 30%.
    fn pinned_overload_ppm(&self) -> u128 {
        let shards = self.pinned_loads.iter().zip(&self.scaled_shares);
        shards.map(|(&load, &scaled_share)| self.overload_ppm(load.into(), scaled_share)).max().unwrap_or(0)
    }

    /// Of the `j` largest slots, either two are on the same shard, or one is on a shard with at most the `j`-th largest
    /// share. With four slots of 60, two must be together, which gives 20%.
    fn large_slot_overload_ppm(&self, largest_loads: &[u128], largest_shares: &[u128]) -> u128 {
        let mut worst = 0;
        for (j, &load) in largest_loads.iter().enumerate() {
            let if_together = self.overload_ppm(2 * load, largest_shares[0]);
            let unavoidable = match largest_shares.get(j) {
                Some(&scaled_share) => self.overload_ppm(load, scaled_share).min(if_together),
                // There are more such slots than shards.
                None => if_together,
            };
            worst = worst.max(unavoidable);
        }
        worst
    }

    /// If the `j` largest slots have more load than the `j` largest shares together, the other shards lack the
    /// difference. Two slots of 130 leave only 40 for the third shard, which gives 60%.
    fn large_slot_underload_ppm(&self, largest_loads: &[u128], largest_shares: &[u128]) -> u128 {
        let (last, all_but_last) = largest_shares.split_last().expect("at least one shard has a share");
        let smallest_share = last / self.scale;
        let mut other_shares = largest_shares.iter().sum::<u128>();
        let mut scaled_excess = 0_i128;
        let mut worst = 0;
        for (load, scaled_share) in largest_loads.iter().zip(all_but_last) {
            other_shares -= scaled_share;
            scaled_excess += (load * self.scale).cast_signed() - scaled_share.cast_signed();
            let ppm = scaled_excess.max(0).cast_unsigned() * MILLION / other_shares;
            // Ignore an underload that amounts to a load of less than 1 on the smallest shard.
            if ppm * smallest_share >= MILLION {
                worst = worst.max(ppm);
            }
        }
        worst
    }

    fn overload_ppm(&self, load: u128, scaled_share: u128) -> u128 {
        if scaled_share == 0 {
            return 0;
        }
        self.ignore_rounding((load * self.scale).saturating_sub(scaled_share)) * MILLION / scaled_share
    }

    /// Returns 0 for a distance of less than a load of 1. Loads are integers, so they cannot meet a fractional share.
    const fn ignore_rounding(&self, scaled_distance: u128) -> u128 {
        if scaled_distance < self.scale { 0 } else { scaled_distance }
    }
}

/// Returns the loads of the `count` largest slots. Omits the slots that are pinned to a shard of weight 0, because they
/// are not part of any share.
fn list_largest_loads(indexed: &IndexedInput<'_>, slot_loads: &[u64], ranking: &Ranking, count: usize) -> Vec<u128> {
    let is_shared = |&slot: &usize| {
        !indexed.pinned.contains(Slot::at(slot)) || indexed.bounds[usize::from(indexed.owners[slot])].weight > 0
    };
    let slots = ranking.slots.iter().copied().map(usize::from).filter(is_shared);
    slots.take(count).map(|slot| u128::from(slot_loads[slot])).collect()
}

fn to_tolerance(ppm: u128) -> Tolerance {
    Tolerance(u32::try_from(ppm).unwrap_or(u32::MAX))
}
