//! Decides whether drift prevents a maintenance, during which nodes may be stopped.

use crate::domain::{Drift, FindingCode, Topology};

impl Drift {
    pub(super) fn blocks_maintenance(&self, topology: &Topology) -> bool {
        match self.code() {
            // This blocks only if the flagged node is a primary, which its peers may be about to fail over.
            FindingCode::MarkedFailed => topology.shards.iter().any(|shard| self.is_about(&shard.primary.id)),
            // A maintenance has its own checks of the nodes that matter: each shard must keep a synchronized copy, and
            // a majority of the primaries must be up.
            FindingCode::StaleAddress
            | FindingCode::Uncovered
            | FindingCode::Unreachable
            | FindingCode::OtherNode
            | FindingCode::UnhealthyNode
            | FindingCode::ReplicaElsewhere
            | FindingCode::UnknownNode
            | FindingCode::MissingNode
            | FindingCode::Disagreement
            | FindingCode::OpenAtReplica => false,
            // This includes stray keys, which Valkey deletes in a switchover and at a restart.
            _ => true,
        }
    }
}
