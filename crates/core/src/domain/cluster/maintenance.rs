//! The stored record of a maintenance.
//!
//! For a host that runs the primary A, whose replica B runs elsewhere, a maintenance has these steps:
//!
//! 1. `Requested`: the operator runs `slotkeeper maintenance begin --host HOST`. A is now reserved. A plan promotes B.
//! 2. `Granted`: B is the primary, and the operator may stop A.
//! 3. `Restoring`: the operator has run `slotkeeper maintenance end`, and a plan makes A the primary again.
//!
//! The record is deleted after that, or at once if there is nothing to restore.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::domain::{Host, Instant, Node, NodeId, PlanId, Principal, PrincipalId, Zone};

/// The nodes that a maintenance covers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MaintenanceTarget {
    /// One node.
    Node(NodeId),
    /// The nodes whose address or announced address has this host.
    Host(Host),
    /// The nodes in this zone.
    Zone(Zone),
}

impl MaintenanceTarget {
    /// Returns whether the target includes `node`.
    #[must_use]
    pub fn covers(&self, node: &Node) -> bool {
        match self {
            Self::Node(id) => node.id == *id,
            Self::Host(host) => node.host == *host || node.announced.as_ref().is_some_and(|at| at.host == *host),
            Self::Zone(zone) => node.zone.as_ref() == Some(zone),
        }
    }

    /// Returns `node`, `host` or `zone`.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Node(_) => "node",
            Self::Host(_) => "host",
            Self::Zone(_) => "zone",
        }
    }

    /// Returns the ID of the node, or the name of the host or zone.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Node(id) => id.as_str(),
            Self::Host(host) => host.as_str(),
            Self::Zone(zone) => zone.as_str(),
        }
    }
}

/// Formats the target as its kind and its name, such as `zone eu-1a`.
impl fmt::Display for MaintenanceTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind(), self.name())
    }
}

/// Identifies a maintenance in its cluster. Each principal has its own, so that one cannot end that of another by
/// accident.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceKey {
    /// The requested nodes.
    pub target: MaintenanceTarget,
    /// The principal that requested them.
    pub by: PrincipalId,
}

/// The progress of a maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum MaintenanceState {
    /// The nodes are reserved, but must not be stopped yet.
    Requested,
    /// The nodes may be stopped.
    Granted,
    /// The nodes are back in service, and a plan makes the former primaries among them primaries again.
    Restoring,
}

impl MaintenanceState {
    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A maintenance that has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// What was requested, and by whom.
    pub key: MaintenanceKey,
    /// The full description of the principal, of which `key.by` has only the ID.
    pub by: Principal,
    /// The nodes that the target covered at the time of a request. Not empty.
    pub nodes: BTreeSet<NodeId>,
    /// Those of `nodes` that were primaries, and are to become primaries again at the end.
    pub former_primaries: BTreeSet<NodeId>,
    /// The progress.
    pub state: MaintenanceState,
    /// The latest plan that was started for this maintenance. It switches primaries over or back, or it replaces
    /// replicas with the servers that have come back empty at the same addresses. `None` if no plan is needed.
    pub plan: Option<PlanId>,
    /// The reason given with the request.
    pub reason: Option<String>,
    /// The time of the first request.
    pub began_at: Instant,
    /// The time after which the metric `maintenance_overdue` counts it. The nodes stay reserved until someone ends it.
    pub due_at: Instant,
}

impl Maintenance {
    /// The expected duration, unless the request gives one.
    pub const DEFAULT_DURATION_MS: u64 = 3_600_000;

    /// Returns the nodes that may be stopped now or soon. There are none while restoring, when all are back in service.
    pub fn reserved_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.iter().filter(|_| self.state != MaintenanceState::Restoring)
    }
}
