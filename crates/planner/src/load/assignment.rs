//! The slot assignment that the load search modifies, and the greedy steps that build its first version.
//!
//! The search balances keys, bytes or operations (the *load*) with few moves. Each shard has an *allowed load range*,
//! also called its *band*. For example, a fair share of 1,000 keys and a tolerance of 5% give `LoadBands` the values
//! `lo` = 950, `mid` = 1,000 and `hi` = 1,050. A shard is *overloaded* above `hi`, and *underloaded* below `lo`.
//!
//! A shard also has a minimum and a maximum slot count, `lb` and `ub` (lower and upper bound), which follow from the
//! user's `min_slots` and `max_slots`. *Pinned* slots may not move. Shards and slots are identified by their indexes.
//!
//! `search` calls the greedy steps in this order, and then improves the result:
//!
//! 1. [`Assignment::place_hot`] places the *hot* slots, whose load alone is more than any shard should have.
//!    `LoadBands` has already chosen a shard for each, and has raised that shard's band to fit it.
//! 2. [`Assignment::place_large`] places the slots that fit only some shards.
//! 3. [`Assignment::place_orphans`] places the slots that have no owner, or whose owner is being emptied.
//! 4. [`Assignment::level`] moves slots from overloaded to underloaded shards.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use slotkeeper_core::domain::Slot;

use super::bands::LoadBands;
use super::ranking::Ranking;
use super::sets::SortedVec;
use crate::model::index::IndexedInput;

/// How many other shards to try as the donor or receiver of a move before giving up on a shard.
const PARTNERS_MAX: usize = 24;

/// Clusters with more than this many shards get a shorter search, to limit planning time.
pub(super) const FULL_SEARCH_SHARDS_MAX: usize = 500;

/// The working state of the load search: each slot's owner, each shard's load and slot count, and priority queues of
/// shards. All changes go through [`Self::transfer`], which keeps them consistent.
pub(crate) struct Assignment<'a> {
    /// The cluster before the plan. An unassigned slot has the owner `indexed.no_owner`, one past the last shard.
    pub indexed: &'a IndexedInput<'a>,
    /// Each slot's load.
    pub loads: &'a [u64],
    pub bands: &'a LoadBands,
    /// Each slot's current owner. `indexed.owners` keeps the original ones.
    pub owner: Vec<u16>,
    /// Each shard's current load.
    pub load: Vec<u64>,
    /// Each shard's current slot count.
    pub count: Vec<u32>,
    /// For each slot, whether it is hot: its load alone exceeds what any shard may hold. Hot slots stay on the shards
    /// that [`LoadBands`] chose for them.
    pub hot: Vec<bool>,
    /// The unpinned slots that each shard owned in the input and still owns, as ascending `(load, slot)` pairs.
    pub own: Vec<Vec<(u64, u16)>>,
    /// The slots that each shard has received during the search, except hot ones, as ascending `(load, slot)` pairs.
    pub received: Vec<Vec<(u64, u16)>>,
    /// The overloaded shards, as `(load above the allowed maximum, shard)`.
    over: SortedVec<(u64, usize)>,
    /// The underloaded shards, as `(load below the allowed minimum, shard)`.
    under: SortedVec<(u64, usize)>,
    /// `(free capacity, shard)` for shards that can receive a slot.
    capacities: SortedVec<(u64, usize)>,
    /// `(slot load, shard)` for the largest slot that each shard can give away without becoming underloaded.
    offers: SortedVec<(u64, usize)>,
    /// For each shard, the load under which it is listed in `over`, `under`, `capacities` and `offers`, in that order.
    /// 0 means that it is not in that queue.
    queue_keys: Vec<[u64; 4]>,
    /// Every transfer so far, as `(slot, previous owner)`, so that `revert` can undo an attempt.
    pub journal: Vec<(u16, u16)>,
    /// Slots whose owner differs from the input, including newly assigned ones.
    pub moved: SortedVec<u16>,
}

impl<'a> Assignment<'a> {
    /// Returns each shard's load under `owners`.
    pub fn loads(indexed: &IndexedInput<'_>, loads: &[u64], owners: &[u16]) -> Vec<u64> {
        // The extra entry collects the load of unassigned slots.
        let mut shard_loads = vec![0_u64; indexed.shards.len() + 1];
        for (&owner, load) in owners.iter().zip(loads) {
            shard_loads[usize::from(owner)] += load;
        }
        shard_loads.truncate(indexed.shards.len());
        shard_loads
    }

