//! Shards: a primary, its replicas and their desired share of the slots.
//!
//! A [`Shard`] holds what the operator wants: its weight, limits on its slot count, the slots that are pinned to it,
//! and whether it is draining. Which slots it owns now is in the slot table. The planner computes the moves that bring
//! the two together.

use serde::{Deserialize, Serialize};

use crate::domain::{Instant, Invalid, NodeId, ShardId, SlotSet};

/// Share of the slots a shard should own, relative to the other weights: `0..=10000`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Weight(u32);

impl Weight {
    /// Weight 1, the default.
    pub const ONE: Self = Self(1);
    /// The weight of a shard that gets no slots.
    pub const ZERO: Self = Self(0);
    /// The largest weight.
    pub const MAX: Self = Self(10_000);

    /// Validates a weight.
    ///
    /// # Errors
    /// Returns [`Invalid`] if `weight` exceeds 10000.
    pub fn new(weight: u32) -> Result<Self, Invalid> {
        if weight <= Self::MAX.0 {
            Ok(Self(weight))
        } else {
            Err(Invalid::new("weight", format!("{weight} is not in 0..=10000")))
        }
    }

    /// Returns the weight as an integer.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }
}

impl TryFrom<u32> for Weight {
    type Error = Invalid;
    fn try_from(weight: u32) -> Result<Self, Invalid> {
        Self::new(weight)
    }
}

impl From<Weight> for u32 {
    fn from(weight: Weight) -> Self {
        weight.0
    }
}

/// The desired state of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShardState {
    /// Owns its share of the slots.
    Active,
    /// Being emptied in preparation for removal.
    Draining,
}

/// A shard and its desired state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// The id, unique in the cluster.
    pub id: ShardId,
    /// Relative share of the slots.
    pub weight: Weight,
    /// Desired state.
    pub state: ShardState,
    /// The node that serves the shard's slots.
    pub primary: NodeId,
    /// The replicas, sorted by id.
    pub replicas: Vec<NodeId>,
    /// Minimum slot count while the shard is active.
    pub min_slots: Option<u16>,
    /// Maximum slot count.
    pub max_slots: Option<u16>,
    /// Slots that plans must not move off this shard. Slots that the shard does not own are ignored.
    pub pinned: SlotSet,
    /// Time at which the last unplanned failover was recorded. Replication is asynchronous, so the new primary may
    /// still have keys that the old primary had already migrated. Comparing this time with the start of a move shows
    /// whether the move can be affected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_over_at: Option<Instant>,
}

impl Shard {
    /// Creates an active shard with no replicas, no limits on its slot count and no pinned slots.
    #[must_use]
    pub fn new(id: ShardId, primary: NodeId, weight: Weight) -> Self {
        let state = ShardState::Active;
        let pinned = SlotSet::new();
        Self {
            id,
            weight,
            state,
            primary,
            replicas: Vec::new(),
            min_slots: None,
            max_slots: None,
            pinned,
            failed_over_at: None,
        }
    }

    /// The primary and the replicas.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        std::iter::once(&self.primary).chain(&self.replicas)
    }
}
