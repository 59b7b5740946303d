//! Slots sorted by load, with per-shard prefix sums.

use std::cmp::Reverse;

use slotkeeper_core::domain::Slot;

use crate::model::index::IndexedInput;

/// Slots ordered by descending load, then by slot number.
#[derive(Clone)]
pub(crate) struct Ranking {
    pub slots: Vec<u16>,
    /// The unpinned slots of each shard. The last entry holds unassigned slots.
    pub movable: Vec<Vec<u16>>,
    /// `sums[shard][k]` is the total load of the first `k` slots in `movable[shard]`.
    pub sums: Vec<Vec<u64>>,
    /// Each shard's total load. The last entry is the unassigned load.
    pub load: Vec<u64>,
}

impl Ranking {
    pub fn new(indexed: &IndexedInput<'_>, loads: &[u64]) -> Self {
        let mut ranked: Vec<(Reverse<u64>, u16)> =
            (0_u16..).zip(&loads[..indexed.owners.len()]).map(|(slot, &load)| (Reverse(load), slot)).collect();
        ranked.sort_unstable();
        let slots: Vec<u16> = ranked.into_iter().map(|(_, slot)| slot).collect();
        let counts = indexed.counts.iter().chain([&indexed.unassigned]);
        let mut movable: Vec<Vec<u16>> = counts.map(|&count| Vec::with_capacity(count as usize)).collect();
        for &slot in slots.iter().filter(|&&slot| !indexed.pinned.contains(Slot::at(usize::from(slot)))) {
            movable[usize::from(indexed.owners[usize::from(slot)])].push(slot);
        }
        let prefix_sums = |slots: &Vec<u16>| {
            let mut sums = vec![0; slots.len() + 1];
            for (at, &slot) in slots.iter().enumerate() {
                sums[at + 1] = sums[at] + loads[usize::from(slot)];
            }
            sums
        };
        let sums = movable.iter().map(prefix_sums).collect();
        let mut load = vec![0_u64; indexed.shards.len() + 1];
        indexed.owners.iter().zip(loads).for_each(|(&owner, load_of)| load[usize::from(owner)] += load_of);
        Self { slots, movable, sums, load }
    }

    /// Counts the shard's movable slots with nonzero load.
    pub fn loaded(&self, shard: usize) -> usize {
        self.sums[shard].partition_point(|sum| *sum < self.sums[shard][self.movable[shard].len()])
    }

    /// Removes a movable slot and its load from `owner`.
    pub fn remove_slot(&mut self, slot: u16, load: u64, owner: u16) {
        let owner = usize::from(owner);
        let slots = &mut self.movable[owner];
        let sums = &mut self.sums[owner];
        let at = slots.iter().position(|other| *other == slot).expect("the slot is movable");
        slots.remove(at);
        sums.remove(at + 1);
        sums[at + 1..].iter_mut().for_each(|sum| *sum -= load);
        self.load[owner] -= load;
    }
}
