//! Finds the shards that cannot get down to their share of the load, and *clamps* them: such a shard keeps only the
//! load that it must, and the others divide the rest.
//!
//! A shard is clamped if its pinned slots overload it, or if it is chosen as the *holder* of a *hot* slot, whose load
//! alone is too much for any shard. Clamping lowers the other shares, so it repeats. For example, four equal shards
//! divide a load of 1,000 with a tolerance of 10%. A slot of 400 is hot, which leaves the other three shards 200 each.
//! A slot of 240 is then hot too.

use std::cmp::Reverse;
use std::collections::VecDeque;

use slotkeeper_core::domain::Slot;

use super::division::Division;
use crate::load::ranking::Ranking;
use crate::model::index::IndexedInput;
use crate::model::quota::Bounds;

/// Clamps shards until every remaining slot and pinned load fits. Returns `(hot slot, holder)`, the largest slot first.
pub(super) fn clamp_shards(
    indexed: &IndexedInput<'_>,
    slot_loads: &[u64],
    ranking: &Ranking,
    division: &mut Division<'_>,
) -> Vec<(u16, u16)> {
    let mut holders = Holders::new(indexed, slot_loads, ranking, &division.fixed_loads);
    let mut with_pins: Vec<usize> =
        (0..indexed.bounds.len()).filter(|&shard| division.fixed_loads[shard] > 0).collect();
    let mut largest_first = ranking.slots.iter().filter(|&&slot| !indexed.pinned.contains(Slot::at(usize::from(slot))));
    let mut hot = Vec::new();
    while division.remaining_weight > 0 {
        with_pins.retain(|&shard| !division.is_clamped[shard]);
        let overloaded = with_pins.iter().find(|&&shard| division.is_too_much(division.fixed_loads[shard], shard));
        if let Some(&shard) = overloaded {
            division.clamp_shard(shard);
            continue;
        }

        let Some(&slot) = largest_first.next() else { break };
        let Some(best) = holders.find_best(division) else { break };
        let load = slot_loads[usize::from(slot)];
        if !division.is_too_much(load, best) {
            // The slot is not hot, and neither is any smaller one.
            break;
        }
        let owner = usize::from(indexed.owners[usize::from(slot)]);
        let holder = if holders.is_as_good(owner, best, division) { owner } else { best };
        holders.reserve_slot(holder);
        division.fixed_loads[holder] += load;
        division.clamp_shard(holder);
        hot.push((slot, u16::try_from(holder).expect("a shard index fits in u16")));
    }
    hot
}

/// The shards that could hold a hot slot.
struct Holders<'a> {
    bounds: &'a [Bounds],
    /// The highest weight comes first, then the fewest slots to give away, and then the least pinned load.
    best_first: VecDeque<usize>,
    /// Each shard's number of unpinned slots that have any load. A holder gives these away.
    loaded_slots: Vec<usize>,
    /// Each shard's number of pinned slots.
    pinned_slots: Vec<u32>,
    /// The number of slots that no shard needs to reach its minimum slot count.
    spare_slots: u32,
}

impl<'a> Holders<'a> {
    fn new(indexed: &'a IndexedInput<'_>, slot_loads: &[u64], ranking: &Ranking, pinned_loads: &[u64]) -> Self {
        let bounds = &indexed.bounds;
        let mut loaded_slots = Vec::with_capacity(ranking.movable.len());
        for largest_first in &ranking.movable {
            loaded_slots.push(largest_first.partition_point(|&slot| slot_loads[usize::from(slot)] > 0));
        }
        let mut pinned_slots = vec![0_u32; bounds.len()];
        for slot in indexed.pinned.iter() {
            pinned_slots[usize::from(indexed.owners[slot.index()])] += 1;
        }
        let mut shards: Vec<usize> = (0..bounds.len()).collect();
        shards.sort_by_key(|&shard| (Reverse(bounds[shard].weight), loaded_slots[shard], pinned_loads[shard]));
        let spare_slots = indexed.total - bounds.iter().map(|bounds| bounds.min_count).sum::<u32>();
        Self { bounds, best_first: shards.into(), loaded_slots, pinned_slots, spare_slots }
    }

    /// Returns the best shard that can hold a hot slot. The shards before it are dropped, because they never can again.
    fn find_best(&mut self, division: &Division<'_>) -> Option<usize> {
        while self.best_first.front().is_some_and(|&shard| !self.can_hold(shard, division)) {
            self.best_first.pop_front();
        }
        self.best_first.front().copied()
    }

    /// Whether the shard is unclamped, and has room for one slot beside its pinned ones.
    fn can_hold(&self, shard: usize, division: &Division<'_>) -> bool {
        let bounds = &self.bounds[shard];
        let slots_max = bounds.max_count.min(bounds.min_count + self.spare_slots);
        !division.is_clamped[shard] && self.pinned_slots[shard] < slots_max
    }

    /// Whether the `owner` of a hot slot can keep it with the same weight as `best`, and with no more moves.
    fn is_as_good(&self, owner: usize, best: usize, division: &Division<'_>) -> bool {
        let is_unassigned = owner >= self.bounds.len();
        if is_unassigned || !self.can_hold(owner, division) || self.bounds[owner].weight != self.bounds[best].weight {
            return false;
        }
        // The owner would give away its other loaded slots, which takes one move less than it has such slots. `best`
        // would give away all of its own and take the hot slot, which takes one move more.
        self.loaded_slots[owner] <= self.loaded_slots[best] + 2
    }

    /// Records that `holder` gets one more slot.
    fn reserve_slot(&mut self, holder: usize) {
        let has_minimum_already = self.pinned_slots[holder] == self.bounds[holder].min_count;
        if has_minimum_already {
            self.spare_slots -= 1;
        }
    }
}
