//! Balances load by moving contiguous slot ranges. `contiguous` uses this to build plans that leave few ranges.
//!
//! Each shard has a target load within its band, such as 1000 in the band 950 to 1050. The shards above their targets
//! are the donors, and those below are the receivers.
//!
//! A *sweep* walks through the ranges of the donors, and offers each slot first to the owners of the adjacent slots, so
//! that their ranges grow. For example, if A owns 0-99 and its neighbor B owns 100-149 and needs load, A gives B slot
//! 99, then 98, and so on. A second sweep may also start new ranges for the receivers that still need load. The two
//! sweeps together are a *pass*.
//!
//! A sweep visits a slot once and considers at most three receivers for it, so it takes O(slots · log shards) time. The
//! result can leave shards outside their limits, which the caller then fixes.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use slotkeeper_core::domain::owner_runs;

use super::bands::LoadBands;
use crate::model::index::IndexedInput;

/// The cost of one slot range in the final table, in slot moves: a plan may move this many extra slots to avoid one
/// range. The value equals the default number of slots per action.
pub(super) const MOVES_PER_RANGE: usize = 64;

/// The shards to which a sweep offers a slot.
#[derive(Clone, Copy)]
enum Receivers {
    /// Only the owners of the adjacent slots, whose ranges then grow.
    Adjacent,
    /// Failing those, also the shard that is farthest below its target, which then gets a new range.
    AdjacentOrNeediest,
}

/// A place at which a donor could start giving slots away. The least is the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Start {
    /// The number of slots to move, plus a penalty for new ranges.
    cost: usize,
    slot: usize,
}

/// The working state of the sweeps. The vectors are indexed by shard, unless they say otherwise.
pub(super) struct Sweep<'a> {
    indexed: &'a IndexedInput<'a>,
    /// For each slot, its load.
    loads: &'a [u64],
    /// The minimum (`lo`) and maximum (`hi`) load of each shard.
    bands: &'a LoadBands,
    /// For each slot, whether the caller has already decided its owner, for example because it is pinned to a shard.
    fixed: &'a [bool],
    /// Each slot's planned owner. Unassigned slots belong to a pseudo-owner after the last shard, which has an entry in
    /// `count`, `surplus` and `demand`, but none in `load`.
    pub owners: Vec<u16>,
    /// Each shard's total load under `owners`.
    load: Vec<u64>,
    /// Each shard's number of slots under `owners`.
    count: Vec<u32>,
    /// The load that each donor has yet to give.
    surplus: Vec<u64>,
    /// The load that each receiver has yet to take.
    demand: Vec<u64>,
    /// `(demand, shard)` for every receiver. The last entry has the largest demand, and on a tie the lowest index.
    receivers: BTreeSet<(u64, Reverse<usize>)>,
}

impl<'a> Sweep<'a> {
    pub fn new(
        indexed: &'a IndexedInput<'a>,
        loads: &'a [u64],
        bands: &'a LoadBands,
        fixed: &'a [bool],
        owners: Vec<u16>,
    ) -> Self {
        let load = indexed.sum_loads(loads, &owners);
        let count = indexed.count_slots(&owners);
        let surplus = vec![0; count.len()];
        let demand = vec![0; count.len()];
        Self { indexed, loads, bands, fixed, owners, load, count, surplus, demand, receivers: BTreeSet::new() }
    }

    /// Moves slots to bring each shard's load toward its entry in `targets`. Each target must be within the shard's
    /// load limits.
    pub fn run(&mut self, targets: &[u64]) {
        // Slots are indivisible, so the first pass can leave shards outside their load bands. Two more passes correct
        // that by aiming at each shard's maximum and then its minimum load.
        for targets in [targets, &self.bands.hi, &self.bands.lo] {
            for (shard, &target) in targets.iter().enumerate() {
                self.surplus[shard] = self.load[shard].saturating_sub(target);
                self.set_demand(shard, target.saturating_sub(self.load[shard]));
            }
            self.sweep(Receivers::Adjacent);
            self.sweep(Receivers::AdjacentOrNeediest);
        }
    }

    /// Counts the shards whose load is below their minimum or above their maximum.
    pub fn unbalanced(&self) -> usize {
        (0..self.load.len()).filter(|&shard| self.is_overloaded(shard) || self.is_underloaded(shard)).count()
    }

    /// Offers the slots of overloaded shards to underloaded ones. Starts with the shortest slot ranges, which reduces
    /// existing fragmentation.
    fn sweep(&mut self, allowed: Receivers) {
        let mut runs: Vec<_> = owner_runs(&self.owners).collect();
        runs.sort_by_key(|(_, run)| run.len());
        for (owner, run) in runs {
            let from = usize::from(owner);
            if !self.is_donor(from) {
                continue;
            }
            let start = self.choose_start(from, &run);
            // Give slots away from `start` to the right, and then from `start` to the left.
            for slot in (start..run.end).chain((run.start..start).rev()) {
                if !self.is_donor(from) {
                    break;
                }
                if !self.fixed[slot] {
                    self.offer(slot, from, allowed);
                }
            }
        }
    }

