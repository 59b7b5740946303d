//! Computes how much load each shard may have in a plan that balances load, and how close to balance any plan could
//! get.
//!
//! With four equal shards, a total load of 1,000 and a tolerance of 10%, each share is 250 and each band is
//! `225..=275`.
//!
//! If one of the slots has a load of 400, no shard can reach that band with it. Its shard is then clamped: it gets the
//! band `400..=420`, and the other three divide the remaining 600 and get `180..=220`.

use std::cmp::Reverse;
use std::collections::VecDeque;

use slotkeeper_core::domain::{Slot, Tolerance};

use super::ranking::Ranking;
use crate::model::index::IndexedInput;
use crate::model::quota::Bounds;

/// Tolerances are in parts per million (`ppm`), to avoid floating point.
const MILLION: u128 = 1_000_000;

/// The band `lo..=hi` of each shard. A shard of weight 0 is being emptied, and keeps only the load of its pinned slots.
#[derive(Clone)]
pub(crate) struct LoadBands {
    pub lo: Vec<u64>,
    pub hi: Vec<u64>,
    /// Each shard's share after clamping, rounded down.
    pub share: Vec<u64>,
    /// The hot slots, with the shards chosen to hold them. The entries are `(slot, shard)`, in descending order of
    /// load.
    pub hot: Vec<(u16, u16)>,
    /// The shares by weight alone, against which a plan reports its balance.
    pub fair_shares: FairShares,
}

impl LoadBands {
    pub fn new(indexed: &IndexedInput<'_>, slot_loads: &[u64], ranking: &Ranking, tolerance: Tolerance) -> Self {
        let mut division = Division::new(indexed, slot_loads, tolerance);
        let fair_shares = FairShares::new(indexed, &division);
        let hot = clamp_shards(indexed, slot_loads, ranking, &mut division);
        let bands: Vec<Band> = division.bands();
        Self {
            lo: bands.iter().map(|band| band.lo).collect(),
            hi: bands.iter().map(|band| band.hi).collect(),
            share: bands.iter().map(|band| band.share).collect(),
            hot,
            fair_shares,
        }
    }
}

/// Measures how far the shards are from their shares by weight alone, without clamping, and how close any plan could
/// get. Deviations are in parts per million (`ppm`) of a share.
///
/// The examples in its methods have three shards with shares of 100.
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
    fn new(indexed: &IndexedInput<'_>, division: &Division<'_>) -> Self {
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

/// Divides the total load among the shards by weight.
///
/// A clamped shard takes no part in the division, and gets exactly the load that it cannot give away. For example, if
/// one of four equal shards is clamped at 400 of 1,000, each of the others has a share of 200.
struct Division<'a> {
    bounds: &'a [Bounds],
    tolerance_ppm: u128,
    /// The load that each shard cannot give away: that of its pinned slots, and of a hot slot that it must hold.
    pub fixed_loads: Vec<u64>,
    pub is_clamped: Vec<bool>,
    /// The load that the unclamped shards divide.
    pub remaining_load: u128,
    /// The total weight of the unclamped shards.
    pub remaining_weight: u128,
}

/// A shard's share, rounded down, and the range `lo..=hi` of loads that it may have.
#[derive(Clone, Copy)]
struct Band {
    pub lo: u64,
    pub share: u64,
    pub hi: u64,
}

impl<'a> Division<'a> {
    /// Starts with only the shards of weight 0 clamped.
    pub fn new(indexed: &'a IndexedInput<'_>, slot_loads: &[u64], tolerance: Tolerance) -> Self {
        let mut pinned_loads = vec![0_u64; indexed.shards.len()];
        for slot in indexed.pinned.iter() {
            pinned_loads[usize::from(indexed.owners[slot.index()])] += slot_loads[slot.index()];
        }
        let mut division = Self {
            bounds: &indexed.bounds,
            tolerance_ppm: u128::from(tolerance.0).min(MILLION),
            fixed_loads: pinned_loads,
            is_clamped: vec![false; indexed.shards.len()],
            remaining_load: u128::from(slot_loads.iter().sum::<u64>()),
            remaining_weight: indexed.bounds.iter().map(|bounds| u128::from(bounds.weight)).sum(),
        };
        for (shard, bounds) in indexed.bounds.iter().enumerate() {
            if bounds.weight == 0 {
                division.clamp_shard(shard);
            }
        }
        division
    }

