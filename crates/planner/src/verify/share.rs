//! Computes each shard's share of the slots, which is proportional to its weight as far as its minimum and maximum slot
//! counts allow.
//!
//! The planner finds the shares by breakpoint search, so this module uses another algorithm: the variable fixing method
//! of Bitran and Hax ("Disaggregation and resource allocation using convex knapsack problems with bounded variables",
//! 1981). It divides the slots by weight, fixes some of the shards that violate a limit at that limit, and repeats with
//! the others.
//!
//! For example, three shards of equal weight divide 90 slots, and one may have at most 20. The first round gives each
//! 30, so that shard is fixed at 20. The second round divides the other 70 slots into 35 and 35.

use std::ops::RangeInclusive;

use slotkeeper_core::domain::{Quota, SLOT_COUNT, Shard, ShardState, Slot};

use super::Input;
use super::replay::pinned;

/// A shard's ideal slot count, as the fraction `num / den`.
#[derive(Clone, Debug)]
pub(crate) struct Share {
    pub num: i128,
    /// The denominator, at least 1.
    pub den: i128,
    /// The shard's weight. A shard of weight 0 gets exactly its minimum slot count.
    pub weight: i128,
    /// The allowed slot count.
    pub bounds: RangeInclusive<u32>,
}

impl Share {
    pub fn floor(&self) -> u32 {
        u32::try_from(self.num.div_euclid(self.den)).expect("a share is at most the total")
    }

    pub fn ceil(&self) -> u32 {
        u32::try_from(-(-self.num).div_euclid(self.den)).expect("a share is at most the total")
    }

    /// Returns `count` minus the ideal slot count, multiplied by `den` to keep it an integer.
    pub fn deviation(&self, count: u32) -> i128 {
        i128::from(count) * self.den - self.num
    }

    /// Returns the share in lowest terms, by Euclid's algorithm.
    pub fn quota(&self) -> Quota {
        let mut divisor = self.den;
        let mut rest = self.num;
        while rest > 0 {
            (divisor, rest) = (rest, divisor % rest);
        }
        let part = |number: i128| u64::try_from(number / divisor).expect("a share is at most the total");
        Quota { numerator: part(self.num), denominator: part(self.den) }
    }
}

/// Computes each shard's share of all 16384 slots.
pub(super) fn balanced(input: &Input<'_>) -> Result<Vec<Share>, String> {
    let total = u32::try_from(SLOT_COUNT).expect("SLOT_COUNT fits in u32");
    solve(input.shards.iter().map(|shard| find_constraints(input, shard, total)).collect(), total)
}

/// Returns the weight with which the shard takes part in the division, and its allowed slot counts.
fn find_constraints(input: &Input<'_>, shard: &Shard, total: u32) -> (u32, RangeInclusive<u32>) {
    // The pins raise the minimum. `pinned` is false on a lost shard. A draining shard keeps only its pinned slots.
    let is_pinned_here = |slot: &Slot| input.table.owner(*slot) == Some(&shard.id) && pinned(input, *slot);
    let pins = shard.pinned.iter().filter(is_pinned_here).count();
    let pins = u32::try_from(pins).expect("a shard has at most 16384 pinned slots");
    let is_draining = shard.state == ShardState::Draining;
    let least = if is_draining { pins } else { pins.max(shard.min_slots.unwrap_or(0).into()) };
    let most = shard.max_slots.map_or(total, u32::from);
    if is_draining || shard.weight.get() == 0 {
        // The shard keeps exactly its minimum. The range is empty if that exceeds its maximum.
        return (0, least..=least.min(most));
    }
    (shard.weight.get(), least..=most.min(total))
}

