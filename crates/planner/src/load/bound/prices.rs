//! Computes each slot's *price*, the number of extra moves that moving it forces, and splits its load into `price + 1`
//! equal *parts*. The parent module explains how the lower bound uses both.

use std::cmp::Reverse;

use slotkeeper_core::domain::Slot;

use super::input::BoundInput;

/// The most extra moves that are counted for refilling a slot's source shard. For making room on a slot's receiver, the
/// limit is the most movable slots that any receiver has, clamped to `PRICE_MAX..=LEAVING_PRICE_MAX`.
const PRICE_MAX: usize = 40;
const LEAVING_PRICE_MAX: usize = 2000;

/// How many times the slot prices are computed, because one slot's price depends on the others'. Every round gives a
/// valid lower bound, and prices change little after the second.
const ROUNDS: u32 = 2;

/// Lists the parts that each shard can give or receive, largest load first. A part is a slot or a fraction of a slot,
/// and counts as one move.
pub(crate) trait Parts {
    /// Returns the load of the shard's next part, starting at position `at`, and the position to pass to the next call.
    fn next(&self, shard: usize, at: usize) -> Option<(u64, usize)>;
}

/// The slots that each shard could give away, each counted as exactly one move.
pub(crate) struct PlainDepartures<'a>(pub &'a BoundInput<'a>);

impl Parts for PlainDepartures<'_> {
    fn next(&self, shard: usize, at: usize) -> Option<(u64, usize)> {
        let load = self.0.loads[usize::from(*self.0.ranking.movable[shard].get(at)?)];
        (load > 0).then_some((load, at + 1))
    }
}

/// The slots that each shard could receive, each counted as exactly one move.
pub(crate) struct PlainArrivals<'a>(pub &'a BoundInput<'a>);

impl Parts for PlainArrivals<'_> {
    fn next(&self, shard: usize, at: usize) -> Option<(u64, usize)> {
        let BoundInput { indexed, loads, ranking, .. } = self.0;
        let can_arrive = |&slot: &u16| {
            usize::from(indexed.owners[usize::from(slot)]) != shard
                && !indexed.pinned.contains(Slot::at(usize::from(slot)))
        };
        let at = at + ranking.slots.get(at..)?.iter().position(can_arrive)?;
        let load = loads[usize::from(ranking.slots[at])];
        (load > 0).then_some((load, at + 1))
    }
}

/// A movable slot. `price` is the number of extra moves that moving it forces.
#[derive(Clone, Copy)]
pub(crate) struct Item {
    pub load: u64,
    pub price: u32,
    pub owner: u16,
}

impl Item {
    /// Splits the load into `price + 1` equal parts, rounded up.
    fn parts(self) -> impl Iterator<Item = u64> {
        let count = self.price as usize + 1;
        std::iter::repeat_n(self.load.div_ceil(count as u64), if self.load > 0 { count } else { 0 })
    }
}

/// The movable slots, grouped by owner. Each slot's price is the number of extra moves that make room for it on a
/// receiver.
pub(crate) struct PricedDepartures {
    pub items: Vec<Vec<Item>>,
    parts: Vec<Vec<u64>>,
}

impl PricedDepartures {
    pub fn new(input: &BoundInput<'_>) -> Self {
        let of = |shard: usize| input.ranking.movable[shard].iter().map(|&slot| input.item(slot)).collect();
        let items: Vec<Vec<Item>> = (0..input.indexed.shards.len()).map(of).collect();
        let parts = items.iter().map(|items| parts(items)).collect();
        Self { items, parts }
    }

    /// Returns the number of moves attributed to emptying the shard: one per slot, plus the extra moves that each
    /// forces.
    pub fn all(&self, shard: usize) -> u32 {
        self.items[shard].iter().map(|item| item.price + 1).sum()
    }

    /// Sets each slot's price, the number of extra moves that make room for it on a receiver. Returns whether any price
    /// is above 0.
    pub fn price(&mut self, input: &BoundInput<'_>) -> bool {
        let mut any = false;
        for _ in 0..ROUNDS {
            let levels = self.levels(input);
            if levels.is_empty() {
                break;
            }
            for (items, parts_of) in self.items.iter_mut().zip(&mut self.parts) {
                let mut costlier = false;
                for item in items.iter_mut().take_while(|item| item.load >= levels[0].1.max(1)) {
                    let price = levels.partition_point(|level| level.of(item.owner) <= item.load);
                    let price = u32::try_from(price).expect("a slot's price fits in u32").max(item.price);
                    costlier |= price > item.price;
                    item.price = price;
                }
                if costlier {
                    *parts_of = parts(items);
                    any = true;
                }
            }
        }
        any
    }

    /// Returns a list whose entry `k` holds the slot load from which every receiver needs at least `k + 1` extra moves
    /// to make room for the slot.
    fn levels(&self, input: &BoundInput<'_>) -> Vec<Level> {
        let largest = self.items.iter().filter_map(|items| items.first()).map(|item| item.load).max().unwrap_or(0);
        // An overloaded receiver must give away its excess load anyway, so do not count those moves as extra.
        let receiver = |i: usize| {
            let mut spare = input.capacity[i];
            let mut at = 0;
            let mut covered = 0;
            while covered < input.excess[i]
                && let Some(part) = self.parts[i].get(at)
            {
                covered = covered + part;
                at = at + 1;
                spare = covered.saturating_sub(input.excess[i]);
            }
            (i, spare, at)
        };
        let mut receivers: Vec<(usize, u64, usize)> =
            (0..self.items.len()).filter(|&i| input.takes(i)).map(receiver).collect();
        let most = receivers.iter().map(|(shard, ..)| self.items[*shard].len()).max().unwrap_or(0);
        let mut levels = Vec::new();
        for _ in 0..most.clamp(PRICE_MAX, LEAVING_PRICE_MAX) {
            let mut level = Level(0, 0, None);
            for (shard, load, at) in &mut receivers {
                // Each extra move frees the load of the shard's next part, until it has no parts left to give away.
                let parts = &self.parts[*shard];
                *load += parts.get(*at).copied().unwrap_or(u64::from(*at == parts.len()));
                *at += 1;
                level.record(*load, *shard);
            }
            if level.1 > largest || receivers.is_empty() {
                break;
            }
            levels.push(level);
        }
        levels
    }
}