    /// Takes the shard and its fixed load out of the division.
    pub fn clamp_shard(&mut self, shard: usize) {
        self.is_clamped[shard] = true;
        self.remaining_load = self.remaining_load.saturating_sub(u128::from(self.fixed_loads[shard]));
        self.remaining_weight -= u128::from(self.bounds[shard].weight);
    }

    /// Whether `load` exceeds the shard's share by more than the tolerance, and by at least 1.
    pub fn is_too_much(&self, load: u64, shard: usize) -> bool {
        // These three are multiplied by `remaining_weight`, so that they are integers.
        let scaled_load = u128::from(load) * self.remaining_weight;
        let scaled_share = self.remaining_load * u128::from(self.bounds[shard].weight);
        let scaled_one = self.remaining_weight;
        scaled_load >= scaled_share + scaled_one
            && scaled_load * MILLION > scaled_share * (MILLION + self.tolerance_ppm)
    }

    /// Returns the band of each shard.
    pub fn bands(&self) -> Vec<Band> {
        let mut bands = Vec::with_capacity(self.bounds.len());
        // Reuse the last band, because consecutive shards usually have equal weights.
        let mut last: Option<(u32, Band)> = None;
        for (shard, bounds) in self.bounds.iter().enumerate() {
            if self.is_clamped[shard] {
                bands.push(self.clamped_band(shard));
                continue;
            }
            let band = match last {
                Some((weight, band)) if weight == bounds.weight => band,
                _ => self.unclamped_band(bounds.weight),
            };
            last = Some((bounds.weight, band));
            bands.push(band);
        }
        bands
    }

    /// A clamped shard may exceed its fixed load by as much as an unclamped one may exceed its share.
    fn clamped_band(&self, shard: usize) -> Band {
        let fixed = self.fixed_loads[shard];
        let scaled_share = self.remaining_load * u128::from(self.bounds[shard].weight);
        // The divisor is 0 if every shard is clamped.
        let margin = (scaled_share * self.tolerance_ppm).checked_div(self.remaining_weight * MILLION).unwrap_or(0);
        Band { lo: fixed, share: fixed, hi: fixed + to_load(margin) }
    }

    /// Returns the share plus or minus the tolerance. The band includes at least the two integers nearest to the share.
    fn unclamped_band(&self, weight: u32) -> Band {
        let scale = self.remaining_weight;
        let scaled_share = self.remaining_load * u128::from(weight);
        let floor = scaled_share / scale;
        let ceil = scaled_share.div_ceil(scale);
        let lo = (scaled_share * (MILLION - self.tolerance_ppm)).div_ceil(scale * MILLION).min(floor);
        let hi = (scaled_share * (MILLION + self.tolerance_ppm) / (scale * MILLION)).max(ceil);
        Band { lo: to_load(lo), share: to_load(floor), hi: to_load(hi) }
    }
}

fn to_load(load: u128) -> u64 {
    u64::try_from(load).expect("a load limit is at most twice the total load")
}

/// Clamps shards until every remaining slot and pinned load fits. Returns `(hot slot, holder)`, the largest slot first.
///
/// A shard is clamped if its pinned slots overload it, or if it is chosen as the holder of a hot slot. Clamping lowers
/// the other shares, so it repeats. For example, four equal shards divide a load of 1,000 with a tolerance of 10%. A
/// slot of 400 is hot, which leaves the other three shards 200 each. A slot of 240 is then hot too.
fn clamp_shards(
    indexed: &IndexedInput<'_>,
    slot_loads: &[u64],
    ranking: &Ranking,
    division: &mut Division<'_>,
) -> Vec<(u16, u16)> {
    let mut holders = Holders::new(indexed, slot_loads, ranking, &division.fixed_loads);
    let mut with_pins: Vec<usize> =
        (0..indexed.bounds.len()).filter(|&shard| division.fixed_loads[shard] > 0).collect();
    let mut largest_first = ranking.slots.iter().filter(|&&slot| !indexed.pinned.contains(Slot::at(usize::from(slot))));
    let mut hot = Vec::new();
    while division.remaining_weight > 0 {
        with_pins.retain(|&shard| !division.is_clamped[shard]);
        let overloaded = with_pins.iter().find(|&&shard| division.is_too_much(division.fixed_loads[shard], shard));
        if let Some(&shard) = overloaded {
            division.clamp_shard(shard);
            continue;
        }

        let Some(&slot) = largest_first.next() else { break };
        let Some(best) = holders.find_best(division) else { break };
        let load = slot_loads[usize::from(slot)];
        if !division.is_too_much(load, best) {
            // The slot is not hot, and neither is any smaller one.
            break;
        }
        let owner = usize::from(indexed.owners[usize::from(slot)]);
        let holder = if holders.is_as_good(owner, best, division) { owner } else { best };
        holders.reserve_slot(holder);
        division.fixed_loads[holder] += load;
        division.clamp_shard(holder);
        hot.push((slot, u16::try_from(holder).expect("a shard index fits in u16")));
    }
    hot
}

