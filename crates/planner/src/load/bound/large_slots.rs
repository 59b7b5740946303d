//! Tightens the lower bound on the moves of an overloaded shard. The basic bound pretends that slots can be split; this
//! one keeps the shard's largest slots whole. A slot's *price* is the number of extra moves that its receiver needs to
//! make room. The parent module defines *charge* and *part*.
//!
//! The code tries giving away each subset of those large slots, and takes the lowest charge. Each slot in the subset
//! costs `1 + price`. If the shard is still overloaded, it gives away parts of its other slots at a cost of 1 each. The
//! shard may then have room to receive slots, which earns their prices, so the highest possible earnings (a fractional
//! knapsack problem) are subtracted. The empty subset skips this step: the parent module proves that receiving slots
//! gains nothing in that case.

use super::input::BoundInput;
use super::prices::{Item, PricedDepartures, parts};

/// Maximum number of slots per shard that are treated as indivisible.
const LARGE_SLOTS_MAX: usize = 4;

/// The slots whose receiver needs extra moves to make room, in descending order of those moves (`price`) per unit of
/// load.
pub(crate) struct Offers(Vec<Item>);

impl Offers {
    pub fn new(leaving: &PricedDepartures) -> Self {
        let mut offers: Vec<Item> = leaving.items.iter().flatten().filter(|item| item.price > 0).copied().collect();
        let density = |a: &Item, b: &Item| u128::from(a.price) * u128::from(b.load);
        offers.sort_by(|a, b| density(b, a).cmp(&density(a, b)));
        Self(offers)
    }

    /// Returns the shard's contribution to the lower bound on moves. Returns 0 if the shard is not overloaded, or if
    /// its largest slot has a price of 0, meaning that it forces no extra move on a receiver.
    pub fn least(&self, leaving: &PricedDepartures, input: &BoundInput<'_>, shard: usize) -> u32 {
        let items = &leaving.items[shard];
        let excess = input.excess[shard];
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
            let charge = charge + i64::try_from(covering).expect("the number of parts fits in i64");
            if load == 0 {
                return Some(charge);
            }
            let (profit, rounded) = self.profit(shard, gap.max(load.saturating_sub(excess)), &rest[covering..]);
            // If the shard gave away parts of slots (`covering > 0`), the last part may have freed more room than
            // needed. Round `profit` up in that case, so that the result remains a lower bound.
            Some(charge - profit - i64::from(rounded && covering > 0))
        };
        let least = (0..1_u32 << large.len()).filter_map(charge).min();
        u32::try_from(least.unwrap_or(0)).unwrap_or(0)
    }

    /// Returns how much the shard can lower its contribution to the bound by receiving slots. It earns each received
    /// slot's price. It has `gap` free capacity, and pays 1 for each load in `parts` that it gives away to make more
    /// room. The result is `(net gain rounded down, whether it was rounded)`.
    fn profit(&self, shard: usize, gap: u64, parts: &[u64]) -> (i64, bool) {
        let mut offers = self.0.iter().filter(|item| usize::from(item.owner) != shard);
        let mut steps = (gap > 0).then_some((gap, 0_u32)).into_iter().chain(parts.iter().map(|&part| (part, 1)));
        let mut offer = offers.next();
        let mut step = steps.next();
        let mut left = offer.map_or(0, |item| item.load);
        let mut space = step.map_or(0, |step| step.0);
        let mut integer_part = 0_i64;
        while let (Some(item), Some((size, cost))) = (offer, step) {
            if u128::from(item.price) * u128::from(size) <= u128::from(item.load) * u128::from(cost) {
                break;
            }
            let amount = left.min(space);
            left = left - amount;
            space = space - amount;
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
        // Account for the fraction of the last slot received (`offer`) or of the last room freed (`step`). At most one
        // of the two is partly used.
        let (taken, load) =
            offer.map_or((0, 1), |item| (u128::from(item.price) * u128::from(item.load - left), item.load));
        let (given, size) = step.map_or((0, 1), |(size, cost)| (u128::from(cost) * u128::from(size - space), size));
        let load = u128::from(load);
        let size = u128::from(size.max(1));
        let number = |amount: u128| i64::try_from(amount).expect("the amount is at most one slot's price, a u32");
        let profit = integer_part + number(taken / load) - number(given.div_ceil(size));
        (profit, taken % load > 0 || given % size > 0)
    }
}

/// Returns how many leading entries of `parts` it takes to add up to at least `load`, and by how much their sum exceeds
/// `load`. Returns `None` if all of them are not enough.
fn cover(parts: &[u64], load: u64) -> Option<(usize, u64)> {
    let mut sum = 0;
    let mut count = 0;
    while sum < load {
        sum += parts.get(count)?;
        count += 1;
    }
    Some((count, sum - load))
}
