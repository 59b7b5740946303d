//! Recomputes each shard's band of load.
//!
//! For example, three equal shards with 900 keys and a tolerance of 10% each have the band `270..=330`. If one slot has
//! 500 of those keys, it is hot. Its shard is then clamped: it keeps that load, and the other two divide 400 keys, with
//! the band `180..=220`. A shard is also clamped if its pinned slots exceed its band.

use slotkeeper_core::domain::{HotSlot, SLOT_COUNT};

use super::problem::{LoadInput, MILLION};

/// Each shard's minimum and maximum load.
pub(super) struct Bands {
    pub lo: Vec<u64>,
    pub hi: Vec<u64>,
}

/// Recomputes the bands for a tolerance in parts per million. The plan may choose among several shards for a hot slot,
/// so this validates and uses its choices in `listed`.
pub(super) fn compute(problem: &LoadInput<'_>, tolerance_ppm: u32, listed: &[HotSlot]) -> Result<Bands, String> {
    let mut clamping = Clamping {
        problem,
        tolerance_ppm: u128::from(tolerance_ppm).min(MILLION),
        total_load: problem.loads.iter().map(|load| u128::from(*load)).sum(),
        is_clamped: problem.weights.iter().map(|weight| *weight == 0).collect(),
        kept_loads: problem.pinned_loads(),
        kept_slots: problem.count_pins(),
    };
    let mut hottest = problem.hottest.iter().copied();
    let mut listed = listed.iter();
    // Clamping a shard lowers the shares of the others, so each round checks them again.
    loop {
        let rest = clamping.rest();
        if clamping.clamp_overloaded_by_pins(rest) {
            continue;
        }
        // All candidates have the same weight, so the test of the first one holds for each. If this slot is not hot,
        // neither is any later one.
        let candidates = clamping.list_candidates();
        if let (Some(slot), Some(&candidate)) = (hottest.next(), candidates.first())
            && clamping.exceeds_band(rest, problem.loads[slot], candidate)
        {
            let holder = check_holder(problem, slot, listed.next(), &candidates)?;
            clamping.kept_loads[holder] += problem.loads[slot];
            clamping.kept_slots[holder] += 1;
            clamping.is_clamped[holder] = true;
            continue;
        }
        if listed.next().is_some() {
            return Err("load: a slot is incorrectly listed as hot".to_owned());
        }
        let (lo, hi) = (0..problem.weights.len()).map(|shard| clamping.band(rest, shard)).unzip();
        return Ok(Bands { lo, hi });
    }
}

/// The shards that are clamped so far. A shard must keep its pinned slots, and a hot slot that it holds.
struct Clamping<'a> {
    problem: &'a LoadInput<'a>,
    tolerance_ppm: u128,
    total_load: u128,
    is_clamped: Vec<bool>,
    kept_loads: Vec<u64>,
    kept_slots: Vec<u32>,
}

/// The load that the unclamped shards divide, and their total weight. To stay with integers, a *scaled* load is
/// multiplied by that weight.
#[derive(Clone, Copy)]
struct Rest {
    load: u128,
    weight: u128,
}

impl Clamping<'_> {
    fn rest(&self) -> Rest {
        let mut rest = Rest { load: self.total_load, weight: 0 };
        for (shard, &is_clamped) in self.is_clamped.iter().enumerate() {
            if is_clamped {
                rest.load = rest.load.saturating_sub(self.kept_loads[shard].into());
            } else {
                rest.weight += self.problem.weights[shard];
            }
        }
        rest
    }

    /// Returns whether any shard was clamped.
    fn clamp_overloaded_by_pins(&mut self, rest: Rest) -> bool {
        let mut has_clamped = false;
        for shard in 0..self.is_clamped.len() {
            if !self.is_clamped[shard] && self.exceeds_band(rest, self.kept_loads[shard], shard) {
                self.is_clamped[shard] = true;
                has_clamped = true;
            }
        }
        has_clamped
    }

    /// Whether `load` is above the shard's share by more than the tolerance, and by at least 1.
    fn exceeds_band(&self, rest: Rest, load: u64, shard: usize) -> bool {
        let scaled_load = u128::from(load) * rest.weight;
        let scaled_share = rest.load * self.problem.weights[shard];
        scaled_load * MILLION > scaled_share * (MILLION + self.tolerance_ppm)
            && scaled_load - scaled_share >= rest.weight
    }

    /// Returns the shards that may hold the next hot slot: those of the highest weight among the unclamped ones that
    /// have room for it, and leave enough slots for every shard to reach its minimum count.
    fn list_candidates(&self) -> Vec<usize> {
        let LoadInput { counts, weights, .. } = self.problem;
        let reserved: u32 = self.kept_slots.iter().zip(counts).map(|(kept, allowed)| *kept.max(allowed.start())).sum();
        let can_hold = |&shard: &usize| {
            let kept = self.kept_slots[shard];
            let has_minimum_already = kept >= *counts[shard].start();
            let reserved_then = reserved + u32::from(has_minimum_already);
            !self.is_clamped[shard] && kept < *counts[shard].end() && reserved_then as usize <= SLOT_COUNT
        };
        let mut candidates: Vec<usize> = (0..weights.len()).filter(can_hold).collect();
        let highest_weight = candidates.iter().map(|&shard| weights[shard]).max();
        candidates.retain(|&shard| Some(weights[shard]) == highest_weight);
        candidates
    }

    /// Returns the shard's minimum and maximum load.
    fn band(&self, rest: Rest, shard: usize) -> (u64, u64) {
        let to_load =
            |load: u128| u64::try_from(load).expect("a load limit fits in u64: it is at most twice the total load");
        let ppm = self.tolerance_ppm;
        let scaled_share = rest.load * self.problem.weights[shard];
        let divisor = rest.weight * MILLION;
        if self.is_clamped[shard] {
            // The shard may exceed what it keeps by the tolerance on its share. The divisor is 0 if all are clamped.
            let margin = (scaled_share * ppm).checked_div(divisor).unwrap_or(0);
            return (self.kept_loads[shard], self.kept_loads[shard] + to_load(margin));
        }
        // The band includes the two integers nearest to the share.
        let lo = (scaled_share * (MILLION - ppm)).div_ceil(divisor).min(scaled_share / rest.weight);
        let hi = (scaled_share * (MILLION + ppm) / divisor).max(scaled_share.div_ceil(rest.weight));
        (to_load(lo), to_load(hi))
    }
}

/// Checks that the plan's entry `listed` describes the hot `slot` and puts it on one of the `candidates`. Returns
/// that shard.
fn check_holder(
    problem: &LoadInput<'_>,
    slot: usize,
    listed: Option<&HotSlot>,
    candidates: &[usize],
) -> Result<usize, String> {
    let stated = match listed {
        Some(stated) if stated.slot.index() == slot && stated.load == problem.loads[slot] => stated,
        _ => return Err(format!("load: hot slot {slot} is missing, out of order or has the wrong load")),
    };
    match problem.input.table.index_of(&stated.shard).map(usize::from) {
        Some(holder) if candidates.contains(&holder) => Ok(holder),
        _ => Err(format!("load: hot slot {slot} cannot be placed on {}", stated.shard)),
    }
}
