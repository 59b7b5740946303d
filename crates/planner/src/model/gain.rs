//! Ranks moves by their *gain*, so that a plan runs its most useful actions first.
//!
//! Gains compare first how urgently the source must give up slots, and then how much moving one slot reduces the
//! imbalance.
//!
//! For example, take two shards of weight 1 with shares of 100, which own 110 and 95 slots. Giving a slot *saves* the
//! first 10² − 9² = 19. Taking it *costs* the second 4² − 5² = −9. The gain is 19 − (−9) = 28.

use std::cmp::Ordering;

use super::quota::Shares;

/// The priority of moving slots off a source, lowest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The slots move only to improve the balance.
    Balance,
    /// The shard is being emptied.
    Empty,
    /// No node serves the slots, because they are unassigned or their shard is lost.
    Unserved,
}

/// The per-shard values needed to rank moves. Every weight is at least 1. `urgency` has an extra last entry for
/// unassigned slots.
pub(crate) struct GainInput<'a> {
    pub shares: &'a Shares,
    pub weights: &'a [u32],
    pub urgency: &'a [Urgency],
}

impl GainInput<'_> {
    /// Whether `source` is the extra index that stands for the unassigned slots, which has no share or weight.
    const fn is_unassigned(&self, source: usize) -> bool {
        source >= self.weights.len()
    }

    /// Returns d² − (d − 1)² for a shard that is `d` slots above its share with `count` slots. The result is scaled by
    /// `shares.unit`, and not yet divided by the weight.
    fn saving_of_giving(&self, shard: usize, count: u32) -> i64 {
        2 * self.shares.deviation(shard, count) - self.shares.unit
    }

    /// Returns (d + 1)² − d², in the terms of [`Self::saving_of_giving`].
    fn cost_of_taking(&self, shard: usize, count: u32) -> i64 {
        2 * self.shares.deviation(shard, count) + self.shares.unit
    }
}

/// Tracks the gain of each (source, target) pair while slots move: [`ExactGains`], or [`ApproximateGains`] for plans
/// with many pairs.
pub(crate) trait Gains {
    type Gain: Copy + Ord;

    /// Returns the gain from moving one more slot.
    fn of(&self, from: u16, to: u16) -> Self::Gain;

    /// Records that `slots` slots have moved, which lowers the gains of the pairs with this source or target.
    fn transfer(&mut self, from: u16, to: u16, slots: u32);

    /// Whether a pair that entered a priority queue with the gain `queued` must be queued again.
    fn has_fallen(queued: Self::Gain, current: Self::Gain) -> bool;
}

/// Computes each gain as an exact fraction.
pub(crate) struct ExactGains<'a> {
    input: &'a GainInput<'a>,
    /// Slot counts by shard, followed by the unassigned count.
    counts: Vec<u32>,
}

impl<'a> ExactGains<'a> {
    pub fn new(input: &'a GainInput<'a>, counts: &[u32]) -> Self {
        Self { input, counts: counts.to_vec() }
    }
}

impl Gains for ExactGains<'_> {
    type Gain = Gain;

    fn of(&self, from: u16, to: u16) -> Gain {
        let from = usize::from(from);
        let to = usize::from(to);
        let urgency = self.input.urgency[from];
        let cost = self.input.cost_of_taking(to, self.counts[to]);
        let target_weight = i64::from(self.input.weights[to]);
        if self.input.is_unassigned(from) {
            return Gain { urgency, num: -cost, den: target_weight };
        }
        let saving = self.input.saving_of_giving(from, self.counts[from]);
        let source_weight = i64::from(self.input.weights[from]);
        // saving / source_weight − cost / target_weight
        Gain { urgency, num: saving * target_weight - cost * source_weight, den: source_weight * target_weight }
    }

    fn transfer(&mut self, from: u16, to: u16, slots: u32) {
        self.counts[usize::from(from)] -= slots;
        self.counts[usize::from(to)] += slots;
    }

    fn has_fallen(queued: Gain, current: Gain) -> bool {
        current < queued
    }
}

/// The balance improvement from one move, as the exact fraction `num / den`. It cannot overflow: the denominator of a
/// shard's share is at most 1.7·10^8, so `num` stays below 10^18.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gain {
    urgency: Urgency,
    num: i64,
    den: i64,
}

impl Ord for Gain {
    fn cmp(&self, other: &Self) -> Ordering {
        let product = |a: i64, b: i64| i128::from(a) * i128::from(b);
        let fraction = || product(self.num, other.den).cmp(&product(other.num, self.den));
        self.urgency.cmp(&other.urgency).then_with(fraction)
    }
}

impl PartialOrd for Gain {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Gain {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Gain {}

/// Rounds each gain to one integer, and ignores a fall of up to one eighth. With exact gains, every transfer would
/// requeue all pairs that have the same source or target.
pub(crate) struct ApproximateGains<'a> {
    exact: ExactGains<'a>,
    /// By source: its urgency times `URGENCY_STEP`, plus what giving one more slot saves.
    savings: Vec<i64>,
    /// By target: what taking one more slot costs.
    costs: Vec<i64>,
}

/// The scale factor of savings and costs. `Shares::deviation` stays below 2^43, so a scaled gain is less than half of
/// `URGENCY_STEP` and never outweighs a difference in urgency.
const FIXED_POINT: i64 = 1 << 9;
const URGENCY_STEP: i64 = 1 << 56;

impl<'a> ApproximateGains<'a> {
    pub fn new(input: &'a GainInput<'a>, counts: &[u32]) -> Self {
        let shard_count = input.weights.len();
        let savings = input.urgency.iter().copied().map(scale_urgency).collect();
        let mut gains = Self { exact: ExactGains::new(input, counts), savings, costs: vec![0; shard_count] };
        for shard in 0..shard_count {
            gains.recompute(shard);
        }
        gains
    }

    fn recompute(&mut self, shard: usize) {
        let input = self.exact.input;
        if input.is_unassigned(shard) {
            return;
        }
        let count = self.exact.counts[shard];
        let weight = i64::from(input.weights[shard]);
        let saving = input.saving_of_giving(shard, count) * FIXED_POINT / weight;
        let cost = input.cost_of_taking(shard, count) * FIXED_POINT / weight;
        self.savings[shard] = scale_urgency(input.urgency[shard]) + saving;
        self.costs[shard] = cost;
    }
}

impl Gains for ApproximateGains<'_> {
    type Gain = i64;

    fn of(&self, from: u16, to: u16) -> i64 {
        self.savings[usize::from(from)] - self.costs[usize::from(to)]
    }

    fn transfer(&mut self, from: u16, to: u16, slots: u32) {
        self.exact.transfer(from, to, slots);
        self.recompute(usize::from(from));
        self.recompute(usize::from(to));
    }

    fn has_fallen(queued: i64, current: i64) -> bool {
        let tolerance = without_urgency(queued).abs() / 8;
        current < queued - tolerance
    }
}

const fn scale_urgency(urgency: Urgency) -> i64 {
    urgency as i64 * URGENCY_STEP
}

/// Subtracts the nearest multiple of `URGENCY_STEP`. The result can be negative.
const fn without_urgency(gain: i64) -> i64 {
    (gain + URGENCY_STEP / 2).rem_euclid(URGENCY_STEP) - URGENCY_STEP / 2
}
