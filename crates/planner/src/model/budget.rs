//! Finds the most balanced slot count for each shard when the number of moves is limited.
//!
//! The planner uses this if `max_moves` is too low for exact balance. A shard's *share* is its ideal, fractional slot
//! count: three shards of equal weight each have a share of 16,384 / 3 = 5,461⅓. The *imbalance* is Σ(slots −
//! share)²/weight. One heap ranks the *donors* by how much the imbalance falls if they give up a slot, and another
//! ranks the *receivers* by how much it falls if they take one.
//!
//! The goal is to minimize, in order of priority, the slots left on *lost* shards (those declared dead), the slots left
//! on shards being emptied (those with weight 0), and the imbalance. This objective is a sum of convex per-shard terms,
//! so repeatedly making the best single move is optimal (Fox, 1966). Invariant: after `k` moves, the counts are the
//! best that `k` moves can reach.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use super::gain::Urgency;
use super::index::IndexedInput;

/// How much the imbalance falls if a shard gets or loses one slot. Negative if it rises. Gains are ordered by
/// `urgency`, so that a lost shard gives first, and then by the fraction `num / den`, whose denominator is the weight.
///
/// To avoid floating point, shares are fractions with the common denominator `shares.unit`, and `num` is multiplied by
/// it. That unit is at most 1.7·10^8, so `num` stays below 10^13 and cross products fit in 64 bits.
#[derive(Clone, Copy, Debug)]
struct MarginalGain {
    urgency: Urgency,
    num: i64,
    den: i64,
}

impl Ord for MarginalGain {
    fn cmp(&self, other: &Self) -> Ordering {
        self.urgency.cmp(&other.urgency).then_with(|| (self.num * other.den).cmp(&(other.num * self.den)))
    }
}

impl PartialOrd for MarginalGain {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for MarginalGain {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for MarginalGain {}

impl MarginalGain {
    /// Whether a move is worthwhile, given the gain `self` at its source shard and the gain `taken` at its target.
    ///
    /// A slot always leaves a shard that is lost or being emptied. Otherwise the two gains must have a positive sum.
    const fn gains_with(&self, taken: &Self) -> bool {
        !matches!(self.urgency, Urgency::Balance) || self.num * taken.den + taken.num * self.den > 0
    }
}

/// Returns each shard's best slot count that at most `moves` moves can reach, in the order of `indexed.shards`.
/// Assigning an unassigned slot does not count as a move.
pub(crate) fn counts(indexed: &IndexedInput<'_>, moves: u32) -> Vec<u32> {
    let mut counts = indexed.counts.clone();
    // Among shards with equal gains, the one with the lowest id is the last to give a slot and the first to receive
    // one.
    let shards = 0..counts.len();
    let mut donors: BinaryHeap<(MarginalGain, usize)> =
        shards.clone().filter_map(|shard| Some((indexed.removal_gain(shard, counts[shard])?, shard))).collect();
    let mut receivers: BinaryHeap<(MarginalGain, Reverse<usize>)> =
        shards.filter_map(|shard| Some((indexed.addition_gain(shard, counts[shard])?, Reverse(shard)))).collect();
    // Each iteration takes a slot from the best donor and gives it to the best receiver. Changing an entry through
    // `peek_mut` moves it to its new place in the heap.
    for moved in 0..indexed.unassigned + moves {
        let Some(mut receiver) = receivers.peek_mut() else { break };
        // The unassigned slots are handed out first. They need no donor, and do not count as moves.
        if moved >= indexed.unassigned {
            let Some(mut donor) = donors.peek_mut().filter(|donor| donor.0.gains_with(&receiver.0)) else { break };
            let shard = donor.1;
            counts[shard] -= 1;
            match indexed.removal_gain(shard, counts[shard]) {
                Some(next) => donor.0 = next,
                None => _ = PeekMut::pop(donor),
            }
        }
        let Reverse(shard) = receiver.1;
        counts[shard] += 1;
        match indexed.addition_gain(shard, counts[shard]) {
            Some(next) => receiver.0 = next,
            None => _ = PeekMut::pop(receiver),
        }
    }
    counts
}

impl IndexedInput<'_> {
    /// Returns how urgently the shard must give up its slots.
    pub fn urgency(&self, shard: usize) -> Urgency {
        if self.lost[shard] {
            Urgency::Unserved
        } else if self.bounds[shard].weight == 0 {
            Urgency::Empty
        } else {
            Urgency::Balance
        }
    }

    /// Returns the gain from removing a slot from a shard that owns `count`, or `None` if it is at its minimum count.
    fn removal_gain(&self, shard: usize, count: u32) -> Option<MarginalGain> {
        // With d = count − share, the square falls by d² − (d − 1)² = 2d − 1. `deviation` returns d multiplied by
        // `unit`, so the 1 becomes `unit` too. `min_count` is the lower bound of the count.
        let num = 2 * self.shares.deviation(shard, count) - self.shares.unit;
        (count > self.bounds[shard].min_count).then(|| MarginalGain {
            urgency: self.urgency(shard),
            num,
            den: self.weight(shard),
        })
    }

    /// Returns the gain from adding a slot to a shard that owns `count`, or `None` if it is at its maximum count.
    fn addition_gain(&self, shard: usize, count: u32) -> Option<MarginalGain> {
        // The square falls by d² − (d + 1)² = −2d − 1, again multiplied by `unit`. `max_count` is the upper bound of the
        // count.
        let num = -2 * self.shares.deviation(shard, count) - self.shares.unit;
        (count < self.bounds[shard].max_count).then(|| MarginalGain {
            urgency: Urgency::Balance,
            num,
            den: self.weight(shard),
        })
    }

    /// Returns the shard's weight for use as a divisor. Weight 0 becomes 1, because such a shard can still need slots
    /// to reach `min_slots`.
    fn weight(&self, shard: usize) -> i64 {
        self.bounds[shard].weight.max(1).into()
    }
}
