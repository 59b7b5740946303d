//! Computes how much load each shard may have in a plan that balances load. This is the first step of such a plan.
//!
//! A shard's *share* is its part of the total load by weight, and its *band* is the range that the tolerance allows
//! around the share. With four equal shards, a total load of 1,000 and a tolerance of 10%, each share is 250 and each
//! band is `225..=275`.
//!
//! Two things can make a band unreachable: *pinned* slots, which may not move, and a *hot* slot, whose load alone is
//! too much for any shard. The shard with such a load is *clamped*: that load becomes its share, and the other shards
//! divide the rest. If one slot in the example has a load of 400, its shard gets the band `400..=420`, and the other
//! three divide 600 and get `180..=220`. A slot of 240 is now hot too, so clamping repeats.
//!
//! Shards and slots are indices. `IndexedInput` has each slot's present owner in `owners`. Its `bounds` have each
//! shard's `weight`, and its minimum and maximum slot count, `lb` and `ub`.
//!
//! The module also computes a lower bound on the tolerance that any plan can reach. To avoid floating point, tolerances
//! are in parts per million (`ppm`), and fractions are compared by cross-multiplication.

use std::cmp::Reverse;

use slotkeeper_core::domain::{Slot, Tolerance};

use super::ranking::Ranking;
use crate::model::index::IndexedInput;

const MILLION: u128 = 1_000_000;

/// The band `lo..=hi` of each shard. A shard of weight 0 is being emptied, and keeps only the load of its pinned slots.
#[derive(Clone)]
pub(crate) struct LoadBands {
    pub lo: Vec<u64>,
    pub hi: Vec<u64>,
    /// Each shard's fair share of the load, rounded down.
    pub mid: Vec<u64>,
    /// The hot slots and the shards chosen to hold them, as `(slot, shard)` in descending order of load. Each slot goes
    /// to a shard of the highest weight that is not clamped yet, and among those to the one that needs the fewest
    /// moves.
    pub hot: Vec<(u16, u16)>,
    /// The total load of each shard's pinned slots.
    pinned: Vec<u64>,
    /// Each shard's share by weight alone, ignoring its pinned and hot slots. It is multiplied by `scale`, so that it
    /// is an integer.
    scaled_shares: Vec<u128>,
    /// The total weight of the shards, and at least 1.
    scale: u128,
}

/// The load that remains to be divided by weight, and the total weight of the shards that divide it. Excludes the
/// `clamped` shards, whose share is already fixed by pinned or hot slots.
struct Remainder {
    load: u128,
    weight: u128,
    clamped: Vec<bool>,
}

impl Remainder {
    /// Starts with all load. Only the shards of weight 0 are clamped, to the load of their `pinned` slots.
    fn new(indexed: &IndexedInput<'_>, loads: &[u64], pinned: &[u64]) -> Self {
        let load = u128::from(loads.iter().sum::<u64>());
        let weight = indexed.bounds.iter().map(|bounds| u128::from(bounds.weight)).sum();
        let mut rest = Self { load, weight, clamped: vec![false; pinned.len()] };
        for (shard, bounds) in indexed.bounds.iter().enumerate() {
            if bounds.weight == 0 {
                rest.clamp(shard, pinned[shard], 0);
            }
        }
        rest
    }

    /// Whether `load` is too much for a shard of this `weight`: it exceeds the shard's share of the remaining load by
    /// more than the tolerance (`ppm`, in parts per million), and by at least 1.
    fn exceeds(&self, load: u64, weight: u32, ppm: u128) -> bool {
        // Both sides are multiplied by `self.weight`, so adding `self.weight` adds a load of 1.
        let has = u128::from(load) * self.weight;
        let share = self.load * u128::from(weight);
        has >= share + self.weight && has * MILLION > share * (MILLION + ppm)
    }

    fn clamp(&mut self, shard: usize, load: u64, weight: u32) {
        self.clamped[shard] = true;
        self.load = self.load.saturating_sub(u128::from(load));
        self.weight -= u128::from(weight);
    }
}