    pub fn new(indexed: &'a IndexedInput<'a>, loads: &'a [u64], bands: &'a LoadBands) -> Self {
        let mut own: Vec<Vec<(u64, u16)>> =
            indexed.counts.iter().map(|&count| Vec::with_capacity(count as usize)).collect();
        // A hot slot that is already on its chosen shard must stay there, so it is left out of `own`.
        let mut stays = vec![false; indexed.owners.len()];
        let mut hot = vec![false; indexed.owners.len()];
        for &(slot, shard) in &bands.hot {
            stays[usize::from(slot)] = indexed.owners[usize::from(slot)] == shard;
            hot[usize::from(slot)] = true;
        }
        for (slot, &owner) in (0_u16..).zip(&indexed.owners) {
            let index = usize::from(slot);
            if owner != indexed.no_owner && !indexed.pinned.contains(Slot::at(index)) && !stays[index] {
                own[usize::from(owner)].push((loads[index], slot));
            }
        }
        for slots in &mut own {
            slots.sort_unstable();
        }
        let mut assignment = Self {
            indexed,
            loads,
            bands,
            owner: indexed.owners.clone(),
            load: Self::loads(indexed, loads, &indexed.owners),
            count: indexed.counts.clone(),
            hot,
            own,
            received: vec![Vec::new(); indexed.shards.len()],
            over: SortedVec::new(),
            under: SortedVec::new(),
            capacities: SortedVec::new(),
            offers: SortedVec::new(),
            queue_keys: vec![[0; 4]; indexed.shards.len()],
            journal: Vec::new(),
            moved: SortedVec::new(),
        };
        (0..indexed.shards.len()).for_each(|shard| assignment.refresh(shard));
        assignment
    }

    /// Whether the shard's weight is above 0. Shards of weight 0 are being emptied.
    pub fn is_weighted(&self, shard: usize) -> bool {
        self.indexed.bounds[shard].weight > 0
    }

    /// Whether the slot is movable and still at its original owner.
    pub fn is_own(&self, slot: u16) -> bool {
        let owner = usize::from(self.owner[usize::from(slot)]);
        self.own[owner].binary_search(&(self.loads[usize::from(slot)], slot)).is_ok()
    }

    /// Returns how much load the shard can give away without becoming underloaded, or `None` if it cannot give a slot.
    pub fn may_give(&self, shard: usize) -> Option<u64> {
        if !self.is_weighted(shard) || self.count[shard] <= self.indexed.bounds[shard].lb {
            return None;
        }
        self.load[shard].checked_sub(self.bands.lo[shard])
    }

    /// Returns how much load the shard can receive without becoming overloaded, or `None` if it cannot receive a slot.
    pub fn may_take(&self, shard: usize) -> Option<u64> {
        if !self.has_room_for_slot(shard) {
            return None;
        }
        self.bands.hi[shard].checked_sub(self.load[shard])
    }

    /// Whether the shard's weight and `max_slots` allow it another slot, whatever its load.
    fn has_room_for_slot(&self, shard: usize) -> bool {
        self.is_weighted(shard) && self.count[shard] < self.indexed.bounds[shard].ub
    }

    /// Returns how much load the shard lacks to its fair share. The result is negative if it has more.
    fn shortfall(&self, shard: usize) -> i128 {
        i128::from(self.bands.mid[shard]) - i128::from(self.load[shard])
    }

    fn is_pinned(&self, slot: u16) -> bool {
        self.indexed.pinned.contains(Slot::at(usize::from(slot)))
    }

    /// Returns by how much the shard is overloaded, or 0.
    pub fn excess(&self, shard: usize) -> u64 {
        self.load[shard].saturating_sub(self.bands.hi[shard])
    }

    /// Returns by how much the shard is underloaded, or 0.
    pub fn deficit(&self, shard: usize) -> u64 {
        self.bands.lo[shard].saturating_sub(self.load[shard])
    }

    /// Updates the shard's entries in the queues `over`, `under`, `capacities` and `offers` after its slots changed.
    fn refresh(&mut self, shard: usize) {
        if !self.is_weighted(shard) {
            return;
        }
        let spare_load = self.may_give(shard).and_then(|most| self.largest(shard, most)).map_or(0, |(load, _)| load);
        let now = [self.excess(shard), self.deficit(shard), self.may_take(shard).unwrap_or(0), spare_load];
        let before = std::mem::replace(&mut self.queue_keys[shard], now);
        let queues = [&mut self.over, &mut self.under, &mut self.capacities, &mut self.offers];
        for ((queue, before), now) in queues.into_iter().zip(before).zip(now) {
            // A key of 0 means that the shard is not in the queue.
            match (before, now) {
                _ if before == now => {}
                (0, _) => queue.insert((now, shard)),
                (_, 0) => queue.remove((before, shard)),
                _ => queue.replace((before, shard), (now, shard)),
            }
        }
    }

