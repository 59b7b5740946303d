//! Transfers load in contiguous ranges. Each sweep visits a slot once and considers at most three receivers for it, so
//! it takes O(slots · log shards) time. The result can leave shards outside their bands.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use super::assignment::Assignment;
use super::bands::LoadBands;
use crate::domain::owner_runs;
use crate::plan::model::index::IndexedInput;

/// A plan may move this many extra slots to end with one slot range fewer. This is the default size of one action.
pub(super) const MOVES_PER_RANGE: usize = 64;

/// A shard above its target load is a donor, and a shard below it is a receiver.
pub(super) struct Sweep<'a> {
    indexed: &'a IndexedInput<'a>,
    loads: &'a [u64],
    bands: &'a LoadBands,
    /// Marks the slots that keep their entry in `owners`.
    fixed: &'a [bool],
    pub owners: Vec<u16>,
    load: Vec<u64>,
    count: Vec<u32>,
    /// The load that each donor has yet to give.
    surplus: Vec<u64>,
    /// The load that each receiver has yet to take.
    demand: Vec<u64>,
    /// `(demand, shard)` for every receiver.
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
        let load = Assignment::loads(indexed, loads, &owners);
        let mut count = vec![0; load.len() + 1];
        for &owner in &owners {
            count[usize::from(owner)] += 1;
        }
        let (surplus, demand) = (vec![0; count.len()], vec![0; count.len()]);
        Self { indexed, loads, bands, fixed, owners, load, count, surplus, demand, receivers: BTreeSet::new() }
    }

    /// Moves each shard's load toward its entry in `targets`, which must be within its band.
    pub fn run(&mut self, targets: &[u64]) {
        // Slots are indivisible, so the first pass can leave shards outside their load bands. Two more passes correct
        // that by aiming at each shard's maximum and then its minimum load.
        for targets in [targets, &self.bands.hi, &self.bands.lo] {
            for (shard, &target) in targets.iter().enumerate() {
                self.surplus[shard] = self.load[shard].saturating_sub(target);
                self.set_demand(shard, target.saturating_sub(self.load[shard]));
            }
            self.sweep(false);
            self.sweep(true);
        }
    }

    /// Counts the shards that are outside their bands.
    pub fn unbalanced(&self) -> usize {
        (0..self.load.len()).filter(|&i| !(self.bands.lo[i]..=self.bands.hi[i]).contains(&self.load[i])).count()
    }

    /// Offers the donors' slots to receivers, shortest ranges first, which reduces existing fragmentation. Unless
    /// `may_split` is set, a receiver takes only slots next to those that it already owns.
    fn sweep(&mut self, may_split: bool) {
        let mut runs: Vec<_> = owner_runs(&self.owners).collect();
        runs.sort_by_key(|(_, run)| run.len());
        for (owner, run) in runs {
            let from = usize::from(owner);
            if !self.is_donor(from) {
                continue;
            }
            let start = self.start(from, &run);
            for slot in (start..run.end).chain((run.start..start).rev()) {
                if !self.is_donor(from) {
                    break;
                }
                if !self.fixed[slot] {
                    self.offer(slot, from, may_split);
                }
            }
        }
    }

    /// Chooses the first slot that the donor gives from the range `run`: at either end, or where load per slot is
    /// highest.
    fn start(&self, from: usize, run: &Range<usize>) -> usize {
        // Penalize a start that creates a new range. Next to another donor the penalty is halved, because one new range
        // can take slots from both.
        let penalty = |neighbor: usize| match self.owner(neighbor) {
            Some(shard) if self.demand[shard] > 0 => 0,
            Some(shard) if self.is_donor(shard) => MOVES_PER_RANGE / 2,
            _ => MOVES_PER_RANGE,
        };
        let (left, right) = (penalty(run.start.wrapping_sub(1)), penalty(run.end));
        let mut best = (run.len() + left, run.start).min((run.len() + right, run.end));
        if self.must_empty(from) {
            return best.1;
        }
        let load = |slot: usize| if self.fixed[slot] { 0 } else { self.loads[slot] };
        let (mut first, mut sum) = (run.start, 0);
        for last in run.clone() {
            sum += load(last);
            while sum >= self.surplus[from] {
                let penalty = if first == run.start { left } else { 2 * MOVES_PER_RANGE };
                best = best.min((last + 1 - first + penalty, first)).min((run.end - first + right, run.end));
                sum -= load(first);
                first += 1;
            }
        }
        best.1
    }

    /// Gives the slot to the owner of an adjacent slot, or else to the receiver with the largest demand.
    fn offer(&mut self, slot: usize, from: usize, may_split: bool) {
        let load = self.loads[slot];
        let largest = self.receivers.last().filter(|_| may_split).map(|&(_, Reverse(shard))| shard);
        for to in [self.owner(slot.wrapping_sub(1)), self.owner(slot + 1), largest].into_iter().flatten() {
            if self.demand[to] > 0 && self.check_donor(from, load) && self.check_receiver(to, load) {
                if let Some(total) = self.load.get_mut(from) {
                    *total -= load;
                }
                self.load[to] += load;
                self.count[from] -= 1;
                self.count[to] += 1;
                self.surplus[from] = self.surplus[from].saturating_sub(load);
                self.set_demand(to, self.demand[to].saturating_sub(load));
                self.owners[slot] = u16::try_from(to).expect("at most 16384 shards");
                return;
            }
        }
    }

    /// Whether the donor can give `load`. A donor within its band stops at the first slot that it cannot give, because
    /// skipping a slot adds two ranges.
    fn check_donor(&mut self, shard: usize, load: u64) -> bool {
        if self.must_empty(shard) {
            return true;
        }
        let fits = self.load[shard] - load >= self.bands.lo[shard] && self.count[shard] > self.indexed.bounds[shard].lb;
        if self.load[shard] <= self.bands.hi[shard] && (!fits || load / 2 > self.surplus[shard]) {
            self.surplus[shard] = 0;
        }
        fits && self.surplus[shard] > 0
    }

    /// Like [`Self::check_donor`], for a receiver.
    fn check_receiver(&mut self, shard: usize, load: u64) -> bool {
        let fits = self.load[shard] + load <= self.bands.hi[shard];
        if self.load[shard] >= self.bands.lo[shard] && (!fits || load / 2 > self.demand[shard]) {
            self.set_demand(shard, 0);
        }
        fits && self.demand[shard] > 0
    }

    /// Sets the load that the shard has yet to take, or 0 if it has reached `max_slots`.
    fn set_demand(&mut self, shard: usize, demand: u64) {
        self.receivers.remove(&(self.demand[shard], Reverse(shard)));
        self.demand[shard] = if self.count[shard] < self.indexed.bounds[shard].ub { demand } else { 0 };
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

    /// Whether `shard` has no share of the load or stands for the unassigned slots.
    fn must_empty(&self, shard: usize) -> bool {
        self.indexed.bounds.get(shard).is_none_or(|bounds| bounds.weight == 0)
    }
}
