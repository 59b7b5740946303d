//! What a data node is doing, and what an operator can do about it.
//!
//! The driver derives one [`Condition`] from a Redis node's replies, or from their absence. The status pages show it,
//! and plans and rollouts use it to decide whether they can rely on the node.

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::domain::Remedy;

/// The state of a server, derived from its replies. `docs/reference/node-status.md` lists the evidence for each.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr, VariantArray,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Condition {
    /// The controller cannot connect.
    Unreachable,
    /// The server accepts connections but does not run commands.
    Busy,
    /// The server is loading its data.
    Loading,
    /// The server closes new connections with an error.
    RefusingConnections,
    /// The server rejects the controller's credentials or permissions.
    AuthenticationFailed,
    /// The server has another node ID, or a second server has its ID.
    WrongIdentity,
    /// The server has reached `maxmemory` and can evict nothing.
    OutOfMemory,
    /// The server rejects writes because it cannot persist them or has too few replicas.
    RefusingWrites,
    /// The replica has no link to the primary of its shard.
    ReplicationDown,
    /// The replica is receiving a full copy of its primary's data.
    Synchronizing,
    /// The node has not been polled, or its reply does not identify a condition.
    Unknown,
    /// The server serves its clients.
    Healthy,
}

impl Condition {
    /// Every condition, most urgent first.
    pub const ALL: &[Self] = Self::VARIANTS;

    /// Returns the stable name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns whether the server runs the controller's commands on a new connection.
    #[must_use]
    pub const fn is_available(self) -> bool {
        matches!(
            self,
            Self::WrongIdentity
                | Self::OutOfMemory
                | Self::RefusingWrites
                | Self::ReplicationDown
                | Self::Synchronizing
                | Self::Healthy
        )
    }

    /// Returns what an operator can do, or `None` if nothing is wrong or the cause is unknown.
    #[must_use]
    pub const fn remedy(self) -> Option<Remedy> {
        match self {
            Self::Unknown | Self::Healthy => None,
            _ => Some(Remedy::Treat(self)),
        }
    }

    /// Pairs the condition with its evidence.
    #[must_use]
    pub fn because(self, detail: impl Into<String>) -> Diagnosis {
        Diagnosis { condition: self, detail: detail.into() }
    }
}

/// A condition other than [`Condition::Healthy`], with its evidence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// The condition.
    pub condition: Condition,
    /// The server's own error, or else the figures that show the condition.
    pub detail: String,
}

/// Formats the condition and the evidence, such as `busy: no reply within 1200 ms`.
impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.condition.as_str(), self.detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_names_match_the_displayed_names() {
        for &condition in Condition::ALL {
            assert_eq!(serde_json::to_value(condition).unwrap(), condition.as_str());
        }
        assert!(Condition::ALL.is_sorted());
    }
}
