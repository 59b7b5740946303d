//! Computes each shard's *share*, its ideal fractional slot count, with the variable fixing method of Bitran and Hax
//! ("Disaggregation and resource allocation using convex knapsack problems with bounded variables", 1981). The planner
//! uses a different algorithm, breakpoint search.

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
    let bounds = |shard: &Shard| {
        let pins = |slot: &Slot| input.table.owner(*slot) == Some(&shard.id) && pinned(input, *slot);
        let pins = shard.pinned.iter().filter(pins).count();
        let pins = u32::try_from(pins).expect("a shard has at most 16384 pinned slots");
        let draining = shard.state == ShardState::Draining;
        let least = if draining { pins } else { pins.max(shard.min_slots.unwrap_or(0).into()) };
        let most = shard.max_slots.map_or(total, u32::from);
        let grows = !draining && shard.weight.get() > 0;
        (if grows { shard.weight.get() } else { 0 }, least..=if grows { most.min(total) } else { least.min(most) })
    };
    solve(input.shards.iter().map(bounds).collect(), total)
}

/// Divides `total` slots among the shards in proportion to weight, as far as their limits allow. `constraints` holds
/// each shard's weight and allowed slot counts.
pub(crate) fn solve(constraints: Vec<(u32, RangeInclusive<u32>)>, total: u32) -> Result<Vec<Share>, String> {
    let least: u32 = constraints.iter().map(|(_, bounds)| *bounds.start()).sum();
    let most: u32 = constraints.iter().map(|(_, bounds)| *bounds.end()).sum();
    if constraints.iter().any(|(_, bounds)| bounds.is_empty()) || !(least..=most).contains(&total) {
        return Err(format!(
            "the shard bounds are infeasible: they allow {least}..={most} slots, and {total} are required"
        ));
    }
    let mut shares: Vec<Share> = constraints
        .into_iter()
        .map(|(weight, bounds)| Share { num: (*bounds.start()).into(), den: 1, weight: weight.into(), bounds })
        .collect();
    let mut free: Vec<usize> = (0..shares.len()).filter(|&i| shares[i].weight > 0).collect();
    let mut left = i128::from(total) - shares.iter().filter(|s| s.weight == 0).map(|s| s.num).sum::<i128>();
    loop {
        let weights: i128 = free.iter().map(|&i| shares[i].weight).sum();
        let short = |s: &Share| i128::from(*s.bounds.start()) * weights - left * s.weight;
        let over = |s: &Share| left * s.weight - i128::from(*s.bounds.end()) * weights;
        let lows: i128 = free.iter().map(|&i| short(&shares[i]).max(0)).sum();
        let highs: i128 = free.iter().map(|&i| over(&shares[i]).max(0)).sum();
        if lows == 0 && highs == 0 {
            for &i in &free {
                shares[i].num = left * shares[i].weight;
                shares[i].den = weights;
            }
            return Ok(shares);
        }
        // If the total shortfall below the minimums is at least the total excess above the maximums, the shards that
        // fall short get exactly their minimum in the optimum. Otherwise those in excess get their maximum. Fix these
        // shares and repeat with the rest.
        let cut_low = lows >= highs;
        let (cut, rest): (Vec<usize>, Vec<usize>) =
            free.iter().partition(|&&i| if cut_low { short(&shares[i]) > 0 } else { over(&shares[i]) > 0 });
        for i in cut {
            let bound = if cut_low { *shares[i].bounds.start() } else { *shares[i].bounds.end() };
            shares[i].num = bound.into();
            left -= i128::from(bound);
        }
        free = rest;
    }
}

/// Returns `count - ideal count`, rounded toward zero, for the shard that is farthest from its ideal count and for any
/// that tie with it.
pub(super) fn farthest(shares: &[Share], counts: &[u32]) -> Vec<i64> {
    let deviation: Vec<(i128, i128)> =
        shares.iter().zip(counts).map(|(share, &count)| (share.deviation(count), share.den)).collect();
    let less = |a: &(i128, i128), b: &(i128, i128)| (a.0.abs() * b.1).cmp(&(b.0.abs() * a.1));
    let Some(most) = deviation.iter().copied().max_by(less) else { return Vec::new() };
    let equal = deviation.iter().filter(|a| less(a, &most).is_eq());
    equal.map(|(num, den)| i64::try_from(num / den).expect("a shard deviates by at most 16384 slots")).collect()
}
