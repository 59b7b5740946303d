//! Lower bounds on the number of moves that bring every shard into its band (its allowed load range).
//!
//! In every move, a slot leaves one shard (a departure) and arrives at another (an arrival). This module computes one
//! lower bound on departures (`shed`) and one on arrivals (`fill`), and uses the larger.
//!
//! # Covering bound
//!
//! With `k` moves, a shard loses at most the load of its `k` largest slots. Each overloaded shard must give away enough
//! slots to get down to its maximum load. Together, the shards must also give away enough to fill all underloaded
//! shards, without dropping below their own minimum loads. Arrivals are counted in the same way, using the largest
//! slots of other shards and each receiver's free capacity.
//!
//! # Prices
//!
//! If no shard has room for a slot, its receiver must give away other slots. The slot's *price* is the fewest such
//! extra moves that any receiver needs. The bound attributes those moves to the shard that gives the slot away: its
//! move count, or *charge*, rises by `1 + price`, and the receiver's falls by `price`. The charges of all shards still
//! sum to the number of moves.
//!
//! The bound can ignore the slots that a shard receives, because they never lower its minimum charge. Proof:
//!
//! 1. Let `F(v)` be the minimum charge for shedding load `v` with divisible slots. `F` is convex, and 0 for `v ≤ 0`.
//! 2. Consider a shard with free capacity `r` that receives slots `I` of load `l(I)` and sheds a net load `v ≥ −r`. Its
//!    charge is at least `F(v + l(I)) − price(I)`.
//! 3. Prices satisfy `price(s) ≤ F(l(s) − r)`. By convexity the increments add up, so the charge is at least `F(v)`.
//!    For an overloaded shard, `v` is at least its excess and the increments start there.
//! 4. Raising prices raises `F` and all of its increments, so prices from an earlier iteration remain valid.
//!
//! Charges are integers, so a fractional bound may be rounded up. The code splits a slot of price `p` into `p + 1`
//! *parts* of equal load, rounded up, and charges 1 for moving each part. This never overestimates `F`. The bound on
//! arrivals has its own prices: the extra moves that refill a shard which becomes underloaded by giving the slot away.
//!
//! [`large_slots`] and [`lagrangian`] give further bounds on departures. The bounds depend on the placement of hot
//! slots only through the allowed load ranges. Moves forced by `min_slots` and `max_slots` are counted only by the
//! covering bound without prices.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use input::BoundInput;
use large_slots::Offers;
use prices::{Parts, PlainArrivals, PlainDepartures, PricedArrivals, PricedDepartures};

use super::bands::LoadBands;
use super::ranking::Ranking;
use crate::model::index::IndexedInput;

pub(super) mod input;
pub(super) mod lagrangian;
mod large_slots;
mod prices;

pub(crate) struct Bound {
    /// Each shard's contribution to the lower bound on the number of slots that leave a shard.
    pub shed: Vec<u32>,
    /// Each shard's contribution to the lower bound on the number of slots that arrive, including unassigned slots.
    pub fill: Vec<u32>,
    /// The lower bound on slot moves: the larger of the sum of `shed`, and the sum of `fill` minus the number of
    /// unassigned slots.
    pub moves: u32,
}

impl Bound {
    /// Returns a lower bound on moves that can be slightly below that of [`Self::of`], but is about three times faster
    /// to compute. It uses only the covering bound (see the module documentation) and the Lagrangian bound.
    pub fn fast(indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking, bands: &LoadBands) -> u32 {
        let input = BoundInput::new(indexed, loads, ranking, bands);
        input.least_moves(&larger(input.plain_shed(), lagrangian::charges(&input)), &input.plain_fill())
    }

    /// Returns a lower bound on moves about twice as fast as [`Self::of`]. It ignores the extra moves that refill a
    /// shard after it gives away a large slot, which rarely raise the bound.
    pub fn without_arrivals(indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking, bands: &LoadBands) -> u32 {
        let input = BoundInput::new(indexed, loads, ranking, bands);
        input.least_moves(&input.best_shed(), &input.plain_fill())
    }

    pub fn of(indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking, bands: &LoadBands) -> Self {
        let input = BoundInput::new(indexed, loads, ranking, bands);
        let shed = input.best_shed();
        let mut fill = input.plain_fill();
        let mut arriving = PricedArrivals::new(&input);
        if arriving.price(&input) {
            fill = larger(fill, input.fill(&arriving, |_| 0));
        }
        let moves = input.least_moves(&shed, &fill);
        Self { shed, fill, moves }
    }
}

