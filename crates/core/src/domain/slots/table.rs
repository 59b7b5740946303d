//! The slot table, in which each slot has one owner or is unassigned.
//!
//! It is the central state of a cluster. The planner reads it, rollouts change it, and clients route their keys by it.
//! Owners are stored as indexes into a sorted list of shard ids, which keeps the table small and cheap to compare.
//! Clones are copy-on-write.
//!
//! A *run* is a longest range of consecutive slots with the same owner.

use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use super::owner_list::{differing_owners, owner_runs};
use crate::domain::{Invalid, SLOT_COUNT, ShardId, Slot, SlotRange, SlotSet};

/// Marks an unassigned slot in [`SlotTable::owners`].
pub const UNASSIGNED: u16 = u16::MAX;

/// Maps each slot to at most one shard.
///
/// The table lists all shards, including empty ones. It is serialized as the shard list and one
/// `[first, last, shard index]` entry for each range of consecutive slots with the same owner.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "Encoded", into = "Encoded")]
pub struct SlotTable {
    shards: Arc<Vec<ShardId>>,
    owners: Arc<[u16]>,
    /// A cache of each shard's slot ranges. Computed on first use and shared between unmodified clones.
    by_shard: Arc<OnceLock<ByShard>>,
}

impl SlotTable {
    /// A table without shards: every slot is unassigned.
    #[must_use]
    pub fn new() -> Self {
        Self::from_sorted_shards(Vec::new())
    }

    /// A table of these shards, in any order, in which every slot is unassigned.
    ///
    /// # Errors
    /// Returns [`Invalid`] if a shard is listed twice, or there are more shards than slots.
    pub fn with_shards(mut shards: Vec<ShardId>) -> Result<Self, Invalid> {
        shards.sort_unstable();
        if let Some((_, duplicate)) = shards.iter().zip(shards.iter().skip(1)).find(|(a, b)| a == b) {
            return Err(Invalid::new("shard", format!("{duplicate} is listed twice")));
        }
        if shards.len() > SLOT_COUNT {
            return Err(Invalid::new("shards", format!("too many shards: {} (limit {SLOT_COUNT})", shards.len())));
        }
        Ok(Self::from_sorted_shards(shards))
    }

    fn from_sorted_shards(shards: Vec<ShardId>) -> Self {
        let owners = std::iter::repeat_n(UNASSIGNED, SLOT_COUNT).collect();
        Self { shards: Arc::new(shards), owners, by_shard: Arc::default() }
    }

    /// The shards, sorted by id.
    #[must_use]
    pub fn shards(&self) -> &[ShardId] {
        &self.shards
    }

    /// The owner of each slot as an index into [`SlotTable::shards`], or [`UNASSIGNED`]; 16384 entries.
    #[must_use]
    pub fn owners(&self) -> &[u16] {
        &self.owners
    }

    /// The index of a shard in [`SlotTable::shards`].
    #[must_use]
    pub fn index_of(&self, shard: &ShardId) -> Option<u16> {
        let index = self.shards.binary_search(shard).ok()?;
        Some(u16::try_from(index).expect("insert_shard bounds the number of shards"))
    }

    /// The shard that owns the slot.
    #[must_use]
    pub fn owner(&self, slot: Slot) -> Option<&ShardId> {
        // `UNASSIGNED` is beyond the end of any list of shards, so it yields `None`.
        self.shards.get(usize::from(self.owners[slot.index()]))
    }

    /// Adds an empty shard. Returns `false` if it already exists.
    ///
    /// # Panics
    /// Panics if the table already has 16384 shards. The state machine enforces a lower limit.
    pub fn insert_shard(&mut self, shard: ShardId) -> bool {
        let Err(position) = self.shards.binary_search(&shard) else { return false };
        assert!(self.shards.len() < SLOT_COUNT, "more shards than slots");
        Arc::make_mut(&mut self.shards).insert(position, shard);
        // The later shards have moved up by one position, so their indexes must follow.
        let index = u16::try_from(position).expect("there are fewer shards than slots");
        for owner in Arc::make_mut(&mut self.owners) {
            *owner += u16::from((index..UNASSIGNED).contains(owner));
        }
        if let Some(by_shard) = self.by_shard_mut() {
            by_shard.starts.insert(position, by_shard.starts[position]);
        }
        true
    }

