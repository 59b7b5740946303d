//! A lower bound on slot moves by Lagrangian relaxation (Fisher, 1981). It drops the constraint that each slot which
//! leaves a shard arrives at exactly one other, so that each shard can be optimized on its own.
//!
//! Each slot gets a *price*, its Lagrange multiplier. A shard's *charge* is `1 + price` for each slot that it gives
//! away, minus `price` for each slot that it receives. In any real plan the prices cancel, so the charges sum to the
//! number of moves. The sum of the shards' minimum charges is therefore a lower bound for *any* prices.
//!
//! A slot's price is the number of slots that a receiver must give away to make room for it. The bound is computed for
//! the cheapest, the second cheapest and the third cheapest receiver. With the cheapest alone, one empty shard would
//! give every large slot a price of 0.
//!
//! To find a shard's minimum charge, the code tries giving away each subset of its four largest slots with a non-zero
//! price. It then gives away further slots, largest first, at a charge of 1 each. Finally, it fills the free capacity
//! with the slots of the highest total price, which is a 0/1 knapsack problem.

use super::input::BoundInput;

/// The resolution of the knapsack: the highest load allowed on any shard is divided into this many units, and loads are
/// rounded down to whole units. Slots smaller than `PRICED_FROM` units have a price of 0.
const PARTS: usize = 1024;
const PRICED_FROM: u64 = 32;

/// The search tries giving away every subset of up to this many of a shard's largest slots.
const LARGE_SLOTS_MAX: usize = 4;
const PRICE_MAX: usize = 2000;

/// How many sets of slot prices to try. Set `n` assumes that each slot goes to the receiver that needs the `n`-th
/// fewest moves to make room for it.
const RECEIVERS: usize = 3;

/// Returns each shard's part of the lower bound on moves, using the best Lagrange multipliers (slot prices) tried.
/// A shard that receives slots can have a negative part. That part becomes 0 and the difference is subtracted from
/// other shards, so the sum stays a lower bound.
pub(crate) fn charges(input: &BoundInput<'_>) -> Vec<u32> {
    let relaxation = Relaxation::new(input);
    let mut best = Vec::new();
    let mut most = i64::MIN;
    for nth in (0..RECEIVERS).rev() {
        let solution = relaxation.solution(nth);
        let sum = solution.charges.iter().sum();
        if sum >= most {
            best = solution.charges;
            most = sum;
        }
        // Stop if every price is 0 at the `nth` cheapest receiver: cheaper receivers would also give only zero prices.
        let exists = relaxation.levels.iter().all(|top| top.len() > nth + 1);
        if exists && solution.prices.iter().all(Vec::is_empty) {
            break;
        }
    }
    let mut gained: i64 = best.iter().filter(|charge| **charge < 0).map(|charge| -charge).sum();
    let left = |charge: i64| {
        let off = charge.max(0).min(gained);
        gained -= off;
        u32::try_from(charge.max(0) - off).expect("a shard's bound fits in u32: each slot adds at most 2001 moves")
    };
    best.into_iter().map(left).collect()
}

/// Speeds up computing the lower bound for inputs that differ only in one shard's load. Such a change rarely affects
/// the slot prices, so usually only that shard's contribution must be recomputed.
pub(crate) struct ChargeCache {
    levels: Levels,
    solution: Vec<Solution>,
}

impl ChargeCache {
    pub fn new(input: &BoundInput<'_>) -> Self {
        let relaxation = Relaxation::new(input);
        let solution = (0..RECEIVERS).map(|nth| relaxation.solution(nth)).collect();
        Self { levels: relaxation.levels, solution }
    }

    /// Returns the lower bound on moves after the load of `shard` changed. Also returns the number of slots with a
    /// non-zero price, which estimates how much computation the call took.
    pub fn total_after_change(&self, input: &BoundInput<'_>, shard: usize) -> (u32, usize) {
        let relaxation = Relaxation::new(input);
        let is_unchanged = relaxation.levels == self.levels;
        let mut priced = 0;
        let sums = self.solution.iter().enumerate().map(|(nth, cached)| {
            if !is_unchanged {
                let solution = relaxation.solution(nth);
                priced += solution.priced();
                return solution.charges.iter().sum();
            }
            priced += cached.priced();
            let sum: i64 = cached.charges.iter().sum();
            sum - cached.charges[shard] + relaxation.charge(shard, &cached.prices[shard], &cached.gains)
        });
        (u32::try_from(sums.max().unwrap_or(0)).unwrap_or(0), priced)
    }
}