    /// Returns the shard's largest unmoved slot with a load in `1..=most`.
    pub fn largest(&self, shard: usize, most: u64) -> Option<(u64, u16)> {
        let slots = &self.own[shard];
        let end = slots.partition_point(|(load, _)| *load <= most);
        slots[..end].last().copied().filter(|(load, _)| *load > 0)
    }

    /// Among the shard's unmoved slots with a load in `need..=most`, returns the `(load, slot)` whose load is closest
    /// to `wanted`.
    fn nearest(&self, shard: usize, need: u64, most: u64, wanted: u64) -> Option<(u64, u16)> {
        let slots = &self.own[shard];
        let end = slots.partition_point(|(load, _)| *load < wanted);
        let above = slots.get(end).copied();
        let below = end.checked_sub(1).map(|at| slots[at]);
        let fits = |(load, _): &(u64, u16)| (need..=most).contains(load) && *load > 0;
        [above, below].into_iter().flatten().filter(fits).min_by_key(|(load, slot)| (load.abs_diff(wanted), *slot))
    }

    /// Gives `slot` to the shard `to`, and records that in the journal.
    pub fn transfer(&mut self, slot: u16, to: usize) {
        let index = usize::from(slot);
        let load = self.loads[usize::from(slot)];
        let from = usize::from(self.owner[index]);
        let had_owner = from < self.load.len();
        if had_owner {
            self.load[from] -= load;
            self.count[from] -= 1;
            for slots in [&mut self.own[from], &mut self.received[from]] {
                if let Ok(at) = slots.binary_search(&(load, slot)) {
                    slots.remove(at);
                }
            }
        }
        self.journal.push((slot, self.owner[index]));
        if usize::from(self.indexed.owners[index]) == to {
            self.moved.remove(slot);
        } else {
            self.moved.insert(slot);
        }
        self.load[to] += load;
        self.count[to] += 1;
        self.owner[index] = u16::try_from(to).expect("a shard index fits in u16");
        let is_at_origin = self.indexed.owners[index] == self.owner[index];
        // `own` and `received` list only slots that the search may move again.
        let stays = if is_at_origin { self.is_pinned(slot) } else { self.hot[index] };
        if !stays {
            let slots = if is_at_origin { &mut self.own[to] } else { &mut self.received[to] };
            let at = slots.binary_search(&(load, slot)).unwrap_or_else(|at| at);
            slots.insert(at, (load, slot));
        }
        self.refresh(to);
        if had_owner {
            self.refresh(from);
        }
    }

    /// Undoes transfers until the journal has `length` entries.
    ///
    /// Those transfers must not include the first placement of an unassigned slot, which has no shard to return to.
    pub fn revert(&mut self, length: usize) {
        while self.journal.len() > length {
            let (slot, from) = self.journal.pop().expect("the journal is not empty");
            self.transfer(slot, usize::from(from));
            // Undoing is itself a transfer, so remove the entry that it has just added.
            self.journal.pop();
        }
    }

    /// Returns a tuple for comparing assignments, where lower is better: the number of slots by which shards violate
    /// their slot count limits, the total load outside the allowed ranges, and the number of moved slots.
    pub fn cost(&self) -> (u32, u64, usize) {
        let wrong = |(shard, &count): (usize, &u32)| {
            let bounds = &self.indexed.bounds[shard];
            count.saturating_sub(bounds.ub) + bounds.lb.saturating_sub(count)
        };
        let sum = |of: &SortedVec<(u64, usize)>| of.iter().map(|(load, _)| load).sum::<u64>();
        let slots = self.count.iter().enumerate().map(wrong).sum();
        (slots, sum(&self.over) + sum(&self.under), self.moved.len())
    }

    /// Whether every shard is within its allowed load range and its slot count limits.
    pub fn is_feasible(&self) -> bool {
        let (slots, outside, _) = self.cost();
        slots == 0 && outside == 0
    }

    /// Counts the slots that moved from one shard to another. Slots that had no owner in the input do not count.
    ///
    /// Call this only after [`Self::place_orphans`], which puts all unassigned slots into `moved`.
    pub fn moves(&self) -> u32 {
        u32::try_from(self.moved.len()).expect("a slot count is at most 16384") - self.indexed.unassigned
    }

    /// Whether the assignment is feasible, and has no more moves than the lower bound `bound`.
    pub fn is_optimal(&self, bound: u32) -> bool {
        self.is_feasible() && self.moves() <= bound
    }

