//! Raises the lower bound for an overloaded shard by treating its largest priced slots as indivisible. The parent
//! module defines *price*, *charge* and *part*.
//!
//! The bound is the minimum over all subsets of those slots. Each moved slot is charged `1 + price`, and parts of the
//! other slots cover any remaining excess. The shard may fill the freed capacity with other shards' priced slots, so
//! the fractional knapsack optimum of that credit is subtracted. For the empty subset, the prices already guarantee
//! that receiving slots gains nothing.

use super::input::BoundInput;
use super::prices::{Item, PricedDepartures, parts};

/// Maximum number of slots per shard that are treated as indivisible.
const LARGE_SLOTS_MAX: usize = 4;

/// All priced slots, by descending price per unit of load.
pub(crate) struct Offers(Vec<Item>);

impl Offers {
    pub fn new(leaving: &PricedDepartures) -> Self {
        let mut offers: Vec<Item> = leaving.items.iter().flatten().filter(|item| item.price > 0).copied().collect();
        let density = |a: &Item, b: &Item| u128::from(a.price) * u128::from(b.load);
        offers.sort_by(|a, b| density(b, a).cmp(&density(a, b)));
        Self(offers)
    }

    /// Returns a lower bound on the shard's charge, or 0 if it is not overloaded or has no large priced slot.
    pub fn least(&self, leaving: &PricedDepartures, input: &BoundInput<'_>, shard: usize) -> u32 {
        let (items, excess) = (&leaving.items[shard], input.excess[shard]);
        let large = items.iter().take(LARGE_SLOTS_MAX).take_while(|item| item.price > 0).count();
        if excess == 0 || large == 0 {
            return 0;
        }
        let (large, rest) = items.split_at(large);
        let rest = parts(rest);
        let charge = |removed: u32| {
            let removed = large.iter().enumerate().filter(|(at, _)| removed >> at & 1 == 1);
            let (charge, load) = removed
                .fold((0, 0), |(charge, load), (_, item)| (charge + i64::from(item.price) + 1, load + item.load));
            let (covering, gap) = cover(&rest, excess.saturating_sub(load))?;
            let charge = charge + i64::try_from(covering).expect("at most 16384 slots");
            if load == 0 {
                return Some(charge);
            }
            let (profit, rounded) = self.profit(shard, gap.max(load.saturating_sub(excess)), &rest[covering..]);
            // The last part that covers the excess may be larger than necessary, so round the credit up to keep the
            // bound valid.
            Some(charge - profit - i64::from(rounded && covering > 0))
        };
        let least = (0..1_u32 << large.len()).filter_map(charge).min();
        u32::try_from(least.unwrap_or(0)).unwrap_or(0)
    }

    /// Returns the most that the shard can gain by receiving slots: their total price, minus 1 for each part that it
    /// gives away to make room. The result is that gain rounded down, and whether it had a fractional part.
    fn profit(&self, shard: usize, gap: u64, parts: &[u64]) -> (i64, bool) {
        let mut offers = self.0.iter().filter(|item| usize::from(item.owner) != shard);
        let mut steps = (gap > 0).then_some((gap, 0_u32)).into_iter().chain(parts.iter().map(|&part| (part, 1)));
        let (mut offer, mut step) = (offers.next(), steps.next());
        let (mut left, mut space) = (offer.map_or(0, |item| item.load), step.map_or(0, |step| step.0));
        let mut integer_part = 0_i64;
        while let (Some(item), Some((size, cost))) = (offer, step) {
            if u128::from(item.price) * u128::from(size) <= u128::from(item.load) * u128::from(cost) {
                break;
            }
            let amount = left.min(space);
            (left, space) = (left - amount, space - amount);
            if left == 0 {
                integer_part += i64::from(item.price);
                offer = offers.next();
                left = offer.map_or(0, |item| item.load);
            }
            if space == 0 {
                integer_part -= i64::from(cost);
                step = steps.next();
                space = step.map_or(0, |step| step.0);
            }
        }
        // At most one of the current offer and step is partly consumed.
        let (taken, load) =
            offer.map_or((0, 1), |item| (u128::from(item.price) * u128::from(item.load - left), item.load));
        let (given, size) = step.map_or((0, 1), |(size, cost)| (u128::from(cost) * u128::from(size - space), size));
        let (load, size) = (u128::from(load), u128::from(size.max(1)));
        let number = |amount: u128| i64::try_from(amount).expect("at most a price");
        let profit = integer_part + number(taken / load) - number(given.div_ceil(size));
        (profit, taken % load > 0 || given % size > 0)
    }
}

/// Returns the length of the shortest prefix of `parts` that covers `load`, and the overshoot.
fn cover(parts: &[u64], load: u64) -> Option<(usize, u64)> {
    let (mut sum, mut count) = (0, 0);
    while sum < load {
        sum += parts.get(count)?;
        count += 1;
    }
    Some((count, sum - load))
}