/// Each shard's contribution to the lower bound (`charges`) for one set of slot prices, with intermediate results.
struct Solution {
    charges: Vec<i64>,
    /// For each shard, the prices of its slots, largest slot first. A price is the number of extra moves that the
    /// slot's receiver needs to make room. Prices of 0 are omitted.
    prices: Vec<Vec<i64>>,
    /// `gains[c]` is the highest total price of any set of slots whose load fits in `c` units of `Relaxation::part`.
    gains: Vec<i64>,
}

impl Solution {
    fn priced(&self) -> usize {
        self.prices.iter().map(Vec::len).sum()
    }
}

/// Entry `k` lists the shards that would have the most free capacity after giving away their `k` largest slots, beyond
/// those that they must give away anyway. Each element is `(free capacity, shard)`.
type Levels = Vec<Vec<(i64, usize)>>;

struct Relaxation<'a> {
    input: &'a BoundInput<'a>,
    /// The unit in which the knapsack table measures load: about `1 / PARTS` of the highest load allowed on any shard.
    part: u64,
    levels: Levels,
}

impl<'a> Relaxation<'a> {
    fn new(input: &'a BoundInput<'a>) -> Self {
        let receivers: Vec<usize> = (0..input.capacity.len()).filter(|&i| input.takes(i)).collect();
        let band = |&i: &usize| input.ranking.load[i] + input.capacity[i] - input.excess[i];
        let part = receivers.iter().map(band).max().unwrap_or(0) / PARTS as u64 + 1;
        let mut relaxation = Self { input, part, levels: Vec::new() };
        relaxation.levels = relaxation.levels(&receivers);
        relaxation
    }

    /// Returns the shard's load minus its maximum allowed load. The result is negative if the shard has free capacity.
    fn above(&self, shard: usize) -> i64 {
        signed(self.input.excess[shard]) - signed(self.input.capacity[shard])
    }

    fn levels(&self, receivers: &[usize]) -> Levels {
        let ranking = self.input.ranking;
        let largest = ranking.movable[..self.input.capacity.len()].iter().filter_map(|slots| slots.first());
        let largest = largest.map(|&slot| self.input.loads[usize::from(slot)]).max().unwrap_or(0);
        let forced: Vec<usize> =
            receivers.iter().map(|&i| ranking.sums[i].partition_point(|sum| *sum < self.input.excess[i])).collect();
        let most = receivers.iter().map(|&i| ranking.movable[i].len()).max().unwrap_or(0);
        let mut levels = Vec::new();
        for given in 0..=most.min(PRICE_MAX) {
            let mut top: Vec<(i64, usize)> = Vec::with_capacity(RECEIVERS + 2);
            for (&i, forced) in receivers.iter().zip(&forced) {
                let sums = &ranking.sums[i];
                let load = signed(sums[(forced + given).min(sums.len() - 1)]) - self.above(i);
                if top.len() <= RECEIVERS || load > top[RECEIVERS].0 {
                    top.insert(top.partition_point(|(other, _)| *other >= load), (load, i));
                    top.truncate(RECEIVERS + 1);
                }
            }
            let done = top.last().is_none_or(|(load, _)| *load >= signed(largest));
            levels.push(top);
            if done {
                break;
            }
        }
        levels
    }

