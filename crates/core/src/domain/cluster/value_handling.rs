//! Decides whether the values of a cache move with their slots.
//!
//! In a cache cluster, a slot changes its owner at once. During the *overlap* that follows, clients fetch missing
//! values from the previous owner, and the controller moves the rest. That needs access to the servers, which the kind
//! of health *probe* shows. It also needs clients that put the slot's ownership number into their keys, unlike *plain
//! keys*. See `docs/decisions/0020-caches.md`.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use super::ProbeKind;

/// Whether the controller moves the values of a cache, or why it does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueHandling {
    /// The controller moves the values that clients have not moved.
    Moved,
    /// Clients store plain keys. Some of them do not follow the cache protocol, so a move could undo their writes.
    PlainKeys,
    /// This probe does not show that the controller can send commands to the servers.
    NoAccess(ProbeKind),
    /// Without an overlap, clients do not invalidate the values on a previous owner, so those cannot be trusted.
    NoOverlap,
}

impl ValueHandling {
    /// Returns the handling under the settings of a cache and the overlap of a plan.
    #[must_use]
    pub const fn of(plain_keys: bool, probe: ProbeKind, overlap_ms: u64) -> Self {
        if plain_keys {
            Self::PlainKeys
        } else if overlap_ms == 0 {
            Self::NoOverlap
        } else if matches!(probe, ProbeKind::Auto | ProbeKind::Memcached | ProbeKind::Redis) {
            Self::Moved
        } else {
            Self::NoAccess(probe)
        }
    }

    /// Returns whether the controller copies a shard's values to a new memcached replica. Redis does that itself.
    #[must_use]
    pub const fn fills_replicas(plain_keys: bool, probe: ProbeKind) -> bool {
        !plain_keys && matches!(probe, ProbeKind::Auto | ProbeKind::Memcached)
    }
}

/// Whether a memcached node has the values of its shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum FillState {
    /// The node has only the values that clients have written since it came into service. The leader copies the others.
    #[default]
    Filling,
    /// The node has the values of its primary, or is the primary.
    Complete,
    /// The leader could not copy the values.
    Partial,
}

impl FillState {
    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
