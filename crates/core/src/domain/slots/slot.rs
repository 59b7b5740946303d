//! Slot numbers, and the hash that maps a key to its slot.
//!
//! As in Redis Cluster, every key belongs to one of 16,384 slots, and each slot is assigned to a shard. slotkeeper uses
//! the same slots for all kinds of cluster, including fleets of memcached servers.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::checksum;
use crate::domain::Invalid;

/// The number of slots in every cluster: 16384, as in Redis Cluster.
pub const SLOT_COUNT: usize = 16384;

/// A slot number, `0..=16383`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct Slot(u16);

impl Slot {
    /// The first slot, 0.
    pub const FIRST: Self = Self(0);
    /// The last slot, 16383.
    pub const LAST: Self = Self(16383);

    /// The slot with this number.
    ///
    /// # Errors
    /// Returns [`Invalid`] if `number` exceeds 16383.
    pub fn new(number: u16) -> Result<Self, Invalid> {
        if usize::from(number) < SLOT_COUNT {
            Ok(Self(number))
        } else {
            Err(Invalid::new("slot", format!("{number} is not in 0..=16383")))
        }
    }

    /// The number, `0..=16383`.
    #[must_use]
    pub const fn get(self) -> u16 {
        self.0
    }

    /// The number as an index into an array of [`SLOT_COUNT`] entries.
    #[must_use]
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// The slot at an index below [`SLOT_COUNT`].
    ///
    /// # Panics
    /// Panics if `index` is out of bounds.
    #[must_use]
    pub fn at(index: usize) -> Self {
        assert!(index < SLOT_COUNT, "slot index {index} out of bounds");
        #[expect(clippy::cast_possible_truncation, reason = "below 16384, asserted above")]
        Self(index as u16)
    }

    /// All slots in ascending order.
    pub fn all() -> impl DoubleEndedIterator<Item = Self> + ExactSizeIterator {
        (0..SLOT_COUNT).map(Self::at)
    }

    /// The slot of a key: CRC16/XMODEM of its hash tag, or of the whole key, modulo 16384.
    ///
    /// Source: the Redis Cluster specification, "Key distribution model" and "Hash tags".
    #[inline]
    #[must_use]
    pub fn of_key(key: &[u8]) -> Self {
        Self::of_whole_key(hash_tag(key))
    }

    /// The slot of all bytes of `key`, in which `{` and `}` have no special meaning.
    ///
    /// Redis Cluster always honors hash tags, but a cluster of caches can turn them off with `Policy::hash_tags`. Its
    /// keys are then hashed with this function instead of [`Self::of_key`].
    #[inline]
    #[must_use]
    pub fn of_whole_key(key: &[u8]) -> Self {
        // The mask takes the checksum modulo 16384.
        Self(checksum::compute(key) & 0x3fff)
    }
}

/// Returns the part of `key` that is hashed: the bytes between the first `{` and the next `}`, or the entire key if
/// that part is empty or missing.
#[inline]
#[must_use]
pub fn hash_tag(key: &[u8]) -> &[u8] {
    // Most keys have no tag, and `contains` reads a word at a time.
    if !key.contains(&b'{') {
        return key;
    }
    let Some(open) = key.iter().position(|&b| b == b'{') else { return key };
    let rest = &key[open + 1..];
    match rest.iter().position(|&b| b == b'}') {
        Some(length) if length > 0 => &rest[..length],
        _ => key,
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl TryFrom<u16> for Slot {
    type Error = Invalid;
    fn try_from(number: u16) -> Result<Self, Invalid> {
        Self::new(number)
    }
}

impl From<Slot> for u16 {
    fn from(slot: Slot) -> Self {
        slot.0
    }
}