    /// Returns the price of each of the shard's slots, largest slot first: how many extra slots the `nth` best receiver
    /// (counting from 0) must give away to make room for it. Omits prices of 0.
    fn prices(&self, shard: usize, nth: usize) -> Vec<i64> {
        let price = |load: u64| {
            let too_small = |top: &Vec<(i64, usize)>| {
                let mut others = top.iter().filter(|(_, receiver)| *receiver != shard);
                others.nth(nth).is_some_and(|(most, _)| *most < signed(load))
            };
            if load < PRICED_FROM * self.part { 0 } else { self.levels.partition_point(too_small) }
        };
        let slots = self.input.ranking.movable[shard].iter();
        let prices = slots.map(|&slot| price(self.input.loads[usize::from(slot)]));
        prices.take_while(|price| *price > 0).map(|price| signed(price as u64)).collect()
    }

    fn solution(&self, nth: usize) -> Solution {
        let prices: Vec<Vec<i64>> = (0..self.input.capacity.len()).map(|shard| self.prices(shard, nth)).collect();
        let gains = self.gains(&prices);
        let charges = prices.iter().enumerate().map(|(shard, prices)| self.charge(shard, prices, &gains)).collect();
        Solution { charges, prices, gains }
    }

    fn charge(&self, shard: usize, prices: &[i64], gains: &[i64]) -> i64 {
        if self.input.takes(shard) {
            self.least(shard, prices, gains)
        } else {
            signed(self.input.ranking.movable[shard].len() as u64) + prices.iter().sum::<i64>()
        }
    }

    /// Returns, for each capacity in `0..=PARTS`, the highest total price of any set of slots that fits in it. This is
    /// the 0/1 knapsack problem, solved by dynamic programming.
    fn gains(&self, prices: &[Vec<i64>]) -> Vec<i64> {
        let mut slots: Vec<(usize, i64)> = Vec::new();
        for (ranked, prices) in self.input.ranking.movable.iter().zip(prices) {
            for (&slot, &price) in ranked.iter().zip(prices) {
                let parts = self.input.loads[usize::from(slot)] / self.part;
                slots.push((usize::try_from(parts).unwrap_or(usize::MAX), price));
            }
        }
        slots.sort_unstable_by(|a, b| b.cmp(a));
        let mut gains = vec![0_i64; PARTS + 1];
        for group in slots.chunk_by(|a, b| a.0 == b.0) {
            // At most `PARTS / size` slots of the same size fit in the knapsack, so consider only that many, highest
            // price first.
            for &(parts, price) in group.iter().take(PARTS / group[0].0) {
                for capacity in (parts..=PARTS).rev() {
                    gains[capacity] = gains[capacity].max(gains[capacity - parts] + price);
                }
            }
        }
        gains
    }

    fn least(&self, shard: usize, prices: &[i64], gains: &[i64]) -> i64 {
        let slots = &self.input.ranking.movable[shard];
        let sums = &self.input.ranking.sums[shard];
        if gains[PARTS] == 0 && self.above(shard) <= 0 {
            return 0;
        }
        let large = prices.len().min(LARGE_SLOTS_MAX);
        let mut least = i64::MAX;
        for set in 0..1_u32 << large {
            let removed = (0..large).filter(|at| set >> at & 1 == 1);
            let (charge, load) = removed.fold((0, 0), |(charge, load), at| {
                (charge + 1 + prices[at], load + signed(self.input.loads[usize::from(slots[at])]))
            });
            let missing_load = self.above(shard) - load + signed(sums[large]);
            let first = large + sums[large..].partition_point(|sum| signed(*sum) < missing_load);
            let gain = |given: usize| {
                let capacity = u64::try_from(signed(sums[given]) - missing_load).unwrap_or(0) / self.part;
                gains[usize::try_from(capacity).map_or(PARTS, |capacity| capacity.min(PARTS))]
            };
            // `most` is the highest total price of the slots that the shard could receive, reached when it gives away
            // all of its remaining slots. Stop the loop once even subtracting `most` cannot beat the best result so
            // far, `least`.
            let most = gain(slots.len());
            for given in first.min(slots.len())..=slots.len() {
                let charge = charge + signed((given - large) as u64);
                if charge - most >= least {
                    break;
                }
                least = least.min(charge - gain(given));
            }
        }
        least
    }
}

/// Converts a load to `i64`. This cannot fail, because the total load is below 2^53.
fn signed(load: u64) -> i64 {
    i64::try_from(load).expect("a load is below 2^54, so it fits in i64")
}
