//! The slot assignment that the load search modifies, and the greedy steps that bring each shard into its *band* (its
//! allowed load range).

use std::collections::BTreeSet;

use slotkeeper_core::domain::Slot;

use super::bands::LoadBands;
use super::ranking::Ranking;
use super::sets::SortedVec;
use crate::model::index::IndexedInput;

/// How many other shards to try as the donor or receiver of a move before giving up on a shard.
const PARTNERS_MAX: usize = 24;

/// The working state of the load search: each slot's owner, each shard's load and slot count, and priority queues of
/// shards. All changes go through [`Self::transfer`], which keeps them consistent.
pub(crate) struct Assignment<'a> {
    pub indexed: &'a IndexedInput<'a>,
    pub loads: &'a [u64],
    pub bands: &'a LoadBands,
    pub owner: Vec<u16>,
    pub load: Vec<u64>,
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
    /// The undo log of `(slot, previous owner)` entries.
    pub journal: Vec<(u16, u16)>,
    /// Slots whose owner differs from the input, including newly assigned ones.
    pub moved: SortedVec<u16>,
}

impl<'a> Assignment<'a> {
    /// Returns each shard's load under `owners`.
    pub fn loads(indexed: &IndexedInput<'_>, loads: &[u64], owners: &[u16]) -> Vec<u64> {
        let mut of = vec![0_u64; indexed.shards.len() + 1];
        owners.iter().zip(loads).for_each(|(&owner, load)| of[usize::from(owner)] += load);
        of.truncate(indexed.shards.len());
        of
    }

    pub fn new(indexed: &'a IndexedInput<'a>, loads: &'a [u64], bands: &'a LoadBands) -> Self {
        let mut own: Vec<Vec<(u64, u16)>> =
            indexed.counts.iter().map(|&count| Vec::with_capacity(count as usize)).collect();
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
        let may = self.is_weighted(shard) && self.count[shard] > self.indexed.bounds[shard].lb;
        may.then(|| self.load[shard].checked_sub(self.bands.lo[shard])).flatten()
    }

    /// Returns how much load the shard can receive without becoming overloaded, or `None` if it cannot receive a slot.
    pub fn may_take(&self, shard: usize) -> Option<u64> {
        let may = self.is_weighted(shard) && self.count[shard] < self.indexed.bounds[shard].ub;
        may.then(|| self.bands.hi[shard].checked_sub(self.load[shard])).flatten()
    }

    pub fn excess(&self, shard: usize) -> u64 {
        self.load[shard].saturating_sub(self.bands.hi[shard])
    }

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

