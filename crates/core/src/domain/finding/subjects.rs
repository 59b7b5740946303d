//! The nodes that each [`Finding`] is about, so that clients of the API need not parse the finding's sentence.
//!
//! The rows are grouped by how a variant stores its nodes.

use std::fmt::Display;

use super::{Finding, Name, Named};

impl Finding {
    /// Returns the affected nodes, each by its ID, by its address or by the ID of the shard whose primary it is.
    #[must_use]
    #[expect(clippy::too_many_lines, reason = "a table with one row per variant")]
    pub fn nodes(&self) -> Vec<Name> {
        match self {
            // The name of one node.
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
            | Self::TooFewReplicas { primary: node, .. }
            | Self::ThirdPartyClaim { claimant: node, .. }
            | Self::Restarted(node)
            | Self::Forgotten(node)
            | Self::GivenUp(node)
            | Self::Failover { to: node, .. } => vec![node.clone()],

            // The names of several nodes or shards.
            Self::Emptied(nodes)
            | Self::OnlyPinsRemain(nodes)
            | Self::FilledReplicas(nodes)
            | Self::UnfilledReplicas(nodes)
            | Self::CachePromotion(nodes)
            | Self::StaleAfterOutage(nodes)
            | Self::PlainKeys(nodes)
            | Self::EmptyHeirs(nodes)
            | Self::LostNodesRunning(nodes)
            | Self::LostNodesFrozen(nodes)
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

            // One node with its ID.
            Self::NoPersistence { target: node, .. }
            | Self::MissingModule { node, .. }
            | Self::StaleReplica { replica: node, .. }
            | Self::DetachedReplica { replica: node, .. }
            | Self::Lockout { replica: node, .. }
            | Self::ReplicaAhead { replica: node, .. }
            | Self::UnreadReplica { replica: node, .. } => vec![node.id.to_string()],
            Self::UnknownNode { id, .. } => vec![id.to_string()],

            // Several nodes with their IDs.
            Self::SlotLossBug { nodes, .. } | Self::Takeover { successors: nodes, .. } => list_ids(nodes),
            Self::CollectedKeys(holders) => list_ids(holders.iter().map(|(node, _)| node)),
            Self::DiscardedKeys { holders, .. } => list_ids(holders.iter().map(|(node, ..)| node)),
            Self::NewIdentities { servers, .. } => list_ids(servers.iter().map(|(node, _)| node)),

            // Pairs of a name and a detail.
            Self::StrayKeysOnSources(shards) => list_names(shards),
            Self::UnavailableReplicas(nodes) | Self::UnavailablePrimaries { nodes, .. } => list_names(nodes),
            Self::ShortNodeTimeouts(nodes) | Self::KeysLostOnPromotion { replicas: nodes, .. } => list_names(nodes),
            Self::UnsupportedVersions { nodes, .. } => list_names(nodes),
            Self::UnexplainedMemory(nodes) => list_names(nodes),

            // Shards.
            Self::NoReplica { target, .. } => vec![target.name.clone()],
            Self::ReturningKeysEvict(shards) => shards.iter().map(ToString::to_string).collect(),
            Self::UnknownKeySizes { sources, .. } | Self::BigKeys { sources, .. } => {
                sources.iter().map(ToString::to_string).collect()
            }

            // Nodes within other fields or findings.
            Self::LittleMemory { usage, .. }
            | Self::Eviction { usage, .. }
            | Self::OutOfMemory(usage)
            | Self::NearlyFull { usage, .. } => vec![usage.node.clone()],
            Self::ReplicaReads { sources, emptied, .. } => sources.iter().chain(emptied).cloned().collect(),
            Self::BlockingDrift(drift) => drift.iter().flat_map(|item| item.finding.nodes()).collect(),
            Self::Fault(finding) => finding.nodes(),
            Self::Recorded(check) => check.nodes.clone(),
            _ => Vec::new(),
        }
    }
}

fn list_ids<'a, Id: Display + 'a>(subjects: impl IntoIterator<Item = &'a Named<Id>>) -> Vec<Name> {
    subjects.into_iter().map(|subject| subject.id.to_string()).collect()
}

fn list_names<Detail>(nodes: &[(impl Display, Detail)]) -> Vec<Name> {
    nodes.iter().map(|(node, _)| node.to_string()).collect()
}