fn larger(a: Vec<u32>, b: Vec<u32>) -> Vec<u32> {
    if b.iter().sum::<u32>() > a.iter().sum() { b } else { a }
}

impl BoundInput<'_> {
    fn least_moves(&self, shed: &[u32], fill: &[u32]) -> u32 {
        shed.iter().sum::<u32>().max(fill.iter().sum::<u32>().saturating_sub(self.indexed.unassigned))
    }

    /// Returns each shard's part of a simple lower bound on outgoing slots. Counts the moves that `max_slots` forces,
    /// but not those that make room on a receiver.
    fn plain_shed(&self) -> Vec<u32> {
        self.shed(&PlainDepartures(self), |i| self.indexed.counts[i].saturating_sub(self.indexed.bounds[i].ub))
    }

    /// Returns each shard's part of a simple lower bound on incoming slots. Counts the moves that `min_slots` forces,
    /// but not those that refill a source shard.
    fn plain_fill(&self) -> Vec<u32> {
        self.fill(&PlainArrivals(self), |i| self.indexed.bounds[i].lb.saturating_sub(self.indexed.counts[i]))
    }

    /// Computes several lower bounds on the number of outgoing slots, and returns each shard's part of the highest one.
    fn best_shed(&self) -> Vec<u32> {
        let shed = larger(self.plain_shed(), lagrangian::charges(self));
        let mut leaving = PricedDepartures::new(self);
        if leaving.price(self) { larger(shed, self.priced_shed(&leaving)) } else { shed }
    }

    fn priced_shed(&self, leaving: &PricedDepartures) -> Vec<u32> {
        let offers = Offers::new(leaving);
        self.shed(leaving, |i| if self.indexed.draining(i) { leaving.all(i) } else { offers.least(leaving, self, i) })
    }

    fn shed(&self, parts: &impl Parts, least: impl Fn(usize) -> u32) -> Vec<u32> {
        let need = self.deficit.iter().sum::<u64>().saturating_sub(self.unowned());
        fewest(parts, &self.excess, &self.spare_load, need, least)
    }

    fn fill(&self, parts: &impl Parts, least: impl Fn(usize) -> u32) -> Vec<u32> {
        let need = self.excess.iter().sum::<u64>() + self.unowned();
        fewest(parts, &self.deficit, &self.capacity, need, least)
    }

    fn unowned(&self) -> u64 {
        *self.ranking.load.last().expect("the last entry is the unassigned load")
    }
}

/// Selects as few `parts` (slots or fractions of slots, each costing one move) as possible, largest first, and returns
/// the number selected per shard. Shard `i` needs at least `least(i)` parts, with a total load of at least `own[i]`.
/// The load selected on all shards must reach `need`, counting at most `most[i]` for shard `i`.
fn fewest(parts: &impl Parts, own: &[u64], most: &[u64], need: u64, least: impl Fn(usize) -> u32) -> Vec<u32> {
    struct Selection {
        count: u32,
        sum: u64,
        at: usize,
    }
    let forced = |i: usize| {
        let least = least(i);
        let mut selection = Selection { count: 0, sum: 0, at: 0 };
        while selection.sum < own[i] || selection.count < least {
            let Some((part, at)) = parts.next(i, selection.at) else {
                selection.count = selection.count.max(least);
                break;
            };
            selection = Selection { count: selection.count + 1, sum: selection.sum + part, at };
        }
        selection
    };
    let mut selection: Vec<Selection> = (0..own.len()).map(forced).collect();
    let mut covered: u64 = selection.iter().zip(most).map(|(selection, most)| selection.sum.min(*most)).sum();
    let gain = |i: usize, selection: &Selection| {
        let (part, at) = parts.next(i, selection.at).filter(|_| selection.sum < most[i])?;
        Some((part.min(most[i] - selection.sum), Reverse(i), part, at))
    };
    let mut gains = BinaryHeap::new();
    if covered < need {
        gains.extend(selection.iter().enumerate().filter_map(|(i, selection)| gain(i, selection)));
    }
    while covered < need
        && let Some((gained, Reverse(i), part, at)) = gains.pop()
    {
        covered += gained;
        selection[i] = Selection { count: selection[i].count + 1, sum: selection[i].sum + part, at };
        gains.extend(gain(i, &selection[i]));
    }
    selection.into_iter().map(|selection| selection.count).collect()
}
