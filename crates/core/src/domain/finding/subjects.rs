//! Two tables about each [`Finding`], which is a fact that slotkeeper reports about a plan or a cluster.
//!
//! [`Finding::nodes`] names the nodes that it concerns, and [`Finding::remedy`] what an operator can do about it. The
//! API returns both as fields, so that clients need not parse the finding's sentence.

use std::fmt::Display;

use super::{Finding, Name, Named};
use crate::domain::{Condition, Remedy};

impl Finding {
    /// Returns the affected nodes, each by its ID, by its address or by the ID of the shard whose primary it is.
    #[must_use]
    #[expect(clippy::too_many_lines, reason = "a table with one row per variant")]
    pub fn nodes(&self) -> Vec<Name> {
        match self {
            Self::RejectsWrites { node, .. }
            | Self::CommandsDenied { node, .. }
            | Self::UnknownFacts { node, .. }
            | Self::DifferentSettings { node, .. }
            | Self::ReplicaTooSmall { node, .. }
            | Self::ReplicaBehind { node, .. }
            | Self::StaleView { node, .. }
            | Self::Migrating { node, .. }
            | Self::Importing { node, .. }
            | Self::StrayKeys { node, .. }
            | Self::Absent { node, .. }
            | Self::LostOwner { node, .. }
            | Self::Departed { node, .. }
            | Self::Duplicate { node, .. }
            | Self::Unhealthy { node, .. }
            | Self::MarkedFailed { node, .. }
            | Self::StaleAddress { node, .. }
            | Self::UnknownToPeers { node, .. }
            | Self::WrongRole { node, .. }
            | Self::RejectsReplica(node)
            | Self::UnknownMemory(node)
            | Self::ReplicaSynchronizing(node)
            | Self::ReplicaUnlinked(node)
            | Self::UncountedStrayKeys(node)
            | Self::StrayKeysOnReplica(node)
            | Self::StrayKeysNeedReplica(node)
            | Self::ReplicaUnready { replica: node, .. }
            | Self::OpenAtReplica { replica: node, .. }
            | Self::OwnerFlaggedFailed { replica: node, .. }
            | Self::OwnerUnknownToReplica { replica: node, .. }
            | Self::NoReachableReplica { target: node, .. }
            | Self::OlderTarget { target: (node, _), .. }
            | Self::UnreadableKeys { target: (node, _), .. }
            | Self::UnloadableCopy { node: (node, _), .. }
            | Self::UnknownReplica { primary: node, .. }
            | Self::ThirdPartyClaim { claimant: node, .. }
            | Self::Restarted(node)
            | Self::GivenUp(node)
            | Self::Failover { to: node, .. } => vec![node.clone()],
            Self::Emptied(nodes)
            | Self::OnlyPinsRemain(nodes)
            | Self::FilledReplicas(nodes)
            | Self::UnfilledReplicas(nodes)
            | Self::CachePromotion(nodes)
            | Self::StaleAfterOutage(nodes)
            | Self::PlainKeys(nodes)
            | Self::EmptyHeirs(nodes)
            | Self::LostNodesRunning(nodes)
            | Self::AllReplicasReplaced(nodes)
            | Self::CachingClients(nodes)
            | Self::KeyspaceSubscribers(nodes)
            | Self::ShardedChannels(nodes)
            | Self::OrphanedPrimaries(nodes)
            | Self::InMaintenance(nodes)
            | Self::Volatile(nodes)
            | Self::SlotsRemain { shards: nodes, .. }
            | Self::NoLoad { shards: nodes, .. }
            | Self::EmptyCache { shards: nodes, .. }
            | Self::AbandonedKeys { shards: nodes, .. }
            | Self::Exposed { shards: nodes, .. }
            | Self::OnOneHost { shards: nodes, .. }
            | Self::EmptiedNodesFollow { nodes, .. }
            | Self::TwoOwners { claimants: nodes, .. }
            | Self::ForeignClaim { claimants: nodes, .. }
            | Self::SecondPrimary { claimants: nodes, .. }
            | Self::ClusterDown { primaries: nodes, .. } => nodes.clone(),
            Self::NoPersistence { target: node, .. }
            | Self::MissingModule { node, .. }
            | Self::StaleReplica { replica: node, .. }
            | Self::DetachedReplica { replica: node, .. }
            | Self::Lockout { replica: node, .. }
            | Self::ReplicaAhead { replica: node, .. }
            | Self::UnreadReplica { replica: node, .. } => vec![node.id.to_string()],
            Self::NoReplica { target, .. } => vec![target.name.clone()],
            Self::UnknownNode { id, .. } => vec![id.to_string()],
            Self::LittleMemory { usage, .. } | Self::Eviction { usage, .. } | Self::OutOfMemory(usage) => {
                vec![usage.node.clone()]
            }
            Self::SlotLossBug { nodes, .. } | Self::Takeover { successors: nodes, .. } => list_ids(nodes),
            Self::ReturningKeysEvict(shards) => shards.iter().map(ToString::to_string).collect(),
            Self::StrayKeysOnSources(shards) => list_names(shards),
            Self::CollectedKeys(holders) => list_ids(holders.iter().map(|(node, _)| node)),
            Self::DiscardedKeys { holders, .. } => list_ids(holders.iter().map(|(node, ..)| node)),
            Self::NewIdentities { servers, .. } => list_ids(servers.iter().map(|(node, _)| node)),
            Self::UnavailableReplicas(nodes) | Self::UnavailablePrimaries { nodes, .. } => list_names(nodes),
            Self::ShortNodeTimeouts(nodes) | Self::KeysLostOnPromotion { replicas: nodes, .. } => list_names(nodes),
            Self::UnsupportedVersions { nodes, .. } => list_names(nodes),
            Self::UnexplainedMemory(nodes) => list_names(nodes),
            Self::UnknownKeySizes { sources, .. } | Self::BigKeys { sources, .. } => {
                sources.iter().map(ToString::to_string).collect()
            }
            Self::ReplicaReads { sources, emptied, .. } => sources.iter().chain(emptied).cloned().collect(),
            Self::BlockingDrift(drift) => drift.iter().flat_map(Self::nodes).collect(),
            Self::Fault(finding) => finding.nodes(),
            Self::NearlyFull { usage, .. } => vec![usage.node.clone()],
            Self::Recorded(check) => check.nodes.clone(),
            _ => Vec::new(),
        }
    }

