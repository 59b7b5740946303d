//! Estimates how much memory the keys of a move will take on their target server.
//!
//! A target with an eviction policy accepts any amount of data, and silently drops other keys to make room. So the size
//! is checked before a move starts, and again before keys are sent. The estimate has three stages:
//!
//! 1. A [`Measurement`] has the sizes of slots on their source, from `MEMORY USAGE` of sampled keys.
//! 2. A [`MoveSize`] is the size of some of those slots. It allows for *hidden* data: if the source reports 1,000 MB
//!    and its sampled keys extrapolate to 800 MB, the other 200 MB could be one huge key in exactly these slots.
//! 3. A [`Payload`] is the expected size on the target. The same keys can take more memory there, for example with
//!    another encoding. That ratio is the [`Growth`], and it is measured on keys that have already moved.
//!    [`MemoryFacts::has_room_for`] says whether a payload fits.

use std::sync::Arc;

use slotkeeper_core::domain::{Address, Growth, MemoryFacts, Payload, Sample, SlotCounts, SlotSet};
use tokio::time::Instant;

/// The growth to allow for until it is measured. On Redis 7, a sorted set grows twelvefold without its listpack.
pub(crate) const UNMEASURED_GROWTH: Growth = Growth { percent: 1600 };
/// Later keys may grow this many times as much as those that were measured.
const GROWTH_SAFETY_FACTOR: u32 = 3;
/// Added to the sizes on both servers before they are divided. Otherwise, a client's write to one of a few small keys
/// would look like a large growth.
const GROWTH_NOISE_BYTES: u128 = 4 << 10;

/// The memory of a shard's primary.
#[derive(Clone, Debug)]
pub struct Memory {
    /// The primary.
    pub address: Address,
    /// The server process. It changes on restart.
    pub run_id: String,
    /// What the server reports.
    pub facts: MemoryFacts,
}

/// What the executor, which schedules the moves, tells the driver about the memory of one move.
#[derive(Clone, Debug, Default)]
pub struct MoveMemory {
    /// How many slots the source and the target own, which gives their `maxmemory` per slot.
    pub slot_counts: Option<SlotCounts>,
    /// The growth of keys on the target, or `None` until it is measured.
    pub growth: Option<Growth>,
    /// The measurement from the executor's own check, if it took one. The driver reuses it while it is recent, because
    /// measuring loads the source.
    pub measurement: Option<Measurement>,
}

/// How many keys of a server are measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effort {
    /// About 500 keys. All data of the server beyond what it would have if every key had a typical sampled size counts
    /// as hidden.
    Quick,
    /// A sample, and more keys if its extrapolated size is more than 10% off the data that the server reports.
    Estimate,
    /// All keys, unless they are very many.
    Thorough,
}

/// The sizes of slots on their source.
#[derive(Clone, Debug)]
pub struct Measurement {
    sample: Arc<Sample>,
    pub(crate) effort: Effort,
    pub(crate) taken_at: Instant,
}

impl Measurement {
    /// Wraps a sample that has just been taken with `effort`.
    #[must_use]
    pub fn new(sample: Sample, effort: Effort) -> Self {
        Self { sample: Arc::new(sample), effort, taken_at: Instant::now() }
    }

    /// Returns whether `slots` are known to have no keys.
    #[must_use]
    pub fn has_no_keys(&self, slots: &SlotSet) -> bool {
        self.sample.keys_in(slots.iter()) == Some(0)
    }

    /// Returns the size of `slots`, which are some or all of the measured slots of `source`.
    #[must_use]
    pub fn size_of(&self, slots: &SlotSet, source: &MemoryFacts) -> MoveSize {
        // If the size of a slot is unknown, assume that the slots have all data of the source.
        let expected_bytes = self.sample.bytes_in(slots.iter()).unwrap_or(source.data_bytes);
        // A sample can miss a few very large keys. In the worst case, all of them are in these slots.
        let hidden_bytes = self.sample.worst_bytes_in(slots).unwrap_or(0).saturating_sub(expected_bytes);
        let mut largest_key_bytes = self.sample.largest.first().map_or(0, |key| key.bytes);
        // A quick sample sees so few keys that the hidden data could be a single key.
        if self.effort == Effort::Quick {
            largest_key_bytes = largest_key_bytes.max(hidden_bytes);
        }
        MoveSize { expected_bytes, hidden_bytes, largest_key_bytes }
    }

