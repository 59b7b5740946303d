//! Computes each shard's share of the load, its *band* (the load range that the tolerance allows around the share), and
//! a lower bound on the tolerance that any plan can reach.

use slotkeeper_core::domain::{Slot, Tolerance};

use super::ranking::Ranking;
use crate::model::index::IndexedInput;

const MILLION: u128 = 1_000_000;

/// The allowed load range of each shard.
///
/// A shard may be forced above its range by its pinned slots, or by a *hot* slot, whose load alone is too large for any
/// shard. Such a shard is *clamped*: its share is set to that load, and the other shards divide the rest. A shard that
/// is being emptied keeps only the load of its pinned slots.
#[derive(Clone)]
pub(crate) struct LoadBands {
    pub lo: Vec<u64>,
    pub hi: Vec<u64>,
    /// Each shard's fair share of the load, rounded down.
    pub mid: Vec<u64>,
    /// The hot slots and the shards chosen to hold them, as `(slot, shard)` in descending order of load. Among the
    /// available shards of the highest weight, each slot goes to the one for which this takes the fewest moves.
    pub hot: Vec<(u16, u16)>,
    /// The total load of each shard's pinned slots.
    pinned: Vec<u64>,
    /// `nums[i] / unit` is the load that shard `i` should have by weight alone, ignoring its pinned and hot slots.
    nums: Vec<u128>,
    unit: u128,
}

/// The load that remains to be divided by weight, and the total weight of the shards that divide it. Excludes the
/// `clamped` shards, whose share is already fixed by pinned or hot slots.
struct Remainder {
    load: u128,
    weight: u128,
    clamped: Vec<bool>,
}

