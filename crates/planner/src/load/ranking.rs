//! Slots sorted by load.
//!
//! Most steps of a plan that balances load start with the largest slots, so the planner sorts them once and shares the
//! result.

use std::cmp::Reverse;

use slotkeeper_core::domain::Slot;

use crate::model::index::IndexedInput;

/// Slots ordered by descending load, then by slot number.
pub(crate) struct Ranking {
    /// All slots, in that order.
    pub slots: Vec<u16>,
    /// By shard index, the shard's slots in the same order, without those that the operator has pinned to it. An extra
    /// last entry holds the unassigned slots.
    pub movable: Vec<Vec<u16>>,
    /// Each shard's total load. The last entry is the unassigned load.
    pub load: Vec<u64>,
}

impl Ranking {
    /// Ranks the slots by `loads`, which is indexed by slot. `indexed.owners` has the shard index of each slot. For an
    /// unassigned slot, that is the number of shards, which selects the extra last entries.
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
        let mut load = vec![0_u64; indexed.shards.len() + 1];
        for (&owner, slot_load) in indexed.owners.iter().zip(loads) {
            load[usize::from(owner)] += slot_load;
        }
        Self { slots, movable, load }
    }
}