    /// Returns the size of `slots` on the target, where `arrived` was sampled, as a percentage of their size on the
    /// source. It is at least 100%. Returns `None` if either server has measured no key.
    #[must_use]
    pub fn find_growth(&self, slots: &SlotSet, arrived: &Sample) -> Option<Growth> {
        let keys_before = u128::from(self.sample.keys_in(slots.iter())?);
        let keys_after = u128::from(arrived.keys_in(slots.iter())?);
        if keys_before == 0 || self.sample.measured == 0 || arrived.measured == 0 {
            return None;
        }
        let bytes_before = u128::from(self.sample.bytes_in(slots.iter())?);
        // Clients may have added keys since the move. Scale the size back to the earlier key count, so that those keys
        // do not count as growth.
        let bytes_after = u128::from(arrived.bytes_in(slots.iter())?) * keys_before / keys_after.max(keys_before);
        let percent = (bytes_after + GROWTH_NOISE_BYTES) * 100 / (bytes_before + GROWTH_NOISE_BYTES);
        Some(Growth { percent: u32::try_from(percent).unwrap_or(u32::MAX) }.max(Growth::NONE))
    }
}

/// The size of a move's keys on their source.
#[derive(Clone, Copy, Debug, Default)]
pub struct MoveSize {
    /// The best estimate.
    pub expected_bytes: u64,
    /// What the slots hold beyond `expected_bytes` if all hidden data of the source is in them.
    hidden_bytes: u64,
    /// The largest key to expect. The target needs room for extra copies of a key while it arrives.
    largest_key_bytes: u64,
}

impl MoveSize {
    /// Returns the upper bound that needs no measurement: one key with all data of `source`.
    #[must_use]
    pub const fn all_of(source: &MemoryFacts) -> Self {
        Self { expected_bytes: source.data_bytes, hidden_bytes: 0, largest_key_bytes: source.data_bytes }
    }

    /// Returns the size without hidden data and large keys, which is the least that a thorough measurement is likely to
    /// find. If even that is too much, the caller can skip the measurement.
    #[must_use]
    pub fn without_large_keys(self) -> Self {
        Self { expected_bytes: self.expected_bytes, ..Self::default() }
    }

    /// Returns the payload if the keys grow as measured, or not at all if `growth` is `None`. A move that runs alone
    /// must fit at this size.
    #[must_use]
    pub fn payload(self, growth: Option<Growth>) -> Payload {
        let bytes = growth.unwrap_or(Growth::NONE).apply(self.expected_bytes.saturating_add(self.hidden_bytes));
        Payload { bytes, largest_key_bytes: self.largest_key_bytes }
    }

    /// Returns the payload if the keys grow three times as much as measured, or 16-fold if `growth` is `None`. Several
    /// moves are combined into one or run concurrently only if the target has room for this size.
    #[must_use]
    pub fn cautious_payload(self, growth: Option<Growth>) -> Payload {
        // The hidden data is a worst case already, so it gets no safety factor.
        let hidden_bytes = growth.unwrap_or(UNMEASURED_GROWTH).apply(self.hidden_bytes);
        let bytes = cautious_growth(growth).apply(self.expected_bytes).saturating_add(hidden_bytes);
        Payload { bytes, largest_key_bytes: self.largest_key_bytes }
    }
}

/// Returns the growth to allow for in keys that have not moved yet.
#[must_use]
pub const fn cautious_growth(measured: Option<Growth>) -> Growth {
    match measured {
        Some(growth) => Growth { percent: growth.percent.saturating_mul(GROWTH_SAFETY_FACTOR) },
        None => UNMEASURED_GROWTH,
    }
}