impl Remainder {
    /// Whether `load` is too much for a shard of this `weight`: it exceeds the shard's share of the remaining load by
    /// more than the tolerance (`ppm`, in parts per million), and by at least 1.
    fn exceeds(&self, load: u64, weight: u32, ppm: u128) -> bool {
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
    pub fn new(indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking, tolerance: Tolerance) -> Self {
        let shards = indexed.shards.len();
        let weight = |shard: usize| indexed.bounds[shard].weight;
        let ppm = u128::from(tolerance.0).min(MILLION);
        let mut base = vec![0_u64; shards];
        for slot in indexed.pinned.iter() {
            base[usize::from(indexed.owners[slot.index()])] += loads[slot.index()];
        }
        let unweighted: u64 = (0..shards).filter(|&i| weight(i) == 0).map(|i| base[i]).sum();
        let load = u128::from(loads.iter().sum::<u64>() - unweighted);
        let unit: u128 = (0..shards).map(|i| u128::from(weight(i))).sum();
        let nums: Vec<u128> = (0..shards).map(|i| load * u128::from(weight(i))).collect();
        let pinned = base.clone();
        let mut rest = Remainder { load, weight: unit, clamped: (0..shards).map(|i| weight(i) == 0).collect() };
        let mut hot = Vec::new();
        let mut hottest = ranking.slots.iter().copied().filter(|&s| !indexed.pinned.contains(Slot::at(usize::from(s))));
        let mut next = hottest.next();
        // `with_pins` and `candidates` depend on `base`, but need computing only once: the loop changes `base[i]` only
        // when it fixes the share of shard `i`, and skips that shard afterwards.
        let mut with_pins: Vec<usize> = (0..shards).filter(|&i| base[i] > 0).collect();
        let pins = pin_counts(indexed);
        // Count the slots that no shard needs to reach its minimum slot count. Placing a hot slot uses up one of them,
        // unless that slot counts toward the `min_slots` of the shard that gets it.
        let mut spare = indexed.total - indexed.bounds.iter().map(|bounds| bounds.lb).sum::<u32>();
        let has_capacity = |i: usize, spare: u32| indexed.bounds[i].ub.min(indexed.bounds[i].lb + spare) > pins[i];
        // Count each shard's slots with non-zero load. A shard that gets a hot slot must give these away, so prefer
        // shards that have few.
        let loaded = |i: usize| ranking.movable[i].partition_point(|&slot| loads[usize::from(slot)] > 0);
        let others: Vec<usize> = (0..shards).map(loaded).collect();
        let mut candidates: Vec<usize> = (0..shards).collect();
        candidates.sort_by_key(|&i| (std::cmp::Reverse(weight(i)), others[i], base[i], i));
        let mut candidates = candidates.into_iter().peekable();
        while rest.weight > 0 {
            with_pins.retain(|&i| !rest.clamped[i]);
            if let Some(&i) = with_pins.iter().find(|&&i| rest.exceeds(base[i], weight(i), ppm)) {
                rest.clamp(i, base[i], weight(i));
                continue;
            }
            let Some(slot) = next else { break };
            while candidates.next_if(|&i| rest.clamped[i] || !has_capacity(i, spare)).is_some() {}
            let Some(&first) = candidates.peek() else { break };
            let load = loads[usize::from(slot)];
            if !rest.exceeds(load, weight(first), ppm) {
                break;
            }
            let owner = usize::from(indexed.owners[usize::from(slot)]);
            let is_open = owner < shards && !rest.clamped[owner] && has_capacity(owner, spare);
            let may_stay = is_open && weight(owner) == weight(first);
            let stays = may_stay && others[owner] <= others[first] + 2;
            let holder = if stays { owner } else { first };
            spare -= u32::from(pins[holder] == indexed.bounds[holder].lb);
            base[holder] += load;
            hot.push((slot, u16::try_from(holder).expect("a shard index fits in u16")));
            rest.clamp(holder, base[holder], weight(holder));
            next = hottest.next();
        }
        let mut bands = Self { lo: base.clone(), hi: base.clone(), mid: base, hot, pinned, nums, unit: unit.max(1) };
        bands.widen(indexed, &rest, ppm);
        bands
    }

    /// Sets each shard's allowed range `lo..=hi` to its share plus or minus the tolerance `ppm`. The range includes at
    /// least the two integers nearest to the share. If pinned or hot slots fix a shard's share, only `hi` is raised.
    fn widen(&mut self, indexed: &IndexedInput<'_>, rest: &Remainder, ppm: u128) {
        if rest.weight == 0 {
            return;
        }
        let number = |load: u128| u64::try_from(load).expect("a load limit is at most twice the total load");
        let band = |weight: u32| {
            let share = rest.load * u128::from(weight);
            let floor = share / rest.weight;
            let ceil = share.div_ceil(rest.weight);
            let lo = (share * (MILLION - ppm)).div_ceil(rest.weight * MILLION).min(floor);
            let hi = (share * (MILLION + ppm) / (rest.weight * MILLION)).max(ceil);
            (number(floor), number(lo), number(hi))
        };
        // Cache the last computed range with its weight, because consecutive shards usually have equal weights.
        let mut last = (0, (0, 0, 0));
        for (i, bounds) in indexed.bounds.iter().enumerate().filter(|(_, bounds)| bounds.weight > 0) {
            if rest.clamped[i] {
                self.hi[i] += number(rest.load * u128::from(bounds.weight) * ppm / (rest.weight * MILLION));
                continue;
            }
            if last.0 != bounds.weight {
                last = (bounds.weight, band(bounds.weight));
            }
            (self.mid[i], self.lo[i], self.hi[i]) = last.1;
        }
    }

    /// Returns a lower bound on the tolerance that any assignment can reach.
    ///
    /// The result is the largest of three unavoidable deviations. First, pinned slots may overload their shard. Second,
    /// for any `j`, either two of the `j` largest slots are on the same shard, or one is on a shard with at most the
    /// `j`-th largest share. Third, the load by which those slots overload their shards is missing from the others.
    pub fn floor(&self, indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking) -> Tolerance {
        let nums = &self.nums;
        let unit = self.unit;
        let above = |load: u128, num: u128| match num {
            0 => 0,
            num => gap((load * unit).saturating_sub(num), unit) * MILLION / num,
        };
        let pins = (0..nums.len()).map(|i| above(u128::from(self.pinned[i]), nums[i])).max().unwrap_or(0);
        let mut largest: Vec<u128> = nums.iter().copied().filter(|num| *num > 0).collect();
        largest.sort_unstable_by(|a, b| b.cmp(a));
        if largest.is_empty() {
            return Tolerance(u32::try_from(pins).unwrap_or(u32::MAX));
        }
        let is_unweighted = |slot: &&u16| {
            let slot = usize::from(**slot);
            indexed.pinned.contains(Slot::at(slot)) && indexed.bounds[usize::from(indexed.owners[slot])].weight == 0
        };
        let hottest =
            ranking.slots.iter().filter(|slot| !is_unweighted(slot)).map(|&slot| u128::from(loads[usize::from(slot)]));
        let at_least = hottest.clone().take(largest.len() + 1).enumerate().map(|(j, load)| {
            let together = above(2 * load, largest[0]);
            largest.get(j).map_or(together, |&share| above(load, share).min(together))
        });
        let ppm = at_least.max().unwrap_or(0).max(shortfall(&largest, hottest, unit)).max(pins);
        Tolerance(u32::try_from(ppm).unwrap_or(u32::MAX))
    }

    /// Finds the shard whose entry in `loads` deviates most from its fair share by weight. Returns the relative
    /// deviation, rounded up, and the shard's index.
    pub fn farthest(&self, loads: &[u64]) -> (Tolerance, usize) {
        let mut farthest = (Tolerance(0), 0);
        for (i, (&load, &num)) in loads.iter().zip(&self.nums).enumerate().filter(|(_, (_, num))| **num > 0) {
            let deviation = gap((u128::from(load) * self.unit).abs_diff(num), self.unit);
            let ppm = Tolerance(u32::try_from((deviation * MILLION).div_ceil(num)).unwrap_or(u32::MAX));
            if ppm > farthest.0 {
                farthest = (ppm, i);
            }
        }
        farthest
    }
}

fn pin_counts(indexed: &IndexedInput<'_>) -> Vec<u32> {
    let mut pins = vec![0_u32; indexed.shards.len()];
    for slot in indexed.pinned.iter() {
        pins[usize::from(indexed.owners[slot.index()])] += 1;
    }
    pins
}

/// Returns `deviation`, or 0 if it is less than `unit`, which represents a load of 1. Loads are integers, so such a
/// small deviation from a fractional share cannot be avoided.
fn gap(deviation: u128, unit: u128) -> u128 {
    if deviation < unit { 0 } else { deviation }
}

/// Returns the unavoidable underload, in parts per million of a shard's share. If the `j` largest slots have more load
/// than the `j` largest shares together, the other shards lack the difference. The result is the maximum over all `j`.
fn shortfall(largest: &[u128], hottest: impl Iterator<Item = u128>, unit: u128) -> u128 {
    let smallest = largest.last().expect("at least one shard has a share") / unit;
    let mut others = largest.iter().sum::<u128>();
    let mut above = 0_i128;
    let mut most = 0;
    for (load, share) in hottest.zip(&largest[..largest.len() - 1]) {
        others -= share;
        above += (load * unit).cast_signed() - share.cast_signed();
        let ppm = above.max(0).cast_unsigned() * MILLION / others;
        // Ignore a shortfall that amounts to a load of less than 1 on the smallest shard.
        if ppm * smallest >= MILLION {
            most = most.max(ppm);
        }
    }
    most
}
