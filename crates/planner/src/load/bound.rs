//! Computes a lower bound on the number of slot moves that bring every shard into its band. The planner calls it the
//! *covering bound*.
//!
//! A plan that balances load is heuristic. It reports this bound, so that a reviewer can see how many moves a better
//! plan could save at most. The search also stops once it reaches the bound.
//!
//! In every move, a slot leaves one shard and arrives at another. This module computes one lower bound on departures
//! (`shed`) and one on arrivals (`fill`), and uses the larger.
//!
//! Departures are counted in two phases. Suppose that the band is 90 to 110, and the shards have loads of 130, 110
//! and 60. The largest slots of the first shard have loads of 12, 10 and 9.
//!
//! 1. Each overloaded shard gives away its largest slots until it is in its band. The first shard must lose 20, which
//!    takes at least two slots (12 + 10).
//! 2. Together, the shards must also give enough to fill the underloaded ones, without dropping below their own bands.
//!    The third shard needs 30 and only 22 are covered, so at least one more slot must leave some shard.
//!
//! Arrivals are counted in the same way, using the largest slots of other shards and each receiver's free capacity.
//!
//! The bound ignores whether a slot fits on its receiver, so it can be far below the minimum if slots are large.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use slotkeeper_core::domain::Slot;

use super::bands::LoadBands;
use super::ranking::Ranking;
use crate::model::index::IndexedInput;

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
    /// Computes the bound. `loads` has the load of each slot.
    pub fn of(indexed: &IndexedInput<'_>, loads: &[u64], ranking: &Ranking, bands: &LoadBands) -> Self {
        let shards = 0..indexed.shards.len();
        let excess = |i: usize| ranking.load[i].saturating_sub(bands.hi[i]);
        let deficit = |i: usize| bands.lo[i].saturating_sub(ranking.load[i]);
        // The entry after the last shard holds the load of the slots that have no owner.
        let unassigned_load = ranking.load[indexed.shards.len()];
        let load = |slot: &u16| loads[usize::from(*slot)];
        let departures = |i: usize| Demand {
            slots: indexed.counts[i].saturating_sub(indexed.bounds[i].max_count),
            load: excess(i),
            load_max: ranking.load[i].saturating_sub(bands.lo[i]),
            candidates: ranking.movable[i].iter().map(load),
        };
        let arrivals = |i: usize| {
            let can_arrive = move |slot: &&u16| {
                let slot = usize::from(**slot);
                usize::from(indexed.owners[slot]) != i && !indexed.pinned.contains(Slot::at(slot))
            };
            Demand {
                slots: indexed.bounds[i].min_count.saturating_sub(indexed.counts[i]),
                load: deficit(i),
                load_max: bands.hi[i].saturating_sub(ranking.load[i]),
                candidates: ranking.slots.iter().filter(can_arrive).map(load),
            }
        };
        let total_deficit: u64 = shards.clone().map(deficit).sum();
        let total_excess: u64 = shards.clone().map(excess).sum();
        // Unassigned slots can fill deficits without leaving a shard, but they must all arrive somewhere.
        let shed =
            count_fewest_slots(shards.clone().map(departures).collect(), total_deficit.saturating_sub(unassigned_load));
        let fill = count_fewest_slots(shards.map(arrivals).collect(), total_excess + unassigned_load);
        // Giving a slot its first owner is an arrival, but does not count as a move.
        let moves = shed.iter().sum::<u32>().max(fill.iter().sum::<u32>().saturating_sub(indexed.unassigned));
        Self { shed, fill, moves }
    }
}

/// What one shard has yet to give away (when counting departures) or to receive (when counting arrivals).
struct Demand<I> {
    /// How many slots it is above its maximum slot count, or below its minimum.
    slots: u32,
    /// The load that it must still give or receive to enter its band: 20 for a load of 130 and a band of 90 to 110.
    load: u64,
    /// The most load that it can still give or receive without leaving the band on the other side: 40 in that example.
    load_max: u64,
    /// The loads of the slots that it could give or take, largest first.
    candidates: I,
}

impl<I: Iterator<Item = u64>> Demand<I> {
    /// Selects the next candidate and returns how much of its load is useful. Returns `None` if no load is left.
    ///
    /// Load is useful as far as it does not carry the shard past its band.
    fn select(&mut self) -> Option<u64> {
        let load = self.candidates.next().filter(|load| *load > 0)?;
        let gain = load.min(self.load_max);
        self.load = self.load.saturating_sub(load);
        self.load_max -= gain;
        Some(gain)
    }
}

/// Selects as few slots as possible and returns their number per shard. First meets each shard's own demand, then adds
/// the most useful slots until the selected load reaches `total`.
fn count_fewest_slots(mut demands: Vec<Demand<impl Iterator<Item = u64>>>, total: u64) -> Vec<u32> {
    let mut counts = vec![0; demands.len()];
    let mut covered = 0;
    // Each shard's next slot, as `(useful load, shard)`. The most useful comes first, and on a tie the lowest shard.
    let mut next = BinaryHeap::new();
    for (shard, demand) in demands.iter_mut().enumerate() {
        while (demand.load > 0 || counts[shard] < demand.slots)
            && let Some(gain) = demand.select()
        {
            covered += gain;
            counts[shard] += 1;
        }
        // Slots without load are not selected, but still count toward the slot count limits.
        counts[shard] = counts[shard].max(demand.slots);
        // Queue the shard's next slot as a candidate for the second phase.
        next.extend(demand.select().map(|gain| (gain, Reverse(shard))));
    }
    // Stop also if the best candidate has no useful load. `total` is then out of reach.
    while covered < total
        && let Some((gain @ 1.., Reverse(shard))) = next.pop()
    {
        covered += gain;
        counts[shard] += 1;
        next.extend(demands[shard].select().map(|gain| (gain, Reverse(shard))));
    }
    counts
}
