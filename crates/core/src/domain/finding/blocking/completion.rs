//! Decides whether drift fails the final check of a plan, after all its actions have run.
//!
//! That check asks whether the primaries serve their slots. It ignores most drift of replicas, which serve none, and of
//! primaries that have been declared dead (`Lost`), which are not expected to.

use crate::domain::{Drift, FindingCode, NodeState, Topology};

impl Drift {
    pub(super) fn blocks_completion(&self, topology: &Topology) -> bool {
        let mut live_shards = topology.shards.iter().filter(|shard| shard.primary.state != NodeState::Lost);
        let shard_of_primary = live_shards.clone().find(|shard| self.is_about(&shard.primary.id));
        match self.code() {
            FindingCode::Uncovered => live_shards.any(|shard| self.shard.as_ref() == Some(&shard.id)),
            // `slots` has the slots that the plan leaves unassigned, which are expected to take the cluster down.
            // Without any, the outage has another cause.
            FindingCode::ClusterDown => self.slots.is_empty(),
            FindingCode::OpenSlot
            | FindingCode::Disagreement
            | FindingCode::MarkedFailed
            | FindingCode::StaleAddress => shard_of_primary.is_some(),
            // A primary without slots serves no clients, so it may be gone or have become a replica. Redis makes it one
            // by itself when it loses its last slot.
            FindingCode::Unreachable | FindingCode::OtherNode | FindingCode::ReplicaElsewhere => {
                shard_of_primary.is_some_and(|shard| topology.table.count_of(&shard.id) > 0)
            }
            // None of these says that a slot lacks its planned owner.
            FindingCode::UnhealthyNode
            | FindingCode::UnknownNode
            | FindingCode::MissingNode
            | FindingCode::OpenAtReplica
            | FindingCode::StrayKeys => false,
            _ => true,
        }
    }
}