impl LoadBands {
    /// Computes the bands. `loads` has the load of each slot, and `ranking` the slots by descending load.
    pub fn new(indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking, tolerance: Tolerance) -> Self {
        let ppm = u128::from(tolerance.0).min(MILLION);
        let mut pinned = vec![0_u64; indexed.shards.len()];
        for slot in indexed.pinned.iter() {
            pinned[usize::from(indexed.owners[slot.index()])] += loads[slot.index()];
        }
        let mut rest = Remainder::new(indexed, loads, &pinned);
        // Record the shares by weight alone, before clamping changes `rest`. Deviations are reported against them.
        let scaled_shares = indexed.bounds.iter().map(|bounds| rest.load * u128::from(bounds.weight)).collect();
        let scale = rest.weight.max(1);

        let mut fixed_loads = pinned.clone();
        let hot = clamp_shards(indexed, loads, ranking, ppm, &mut rest, &mut fixed_loads);
        let mut bands = Self {
            lo: fixed_loads.clone(),
            hi: fixed_loads.clone(),
            mid: fixed_loads,
            hot,
            pinned,
            scaled_shares,
            scale,
        };
        bands.widen(indexed, &rest, ppm);
        bands
    }

    /// Sets each shard's allowed range `lo..=hi` to its share plus or minus the tolerance `ppm`. The range includes at
    /// least the two integers nearest to the share. If pinned or hot slots fix a shard's share, only `hi` is raised.
    fn widen(&mut self, indexed: &IndexedInput<'_>, rest: &Remainder, ppm: u128) {
        // Every shard is clamped, so each band is exactly the shard's fixed load.
        if rest.weight == 0 {
            return;
        }
        let to_u64 = |load: u128| u64::try_from(load).expect("a load limit is at most twice the total load");
        let band = |weight: u32| {
            let share = rest.load * u128::from(weight);
            let floor = share / rest.weight;
            let ceil = share.div_ceil(rest.weight);
            let lo = (share * (MILLION - ppm)).div_ceil(rest.weight * MILLION).min(floor);
            let hi = (share * (MILLION + ppm) / (rest.weight * MILLION)).max(ceil);
            (to_u64(floor), to_u64(lo), to_u64(hi))
        };
        // Reuse the last band, because consecutive shards usually have equal weights.
        let mut last_weight = 0;
        let mut last_band = (0, 0, 0);
        for (i, bounds) in indexed.bounds.iter().enumerate().filter(|(_, bounds)| bounds.weight > 0) {
            if rest.clamped[i] {
                // A clamped shard may exceed its fixed load by as much as an unclamped one may exceed its share.
                self.hi[i] += to_u64(rest.load * u128::from(bounds.weight) * ppm / (rest.weight * MILLION));
                continue;
            }
            if last_weight != bounds.weight {
                last_weight = bounds.weight;
                last_band = band(bounds.weight);
            }
            (self.mid[i], self.lo[i], self.hi[i]) = last_band;
        }
    }

    /// Returns a lower bound on the tolerance that any assignment can reach.
    ///
    /// The result is the largest of three unavoidable deviations. The examples have three shards with shares of 100.
    ///
    /// 1. Pinned slots may overload their shard. A pinned load of 130 gives 30%.
    /// 2. Large slots may crowd a shard. Of the `j` largest slots, either two are on the same shard, or one is on a
    ///    shard with at most the `j`-th largest share. With four slots of 60, two must be together, which gives 20%.
    /// 3. The load by which large slots overload their shards is missing from the others. Two slots of 130 leave only
    ///    40 for the third shard, which gives 60%.
    pub fn floor(&self, indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking) -> Tolerance {
        let scaled_shares = &self.scaled_shares;
        let pinned_overload = (0..scaled_shares.len())
            .map(|i| self.overload_ppm(self.pinned[i].into(), scaled_shares[i]))
            .max()
            .unwrap_or(0);
        let mut shares: Vec<u128> = scaled_shares.iter().copied().filter(|scaled_share| *scaled_share > 0).collect();
        shares.sort_unstable_by(|a, b| b.cmp(a));
        if shares.is_empty() {
            return Tolerance(u32::try_from(pinned_overload).unwrap_or(u32::MAX));
        }

        // Slots that are pinned to a shard of weight 0 are not part of the load that is divided.
        let is_divided = |slot: &usize| {
            !indexed.pinned.contains(Slot::at(*slot)) || indexed.bounds[usize::from(indexed.owners[*slot])].weight > 0
        };
        let slots = ranking.slots.iter().copied().map(usize::from).filter(is_divided);
        let hottest: Vec<u128> = slots.take(shares.len() + 1).map(|slot| u128::from(loads[slot])).collect();
        let mut crowding = 0;
        for (j, &load) in hottest.iter().enumerate() {
            let if_together = self.overload_ppm(2 * load, shares[0]);
            let unavoidable = match shares.get(j) {
                Some(&share) => self.overload_ppm(load, share).min(if_together),
                // There are more such slots than shards, so two of them must be together.
                None => if_together,
            };
            crowding = crowding.max(unavoidable);
        }
        let ppm = crowding.max(unavoidable_underload(&shares, hottest.into_iter(), self.scale)).max(pinned_overload);
        Tolerance(u32::try_from(ppm).unwrap_or(u32::MAX))
    }

