//! Decides whether the values of a cache move with their slots.
//!
//! A cache cluster consists of memcached or standalone Redis servers, and its clients route each key by its slot. When
//! a slot moves from server A to server B, B becomes the owner at once. During the overlap, a client that misses on B
//! moves the value there from A, and a client that writes to B deletes the key on A. The controller moves the values
//! that no client has asked for, if three conditions hold:
//!
//! - There is an overlap.
//! - The clients follow this protocol. That cannot be assumed with plain keys, the setting for clusters that also have
//!   ordinary cache clients.
//! - The controller can send commands to the servers. It concludes that from the configured probe: a probe that speaks
//!   the memcached or Redis protocol is evidence, and a TCP or HTTP probe is not.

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
    /// The health check is off or uses only TCP or HTTP, so the servers may not accept the controller's commands.
    NoAccess(ProbeKind),
    /// The overlap is 0, so a write does not delete the key on the previous owner. The values there may be outdated.
    NoOverlap,
}

impl ValueHandling {
    /// Returns the handling under the settings of a cache and the overlap of a plan.
    #[must_use]
    pub const fn of(plain_keys: bool, probe: ProbeKind, overlap_ms: u64) -> Self {
        if overlap_ms == 0 {
            Self::NoOverlap
        } else if plain_keys {
            Self::PlainKeys
        } else if matches!(probe, ProbeKind::Auto | ProbeKind::Memcached | ProbeKind::Redis) {
            Self::Moved
        } else {
            Self::NoAccess(probe)
        }
    }

    /// Returns whether the controller fills a new replica.
    ///
    /// Only memcached needs that, because it has no replication: clients write to each node of a shard. Redis servers
    /// synchronize automatically.
    #[must_use]
    pub const fn fills_replicas(plain_keys: bool, probe: ProbeKind) -> bool {
        !plain_keys && matches!(probe, ProbeKind::Auto | ProbeKind::Memcached)
    }
}

/// Whether a memcached node has the values of its shard. The leader of the controllers copies them to a new replica.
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