    /// Removes an empty shard.
    ///
    /// # Errors
    /// Returns [`Invalid`] if it is not listed or still owns a slot.
    pub fn remove_shard(&mut self, shard: &ShardId) -> Result<(), Invalid> {
        let index =
            self.index_of(shard).ok_or_else(|| Invalid::new("shard", format!("{shard} is not in the table")))?;
        let owned = self.count_of(shard);
        if owned > 0 {
            return Err(Invalid::new("shard", format!("{shard} still owns {owned} slots")));
        }
        Arc::make_mut(&mut self.shards).remove(usize::from(index));
        for owner in Arc::make_mut(&mut self.owners) {
            *owner -= u16::from((index..UNASSIGNED).contains(owner));
        }
        if let Some(by_shard) = self.by_shard_mut() {
            by_shard.starts.remove(usize::from(index));
        }
        Ok(())
    }

    /// Returns the range cache for modification, if it is filled. Computing it again after each of many added or removed
    /// shards would take most of their time.
    fn by_shard_mut(&mut self) -> Option<&mut ByShard> {
        Arc::make_mut(&mut self.by_shard).get_mut()
    }

    /// Assigns `range` to `shard`, or unassigns it if `shard` is `None`.
    ///
    /// # Errors
    /// Returns [`Invalid`] if the shard is not listed.
    pub fn assign(&mut self, range: SlotRange, shard: Option<&ShardId>) -> Result<(), Invalid> {
        let index = match shard {
            None => UNASSIGNED,
            Some(id) => self.index_of(id).ok_or_else(|| Invalid::new("shard", format!("{id} is not in the table")))?,
        };
        self.owners_mut()[range.first().index()..=range.last().index()].fill(index);
        Ok(())
    }

    /// Returns the owners for modification and invalidates the range cache.
    fn owners_mut(&mut self) -> &mut [u16] {
        // If a clone shares the cache, it is still right for that clone. Leave it, and start a new one.
        match Arc::get_mut(&mut self.by_shard) {
            Some(mine) => drop(mine.take()),
            None => self.by_shard = Arc::default(),
        }
        Arc::make_mut(&mut self.owners)
    }

    /// Splits all slots into the longest possible ranges that have a single owner or none, in ascending order.
    pub fn runs(&self) -> impl Iterator<Item = (SlotRange, Option<&ShardId>)> + '_ {
        self.all_runs().map(|(index, range)| (range, self.shards.get(usize::from(index))))
    }

    /// Splits the slots in `part` into the longest possible ranges that have a single owner or none.
    pub fn runs_in(&self, part: SlotRange) -> impl Iterator<Item = (Option<&ShardId>, SlotRange)> + '_ {
        let offset = part.first().index();
        owner_runs(&self.owners[offset..=part.last().index()]).map(move |(owner, slots)| {
            let first = Slot::at(offset + slots.start);
            let last = Slot::at(offset + slots.end - 1);
            (self.shards.get(usize::from(owner)), SlotRange::new(first, last).expect("slot ranges are not empty"))
        })
    }

    fn owned_runs(&self) -> impl Iterator<Item = (u16, SlotRange)> + '_ {
        self.all_runs().filter(|(index, _)| *index != UNASSIGNED)
    }

    /// Yields `(owner's shard index, range)` for each range of consecutive slots with the same owner or none.
    fn all_runs(&self) -> impl Iterator<Item = (u16, SlotRange)> + '_ {
        owner_runs(&self.owners).map(|(owner, slots)| {
            let range =
                SlotRange::new(Slot::at(slots.start), Slot::at(slots.end - 1)).expect("slot ranges are not empty");
            (owner, range)
        })
    }

    /// Returns the number of contiguous slot ranges that have an owner. This determines the size of the published
    /// topology.
    #[must_use]
    pub fn range_count(&self) -> usize {
        owner_runs(&self.owners).filter(|(owner, _)| *owner != UNASSIGNED).count()
    }

    /// Number of slots of each shard, in the order of [`SlotTable::shards`].
    #[must_use]
    pub fn counts(&self) -> Vec<u32> {
        let mut counts = vec![0; self.shards.len()];
        for (owner, run) in owner_runs(&self.owners).filter(|(owner, _)| *owner != UNASSIGNED) {
            counts[usize::from(owner)] += u32::try_from(run.len()).expect("a run has at most 16384 slots");
        }
        counts
    }

    /// Number of slots of one shard; 0 when it is not listed.
    #[must_use]
    pub fn count_of(&self, shard: &ShardId) -> u32 {
        let Some(index) = self.index_of(shard) else { return 0 };
        let ranges = self.ranges_by_shard().of(index);
        let count: usize = ranges.iter().map(|range| range.count()).sum();
        u32::try_from(count).expect("a shard owns at most 16384 slots")
    }

    /// Returns the slots that `shard` owns as ascending ranges, with adjacent slots merged.
    #[must_use]
    pub fn ranges_of(&self, shard: &ShardId) -> Vec<SlotRange> {
        let Some(index) = self.index_of(shard) else { return Vec::new() };
        self.ranges_by_shard().of(index).to_vec()
    }

    fn ranges_by_shard(&self) -> &ByShard {
        self.by_shard.get_or_init(|| ByShard::new(self.owned_runs().collect(), self.shards.len()))
    }

    /// Returns the slots whose owner differs in `other`, in ascending order. Both tables must list the same shards.
    pub fn differing_slots<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = Slot> + 'a {
        let shared = Arc::ptr_eq(&self.owners, &other.owners);
        // Clones that share their owners cannot differ. The empty list skips the comparison.
        let theirs = if shared { &[] } else { &*other.owners };
        differing_owners(&self.owners, theirs).map(Slot::at)
    }

    /// Whether both tables list the same shards. O(1) for clones.
    #[must_use]
    pub fn has_shards_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shards, &other.shards) || self.shards == other.shards
    }

    /// Returns the slots whose owner differs from that in `previous`, which may list other shards.
    #[must_use]
    pub fn changed_since(&self, previous: &Self) -> SlotSet {
        let mut changed = SlotSet::new();
        if self.has_shards_of(previous) {
            self.differing_slots(previous).for_each(|slot| _ = changed.insert(slot));
            return changed;
        }
        for (range, owner) in self.runs() {
            let differing = previous.runs_in(range).filter(|(old, _)| *old != owner);
            differing.for_each(|(_, range)| changed.insert_range(range));
        }
        changed
    }

    /// Returns the number of unassigned slots.
    #[must_use]
    pub fn unassigned_count(&self) -> usize {
        self.owners.iter().filter(|&&owner| owner == UNASSIGNED).count()
    }

    /// Returns the unassigned slots.
    #[must_use]
    pub fn unassigned(&self) -> SlotSet {
        Slot::all().filter(|slot| self.owners[slot.index()] == UNASSIGNED).collect()
    }
}