    pub fn transfer(&mut self, slot: u16, to: usize) {
        let index = usize::from(slot);
        let load = self.loads[usize::from(slot)];
        let from = usize::from(self.owner[index]);
        let with_owner = from < self.load.len();
        if with_owner {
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
        let stays = if is_at_origin { self.indexed.pinned.contains(Slot::at(index)) } else { self.hot[index] };
        if !stays {
            let slots = if is_at_origin { &mut self.own[to] } else { &mut self.received[to] };
            let at = slots.binary_search(&(load, slot)).unwrap_or_else(|at| at);
            slots.insert(at, (load, slot));
        }
        self.refresh(to);
        if with_owner {
            self.refresh(from);
        }
    }

    /// Undoes transfers until the journal has `length` entries.
    pub fn revert(&mut self, length: usize) {
        while self.journal.len() > length {
            let (slot, from) = self.journal.pop().expect("the journal is not empty");
            self.transfer(slot, usize::from(from));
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
    pub fn moves(&self) -> u32 {
        u32::try_from(self.moved.len()).expect("a slot count is at most 16384") - self.indexed.unassigned
    }

    pub fn is_optimal(&self, bound: u32) -> bool {
        self.is_feasible() && self.moves() <= bound
    }

    /// Returns the shard that owned the slot in the input, if the slot could move back: the shard's weight is above 0,
    /// and the slot alone does not exceed the shard's maximum load.
    pub fn origin(&self, slot: u16) -> Option<usize> {
        let before = self.indexed.owners[usize::from(slot)];
        let load = self.loads[usize::from(slot)];
        let has_capacity = |shard: &usize| self.is_weighted(*shard) && load <= self.bands.hi[*shard];
        Some(usize::from(before)).filter(|shard| before != self.indexed.no_owner && has_capacity(shard))
    }

    /// Whether `max_slots` would let the shard take another slot if it gave away all the movable slots that it started
    /// with.
    fn may_have_others(&self, shard: usize) -> bool {
        (self.count[shard] as usize - self.own[shard].len()) < self.indexed.bounds[shard].ub as usize
    }

    pub fn place_hot(&mut self) {
        for &(slot, shard) in &self.bands.hot {
            if self.owner[usize::from(slot)] != shard && self.may_have_others(usize::from(shard)) {
                self.transfer(slot, usize::from(shard));
            }
        }
    }

    /// Places slots whose load is too large for some shards, which happens with unequal weights. Slots are handled
    /// largest first. Each stays with its owner if it fits there, and otherwise moves to the most underloaded shard
    /// that can hold it.
    pub fn place_large(&mut self, ranking: &Ranking) {
        let open: Vec<usize> =
            (0..self.load.len()).filter(|&i| self.is_weighted(i) && self.may_have_others(i)).collect();
        let least = open.iter().map(|&shard| self.bands.hi[shard]).min().unwrap_or(0);
        // Compute how much load each shard could receive if it gave away all of its movable slots.
        let mut capacities = vec![0; self.load.len()];
        for &shard in &open {
            let offers: u64 = self.own[shard].iter().map(|(load, _)| load).sum();
            capacities[shard] = (self.bands.hi[shard] + offers).saturating_sub(self.load[shard]);
        }
        let load = |slot: u16| self.loads[usize::from(slot)];
        let is_free =
            |slot: &u16| !self.hot[usize::from(*slot)] && !self.indexed.pinned.contains(Slot::at(usize::from(*slot)));
        let large: Vec<u16> =
            ranking.slots.iter().copied().take_while(|&slot| load(slot) > least).filter(is_free).collect();
        for slot in large {
            let load = self.loads[usize::from(slot)];
            let owner = usize::from(self.owner[usize::from(slot)]);
            let fits = |shard: &usize| capacities.get(*shard).is_some_and(|capacity| load <= *capacity);
            let shortfall = |shard: &usize| i128::from(self.bands.mid[*shard]) - i128::from(self.load[*shard]);
            let least_loaded = || open.iter().copied().filter(fits).max_by_key(shortfall);
            let Some(to) = Some(owner).filter(fits).or_else(least_loaded) else { continue };
            capacities[to] -= load;
            if to != owner {
                self.transfer(slot, to);
            }
        }
    }

    /// Finds owners for unassigned slots and for the slots of shards that are being emptied. In descending order of
    /// load, each slot goes to the shard that is farthest below its fair share. This is the longest-processing-time
    /// rule (Graham, 1969).
    pub fn place_orphans(&mut self) {
        let no_owner = self.indexed.no_owner;
        let is_orphan = |&(slot, &owner): &(u16, &u16)| match owner {
            owner if owner == no_owner => true,
            owner => {
                !self.is_weighted(usize::from(owner)) && !self.indexed.pinned.contains(Slot::at(usize::from(slot)))
            }
        };
        let mut orphans: Vec<u16> = (0_u16..).zip(&self.owner).filter(is_orphan).map(|(slot, _)| slot).collect();
        orphans.sort_by_key(|&slot| std::cmp::Reverse(self.loads[usize::from(slot)]));
        // First give the slots with the least load to shards that are below their `min_slots`.
        for (shard, bounds) in self.indexed.bounds.iter().enumerate() {
            while self.count[shard] < bounds.lb
                && let Some(slot) = orphans.pop()
            {
                self.transfer(slot, shard);
            }
        }
        let key = |assignment: &Self, shard: usize| {
            let below = i128::from(assignment.bands.mid[shard]) - i128::from(assignment.load[shard]);
            let missing = i64::from(assignment.indexed.shares.floor(shard)) - i64::from(assignment.count[shard]);
            (below, missing, std::cmp::Reverse(shard))
        };
        let has_capacity = |assignment: &Self, shard: usize| {
            assignment.is_weighted(shard) && assignment.count[shard] < assignment.indexed.bounds[shard].ub
        };
        let open = (0..self.load.len()).filter(|&shard| has_capacity(self, shard));
        let mut queue: std::collections::BinaryHeap<_> = open.map(|shard| key(self, shard)).collect();
        for slot in orphans {
            let (_, _, std::cmp::Reverse(to)) =
                queue.pop().expect("the slot limits were validated, so some shard has room");
            self.transfer(slot, to);
            if has_capacity(self, to) {
                queue.push(key(self, to));
            }
        }
    }

    /// Moves slots greedily, overloaded shards first, until each shard is within its allowed load range or no move
    /// brings it closer.
    pub fn level(&mut self) {
        let mut stuck = BTreeSet::new();
        loop {
            let over = self.over.iter().rev().find(|entry| !stuck.contains(*entry)).copied();
            let under = self.under.iter().rev().find(|entry| !stuck.contains(*entry)).copied();
            let found = match (over, under) {
                (None, None) => return,
                (Some((_, from)), _) => self.find_move_from(from),
                (None, Some((_, to))) => self.find_move_to(to),
            };
            match (found, over.or(under)) {
                (Some((slot, to)), _) => self.transfer(slot, to),
                (None, Some(entry)) => drop(stuck.insert(entry)),
                (None, None) => unreachable!("the loop has already returned if no shard is left to balance"),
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
            let underloaded = self.under.split((load, usize::MAX)).0.last()?.1;
            self.may_take(underloaded).is_some_and(|capacity| load <= capacity).then_some((slot, underloaded))
        })
    }

    /// Finds a `(slot, receiver)` move for an underloaded shard, preferring the largest slot that fits.
    fn find_move_to(&self, to: usize) -> Option<(u16, usize)> {
        let capacity = self.may_take(to)?;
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
        let gap = |above: u64, below: u64| above.saturating_sub(below);
        let wanted = gap(self.load[from], self.bands.mid[from]).min(gap(self.bands.mid[to], self.load[to]));
        let both = if need <= most { self.nearest(from, need, most, wanted.clamp(need, most)) } else { None };
        both.or_else(|| self.largest(from, most)).map(|(_, slot)| slot)
    }

    /// Returns the overloaded and the underloaded shards, worst first.
    pub fn outside(&self) -> (Vec<usize>, Vec<usize>) {
        let shards = |of: &SortedVec<(u64, usize)>| of.iter().rev().map(|(_, shard)| *shard).collect();
        (shards(&self.over), shards(&self.under))
    }
}

/// Clusters with more than this many shards get a shorter search, to limit planning time.
pub(super) const FULL_SEARCH_SHARDS_MAX: usize = 500;
