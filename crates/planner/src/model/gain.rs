//! Ranks moves by their *gain*, so that a plan runs its most useful actions first.
//!
//! The gain compares first how urgently the source must give up slots, and then how much moving one slot reduces the
//! *imbalance* Σ(slots − share)²/weight. A shard's *share* is its ideal fractional slot count. If a shard is `d` slots
//! above its share, giving a slot *saves* (2d − 1)/weight, and taking one *costs* (2d + 1)/weight.
//!
//! `schedule::actions` orders the moves with one of two implementations of [`Gains`]: an exact one, and a faster
//! approximation for plans with many pairs of shards.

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

/// Tracks, for each (source, target) shard pair, the gain: how much moving one more slot would improve the balance.
pub(crate) trait Gains {
    type Gain: Copy + Ord;

    /// Returns the gain from moving one more slot.
    fn of(&self, from: u16, to: u16) -> Self::Gain;

    /// Records that `slots` slots have moved, which lowers the gains of the pairs with this source or target.
    fn transfer(&mut self, from: u16, to: u16, slots: u32);

    /// Whether a shard pair that entered the priority queue with the gain `cached` may keep its position now that its
    /// gain is `current`.
    fn is_fresh(cached: Self::Gain, current: Self::Gain) -> bool;
}

/// Plans with more than this many (source, target) pairs use [`ApproximateGains`].
pub(crate) const EXACT_PAIRS_MAX: usize = 256;

/// Computes each gain as an exact fraction. `Shares::deviation` returns `d` multiplied by `shares.unit`, so
/// `shares.unit` stands for one slot in the formulas.
pub(crate) struct ExactGains<'a> {
    pub scale: &'a GainInput<'a>,
    /// Slot counts by shard, followed by the unassigned count.
    pub counts: Vec<u32>,
}

impl Gains for ExactGains<'_> {
    type Gain = Gain;

    fn of(&self, from: u16, to: u16) -> Gain {
        let from = usize::from(from);
        let to = usize::from(to);
        let GainInput { shares, weights, urgency } = self.scale;
        let cost = 2 * shares.deviation(to, self.counts[to]) + shares.unit;
        let weight = i64::from(weights[to]);
        let Some(&donor) = weights.get(from) else {
            // The slots are unassigned, so there is no source whose balance could improve.
            return Gain { urgency: urgency[from], num: -cost, den: weight };
        };
        let saved = 2 * shares.deviation(from, self.counts[from]) - shares.unit;
        let donor = i64::from(donor);
        Gain { urgency: urgency[from], num: saved * weight - cost * donor, den: donor * weight }
    }

    fn transfer(&mut self, from: u16, to: u16, slots: u32) {
        self.counts[usize::from(from)] -= slots;
        self.counts[usize::from(to)] += slots;
    }

    fn is_fresh(cached: Gain, current: Gain) -> bool {
        current >= cached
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

/// Approximates move gains with fixed-point numbers to speed up large plans. A shard pair keeps its position in the
/// priority queue until its gain drops by one eighth. With exact gains, every transfer would requeue all pairs that
/// have the same source or target.
///
/// The gain of a pair is `saved[source] - cost[target]`.
pub(crate) struct ApproximateGains<'a> {
    exact: ExactGains<'a>,
    saved: Vec<i64>,
    cost: Vec<i64>,
}

/// The scale factor of fixed-point gains. `Shares::deviation` stays below 2^43, so a scaled gain is less than half of
/// `URGENCY_STEP` and never outweighs a difference in urgency.
const FIXED_POINT: i64 = 1 << 9;
/// What each level of urgency adds to a fixed-point gain, so that one integer compares both.
const URGENCY_STEP: i64 = 1 << 56;

impl<'a> ApproximateGains<'a> {
    pub fn new(scale: &'a GainInput<'a>, counts: &[u32]) -> Self {
        let saved = scale.urgency.iter().map(|urgency| *urgency as i64 * URGENCY_STEP).collect();
        let mut gains =
            Self { exact: ExactGains { scale, counts: counts.to_vec() }, saved, cost: vec![0; scale.weights.len()] };
        (0..scale.weights.len()).for_each(|shard| gains.refresh(shard));
        gains
    }

    /// Recomputes what the shard saves by giving one more slot, and what taking one more costs.
    fn refresh(&mut self, shard: usize) {
        let GainInput { shares, weights, urgency } = self.exact.scale;
        // The entry for unassigned slots has no weight or share.
        let Some(&weight) = weights.get(shard) else { return };
        let twice = 2 * shares.deviation(shard, self.exact.counts[shard]);
        let parts = |value: i64| value * FIXED_POINT / i64::from(weight);
        self.saved[shard] = urgency[shard] as i64 * URGENCY_STEP + parts(twice - shares.unit);
        self.cost[shard] = parts(twice + shares.unit);
    }
}

impl Gains for ApproximateGains<'_> {
    type Gain = i64;

    fn of(&self, from: u16, to: u16) -> i64 {
        self.saved[usize::from(from)] - self.cost[usize::from(to)]
    }

    fn transfer(&mut self, from: u16, to: u16, slots: u32) {
        self.exact.transfer(from, to, slots);
        self.refresh(usize::from(from));
        self.refresh(usize::from(to));
    }

    fn is_fresh(cached: i64, current: i64) -> bool {
        // Remove the multiples of `URGENCY_STEP`. The remainder can be negative, so it is centered on 0.
        let without_urgency = (cached + URGENCY_STEP / 2).rem_euclid(URGENCY_STEP) - URGENCY_STEP / 2;
        current >= cached - without_urgency.abs() / 8
    }
}
