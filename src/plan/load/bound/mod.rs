//! Lower bounds on the number of moves that bring every shard into its band (its allowed load range).
//!
//! Every move is one departure and one arrival. The two are bounded separately (`shed` and `fill`), and the larger
//! total is used.
//!
//! # Covering bound
//!
//! With `k` moves, a shard sheds at most the load of its `k` largest slots. Each overloaded shard must cover its
//! excess. Together, the donors must cover the total deficit without dropping below their bands. Arrivals are
//! symmetric, using the largest slots of other owners and each receiver's free capacity.
//!
//! # Prices
//!
//! A slot that fits on no shard forces its receiver to shed other slots. Its *price* is the minimum number of such
//! moves over all receivers. The donor is *charged* `1 + price` and the receiver `−price`, so the charges still sum to
//! the number of moves.
//!
//! Receiving priced slots never lowers a shard's charge:
//!
//! 1. Let `F(v)` be the minimum charge for shedding load `v` with divisible slots. `F` is convex, and 0 for `v ≤ 0`.
//! 2. Consider a shard with free capacity `r` that receives slots `I` of load `l(I)` and sheds a net load `v ≥ −r`. Its
//!    charge is at least `F(v + l(I)) − price(I)`.
//! 3. Prices satisfy `price(s) ≤ F(l(s) − r)`. By convexity the increments add up, so the charge is at least `F(v)`.
//!    For an overloaded shard, `v` is at least its excess and the increments start there.
//! 4. Raising prices raises `F` and all of its increments, so prices from an earlier iteration remain valid.
//!
//! Charges are integers and may be rounded up. A slot of price `p` is modelled as `p + 1` equal *parts*, rounded up,
//! with a charge of 1 each; this never overestimates `F`. Arrival prices are symmetric: they count the extra moves that
//! refill a donor which a departure leaves below its band.
//!
//! [`large_slots`] and [`lagrangian`] give further departure bounds. No bound assumes a particular owner for hot slots
//! beyond what the bands imply. Moves forced by `min_slots` and `max_slots` count only in the unpriced bound.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::bands::LoadBands;
use super::ranking::Ranking;
use crate::plan::model::index::IndexedInput;

use input::BoundInput;
use large_slots::Offers;
use prices::{Parts, PlainArrivals, PlainDepartures, PricedArrivals, PricedDepartures};

pub(super) mod input;
pub(super) mod lagrangian;
mod large_slots;
mod prices;

pub(crate) struct Bound {
    /// Each shard's contribution to the lower bound on the number of slots that leave a shard.
    pub shed: Vec<u32>,
    /// Each shard's contribution to the lower bound on the number of slots that arrive, including unassigned slots.
    pub fill: Vec<u32>,
    /// `max(Σ shed, Σ fill − unassigned)`.
    pub moves: u32,
}

impl Bound {
    /// Uses only the covering and Lagrangian bounds. About three times faster than [`Self::of`] and nearly as tight.
    pub fn fast(indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking, bands: &LoadBands) -> u32 {
        let input = BoundInput::new(indexed, loads, ranking, bands);
        input.least_moves(&larger(input.plain_shed(), lagrangian::charges(&input)), &input.plain_fill())
    }

    /// Omits arrival prices, which rarely raise the bound. About twice as fast as [`Self::of`].
    pub fn without_arrivals(indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking, bands: &LoadBands) -> u32 {
        let input = BoundInput::new(indexed, loads, ranking, bands);
        input.least_moves(&input.best_shed(), &input.plain_fill())
    }

    pub fn of(indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking, bands: &LoadBands) -> Self {
        let input = BoundInput::new(indexed, loads, ranking, bands);
        let (shed, mut fill) = (input.best_shed(), input.plain_fill());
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

    /// Returns the per-shard bound on departing slots with all prices at 0. Includes moves forced by `max_slots`.
    fn plain_shed(&self) -> Vec<u32> {
        self.shed(&PlainDepartures(self), |i| self.indexed.counts[i].saturating_sub(self.indexed.bounds[i].ub))
    }

    /// Returns the per-shard bound on arriving slots with all prices at 0. Includes moves forced by `min_slots`.
    fn plain_fill(&self) -> Vec<u32> {
        self.fill(&PlainArrivals(self), |i| self.indexed.bounds[i].lb.saturating_sub(self.indexed.counts[i]))
    }

    /// Returns the tightest departure bound.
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

/// Solves the covering problem greedily and returns the part count per shard. Shard `i` needs at least `least(i)` parts
/// totalling `own[i]`. All shards together must cover `need`, with shard `i` contributing at most `most[i]`.
fn fewest(parts: &impl Parts, own: &[u64], most: &[u64], need: u64, least: impl Fn(usize) -> u32) -> Vec<u32> {
    struct Selection {
        count: u32,
        sum: u64,
        at: usize,
    }
    let forced = |i: usize| {
        let (least, mut selection) = (least(i), Selection { count: 0, sum: 0, at: 0 });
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