    /// Returns by how many parts per million `load` exceeds the share `scaled_share / self.scale`.
    fn overload_ppm(&self, load: u128, scaled_share: u128) -> u128 {
        if scaled_share == 0 {
            return 0;
        }
        ignore_rounding((load * self.scale).saturating_sub(scaled_share), self.scale) * MILLION / scaled_share
    }

    /// Finds the shard whose entry in `loads` deviates most from its fair share by weight. Returns the relative
    /// deviation, rounded up, and the shard's index.
    pub fn farthest(&self, loads: &[u64]) -> (Tolerance, usize) {
        let mut farthest = (Tolerance(0), 0);
        for (i, (&load, &scaled_share)) in
            loads.iter().zip(&self.scaled_shares).enumerate().filter(|(_, (_, scaled_share))| **scaled_share > 0)
        {
            let deviation = ignore_rounding((u128::from(load) * self.scale).abs_diff(scaled_share), self.scale);
            let ppm = Tolerance(u32::try_from((deviation * MILLION).div_ceil(scaled_share)).unwrap_or(u32::MAX));
            if ppm > farthest.0 {
                farthest = (ppm, i);
            }
        }
        farthest
    }
}

/// Clamps each shard that its pinned slots overload, and one shard per hot slot. Returns the hot slots with their
/// *holders*, the shards chosen for them. `fixed_loads` starts as each shard's pinned load, and gains its hot slot.
fn clamp_shards(
    indexed: &IndexedInput<'_>,
    loads: &[u64],
    ranking: &Ranking,
    ppm: u128,
    rest: &mut Remainder,
    fixed_loads: &mut [u64],
) -> Vec<(u16, u16)> {
    let bounds = &indexed.bounds;
    let pinned_slots = pin_counts(indexed);
    let loaded_slots = count_loaded_slots(loads, ranking);
    // These two lists depend on `fixed_loads`, but need computing only once: the loop changes a shard's entry only when
    // it clamps the shard, and skips that shard afterwards.
    let mut with_pins: Vec<usize> = (0..bounds.len()).filter(|&shard| fixed_loads[shard] > 0).collect();
    let mut holders = rank_holders(indexed, &loaded_slots, fixed_loads).into_iter();
    let mut best_holder = holders.next();
    // Count the slots that no shard needs to reach its minimum slot count. Placing a hot slot uses up one of them,
    // unless that slot counts toward the `min_slots` of its holder.
    let mut spare_slots = indexed.total - bounds.iter().map(|bounds| bounds.lb).sum::<u32>();
    let mut hottest = ranking.slots.iter().filter(|&&slot| !indexed.pinned.contains(Slot::at(usize::from(slot))));
    let mut hot = Vec::new();
    while rest.weight > 0 {
        // Clamping a shard lowers the shares of the others, so check their pinned loads again in each round.
        with_pins.retain(|&shard| !rest.clamped[shard]);
        if let Some(&shard) = with_pins.iter().find(|&&i| rest.exceeds(fixed_loads[i], bounds[i].weight, ppm)) {
            rest.clamp(shard, fixed_loads[shard], bounds[shard].weight);
            continue;
        }

        let Some(&slot) = hottest.next() else { break };
        // A holder needs room for one slot beside its pinned ones. `lb` and `ub` are its minimum and maximum slot
        // count.
        let can_hold = |shard: usize| {
            let slots_max = bounds[shard].ub.min(bounds[shard].lb + spare_slots);
            !rest.clamped[shard] && pinned_slots[shard] < slots_max
        };
        while best_holder.is_some_and(|shard| !can_hold(shard)) {
            best_holder = holders.next();
        }
        let Some(best) = best_holder else { break };
        let load = loads[usize::from(slot)];
        if !rest.exceeds(load, bounds[best].weight, ppm) {
            // The slot fits into a band, and so do all smaller ones.
            break;
        }

        // A holder gives away its other slots that have load. Keeping the hot slot on its owner thus takes
        // `loaded_slots[owner] - 1` moves, and sending it to `best` takes `loaded_slots[best] + 1`.
        let owner = usize::from(indexed.owners[usize::from(slot)]);
        // The owner qualifies only if it has the highest available weight too. An unassigned slot has no owner.
        let may_stay = owner < bounds.len() && can_hold(owner) && bounds[owner].weight == bounds[best].weight;
        let holder = if may_stay && loaded_slots[owner] <= loaded_slots[best] + 2 { owner } else { best };
        if pinned_slots[holder] == bounds[holder].lb {
            spare_slots -= 1;
        }
        fixed_loads[holder] += load;
        hot.push((slot, u16::try_from(holder).expect("a shard index fits in u16")));
        rest.clamp(holder, fixed_loads[holder], bounds[holder].weight);
    }
    hot
}