impl Parts for PricedDepartures {
    fn next(&self, shard: usize, at: usize) -> Option<(u64, usize)> {
        self.parts[shard].get(at).map(|&part| (part, at + 1))
    }
}

/// Each receiver has a threshold: the slot load from which it needs a given number of extra moves to make room. This
/// holds `(highest threshold, second-highest threshold, receiver with the highest)`.
struct Level(u64, u64, Option<usize>);

impl Level {
    fn record(&mut self, load: u64, shard: usize) {
        if self.2.is_none() || load > self.0 {
            *self = Self(load, self.0, Some(shard));
        } else {
            self.1 = self.1.max(load);
        }
    }

    /// Returns the highest threshold among the receivers other than `owner`, which cannot receive its own slots.
    fn of(&self, owner: u16) -> u64 {
        if self.2 == Some(usize::from(owner)) { self.1 } else { self.0 }
    }
}

/// The movable slots. Each slot's price is the number of extra moves that refill its owner after the slot leaves.
pub(crate) struct PricedArrivals {
    items: Vec<Item>,
    parts: Vec<(u64, u16)>,
}

impl PricedArrivals {
    pub fn new(input: &BoundInput<'_>) -> Self {
        let mut items: Vec<Item> = Vec::with_capacity(input.ranking.slots.len());
        let pinned = |slot: u16| input.indexed.pinned.contains(Slot::at(usize::from(slot)));
        items.extend(input.ranking.slots.iter().filter(|&&slot| !pinned(slot)).map(|&slot| input.item(slot)));
        let mut arriving = Self { items, parts: Vec::new() };
        arriving.cut();
        arriving
    }

    fn cut(&mut self) {
        let parts = self.items.iter().flat_map(|item| item.parts().map(|part| (part, item.owner)));
        self.parts = parts.collect();
        if self.items.iter().any(|item| item.price > 0) {
            self.parts.sort_by_key(|(part, ..)| Reverse(*part));
        }
    }

    /// Sets each slot's price, the number of extra moves that refill its owner after it leaves. Returns whether any
    /// price is above 0.
    pub fn price(&mut self, input: &BoundInput<'_>) -> bool {
        let mut any = false;
        for _ in 0..ROUNDS {
            let mut levels: Vec<Option<Vec<u64>>> = vec![None; input.indexed.shards.len()];
            let mut prices = Vec::new();
            for (index, item) in self.items.iter().enumerate() {
                let Some(&spare_load) =
                    input.spare_load.get(usize::from(item.owner)).filter(|&&spare_load| item.load > spare_load)
                else {
                    continue;
                };
                let owner = usize::from(item.owner);
                // `self.items` is sorted by descending load, so the first slot seen for an owner is its largest. The
                // thresholds computed for that slot also cover the owner's other slots.
                let levels = levels[owner]
                    .get_or_insert_with(|| self.levels(owner, spare_load, input.deficit[owner], item.load));
                let price = levels.partition_point(|level| *level <= item.load);
                prices.push((index, u32::try_from(price).expect("a slot's price fits in u32")));
            }
            let mut costlier = false;
            for (index, price) in prices {
                let item = &mut self.items[index];
                costlier |= price > item.price;
                item.price = item.price.max(price);
            }
            if !costlier {
                break;
            }
            self.cut();
            any = true;
        }
        any
    }

    /// Returns a list whose entry `k` is the slot load from which `owner` needs at least `k + 1` extra moves to get
    /// back to its minimum load after giving the slot away.
    fn levels(&self, owner: usize, spare_load: u64, deficit: u64, largest: u64) -> Vec<u64> {
        let mut levels = Vec::new();
        let mut load = spare_load;
        let mut at = 0;
        // An underloaded shard must receive its `deficit` anyway, so do not count those moves as extra.
        let mut covered = 0;
        while covered < deficit
            && let Some((part, next)) = self.next(owner, at)
        {
            covered = covered + part;
            at = next;
            load = covered.saturating_sub(deficit);
        }
        while levels.len() < PRICE_MAX && load <= largest {
            (load, at) = self.next(owner, at).map_or((u64::MAX, at), |(part, next)| (load + part, next));
            levels.push(load);
        }
        levels
    }
}

impl Parts for PricedArrivals {
    fn next(&self, shard: usize, at: usize) -> Option<(u64, usize)> {
        let mut rest = self.parts.iter().enumerate().skip(at);
        rest.find(|(_, (_, owner))| usize::from(*owner) != shard).map(|(index, (part, _))| (*part, index + 1))
    }
}

impl BoundInput<'_> {
    fn item(&self, slot: u16) -> Item {
        let slot = usize::from(slot);
        Item { load: self.loads[slot], price: 0, owner: self.indexed.owners[slot] }
    }
}

/// Splits the load of each slot in `items` into `price + 1` equal parts, and returns all parts, largest first.
pub(crate) fn parts(items: &[Item]) -> Vec<u64> {
    let mut parts: Vec<u64> = items.iter().flat_map(|item| item.parts()).collect();
    if items.iter().any(|item| item.price > 0) {
        parts.sort_unstable_by_key(|part| Reverse(*part));
    }
    parts
}