    /// Returns the shard that owned the slot in the input, if the slot could move back: the shard's weight is above 0,
    /// and the slot alone does not exceed the shard's maximum load.
    pub fn origin(&self, slot: u16) -> Option<usize> {
        let before = self.indexed.owners[usize::from(slot)];
        let load = self.loads[usize::from(slot)];
        if before == self.indexed.no_owner {
            return None;
        }
        let origin = usize::from(before);
        if self.is_weighted(origin) && load <= self.bands.hi[origin] { Some(origin) } else { None }
    }

    /// Whether `max_slots` would let the shard take another slot if it gave away all the movable slots that it started
    /// with.
    fn has_room_after_giving_own(&self, shard: usize) -> bool {
        (self.count[shard] as usize - self.own[shard].len()) < self.indexed.bounds[shard].ub as usize
    }

    /// Moves each hot slot to the shard that [`LoadBands`] has chosen for it, unless that shard's `max_slots` rules it
    /// out. The shard may become overloaded here. `level` then moves its other slots away.
    pub fn place_hot(&mut self) {
        for &(slot, shard) in &self.bands.hot {
            if self.owner[usize::from(slot)] != shard && self.has_room_after_giving_own(usize::from(shard)) {
                self.transfer(slot, usize::from(shard));
            }
        }
    }

    /// Places slots whose load is too large for some shards, which happens with unequal weights. Slots are handled
    /// largest first. Each stays with its owner if it fits there, and otherwise moves to the most underloaded shard
    /// that can hold it.
    pub fn place_large(&mut self, ranking: &Ranking) {
        let open: Vec<usize> =
            (0..self.load.len()).filter(|&i| self.is_weighted(i) && self.has_room_after_giving_own(i)).collect();
        let smallest_limit = open.iter().map(|&shard| self.bands.hi[shard]).min().unwrap_or(0);
        // Compute how much load each shard could receive if it gave away all of its movable slots.
        let mut capacities = vec![0; self.load.len()];
        for &shard in &open {
            let movable_load: u64 = self.own[shard].iter().map(|(load, _)| load).sum();
            capacities[shard] = (self.bands.hi[shard] + movable_load).saturating_sub(self.load[shard]);
        }
        // `ranking.slots` is in descending order of load, so after one slot that fits every shard, all others do.
        for &slot in &ranking.slots {
            let load = self.loads[usize::from(slot)];
            if load <= smallest_limit {
                break;
            }
            if self.hot[usize::from(slot)] || self.is_pinned(slot) {
                continue;
            }
            // The owner of an unassigned slot has no entry in `capacities`.
            let owner = usize::from(self.owner[usize::from(slot)]);
            if owner < capacities.len() && load <= capacities[owner] {
                capacities[owner] -= load;
                continue;
            }
            let with_room = open.iter().copied().filter(|&shard| load <= capacities[shard]);
            if let Some(to) = with_room.max_by_key(|&shard| self.shortfall(shard)) {
                capacities[to] -= load;
                self.transfer(slot, to);
            }
        }
    }

    /// Finds owners for unassigned slots and for the slots of shards that are being emptied. In descending order of
    /// load, each slot goes to the shard that is farthest below its fair share. This is the longest-processing-time
    /// rule (Graham, 1969).
    pub fn place_orphans(&mut self) {
        let mut orphans = Vec::new();
        for (slot, &owner) in (0_u16..).zip(&self.owner) {
            let is_unassigned = owner == self.indexed.no_owner;
            if is_unassigned || (!self.is_weighted(usize::from(owner)) && !self.is_pinned(slot)) {
                orphans.push(slot);
            }
        }
        orphans.sort_by_key(|&slot| Reverse(self.loads[usize::from(slot)]));
        // First give the slots with the least load to shards that are below their `min_slots`.
        for (shard, bounds) in self.indexed.bounds.iter().enumerate() {
            while self.count[shard] < bounds.lb
                && let Some(slot) = orphans.pop()
            {
                self.transfer(slot, shard);
            }
        }
        let open = (0..self.load.len()).filter(|&shard| self.has_room_for_slot(shard));
        let mut queue: BinaryHeap<_> = open.map(|shard| self.rank_receiver(shard)).collect();
        for slot in orphans {
            let (_, _, Reverse(to)) = queue.pop().expect("the slot limits were validated, so some shard has room");
            self.transfer(slot, to);
            if self.has_room_for_slot(to) {
                queue.push(self.rank_receiver(to));
            }
        }
    }

