//! The working copy of the slot table that the load search changes.
//!
//! A shard is *overloaded* above its band, and *underloaded* below it. Shards and slots are identified by their
//! indexes.

use slotkeeper_core::domain::Slot;

use super::bands::LoadBands;
use super::sets::SortedVec;
use crate::model::index::IndexedInput;

/// Clusters with more than this many shards get a shorter search, to limit planning time.
const FULL_SEARCH_SHARDS_MAX: usize = 500;

/// Each slot's planned owner, and what follows from that for each shard. All changes go through [`Self::transfer`],
/// which keeps the fields consistent.
pub(super) struct Assignment<'a> {
    /// The cluster before the plan. `indexed.owners` has each slot's origin.
    pub indexed: &'a IndexedInput<'a>,
    pub bands: &'a LoadBands,
    slot_loads: &'a [u64],
    /// Whether each slot is hot.
    hot: Vec<bool>,
    /// Whether each shard must receive nothing. Only [`Self::may_take`] heeds this.
    closed: Vec<bool>,

    /// Each slot's planned owner.
    pub owners: Vec<u16>,
    /// The slots that are not at their origin, including newly assigned ones.
    pub moved: SortedVec<u16>,
    /// Every transfer so far, as `(slot, previous owner)`.
    journal: Vec<(u16, u16)>,

    pub shard_loads: Vec<u64>,
    pub slot_counts: Vec<u32>,
    /// The unpinned slots that each shard had before the plan and still has, the smallest first.
    pub unmoved: Vec<Vec<SlotLoad>>,
    /// The slots that have moved to each shard, except hot ones, the smallest first.
    pub received: Vec<Vec<SlotLoad>>,

    /// `(excess, shard)` for the overloaded shards.
    pub overloaded: SortedVec<(u64, usize)>,
    /// `(deficit, shard)` for the underloaded shards.
    pub underloaded: SortedVec<(u64, usize)>,
    /// `(free capacity, shard)` for the shards that can receive a slot.
    pub capacities: SortedVec<(u64, usize)>,
    /// `(slot load, shard)` for the largest slot that each shard can give away without becoming underloaded.
    pub offers: SortedVec<(u64, usize)>,
    /// The load under which each shard is listed in these four queues, in that order, or 0 if it is not listed.
    queue_keys: Vec<[u64; 4]>,
}

/// A slot with its load. Sorts by load.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SlotLoad {
    pub load: u64,
    pub slot: u16,
}

/// Rates an assignment. Lower is better, and the fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    /// The number of slots by which the shards miss their minimum or maximum slot counts.
    slots_outside_bounds: u32,
    load_outside_bands: u64,
    moved_slots: usize,
}

/// An earlier state to which [`Assignment::roll_back`] can return.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Checkpoint {
    transfers: usize,
}

impl<'a> Assignment<'a> {
    /// Starts with every slot at its origin.
    pub fn new(indexed: &'a IndexedInput<'a>, slot_loads: &'a [u64], bands: &'a LoadBands) -> Self {
        let mut hot = vec![false; indexed.owners.len()];
        for &(slot, _) in &bands.hot {
            hot[usize::from(slot)] = true;
        }
        let mut assignment = Self {
            indexed,
            bands,
            slot_loads,
            hot,
            closed: vec![false; indexed.shards.len()],
            owners: indexed.owners.clone(),
            moved: SortedVec::new(),
            journal: Vec::new(),
            shard_loads: indexed.sum_loads(slot_loads, &indexed.owners),
            slot_counts: indexed.counts.clone(),
            unmoved: list_movable(indexed, slot_loads, bands),
            received: vec![Vec::new(); indexed.shards.len()],
            overloaded: SortedVec::new(),
            underloaded: SortedVec::new(),
            capacities: SortedVec::new(),
            offers: SortedVec::new(),
            queue_keys: vec![[0; 4]; indexed.shards.len()],
        };
        for shard in 0..indexed.shards.len() {
            assignment.update_queues(shard);
        }
        assignment
    }

    /// Makes [`Self::may_take`] refuse the shards that are above their bands now.
    pub fn close_overloaded(&mut self) {
        for shard in self.list_overloaded() {
            self.closed[shard] = true;
        }
    }

    /// Gives `slot` to the shard `to`.
    pub fn transfer(&mut self, slot: u16, to: usize) {
        let from = self.owner(slot);
        let entry = SlotLoad { load: self.slot_load(slot), slot };
        let had_owner = from < self.shard_count();
        if had_owner {
            self.remove_from(from, entry);
        }
        self.journal.push((slot, self.owners[usize::from(slot)]));
        self.owners[usize::from(slot)] = u16::try_from(to).expect("a shard index fits in u16");
        self.add_to(to, entry);
        self.update_queues(to);
        if had_owner {
            self.update_queues(from);
        }
    }

