//! Recognizes a *full cache*: a Redis server that clients keep at its `maxmemory`, so that it evicts all the time by
//! design. Its free memory says nothing about whether a move is safe.

use super::MemoryFacts;

/// A cache that has evicted keys is full if it uses this much of its `maxmemory`.
const FULL_PERCENT: u128 = 90;

/// How many slots the two shards of a move own.
#[derive(Clone, Copy, Debug)]
pub struct SlotCounts {
    /// The source before the rollout.
    pub source_before: u32,
    /// The source when the move begins.
    pub source_now: u32,
    /// The target after the rollout.
    pub target_after: u32,
}

impl MemoryFacts {
    /// Returns whether the server has evicted keys and is still close to its `maxmemory`.
    #[must_use]
    pub fn is_full_cache(&self) -> bool {
        self.is_full_with(self.data_bytes.into())
    }

    /// Returns whether this source of a move is a full cache, and its slots get at least as much `maxmemory` each on
    /// `target`. Clients fill any server of such a cache, so the rollout does not cause the target's evictions.
    ///
    /// For example, a full 8 GB server has 8,000 slots. An 8 GB target that ends up with 4,000 slots relieves it, but
    /// one that ends up with 12,000 does not.
    #[must_use]
    pub fn is_relieved_by(&self, target: &Self, counts: SlotCounts) -> bool {
        let slots_before = u128::from(counts.source_before);
        // Judge whether the source was full before the rollout, whose earlier moves have freed memory. If it has given
        // away half of its slots, its keys are assumed to have taken twice as much.
        let data_bytes = u128::from(self.data_bytes) * slots_before / u128::from(counts.source_now.max(1));
        // Compares `maxmemory` per slot on the target and on this source, multiplied out to avoid a division.
        let keeps_memory_per_slot =
            u128::from(target.max_bytes) * slots_before >= u128::from(self.max_bytes) * u128::from(counts.target_after);
        self.is_full_with(data_bytes) && keeps_memory_per_slot
    }

    /// Like [`Self::is_full_cache`], if the keys took `data_bytes` and all other memory stayed the same.
    fn is_full_with(&self, data_bytes: u128) -> bool {
        let used_bytes = u128::from(self.counted_bytes().saturating_sub(self.data_bytes)) + data_bytes;
        self.evicted_keys > 0 && self.may_evict() && used_bytes * 100 >= u128::from(self.max_bytes) * FULL_PERCENT
    }
}
