//! What exactly a reviewer accepts when they acknowledge a warning about a plan.
//!
//! The reviewer acknowledges a check by name, such as `less-durable`. But the checks run again when the plan starts,
//! and may then find something else. Suppose that the reviewer accepted that shard A has no replica, and shard B loses
//! its replica before the start. Both are `less-durable`, but no reviewer has accepted the second. Each check therefore
//! stores its [`Risk`]s, and the acknowledgement covers only those that the reviewer saw.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::Finding;
use crate::domain::{Ack, Check, FindingCode, NodeId, ShardId, SlotRange};

/// One reason why a check of the servers needs an acknowledgement.
///
/// Risks are stored in the Raft log, and older members cannot decode a new variant. A command that contains one must
/// therefore require a new feature level, which a group reaches only when all its members are upgraded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Risk {
    /// This target has no replica.
    NoReplica(ShardId),
    /// This replica of a target is unreachable, so the move cannot wait until it has replicated the moved keys.
    UnreachableReplica(NodeId),
    /// This primary of a target does not write its keys to disk.
    NoPersistence(NodeId),
    /// This replica takes over, and has missed writes.
    StaleReplica(NodeId),
    /// This source has keys so large that migrating one blocks the servers for too long, or keys of unknown size.
    BigKeys(ShardId),
    /// This target would evict keys.
    Eviction(ShardId),
    /// This source has stray keys, which the plan could delete or make visible.
    StrayKeys(ShardId),
    /// This node runs Redis 7.0.13 to 7.0.15 or 7.2.0 to 7.2.3, which can lose slots that return to an earlier owner.
    SlotLossBug(NodeId),
    /// This replica takes over without an election, with `CLUSTER FAILOVER TAKEOVER`.
    Takeover(NodeId),
    /// This replica takes over, and refuses a login that its primary accepts, for example because it lacks an ACL user.
    Lockout(NodeId),
    /// This node receives or takes over keys from a server with this module, and is not known to have it.
    MissingModule(NodeId, String),
    /// This node is recorded as a replica, but does not replicate. It takes the slots of its dead primary with
    /// whichever keys it has.
    DetachedReplica(NodeId),
    /// This server has come back with a new node ID, for example after losing its `nodes.conf`. It joins with its old
    /// keys, and gives up the slots that it claims.
    NewIdentity(NodeId),
    /// This disconnected replica has more keys than its primary, and loses them when it reconnects.
    ReplicaAhead(NodeId),
    /// A repair moves the stray keys of this node to the owners of their slots. They become visible, including keys
    /// that clients have since deleted on the owner.
    CollectedKeys(NodeId),
    /// A repair deletes the stray keys of this node in these slots. The number is how many keys the check has counted.
    DiscardedKeys(NodeId, Vec<SlotRange>, u64),
}

impl Risk {
    /// Returns whether reviewers who saw the `reviewed` checks and gave `acks` have accepted this risk.
    #[must_use]
    pub fn is_accepted(&self, reviewed: &[Check], acks: &BTreeSet<Ack>) -> bool {
        let name = self.check_name();
        let is_acknowledged = acks.contains(&name.into());
        is_acknowledged && reviewed.iter().any(|check| check.name == name && self.is_covered_by(check))
    }

    fn is_covered_by(&self, check: &Check) -> bool {
        // A check that has passed lists no risks, so acknowledging it normally accepts nothing. But a sample can pass
        // at the review and find a big key later. Acknowledging such a check accepts its risk on every shard.
        let rests_on_sample = matches!(check.name, FindingCode::BigKey | FindingCode::Memory);
        if rests_on_sample && check.risks.is_empty() {
            return true;
        }
        check.risks.iter().any(|risk| risk.includes(self))
    }

    fn includes(&self, other: &Self) -> bool {
        // Accepting the deletion of some number of keys also covers fewer keys in the same slots.
        match (self, other) {
            (Self::DiscardedKeys(node, slots, keys), Self::DiscardedKeys(other_node, other_slots, other_keys)) => {
                node == other_node && slots == other_slots && keys >= other_keys
            }
            _ => self == other,
        }
    }

    /// Returns the name under which a reviewer acknowledges this risk.
    const fn check_name(&self) -> FindingCode {
        match self {
            Self::NoReplica(_) | Self::UnreachableReplica(_) | Self::NoPersistence(_) => FindingCode::LessDurable,
            Self::StaleReplica(_) | Self::DetachedReplica(_) => FindingCode::StaleReplica,
            Self::BigKeys(_) => FindingCode::BigKey,
            Self::Eviction(_) => FindingCode::Memory,
            Self::StrayKeys(_) | Self::CollectedKeys(_) => FindingCode::StrayKeys,
            Self::SlotLossBug(_) => FindingCode::SlotLossBug,
            Self::Takeover(_) => FindingCode::Takeover,
            Self::Lockout(_) => FindingCode::Lockout,
            Self::MissingModule(..) => FindingCode::MissingModule,
            Self::NewIdentity(_) => FindingCode::NewIdentity,
            Self::ReplicaAhead(_) => FindingCode::ReplicaAhead,
            Self::DiscardedKeys(..) => FindingCode::DiscardKeys,
        }
    }
}

/// Writes the identifier that the API uses.
impl fmt::Display for Risk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoReplica(shard) => write!(f, "no-replica:{shard}"),
            Self::UnreachableReplica(node) => write!(f, "unreachable-replica:{node}"),
            Self::NoPersistence(node) => write!(f, "no-persistence:{node}"),
            Self::StaleReplica(node) => write!(f, "stale-replica:{node}"),
            Self::BigKeys(shard) => write!(f, "big-keys:{shard}"),
            Self::Eviction(shard) => write!(f, "eviction:{shard}"),
            Self::StrayKeys(shard) => write!(f, "stray-keys:{shard}"),
            Self::SlotLossBug(node) => write!(f, "slot-loss-bug:{node}"),
            Self::Takeover(node) => write!(f, "takeover:{node}"),
            Self::Lockout(node) => write!(f, "lockout:{node}"),
            Self::MissingModule(node, module) => write!(f, "missing-module:{node}:{module}"),
            Self::DetachedReplica(node) => write!(f, "detached-replica:{node}"),
            Self::NewIdentity(node) => write!(f, "new-identity:{node}"),
            Self::ReplicaAhead(node) => write!(f, "replica-ahead:{node}"),
            Self::CollectedKeys(node) => write!(f, "collected-keys:{node}"),
            Self::DiscardedKeys(node, _, keys) => write!(f, "discarded-keys:{node}:{keys}"),
        }
    }
}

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