    /// Chooses where in the slot range `run` shard `from` starts giving slots away: at either end, or where the fewest
    /// consecutive slots cover its surplus.
    ///
    /// `sweep` goes right from the result, and then left. `run.start` therefore means "from the left end", and
    /// `run.end` means "from the right end, backwards".
    fn choose_start(&self, from: usize, run: &Range<usize>) -> usize {
        // Penalize a starting slot that would add a range to the table. If the adjacent shard also gives slots away,
        // the penalty is halved, because one new range can hold slots from both shards.
        let penalty = |neighbor: usize| match self.owner(neighbor) {
            Some(shard) if self.demand[shard] > 0 => 0,
            Some(shard) if self.is_donor(shard) => MOVES_PER_RANGE / 2,
            _ => MOVES_PER_RANGE,
        };
        // At slot 0, the index wraps around to one that has no owner.
        let left = penalty(run.start.wrapping_sub(1));
        let right = penalty(run.end);
        let from_left_end = Start { cost: run.len() + left, slot: run.start };
        let from_right_end = Start { cost: run.len() + right, slot: run.end };
        let mut best = from_left_end.min(from_right_end);
        // The whole range moves anyway, so only the two ends are candidates.
        if self.must_empty(from) {
            return best.slot;
        }
        let load = |slot: usize| if self.fixed[slot] { 0 } else { self.loads[slot] };
        // Slide a window `first..=last` over the range, and rate each window that covers the surplus. Cutting one out
        // of the middle adds two ranges. The alternative is to give everything from `first` to the right end.
        let mut first = run.start;
        let mut sum = 0;
        for last in run.clone() {
            sum += load(last);
            while sum >= self.surplus[from] {
                let penalty = if first == run.start { left } else { 2 * MOVES_PER_RANGE };
                let window = Start { cost: last + 1 - first + penalty, slot: first };
                let window_and_rest = Start { cost: run.end - first + right, slot: run.end };
                best = best.min(window).min(window_and_rest);
                sum -= load(first);
                first += 1;
            }
        }
        best.slot
    }

    /// Gives the slot to the first of the `allowed` shards that wants it, if `from` can spare it.
    fn offer(&mut self, slot: usize, from: usize, allowed: Receivers) {
        let load = self.loads[slot];
        let neediest = match allowed {
            Receivers::Adjacent => None,
            Receivers::AdjacentOrNeediest => self.receivers.last().map(|&(_, Reverse(shard))| shard),
        };
        for to in [self.owner(slot.wrapping_sub(1)), self.owner(slot + 1), neediest].into_iter().flatten() {
            if self.demand[to] == 0 {
                continue;
            }
            // A shard that refuses a slot stops there, unless it is still outside its band. Skipping the slot and going
            // on would add two ranges.
            if !self.must_empty(from) && !self.wants_to_give(from, load) {
                if !self.is_overloaded(from) {
                    self.surplus[from] = 0;
                }
                continue;
            }
            if !self.wants_to_take(to, load) {
                if !self.is_underloaded(to) {
                    self.set_demand(to, 0);
                }
                continue;
            }
            self.transfer(slot, from, to);
            return;
        }
    }

    /// Whether the donor can spare a slot with this `load`. Unless it is overloaded, it also refuses a slot of more
    /// than twice its surplus, which would leave it farther from its target than it is now.
    fn wants_to_give(&self, shard: usize, load: u64) -> bool {
        let keeps_minimums =
            self.load[shard] - load >= self.bands.lo[shard] && self.count[shard] > self.indexed.bounds[shard].min_count;
        let overshoots = load / 2 > self.surplus[shard];
        self.surplus[shard] > 0 && keeps_minimums && (self.is_overloaded(shard) || !overshoots)
    }

    /// Whether the receiver has room for a slot with this `load`. Unless it is underloaded, it also refuses a slot of
    /// more than twice its demand.
    fn wants_to_take(&self, shard: usize, load: u64) -> bool {
        let has_room = self.load[shard] + load <= self.bands.hi[shard];
        let overshoots = load / 2 > self.demand[shard];
        has_room && (self.is_underloaded(shard) || !overshoots)
    }

    fn transfer(&mut self, slot: usize, from: usize, to: usize) {
        let load = self.loads[slot];
        if let Some(total) = self.load.get_mut(from) {
            *total -= load;
        }
        self.load[to] += load;
        self.count[from] -= 1;
        self.count[to] += 1;
        self.surplus[from] = self.surplus[from].saturating_sub(load);
        self.set_demand(to, self.demand[to].saturating_sub(load));
        self.owners[slot] = u16::try_from(to).expect("a shard index fits in u16");
    }

    fn is_overloaded(&self, shard: usize) -> bool {
        self.load[shard] > self.bands.hi[shard]
    }

    fn is_underloaded(&self, shard: usize) -> bool {
        self.load[shard] < self.bands.lo[shard]
    }

    /// Sets the load that the shard has yet to take, or 0 if it has reached `max_slots`.
    fn set_demand(&mut self, shard: usize, demand: u64) {
        self.receivers.remove(&(self.demand[shard], Reverse(shard)));
        self.demand[shard] = if self.count[shard] < self.indexed.bounds[shard].max_count { demand } else { 0 };
        if self.demand[shard] > 0 {
            self.receivers.insert((demand, Reverse(shard)));
        }
    }

    fn owner(&self, slot: usize) -> Option<usize> {
        self.owners.get(slot).copied().map(usize::from)
    }

    fn is_donor(&self, shard: usize) -> bool {
        self.surplus[shard] > 0 || self.must_empty(shard)
    }

    /// Whether `shard` should give up all of its slots: it has weight 0 or is the pseudo-owner of unassigned slots.
    fn must_empty(&self, shard: usize) -> bool {
        self.indexed.bounds.get(shard).is_none_or(|bounds| bounds.weight == 0)
    }
}
