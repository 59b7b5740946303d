//! Finds the most balanced slot counts that a limited number of moves can reach. The planner uses this if `max_moves`
//! is too low for exact balance.
//!
//! Each move goes from the shard that gains most by giving a slot to the shard that gains most by taking one. For
//! example, equal shards with 8, 3 and 1 slots end with 6, 3 and 3 after two moves.
//!
//! Slots leave lost shards first, and then shards that are being emptied. The other moves lower the imbalance. That is
//! a sum of convex per-shard terms, so repeatedly making the best single move is optimal (Fox, 1966).

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use super::gain::Urgency;
use super::index::IndexedInput;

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
    for _ in 0..indexed.unassigned {
        add_to_best(indexed, &mut receivers, &mut counts);
    }
    for _ in 0..moves {
        let (Some((at_donor, _)), Some((at_receiver, _))) = (donors.peek(), receivers.peek()) else { break };
        if !is_worthwhile(at_donor, at_receiver) {
            break;
        }
        remove_from_best(indexed, &mut donors, &mut counts);
        add_to_best(indexed, &mut receivers, &mut counts);
    }
    counts
}

/// A slot always leaves a shard that is lost or being emptied. Otherwise the two gains must have a positive sum.
const fn is_worthwhile(at_donor: &MarginalGain, at_receiver: &MarginalGain) -> bool {
    !matches!(at_donor.urgency, Urgency::Balance) || at_donor.num * at_receiver.den + at_receiver.num * at_donor.den > 0
}

/// Takes a slot from the best donor, and updates that shard's place in the heap.
fn remove_from_best(indexed: &IndexedInput<'_>, donors: &mut BinaryHeap<(MarginalGain, usize)>, counts: &mut [u32]) {
    let Some(mut best) = donors.peek_mut() else { return };
    let (_, shard) = *best;
    counts[shard] -= 1;
    match indexed.removal_gain(shard, counts[shard]) {
        Some(gain) => *best = (gain, shard),
        None => _ = PeekMut::pop(best),
    }
}

/// Gives a slot to the best receiver, and updates that shard's place in the heap.
fn add_to_best(
    indexed: &IndexedInput<'_>,
    receivers: &mut BinaryHeap<(MarginalGain, Reverse<usize>)>,
    counts: &mut [u32],
) {
    let Some(mut best) = receivers.peek_mut() else { return };
    let (_, Reverse(shard)) = *best;
    counts[shard] += 1;
    match indexed.addition_gain(shard, counts[shard]) {
        Some(gain) => *best = (gain, Reverse(shard)),
        None => _ = PeekMut::pop(best),
    }
}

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
        // `unit`, so the 1 becomes `unit` too.
        let num = 2 * self.shares.deviation(shard, count) - self.shares.unit;
        (count > self.bounds[shard].min_count).then(|| MarginalGain {
            urgency: self.urgency(shard),
            num,
            den: self.weight(shard),
        })
    }

    /// Returns the gain from adding a slot to a shard that owns `count`, or `None` if it is at its maximum count.
    fn addition_gain(&self, shard: usize, count: u32) -> Option<MarginalGain> {
        // The square falls by d² − (d + 1)² = −2d − 1, again multiplied by `unit`.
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
