//! The input of a plan that balances load, in the form that the verifier's checks need. Shards are indexes into
//! `input.shards`.

use std::ops::RangeInclusive;

use slotkeeper_core::domain::{SLOT_COUNT, Shard, ShardState, Slot, SlotTable, UNASSIGNED};

use crate::Input;
use crate::verify::{replay, share};

pub(super) const MILLION: u128 = 1_000_000;

pub(super) struct LoadInput<'a> {
    pub input: &'a Input<'a>,
    /// Each slot's load.
    pub loads: &'a [u64],
    /// Each shard's weight, or 0 if the shard is being emptied.
    pub weights: Vec<u128>,
    /// Each shard's allowed slot count.
    pub counts: Vec<RangeInclusive<u32>>,
    /// For each slot, whether it is not pinned.
    pub movable: Vec<bool>,
    /// The movable slots by descending load.
    pub hottest: Vec<usize>,
}

impl<'a> LoadInput<'a> {
    pub fn new(input: &'a Input<'a>, loads: &'a [u64]) -> Self {
        let weight = |shard: &Shard| match shard.state {
            ShardState::Active => u128::from(shard.weight.get()),
            ShardState::Draining => 0,
        };
        let movable: Vec<bool> = Slot::all().map(|slot| !replay::pinned(input, slot)).collect();
        let mut hottest: Vec<usize> = (0..SLOT_COUNT).filter(|&slot| movable[slot]).collect();
        hottest.sort_by(|&a, &b| loads[b].cmp(&loads[a]).then(a.cmp(&b)));
        let shares = share::balanced(input).expect("check_common validated the shares");
        let counts = shares.into_iter().map(|share| share.bounds).collect();
        let weights = input.shards.iter().map(weight).collect();
        Self { input, loads, weights, counts, movable, hottest }
    }

    pub fn owner(&self, slot: usize) -> Option<usize> {
        let owner = self.input.table.owners()[slot];
        (owner != UNASSIGNED).then(|| usize::from(owner))
    }

    /// Returns the total load of each shard's pinned slots.
    pub fn pinned_loads(&self) -> Vec<u64> {
        let mut pinned_loads = vec![0; self.weights.len()];
        for slot in (0..SLOT_COUNT).filter(|&slot| !self.movable[slot]) {
            if let Some(at) = self.owner(slot) {
                pinned_loads[at] += self.loads[slot];
            }
        }
        pinned_loads
    }

    /// Returns each shard's number of pinned slots.
    pub fn count_pins(&self) -> Vec<u32> {
        let mut pins = vec![0; self.weights.len()];
        for slot in (0..SLOT_COUNT).filter(|&slot| !self.movable[slot]) {
            if let Some(owner) = self.owner(slot) {
                pins[owner] += 1;
            }
        }
        pins
    }

    /// Returns each shard's load under `table`.
    pub fn shard_loads(&self, table: &SlotTable) -> Vec<u64> {
        let mut sums = vec![0; self.weights.len()];
        for slot in Slot::all() {
            if let Some(owner) = table.owner(slot) {
                sums[usize::from(table.index_of(owner).expect("the table lists every owner"))] +=
                    self.loads[slot.index()];
            }
        }
        sums
    }
}
