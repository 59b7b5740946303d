//! What a reviewer accepts by acknowledging a [`Finding`].
//!
//! For example, a reviewer accepts that shard A has no replica. If shard B loses its replica before the start, that
//! finding has the same code but another [`Risk`], so the start is refused.

use super::{Finding, Risk};

impl Finding {
    /// Returns what an acknowledgement of this finding covers. It is empty if the finding needs no acknowledgement, or
    /// if it follows from the plan alone and thus cannot change between the review and the start.
    #[must_use]
    pub fn risks(&self) -> Vec<Risk> {
        match self {
            Self::Recorded(check) => check.risks.iter().cloned().collect(),
            Self::NoReplica { target, .. } => vec![Risk::NoReplica(target.id.clone())],
            Self::NoReachableReplica { replicas, .. } => {
                replicas.iter().cloned().map(Risk::UnreachableReplica).collect()
            }
            Self::NoPersistence { target, .. } => vec![Risk::NoPersistence(target.id.clone())],
            Self::SlotLossBug { nodes, returning } if !returning.is_empty() => {
                nodes.iter().map(|node| Risk::SlotLossBug(node.id.clone())).collect()
            }
            Self::MissingModule { node, module, .. } => vec![Risk::MissingModule(node.id.clone(), module.clone())],
            Self::UnknownKeySizes { sources, .. } | Self::BigKeys { sources, .. } => {
                sources.iter().cloned().map(Risk::BigKeys).collect()
            }
            Self::Eviction { shard, .. } => vec![Risk::Eviction(shard.clone())],
            Self::ReturningKeysEvict(shards) => shards.iter().map(|shard| Risk::Eviction(shard.id.clone())).collect(),
            Self::StaleReplica { replica, .. } => vec![Risk::StaleReplica(replica.id.clone())],
            Self::DetachedReplica { replica, .. } => vec![Risk::DetachedReplica(replica.id.clone())],
            Self::Takeover { successors, .. } => {
                successors.iter().map(|node| Risk::Takeover(node.id.clone())).collect()
            }
            Self::Lockout { replica, is_planned: true, .. } => vec![Risk::Lockout(replica.id.clone())],
            Self::StrayKeysOnSources(shards) => {
                shards.iter().map(|(shard, _)| Risk::StrayKeys(shard.id.clone())).collect()
            }
            Self::CollectedKeys(holders) => {
                holders.iter().map(|(node, _)| Risk::CollectedKeys(node.id.clone())).collect()
            }
            Self::DiscardedKeys { holders, .. } => holders
                .iter()
                .map(|(node, keys, slots)| Risk::DiscardedKeys(node.id.clone(), slots.clone(), *keys))
                .collect(),
            // The plan takes back servers that have lost their node IDs. Empty ones need no acknowledgement, but get a
            // risk all the same, because the driver reads from these risks which servers it is taking back.
            Self::NewIdentities { servers, .. } => {
                servers.iter().map(|(node, _)| Risk::NewIdentity(node.id.clone())).collect()
            }
            Self::ReplicaAhead { replica, .. } | Self::UnreadReplica { replica, .. } => {
                vec![Risk::ReplicaAhead(replica.id.clone())]
            }
            _ => Vec::new(),
        }
    }
}