    fn remove_from(&mut self, shard: usize, entry: SlotLoad) {
        self.shard_loads[shard] -= entry.load;
        self.slot_counts[shard] -= 1;
        for slots in [&mut self.unmoved[shard], &mut self.received[shard]] {
            if let Ok(at) = slots.binary_search(&entry) {
                slots.remove(at);
            }
        }
    }

    fn add_to(&mut self, shard: usize, entry: SlotLoad) {
        self.shard_loads[shard] += entry.load;
        self.slot_counts[shard] += 1;
        if shard == self.origin(entry.slot) {
            self.moved.remove(entry.slot);
            if !self.is_pinned(entry.slot) {
                insert_sorted(&mut self.unmoved[shard], entry);
            }
        } else {
            self.moved.insert(entry.slot);
            if !self.is_hot(entry.slot) {
                insert_sorted(&mut self.received[shard], entry);
            }
        }
    }

    fn update_queues(&mut self, shard: usize) {
        if !self.is_weighted(shard) {
            return;
        }
        let offer = self.may_give(shard).and_then(|most| self.find_largest(shard, most)).map_or(0, |found| found.load);
        let new_keys = [self.excess(shard), self.deficit(shard), self.may_take(shard).unwrap_or(0), offer];
        let old_keys = std::mem::replace(&mut self.queue_keys[shard], new_keys);
        let queues = [&mut self.overloaded, &mut self.underloaded, &mut self.capacities, &mut self.offers];
        for ((queue, old), new) in queues.into_iter().zip(old_keys).zip(new_keys) {
            match (old, new) {
                _ if old == new => {}
                (0, _) => queue.insert((new, shard)),
                (_, 0) => queue.remove((old, shard)),
                _ => queue.replace((old, shard), (new, shard)),
            }
        }
    }

    pub fn checkpoint(&self) -> Checkpoint {
        Checkpoint { transfers: self.journal.len() }
    }

    /// Undoes the transfers since `checkpoint`. They must not include the first placement of an unassigned slot, which
    /// has no shard to return to.
    pub fn roll_back(&mut self, checkpoint: Checkpoint) {
        while self.journal.len() > checkpoint.transfers {
            let (slot, from) = self.journal.pop().expect("the journal is not empty");
            self.transfer(slot, usize::from(from));
            // Undoing is itself a transfer, so remove the entry that it has just added.
            self.journal.pop();
        }
    }
}

/// Facts about one slot.
impl Assignment<'_> {
    pub fn slot_load(&self, slot: u16) -> u64 {
        self.slot_loads[usize::from(slot)]
    }

    /// Returns the planned owner. For a slot without one, that is the index after the last shard.
    pub fn owner(&self, slot: u16) -> usize {
        usize::from(self.owners[usize::from(slot)])
    }

    /// Returns the owner before the plan. For a slot without one, that is the index after the last shard.
    pub fn origin(&self, slot: u16) -> usize {
        usize::from(self.indexed.owners[usize::from(slot)])
    }

    /// Returns the slot's origin, unless the slot was unassigned or its origin is being emptied.
    pub fn weighted_origin(&self, slot: u16) -> Option<usize> {
        let origin = self.origin(slot);
        (origin < self.shard_count() && self.is_weighted(origin)).then_some(origin)
    }

    /// Whether the slot's load alone exceeds every band. It then stays on the shard that [`LoadBands`] chose for it.
    pub fn is_hot(&self, slot: u16) -> bool {
        self.hot[usize::from(slot)]
    }

    pub fn is_pinned(&self, slot: u16) -> bool {
        self.indexed.pinned.contains(Slot::at(usize::from(slot)))
    }

    /// Whether the slot is movable and still at its origin.
    pub fn is_unmoved(&self, slot: u16) -> bool {
        self.unmoved[self.owner(slot)].binary_search(&SlotLoad { load: self.slot_load(slot), slot }).is_ok()
    }
}

