//! The key counts and sizes of the slots that a plan moves. The planner uses them to tell, for example, whether a
//! target has enough memory.

use std::collections::BTreeMap;

use crate::domain::{Address, ShardId, Slot, SlotSet};

/// Key counts and sampled key sizes for a set of slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// The key count of each requested slot.
    pub keys: BTreeMap<u16, u64>,
    /// The estimated size of each slot in bytes, if available. The estimates for all slots of a server add up to the
    /// data that it reports.
    pub slot_bytes: BTreeMap<u16, u64>,
    /// The data that a server reports beyond what its measured keys explain, by the address of that server.
    pub unexplained: BTreeMap<Address, Unexplained>,
    /// The cumulative CPU time of each slot in microseconds, if the server tracks it.
    pub slot_busy_us: BTreeMap<u16, u64>,
    /// The number of keys whose size was measured.
    pub measured: u64,
    /// The largest measured keys, in descending order of size.
    pub largest: Vec<LargeKey>,
    /// A lower bound on the keys that a shard's primary holds in slots that it does not own. Known only for shards
    /// whose slots were all requested.
    pub stray_keys: BTreeMap<ShardId, u64>,
    /// One message per shard that could not be sampled.
    pub errors: Vec<String>,
}

impl Sample {
    /// Returns the total key count of `slots`, or `None` if any of them was not counted.
    #[must_use]
    pub fn keys_in(&self, slots: impl IntoIterator<Item = Slot>) -> Option<u64> {
        slots.into_iter().map(|slot| self.keys.get(&slot.get()).copied()).sum()
    }

    /// Returns the estimated total size of `slots` in bytes, or `None` if the size of any of them is unknown.
    #[must_use]
    pub fn bytes_in(&self, slots: impl IntoIterator<Item = Slot>) -> Option<u64> {
        slots.into_iter().try_fold(0_u64, |sum, slot| Some(sum.saturating_add(*self.slot_bytes.get(&slot.get())?)))
    }

    /// Like [`Self::bytes_in`], in the worst case that the sample allows.
    ///
    /// A sample can miss a few large keys. Suppose that a server with 100 slots reports 1,000 MB, and its measured keys
    /// explain only 800 MB. `slot_bytes` spreads the other 200 MB over the slots, say 2 MB on each. For 10 of these
    /// slots, `bytes_in` includes 20 MB of that data. This function includes all 200 MB, because the missed keys could
    /// all be there. It does so for each server that has one of `slots`.
    #[must_use]
    pub fn worst_bytes_in(&self, slots: &SlotSet) -> Option<u64> {
        let mut bytes = self.bytes_in(slots.iter())?;
        for server in self.unexplained.values() {
            let shares = slots.iter().filter_map(|slot| server.shares.get(&slot.get()).copied());
            // A server without any of `slots` adds nothing.
            let Some(included_bytes) = shares.reduce(u64::saturating_add) else { continue };
            bytes = bytes.saturating_add(server.bytes.saturating_sub(included_bytes));
        }
        Some(bytes)
    }
}

/// The data of one server that its measured keys do not explain, and whose slots are therefore unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unexplained {
    /// The size of the data.
    pub bytes: u64,
    /// For each sampled slot that could hold this data, how many of `bytes` were added to its estimate in
    /// [`Sample::slot_bytes`].
    pub shares: BTreeMap<u16, u64>,
}

/// A key and its size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LargeKey {
    /// The key's slot.
    pub slot: u16,
    /// The key name, escaped and truncated.
    pub name: String,
    /// The size reported by `MEMORY USAGE`.
    pub bytes: u64,
}