/// The shards that could hold a hot slot.
struct Holders<'a> {
    bounds: &'a [Bounds],
    /// The highest weight comes first, then the fewest slots to give away, and then the least pinned load.
    best_first: VecDeque<usize>,
    /// Each shard's number of unpinned slots that have any load. A holder gives these away.
    loaded_slots: Vec<usize>,
    /// Each shard's number of pinned slots.
    pinned_slots: Vec<u32>,
    /// The number of slots that no shard needs to reach its minimum slot count.
    spare_slots: u32,
}

impl<'a> Holders<'a> {
    fn new(indexed: &'a IndexedInput<'_>, slot_loads: &[u64], ranking: &Ranking, pinned_loads: &[u64]) -> Self {
        let bounds = &indexed.bounds;
        let mut loaded_slots = Vec::with_capacity(ranking.movable.len());
        for largest_first in &ranking.movable {
            loaded_slots.push(largest_first.partition_point(|&slot| slot_loads[usize::from(slot)] > 0));
        }
        let mut pinned_slots = vec![0_u32; bounds.len()];
        for slot in indexed.pinned.iter() {
            pinned_slots[usize::from(indexed.owners[slot.index()])] += 1;
        }
        let mut shards: Vec<usize> = (0..bounds.len()).collect();
        shards.sort_by_key(|&shard| (Reverse(bounds[shard].weight), loaded_slots[shard], pinned_loads[shard]));
        let spare_slots = indexed.total - bounds.iter().map(|bounds| bounds.min_count).sum::<u32>();
        Self { bounds, best_first: shards.into(), loaded_slots, pinned_slots, spare_slots }
    }

    /// Returns the best shard that can hold a hot slot. The shards before it are dropped, because they never can again.
    fn find_best(&mut self, division: &Division<'_>) -> Option<usize> {
        while self.best_first.front().is_some_and(|&shard| !self.can_hold(shard, division)) {
            self.best_first.pop_front();
        }
        self.best_first.front().copied()
    }

    /// Whether the shard is unclamped, and has room for one slot beside its pinned ones.
    fn can_hold(&self, shard: usize, division: &Division<'_>) -> bool {
        let bounds = &self.bounds[shard];
        let slots_max = bounds.max_count.min(bounds.min_count + self.spare_slots);
        !division.is_clamped[shard] && self.pinned_slots[shard] < slots_max
    }

    /// Whether the `owner` of a hot slot can keep it with the same weight as `best`, and with no more moves.
    fn is_as_good(&self, owner: usize, best: usize, division: &Division<'_>) -> bool {
        let is_unassigned = owner >= self.bounds.len();
        if is_unassigned || !self.can_hold(owner, division) || self.bounds[owner].weight != self.bounds[best].weight {
            return false;
        }
        // The owner would give away its other loaded slots, which takes one move less than it has such slots. `best`
        // would give away all of its own and take the hot slot, which takes one move more.
        self.loaded_slots[owner] <= self.loaded_slots[best] + 2
    }

    /// Records that `holder` gets one more slot.
    fn reserve_slot(&mut self, holder: usize) {
        let has_minimum_already = self.pinned_slots[holder] == self.bounds[holder].min_count;
        if has_minimum_already {
            self.spare_slots -= 1;
        }
    }
}