/// Counts each shard's movable slots that have any load.
fn count_loaded_slots(loads: &[u64], ranking: &Ranking) -> Vec<usize> {
    ranking.movable.iter().map(|slots| slots.partition_point(|&slot| loads[usize::from(slot)] > 0)).collect()
}

/// Orders the shards by how well they suit a hot slot: the highest weight first, then the fewest slots to give away,
/// and then the least pinned load.
fn rank_holders(indexed: &IndexedInput<'_>, loaded_slots: &[usize], pinned_loads: &[u64]) -> Vec<usize> {
    let mut shards: Vec<usize> = (0..indexed.bounds.len()).collect();
    shards.sort_by_key(|&shard| (Reverse(indexed.bounds[shard].weight), loaded_slots[shard], pinned_loads[shard]));
    shards
}

fn pin_counts(indexed: &IndexedInput<'_>) -> Vec<u32> {
    let mut pinned_slots = vec![0_u32; indexed.shards.len()];
    for slot in indexed.pinned.iter() {
        pinned_slots[usize::from(indexed.owners[slot.index()])] += 1;
    }
    pinned_slots
}

/// Returns `deviation`, or 0 if it is less than `scale`, which represents a load of 1. Loads are integers, so such a
/// small deviation from a fractional share cannot be avoided.
fn ignore_rounding(deviation: u128, scale: u128) -> u128 {
    if deviation < scale { 0 } else { deviation }
}

/// Returns the unavoidable underload, in parts per million of a shard's share. If the `j` largest slots have more load
/// than the `j` largest shares together, the other shards lack the difference. The result is the maximum over all `j`.
///
/// `largest` has the shares in descending order, multiplied by `scale`. `hottest` has the slot loads in that order.
fn unavoidable_underload(largest: &[u128], hottest: impl Iterator<Item = u128>, scale: u128) -> u128 {
    let smallest = largest.last().expect("at least one shard has a share") / scale;
    // After `j` rounds, `above` is the load by which the first `j` shards exceed their shares, and `others` is the sum
    // of the remaining shares.
    let mut others = largest.iter().sum::<u128>();
    let mut above = 0_i128;
    let mut most = 0;
    for (load, share) in hottest.zip(&largest[..largest.len() - 1]) {
        others -= share;
        above += (load * scale).cast_signed() - share.cast_signed();
        let ppm = above.max(0).cast_unsigned() * MILLION / others;
        // Ignore a shortfall that amounts to a load of less than 1 on the smallest shard.
        if ppm * smallest >= MILLION {
            most = most.max(ppm);
        }
    }
    most
}