/// The slot ranges of each shard. If shard 0 owns 0-99 and 200-299, and shard 1 owns 100-199, then `ranges` is
/// `[0-99, 200-299, 100-199]` and `starts` is `[0, 2, 3]`.
#[derive(Clone, Debug)]
struct ByShard {
    starts: Vec<usize>,
    ranges: Vec<SlotRange>,
}

impl ByShard {
    /// Groups `runs`, which are ascending ranges with the indexes of their owners.
    fn new(mut runs: Vec<(u16, SlotRange)>, shard_count: usize) -> Self {
        // The sort is stable, so the ranges of each shard stay ascending.
        runs.sort_by_key(|(owner, _)| *owner);
        let starts = (0..=shard_count).map(|shard| runs.partition_point(|(owner, _)| usize::from(*owner) < shard));
        Self { starts: starts.collect(), ranges: runs.into_iter().map(|(_, range)| range).collect() }
    }

    fn of(&self, shard: u16) -> &[SlotRange] {
        let shard = usize::from(shard);
        &self.ranges[self.starts[shard]..self.starts[shard + 1]]
    }
}

impl PartialEq for SlotTable {
    fn eq(&self, other: &Self) -> bool {
        self.has_shards_of(other) && (Arc::ptr_eq(&self.owners, &other.owners) || self.owners == other.owners)
    }
}

impl Eq for SlotTable {}

impl Default for SlotTable {
    fn default() -> Self {
        Self::new()
    }
}

/// The serialized form of a table. A run is `(first slot, last slot, index into shards)`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Encoded {
    shards: Arc<Vec<ShardId>>,
    runs: Vec<(Slot, Slot, u16)>,
}

impl From<SlotTable> for Encoded {
    fn from(table: SlotTable) -> Self {
        let runs = table.owned_runs().map(|(index, range)| (range.first(), range.last(), index)).collect();
        Self { shards: table.shards, runs }
    }
}

impl TryFrom<Encoded> for SlotTable {
    type Error = Invalid;
    fn try_from(encoded: Encoded) -> Result<Self, Invalid> {
        if !encoded.shards.is_sorted_by(|a, b| a < b) || encoded.shards.len() > SLOT_COUNT {
            return Err(Invalid::new("slot table", "shard ids are unsorted, duplicated or too many".to_owned()));
        }
        let shard_count = encoded.shards.len();
        let mut table = Self { shards: encoded.shards, ..Self::new() };
        let owners = table.owners_mut();
        let mut assigned = SlotSet::new();
        for (first, last, index) in encoded.runs {
            let range = SlotRange::new(first, last)?;
            if usize::from(index) >= shard_count || !range.slots().all(|slot| assigned.insert(slot)) {
                return Err(Invalid::new(
                    "slot table",
                    format!("slot range {range} has an unknown shard index ({index}) or overlaps another range"),
                ));
            }
            owners[first.index()..=last.index()].fill(index);
        }
        Ok(table)
    }
}