    /// Returns what resolves the finding. Returns `None` for *drift*, which is a difference between the servers and the
    /// topology. Its remedy depends on the rest of the cluster, and is in [`Drift`](super::Drift).
    #[must_use]
    pub fn remedy(&self) -> Option<Remedy> {
        match self {
            Self::Recorded(check) => check.remedy.as_deref().cloned(),
            Self::ShareMissed { .. } => Some(Remedy::Rebalance),
            Self::PrimariesConcentrated { can_spread: true, .. } => Some(Remedy::BalancePrimaries),
            Self::NearlyFull { can_rebalance: true, .. } => Some(Remedy::RebalanceMemory),
            Self::NearlyFull { can_rebalance: false, .. } => Some(Remedy::Treat(Condition::OutOfMemory)),
            Self::UnknownOwner(_) => Some(Remedy::Cover),
            Self::UnknownReplica { .. } => Some(Remedy::TakeBackReplica),
            Self::StrayKeysOnSources(_) | Self::KeysLostOnPromotion { can_repair: true, .. } => {
                Some(Remedy::CollectKeys)
            }
            // These two remedies need an address, so there is none if the finding names the node in another way.
            Self::StrayKeysOnReplica(node) => node.parse().ok().map(Remedy::Import),
            Self::StaleReplica { primary, .. } => primary.parse().ok().map(Remedy::RestartPrimary),
            Self::BlockingDrift(_) => Some(Remedy::CheckNodes),
            Self::UnavailableReplicas(nodes) | Self::UnavailablePrimaries { nodes, .. } => {
                let (_, diagnosis) = nodes.first()?;
                diagnosis.condition.remedy()
            }
            Self::RejectsWrites { .. } => Some(Remedy::Treat(Condition::RefusingWrites)),
            Self::ReplicaUnlinked(_) => Some(Remedy::Treat(Condition::ReplicationDown)),
            Self::ReplicaSynchronizing(_) => Some(Remedy::AwaitSync),
            Self::OtherMigration(_) => Some(Remedy::AwaitOtherTool),
            Self::HeldByOther(_) => Some(Remedy::AwaitHolder),
            Self::CommandsDenied { .. } => Some(Remedy::GrantPermissions(Vec::new())),
            Self::UnreadableKeys { .. } => Some(Remedy::UpgradeTarget),
            Self::BigKeys { .. } => Some(Remedy::ShrinkKey),
            Self::LittleMemory { .. } | Self::Eviction { .. } | Self::OutOfMemory(_) | Self::ReturningKeysEvict(_) => {
                Some(Remedy::FreeMemory)
            }
            _ => None,
        }
    }
}

fn list_ids<'a, Id: Display + 'a>(subjects: impl IntoIterator<Item = &'a Named<Id>>) -> Vec<Name> {
    subjects.into_iter().map(|subject| subject.id.to_string()).collect()
}

fn list_names<Detail>(nodes: &[(impl Display, Detail)]) -> Vec<Name> {
    nodes.iter().map(|(node, _)| node.to_string()).collect()
}