    /// Returns the shard's priority for the next orphaned slot. The shard that lacks the most load comes first, then
    /// the one that lacks the most slots, and then the lowest index.
    fn rank_receiver(&self, shard: usize) -> (i128, i64, Reverse<usize>) {
        let missing_slots = i64::from(self.indexed.shares.floor(shard)) - i64::from(self.count[shard]);
        (self.shortfall(shard), missing_slots, Reverse(shard))
    }

    /// Moves slots greedily, overloaded shards first, until each shard is within its allowed load range or no move
    /// brings it closer.
    pub fn level(&mut self) {
        // The queue entries for which no move was found. An entry includes the distance from the band, so a shard is
        // tried again once its load has changed.
        let mut stuck = BTreeSet::new();
        loop {
            let over = self.over.iter().rev().find(|entry| !stuck.contains(*entry)).copied();
            let under = self.under.iter().rev().find(|entry| !stuck.contains(*entry)).copied();
            let (entry, found) = match (over, under) {
                (None, None) => return,
                (Some(entry @ (_, from)), _) => (entry, self.find_move_from(from)),
                (None, Some(entry @ (_, to))) => (entry, self.find_move_to(to)),
            };
            match found {
                Some((slot, to)) => self.transfer(slot, to),
                None => _ = stuck.insert(entry),
            }
        }
    }

    /// Finds a `(slot, receiver)` move for an overloaded shard, preferring underloaded receivers.
    fn find_move_from(&self, from: usize) -> Option<(u16, usize)> {
        if let Some(found) = self.find_move_fixing_both(from) {
            return Some(found);
        }
        let underloaded = self.under.iter().rev().take(PARTNERS_MAX).map(|(_, to)| *to);
        let with_capacity = self.capacities.iter().rev().take(PARTNERS_MAX).map(|(_, to)| *to);
        underloaded.chain(with_capacity).filter(|to| *to != from).find_map(|to| Some((self.find_slot(from, to)?, to)))
    }

    /// Finds the largest slot of `from` whose move brings both `from` and an underloaded receiver into their allowed
    /// load ranges. Returns `(slot, receiver)`.
    fn find_move_fixing_both(&self, from: usize) -> Option<(u16, usize)> {
        let need = self.excess(from);
        let most = self.may_give(from)?;
        let slots = &self.own[from];
        let end = slots.partition_point(|(load, _)| *load <= most);
        let start = slots.partition_point(|(load, _)| *load < need);
        slots[start..end].iter().rev().find_map(|&(load, slot)| {
            // Take the shard with the largest deficit that this slot covers. `split` returns the entries up to that
            // key, and those after it.
            let underloaded = self.under.split((load, usize::MAX)).0.last()?.1;
            self.may_take(underloaded).is_some_and(|capacity| load <= capacity).then_some((slot, underloaded))
        })
    }

    /// Finds a `(slot, receiver)` move for an underloaded shard, preferring the largest slot that fits.
    fn find_move_to(&self, to: usize) -> Option<(u16, usize)> {
        let capacity = self.may_take(to)?;
        // Try first the donor with the largest offer that fits. Donors with larger offers may have smaller slots too.
        let (fits, larger) = self.offers.split((capacity, usize::MAX));
        let donors = fits.iter().rev().take(1).chain(larger.iter().take(PARTNERS_MAX));
        let mut donors = donors.map(|(_, from)| *from).filter(|from| *from != to);
        donors.find_map(|from| Some((self.find_slot(from, to)?, to)))
    }

    /// Selects a slot to move from shard `from` to shard `to`. Prefers one that brings both into their allowed load
    /// ranges and close to their fair shares. Otherwise takes the largest slot that `from` can spare and `to` can hold.
    fn find_slot(&self, from: usize, to: usize) -> Option<u16> {
        let most = self.may_give(from)?.min(self.may_take(to)?);
        let need = self.excess(from).max(self.deficit(to));
        let above_share = self.load[from].saturating_sub(self.bands.mid[from]);
        let below_share = self.bands.mid[to].saturating_sub(self.load[to]);
        let wanted = above_share.min(below_share);
        let both = if need <= most { self.nearest(from, need, most, wanted.clamp(need, most)) } else { None };
        both.or_else(|| self.largest(from, most)).map(|(_, slot)| slot)
    }

    /// Returns the overloaded and the underloaded shards, worst first.
    pub fn outside(&self) -> (Vec<usize>, Vec<usize>) {
        let shards = |of: &SortedVec<(u64, usize)>| of.iter().rev().map(|(_, shard)| *shard).collect();
        (shards(&self.over), shards(&self.under))
    }
}
