//! What a plan records about each shard, so that reviewers can compare the shard before and after the rollout.

use serde::{Deserialize, Serialize};

use crate::domain::{Shard, ShardId, ShardState, SlotRange, Weight};

/// One shard's settings and its slot counts before and after the rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardChange {
    /// The shard.
    pub id: ShardId,
    /// The weight.
    pub weight: Weight,
    /// Desired state.
    pub state: ShardState,
    /// The shard's ideal slot count, before rounding.
    pub quota: Quota,
    /// Current slot count.
    pub before: u32,
    /// Slot count after the rollout.
    pub after: u32,
    /// Additional constraints on the shard's slots.
    pub bounds: ShardBounds,
    /// The memory of the shard's primary, if it was read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<ShardMemory>,
}

/// A shard's ideal number of slots according to its weight, as an exact fraction in lowest terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// Numerator.
    pub numerator: u64,
    /// Denominator, at least 1.
    pub denominator: u64,
}

impl Quota {
    /// Returns the quota rounded down.
    #[must_use]
    pub const fn floor(self) -> u64 {
        self.numerator / self.denominator
    }

    /// Returns the quota rounded up.
    #[must_use]
    pub const fn ceil(self) -> u64 {
        self.numerator.div_ceil(self.denominator)
    }
}

/// Formats the quota as `16384/5`, or as `4096` if it is an integer.
impl std::fmt::Display for Quota {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.denominator == 1 {
            write!(f, "{}", self.numerator)
        } else {
            write!(f, "{}/{}", self.numerator, self.denominator)
        }
    }
}

/// The shard constraints at planning time, recorded so that the plan can be verified on its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardBounds {
    /// The shard's minimum slot count, copied from [`Shard::min_slots`].
    pub min_slots: Option<u16>,
    /// The shard's maximum slot count, copied from [`Shard::max_slots`].
    pub max_slots: Option<u16>,
    /// The slots that must stay on the shard, copied from [`Shard::pinned`]. Adjacent slots are merged into ranges.
    pub pinned: Vec<SlotRange>,
}

impl From<&Shard> for ShardBounds {
    fn from(shard: &Shard) -> Self {
        Self { min_slots: shard.min_slots, max_slots: shard.max_slots, pinned: shard.pinned.ranges() }
    }
}

/// The memory that a shard's primary uses before a rollout, and an estimate for afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMemory {
    /// Bytes in use when the plan was proposed.
    pub before_bytes: u64,
    /// Estimated bytes in use after the rollout.
    pub after_bytes: u64,
    /// `maxmemory`, if it is set.
    pub max_bytes: Option<u64>,
}
