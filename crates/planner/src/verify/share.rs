//! Computes each shard's *share*: its ideal, fractional slot count, which is proportional to its weight as far as its
//! minimum and maximum slot counts allow.
//!
//! This is part of the verifier, which checks each plan without calling planner code. The planner finds the shares by
//! breakpoint search, so this module uses another algorithm: the variable fixing method of Bitran and Hax
//! ("Disaggregation and resource allocation using convex knapsack problems with bounded variables", 1981). It divides
//! the slots by weight, fixes some of the shards that violate a limit at that limit, and repeats with the others.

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
    // A *pinned* slot must stay on its shard, so the pins raise the minimum. `pinned` is false on a shard that was
    // declared dead. A *draining* shard is being emptied, and keeps only its pinned slots.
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
    // Each share starts at the shard's minimum, which is final for a shard of weight 0. `free` has the shards whose
    // shares are still open, and `left` the slots that they divide.
    let mut shares = Vec::with_capacity(constraints.len());
    let mut free = Vec::new();
    let mut left = i128::from(total);
    for (shard, (weight, bounds)) in constraints.into_iter().enumerate() {
        let least = i128::from(*bounds.start());
        if weight == 0 {
            left -= least;
        } else {
            free.push(shard);
        }
        shares.push(Share { num: least, den: 1, weight: weight.into(), bounds });
    }
    loop {
        // A proportional division gives a shard `left * weight / weights` slots. The amounts by which that violates its
        // limits are multiplied by `weights`, so that they are integers.
        let weights: i128 = free.iter().map(|&shard| shares[shard].weight).sum();
        let mut too_low = Vec::new();
        let mut too_high = Vec::new();
        let mut shortfall = 0;
        let mut excess = 0;
        for &shard in &free {
            let Share { weight, bounds, .. } = &shares[shard];
            let below_minimum = i128::from(*bounds.start()) * weights - left * weight;
            let above_maximum = left * weight - i128::from(*bounds.end()) * weights;
            if below_minimum > 0 {
                shortfall += below_minimum;
                too_low.push((shard, *bounds.start()));
            } else if above_maximum > 0 {
                excess += above_maximum;
                too_high.push((shard, *bounds.end()));
            }
        }
        if too_low.is_empty() && too_high.is_empty() {
            for &shard in &free {
                shares[shard].num = left * shares[shard].weight;
                shares[shard].den = weights;
            }
            return Ok(shares);
        }
        // If the total shortfall below the minimums is at least the total excess above the maximums, the shards that
        // fall short get exactly their minimum in the optimum. Otherwise those in excess get their maximum. Fix these
        // shares and repeat with the rest.
        let mut is_fixed = vec![false; shares.len()];
        for (shard, limit) in if shortfall >= excess { too_low } else { too_high } {
            shares[shard].num = limit.into();
            left -= i128::from(limit);
            is_fixed[shard] = true;
        }
        free.retain(|&shard| !is_fixed[shard]);
    }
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
    let deviation: Vec<(i128, i128)> =
        shares.iter().zip(counts).map(|(share, &count)| (share.deviation(count), share.den)).collect();
    let compare_distance = |a: &(i128, i128), b: &(i128, i128)| (a.0.abs() * b.1).cmp(&(b.0.abs() * a.1));
    let Some(most) = deviation.iter().copied().max_by(compare_distance) else { return Vec::new() };
    let equal = deviation.iter().filter(|a| compare_distance(a, &most).is_eq());
    equal.map(|(num, den)| i64::try_from(num / den).expect("a shard deviates by at most 16384 slots")).collect()
}
