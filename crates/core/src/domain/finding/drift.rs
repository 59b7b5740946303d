//! The record of one item of drift.
//!
//! Redis also changes without slotkeeper, for example through a manual migration or a restart. The driver compares what
//! the nodes report with the topology, and returns one [`Drift`] per difference. Operators see the list, and `blocking`
//! decides which operations must wait for its repair.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::domain::{Finding, FindingCode, NodeId, Remedy, ShardId, SlotSet};

/// A finding of the diagnosis, with the part of the cluster that it affects and what resolves it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drift {
    /// What differs. Its code is one of [`FindingCode::DRIFT`].
    pub finding: Finding,
    /// The affected node, if any.
    pub node: Option<NodeId>,
    /// The node's shard, or the shard that should own the slots.
    pub shard: Option<ShardId>,
    /// The affected slots.
    pub slots: SlotSet,
    /// How the operator can resolve the drift.
    pub remedy: Remedy,
}

impl Drift {
    /// Returns the code of the finding.
    #[must_use]
    pub fn code(&self) -> FindingCode {
        self.finding.code()
    }
}

impl fmt::Display for Drift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.finding.fmt(f)
    }
}