/// Divides `total` slots among the shards in proportion to weight, as far as their limits allow. `constraints` holds
/// each shard's weight and allowed slot counts.
pub(crate) fn solve(constraints: Vec<(u32, RangeInclusive<u32>)>, total: u32) -> Result<Vec<Share>, String> {
    check_feasible(&constraints, total)?;
    let mut shares = Vec::with_capacity(constraints.len());
    let mut unfixed = Vec::new();
    let mut slots_left = i128::from(total);
    for (shard, (weight, bounds)) in constraints.into_iter().enumerate() {
        let least = i128::from(*bounds.start());
        if weight == 0 {
            slots_left -= least;
        } else {
            unfixed.push(shard);
        }
        shares.push(Share { num: least, den: 1, weight: weight.into(), bounds });
    }
    loop {
        let total_weight: i128 = unfixed.iter().map(|&shard| shares[shard].weight).sum();
        let to_fix = choose_shards_to_fix(&shares, &unfixed, slots_left, total_weight);
        if to_fix.is_empty() {
            for &shard in &unfixed {
                shares[shard].num = slots_left * shares[shard].weight;
                shares[shard].den = total_weight;
            }
            return Ok(shares);
        }
        let mut is_fixed = vec![false; shares.len()];
        for (shard, limit) in to_fix {
            shares[shard].num = limit.into();
            slots_left -= i128::from(limit);
            is_fixed[shard] = true;
        }
        unfixed.retain(|&shard| !is_fixed[shard]);
    }
}

/// Divides `slots` among the `unfixed` shards by weight. Returns the shards that must be fixed at a limit, each with
/// that limit, or nothing if the division violates no limit.
fn choose_shards_to_fix(shares: &[Share], unfixed: &[usize], slots: i128, total_weight: i128) -> Vec<(usize, u32)> {
    let mut too_low = Vec::new();
    let mut too_high = Vec::new();
    // All amounts are multiplied by `total_weight`, so that they are integers.
    let mut deficit = 0;
    let mut excess = 0;
    for &shard in unfixed {
        let Share { weight, bounds, .. } = &shares[shard];
        let proportional = slots * weight;
        let minimum = i128::from(*bounds.start()) * total_weight;
        let maximum = i128::from(*bounds.end()) * total_weight;
        if proportional < minimum {
            deficit += minimum - proportional;
            too_low.push((shard, *bounds.start()));
        } else if proportional > maximum {
            excess += proportional - maximum;
            too_high.push((shard, *bounds.end()));
        }
    }
    // Only the side with the larger violation is certain to be at its limits in the optimum.
    if deficit >= excess { too_low } else { too_high }
}

/// Checks that the allowed slot counts can add up to `total`.
fn check_feasible(constraints: &[(u32, RangeInclusive<u32>)], total: u32) -> Result<(), String> {
    let least: u32 = constraints.iter().map(|(_, bounds)| *bounds.start()).sum();
    let most: u32 = constraints.iter().map(|(_, bounds)| *bounds.end()).sum();
    if constraints.iter().any(|(_, bounds)| bounds.is_empty()) || !(least..=most).contains(&total) {
        return Err(format!(
            "the shard bounds are infeasible: they allow {least}..={most} slots, and {total} are required"
        ));
    }
    Ok(())
}

/// Returns `count - ideal count`, rounded toward zero, for the shard that is farthest from its ideal count and for any
/// that tie with it.
pub(super) fn farthest(shares: &[Share], counts: &[u32]) -> Vec<i64> {
    let deviations: Vec<(i128, i128)> =
        shares.iter().zip(counts).map(|(share, &count)| (share.deviation(count), share.den)).collect();
    let compare_distance = |&(a_num, a_den): &(i128, i128), &(b_num, b_den): &(i128, i128)| {
        (a_num.abs() * b_den).cmp(&(b_num.abs() * a_den))
    };
    let Some(largest) = deviations.iter().copied().max_by(compare_distance) else { return Vec::new() };
    let tied = deviations.iter().filter(|deviation| compare_distance(deviation, &largest).is_eq());
    tied.map(|(num, den)| i64::try_from(num / den).expect("a shard deviates by at most 16384 slots")).collect()
}
