//! Divides the total load among the shards by weight.
//!
//! A *clamped* shard takes no part in the division, and gets exactly the load that it cannot give away. For example, if
//! one of four equal shards is clamped at 400 of 1,000, each of the others has a share of 200.

use slotkeeper_core::domain::Tolerance;

use super::MILLION;
use crate::model::index::IndexedInput;
use crate::model::quota::Bounds;

pub(super) struct Division<'a> {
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
pub(super) struct Band {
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
