//! The rules for memory: which Redis servers evict keys, and how much room arriving keys need.
//!
//! A target that reaches its `maxmemory` during a move evicts keys or rejects writes. The planner applies these rules
//! to warn about a plan, the executor before it begins each move, and the driver while it sends keys. They are in one
//! place so that all three agree.
//!
//! A full cache is the exception. Clients keep it at its `maxmemory`, so its free memory says nothing about whether a
//! move is safe.

use serde::{Deserialize, Serialize};

/// Keys need an eighth of their size extra, because the target may allocate differently.
const ALLOCATION_DIVISOR: u64 = 8;

/// While a key arrives, the target can hold it twice more: in its query buffer and as a command argument.
const TRANSIENT_COPIES: u64 = 2;

/// The memory that stays free for connections and for the writes of clients.
const MARGIN_BYTES: u64 = 512 << 10;

/// A server that cannot evict is nearly full from this share of its capacity on.
const NEARLY_FULL_PERCENT: u128 = 90;

/// It stays so down to this share, so that a server near the limit is reported once.
const RELIEVED_PERCENT: u128 = 85;

/// With a `volatile` policy, evictions make no room if less than this share of the keys has an expiry.
const EVICTABLE_MIN_PERCENT: u128 = 10;

/// A cache that has evicted keys is full if it uses this much of its `maxmemory`.
const FULL_PERCENT: u128 = 90;

/// The memory of a server, from `INFO`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryFacts {
    /// Bytes in use.
    pub used_bytes: u64,
    /// The part of them that does not count against `maxmemory`, such as the buffers for replicas.
    pub uncounted_bytes: u64,
    /// The part of them that belongs to keys.
    pub data_bytes: u64,
    /// How much the replication backlog can still grow.
    pub backlog_growth_bytes: u64,
    /// `maxmemory` in bytes, or 0 if unlimited.
    pub max_bytes: u64,
    /// The host's memory in bytes, or 0 if the server does not report it.
    pub host_bytes: u64,
    /// `maxmemory-policy`.
    pub eviction_policy: String,
    /// The keys that the process has evicted.
    pub evicted_keys: u64,
    /// The keys that have an expiry.
    pub expiring_keys: u64,
}

/// The size of keys that are sent together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Payload {
    /// The memory that the keys take on the target.
    pub bytes: u64,
    /// The size of the largest key.
    pub largest_key_bytes: u64,
}

impl MemoryFacts {
    /// Returns `maxmemory`, or else the host's memory. Returns 0 if the server reports neither.
    #[must_use]
    pub const fn capacity_bytes(&self) -> u64 {
        if self.max_bytes > 0 { self.max_bytes } else { self.host_bytes }
    }

    /// Returns whether the server has a `maxmemory` at which it evicts keys.
    #[must_use]
    pub fn may_evict(&self) -> bool {
        self.max_bytes > 0 && self.eviction_policy != "noeviction"
    }

    /// Returns whether the server's policy spares the keys that have no expiry.
    #[must_use]
    pub fn evicts_only_expiring_keys(&self) -> bool {
        self.eviction_policy.starts_with("volatile")
    }

    /// Returns the memory that counts against `maxmemory`.
    #[must_use]
    pub const fn counted_bytes(&self) -> u64 {
        self.used_bytes.saturating_sub(self.uncounted_bytes)
    }

    /// Returns how much the server can grow before it evicts keys, or `u64::MAX` if it never does.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        if self.may_evict() { self.max_bytes.saturating_sub(self.counted_bytes()) } else { u64::MAX }
    }

    /// Returns the free memory that the server needs to receive `payload`.
    #[must_use]
    pub fn needed_bytes(&self, payload: Payload) -> u64 {
        let overheads = [
            payload.bytes / ALLOCATION_DIVISOR,
            payload.largest_key_bytes.saturating_mul(TRANSIENT_COPIES),
            // The keys also pass through the replication backlog, until that has reached its full size.
            payload.bytes.min(self.backlog_growth_bytes),
            MARGIN_BYTES,
        ];
        overheads.into_iter().fold(payload.bytes, u64::saturating_add)
    }

    /// Like [`Self::needed_bytes`], for a move that has not begun. It needs the margin twice, so that it can still end
    /// after its connections have taken some memory.
    #[must_use]
    pub fn needed_bytes_to_begin(&self, payload: Payload) -> u64 {
        self.needed_bytes(payload).saturating_add(MARGIN_BYTES)
    }

    /// Returns whether the server can receive `payload` without evicting a key.
    #[must_use]
    pub fn has_room_for(&self, payload: Payload) -> bool {
        self.needed_bytes(payload) <= self.free_bytes()
    }

    /// Changes the figures to those that the server has after `bytes` of keys have arrived.
    pub fn add_keys(&mut self, bytes: u64) {
        let backlog_bytes = bytes.min(self.backlog_growth_bytes);
        self.backlog_growth_bytes -= backlog_bytes;
        self.data_bytes = self.data_bytes.saturating_add(bytes);
        self.used_bytes = self.used_bytes.saturating_add(bytes).saturating_add(backlog_bytes);
    }

    /// Returns whether a server with this many `keys` would soon refuse writes if it used `bytes`. A server that makes
    /// room by evictions never does.
    #[must_use]
    pub fn is_nearly_full_at(&self, bytes: u64, keys: u64) -> bool {
        self.reaches_share(NEARLY_FULL_PERCENT, bytes, keys)
    }

    /// Returns whether a server that was nearly full still counts as such.
    #[must_use]
    pub fn stays_nearly_full_at(&self, bytes: u64, keys: u64) -> bool {
        self.reaches_share(RELIEVED_PERCENT, bytes, keys)
    }

    fn reaches_share(&self, percent: u128, bytes: u64, keys: u64) -> bool {
        let has_evictable_keys = !self.evicts_only_expiring_keys()
            || u128::from(self.expiring_keys) * 100 >= u128::from(keys) * EVICTABLE_MIN_PERCENT;
        let makes_room = self.may_evict() && has_evictable_keys;
        if self.capacity_bytes() == 0 || makes_room {
            return false;
        }
        u128::from(bytes) * 100 >= u128::from(self.capacity_bytes()) * percent
    }
}

/// The memory that keys take on a target, relative to what they took on their source. It can be far above 100%, for
/// example if the target has a lower `hash-max-listpack-entries`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Growth {
    /// 100 if the keys keep their size.
    pub percent: u32,
}

impl Growth {
    /// The keys keep their size.
    pub const NONE: Self = Self { percent: 100 };

    /// Returns the size on the target of keys that take `bytes` on their source.
    #[must_use]
    pub fn apply(self, bytes: u64) -> u64 {
        u64::try_from(u128::from(bytes) * u128::from(self.percent) / 100).unwrap_or(u64::MAX)
    }
}

/// What a rollout has found out about the memory of a shard that receives slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetMemory {
    /// The largest growth that was measured, if any was.
    pub growth: Option<Growth>,
    /// Whether the shard is part of a full cache, so that its evictions are normal.
    pub is_full_cache: bool,
    /// How many keys the shard has evicted during the rollout. Any eviction blocks the rollout. The count is kept here
    /// because a restart resets it on the server, and must not end the block.
    pub evicted_keys: u64,
}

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
