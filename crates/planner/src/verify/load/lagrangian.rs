//! Recomputes the Lagrangian lower bound on moves, which `plan/load/bound/lagrangian.rs` defines. A slot's *price* is
//! the number of slots that a shard must give away to make room for it. To stay independent of the planner, this code
//! sorts all receiving shards for each price, and adds all slots of one size to the knapsack at once.

use std::cmp::Reverse;

use super::ShardLoads;

const PARTS: usize = 1024;
const PRICED_FROM: u64 = 32;
const LARGE_SLOTS_MAX: usize = 4;
const PRICE_MAX: usize = 2000;
const RECEIVERS: usize = 3;

/// A shard and the loads of its movable slots in descending order.
struct ShardSlots {
    takes: bool,
    load: i128,
    hi: i128,
    slots: Vec<i128>,
}

pub(super) fn charges(current: &ShardLoads<'_>) -> Vec<u32> {
    let leaving = current.leaving();
    let shard = |i: usize| ShardSlots {
        takes: current.problem.weights[i] > 0,
        load: current.load[i].into(),
        hi: current.bands.hi[i].into(),
        slots: leaving[i].iter().map(|&slot| current.problem.loads[slot].into()).collect(),
    };
    let shards: Vec<ShardSlots> = current.shards().map(shard).collect();
    let widest = shards.iter().filter(|shard| shard.takes).map(|shard| shard.hi).max().unwrap_or(0);
    let part = widest / PARTS as i128 + 1;
    let levels = levels(&shards);
    let mut best: Option<(i128, Vec<i128>)> = None;
    for nth in 0..RECEIVERS {
        let prices: Vec<Vec<i128>> = (0..shards.len()).map(|i| prices(&shards, i, &levels, nth, part)).collect();
        let gains = gains(&shards, &prices, part);
        let charges: Vec<i128> =
            shards.iter().zip(&prices).map(|(shard, prices)| charge(shard, prices, &gains, part)).collect();
        let sum = charges.iter().sum();
        if best.as_ref().is_none_or(|(most, _)| sum > *most) {
            best = Some((sum, charges));
        }
    }
    let mut charges = best.map(|(_, charges)| charges).unwrap_or_default();
    let mut gained: i128 = charges.iter().map(|charge| (-charge).max(0)).sum();
    for charge in &mut charges {
        *charge = (*charge).max(0);
        let off = gained.min(*charge);
        *charge = *charge - off;
        gained = gained - off;
    }
    charges.into_iter().map(|charge| u32::try_from(charge).unwrap_or(u32::MAX)).collect()
}

/// Returns how much load each shard could take after giving slots away. Entry `k` lists `(free capacity, shard)` by
/// descending capacity, assuming that each shard sheds its excess load and then `k` more slots, largest first.
fn levels(shards: &[ShardSlots]) -> Vec<Vec<(i128, usize)>> {
    let largest = shards.iter().filter_map(|shard| shard.slots.first()).max().copied().unwrap_or(0);
    let most = shards.iter().filter(|shard| shard.takes).map(|shard| shard.slots.len()).max().unwrap_or(0);
    // Entries are (shard, remaining load, slots removed).
    let mut left: Vec<(usize, i128, usize)> = Vec::new();
    for (i, shard) in shards.iter().enumerate().filter(|(_, shard)| shard.takes) {
        let mut load = shard.load;
        let mut removed = 0;
        while load > shard.hi
            && let Some(slot) = shard.slots.get(removed)
        {
            load = load - slot;
            removed = removed + 1;
        }
        left.push((i, load, removed));
    }
    let mut levels = Vec::new();
    for _ in 0..=most.min(PRICE_MAX) {
        let mut level: Vec<(i128, usize)> = left.iter().map(|&(i, load, _)| (shards[i].hi - load, i)).collect();
        level.sort_unstable_by_key(|&(capacity, i)| (Reverse(capacity), i));
        let enough = level.iter().take(RECEIVERS + 1).all(|(capacity, _)| *capacity >= largest);
        levels.push(level);
        if enough {
            break;
        }
        for (i, load, removed) in &mut left {
            *load -= shards[*i].slots.get(*removed).copied().unwrap_or(0);
            *removed += 1;
        }
    }
    levels
}

fn prices(shards: &[ShardSlots], of: usize, levels: &[Vec<(i128, usize)>], nth: usize, part: i128) -> Vec<i128> {
    let mut prices = Vec::new();
    for &load in shards[of].slots.iter().take_while(|load| **load >= i128::from(PRICED_FROM) * part) {
        let fits = |level: &Vec<(i128, usize)>| {
            let receiver = level.iter().filter(|(_, receiver)| *receiver != of).nth(nth);
            receiver.is_none_or(|(capacity, _)| *capacity >= load)
        };
        match levels.iter().position(fits).unwrap_or(levels.len()) {
            0 => break,
            price => prices.push(price as i128),
        }
    }
    prices
}

/// For each free capacity, in multiples of the load `part`, returns the highest sum of `prices` over any set of slots
/// that fits (a 0/1 knapsack problem).
fn gains(shards: &[ShardSlots], prices: &[Vec<i128>], part: i128) -> Vec<i128> {
    let mut of_size: Vec<Vec<i128>> = vec![Vec::new(); PARTS + 1];
    for (shard, prices) in shards.iter().zip(prices) {
        for (load, price) in shard.slots.iter().zip(prices) {
            if let Some(group) = usize::try_from(load / part).ok().and_then(|size| of_size.get_mut(size)) {
                group.push(*price);
            }
        }
    }
    let mut gains = vec![0; PARTS + 1];
    for (size, mut group) in of_size.into_iter().enumerate().filter(|(_, group)| !group.is_empty()) {
        group.sort_unstable_by_key(|price| Reverse(*price));
        // Among slots of the same size, an optimal knapsack takes those with the highest prices first.
        let before = gains.clone();
        let mut together = 0;
        for (count, price) in (1..=PARTS / size).zip(group) {
            together += price;
            for capacity in count * size..=PARTS {
                gains[capacity] = gains[capacity].max(before[capacity - count * size] + together);
            }
        }
    }
    gains
}

fn charge(shard: &ShardSlots, prices: &[i128], gains: &[i128], part: i128) -> i128 {
    if !shard.takes {
        return shard.slots.len() as i128 + prices.iter().sum::<i128>();
    }
    let (large, rest) = shard.slots.split_at(prices.len().min(LARGE_SLOTS_MAX));
    let most = gains.last().copied().unwrap_or(0);
    let mut least = i128::MAX;
    for set in 0..1_usize << large.len() {
        let mut load = shard.load;
        let mut charge = 0;
        for (at, slot) in large.iter().enumerate().filter(|(at, _)| set & 1 << at != 0) {
            load = load - slot;
            charge = charge + 1 + prices[at];
        }
        let mut rest = rest.iter();
        loop {
            let next = rest.next();
            if load <= shard.hi || next.is_none() {
                let capacity = ((shard.hi - load).max(0) / part).min(PARTS as i128);
                least = least.min(charge - gains[usize::try_from(capacity).expect("the capacity is within 0..=PARTS")]);
            }
            match next {
                Some(slot) if charge - most < least => (load, charge) = (load - slot, charge + 1),
                _ => break,
            }
        }
    }
    least
}