/// Facts about one shard.
impl Assignment<'_> {
    /// Whether the shard's weight is above 0. Shards of weight 0 are being emptied.
    pub fn is_weighted(&self, shard: usize) -> bool {
        self.indexed.bounds[shard].weight > 0
    }

    /// Whether the shard has more than its minimum slot count.
    pub fn has_spare_slot(&self, shard: usize) -> bool {
        self.slot_counts[shard] > self.indexed.bounds[shard].min_count
    }

    /// Whether the shard has less than its maximum slot count.
    pub fn has_room_for_slot(&self, shard: usize) -> bool {
        self.slot_counts[shard] < self.indexed.bounds[shard].max_count
    }

    /// Whether the shard has less than its minimum slot count.
    pub fn lacks_slots(&self, shard: usize) -> bool {
        self.slot_counts[shard] < self.indexed.bounds[shard].min_count
    }

    /// Returns by how much the shard is overloaded, or 0.
    pub fn excess(&self, shard: usize) -> u64 {
        self.shard_loads[shard].saturating_sub(self.bands.hi[shard])
    }

    /// Returns by how much the shard is underloaded, or 0.
    pub fn deficit(&self, shard: usize) -> u64 {
        self.bands.lo[shard].saturating_sub(self.shard_loads[shard])
    }

    /// Returns how much load the shard can lose and stay in its band, or `None` if it is underloaded.
    pub fn spare_load(&self, shard: usize) -> Option<u64> {
        self.shard_loads[shard].checked_sub(self.bands.lo[shard])
    }

    /// Returns how much load the shard can gain and stay in its band, or `None` if it is overloaded.
    pub fn free_capacity(&self, shard: usize) -> Option<u64> {
        self.bands.hi[shard].checked_sub(self.shard_loads[shard])
    }

    /// Returns the load of the largest slot that the shard could give, or `None` if it cannot give any.
    pub fn may_give(&self, shard: usize) -> Option<u64> {
        if self.is_weighted(shard) && self.has_spare_slot(shard) { self.spare_load(shard) } else { None }
    }

    /// Returns the load of the largest slot that the shard could take, or `None` if it cannot take any.
    pub fn may_take(&self, shard: usize) -> Option<u64> {
        let may_receive = self.is_weighted(shard) && self.has_room_for_slot(shard) && !self.closed[shard];
        if may_receive { self.free_capacity(shard) } else { None }
    }

    /// Returns the total load of the shard's `unmoved` slots.
    pub fn unmoved_load(&self, shard: usize) -> u64 {
        self.unmoved[shard].iter().map(|entry| entry.load).sum()
    }

    /// Returns the shard's largest unmoved slot with a load in `1..=most`.
    pub fn find_largest(&self, shard: usize, most: u64) -> Option<SlotLoad> {
        let slots = &self.unmoved[shard];
        let end = slots.partition_point(|entry| entry.load <= most);
        slots[..end].last().copied().filter(|entry| entry.load > 0)
    }
}

/// Facts about the whole assignment.
impl Assignment<'_> {
    pub fn shard_count(&self) -> usize {
        self.shard_loads.len()
    }

    /// Whether the cluster is too large for the full search.
    pub fn has_many_shards(&self) -> bool {
        self.shard_count() > FULL_SEARCH_SHARDS_MAX
    }

    /// Returns the overloaded shards, the worst first.
    pub fn list_overloaded(&self) -> Vec<usize> {
        self.overloaded.iter().rev().map(|(_, shard)| *shard).collect()
    }

    /// Returns the underloaded shards, the worst first.
    pub fn list_underloaded(&self) -> Vec<usize> {
        self.underloaded.iter().rev().map(|(_, shard)| *shard).collect()
    }

    pub fn cost(&self) -> Cost {
        let mut slots_outside_bounds = 0;
        for (&count, bounds) in self.slot_counts.iter().zip(&self.indexed.bounds) {
            slots_outside_bounds += count.saturating_sub(bounds.max_count) + bounds.min_count.saturating_sub(count);
        }
        let excess: u64 = self.overloaded.iter().map(|(excess, _)| excess).sum();
        let deficit: u64 = self.underloaded.iter().map(|(deficit, _)| deficit).sum();
        Cost { slots_outside_bounds, load_outside_bands: excess + deficit, moved_slots: self.moved.len() }
    }

    /// Whether every shard is within its band and its slot count bounds.
    pub fn is_feasible(&self) -> bool {
        let cost = self.cost();
        cost.slots_outside_bounds == 0 && cost.load_outside_bands == 0
    }

    /// Counts the slots that move from one shard to another. Requires that every unassigned slot has been placed.
    pub fn moves(&self) -> u32 {
        u32::try_from(self.moved.len()).expect("a slot count is at most 16384") - self.indexed.unassigned
    }
}

/// Lists each shard's slots, the smallest first. Omits those that must stay: pinned slots, and hot slots that are
/// already on the shard chosen for them.
fn list_movable(indexed: &IndexedInput<'_>, slot_loads: &[u64], bands: &LoadBands) -> Vec<Vec<SlotLoad>> {
    let mut is_on_holder = vec![false; indexed.owners.len()];
    for &(slot, holder) in &bands.hot {
        is_on_holder[usize::from(slot)] = indexed.owners[usize::from(slot)] == holder;
    }
    let mut movable: Vec<Vec<SlotLoad>> =
        indexed.counts.iter().map(|&count| Vec::with_capacity(count as usize)).collect();
    for (slot, &owner) in (0_u16..).zip(&indexed.owners) {
        let index = usize::from(slot);
        if owner != indexed.no_owner && !indexed.pinned.contains(Slot::at(index)) && !is_on_holder[index] {
            movable[usize::from(owner)].push(SlotLoad { load: slot_loads[index], slot });
        }
    }
    for slots in &mut movable {
        slots.sort_unstable();
    }
    movable
}

fn insert_sorted(slots: &mut Vec<SlotLoad>, entry: SlotLoad) {
    let at = slots.binary_search(&entry).unwrap_or_else(|at| at);
    slots.insert(at, entry);
}
