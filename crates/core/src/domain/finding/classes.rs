//! The table that gives each [`Finding`] its code, which users see, and its severity, which says whether a plan may
//! start. Several variants can share a code.
//!
//! A variant that has the severity `Ack` and depends on the state of the servers also needs a row in `Finding::risks`.

use super::{Absence, Finding, FindingCode as Code};
use crate::domain::{CheckLevel, Exposure, ValueHandling};

/// What a finding means for a plan, from the least to the most serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Nothing is wrong.
    Note,
    /// The plan can start, but needs the reviewer's attention.
    Warn,
    /// The plan can start once a reviewer has acknowledged the finding.
    Ack,
    /// The plan cannot start. All drift has this severity too, but [`Drift::blocks`](super::Drift::blocks) decides
    /// which plans it really stops.
    Fail,
}

impl Finding {
    /// Returns the stable name of this kind of finding.
    #[must_use]
    pub fn code(&self) -> Code {
        self.classify().0
    }

    /// Returns what the finding means for a plan.
    #[must_use]
    pub fn severity(&self) -> Severity {
        self.classify().1
    }

    #[expect(clippy::too_many_lines, reason = "a table with one row per code and severity")]
    fn classify(&self) -> (Code, Severity) {
        use Severity::{Ack, Fail, Note, Warn};
        let ack_or_warn = |needs_ack: bool| if needs_ack { Ack } else { Warn };
        match self {
            // A finding that was deserialized. Its variant is lost, but its code and level were stored with it.
            Self::Recorded(check) => match check.level {
                CheckLevel::Ok => (check.name, Note),
                CheckLevel::Warn => (check.name, ack_or_warn(check.needs_ack)),
                CheckLevel::Fail => (check.name, Fail),
            },

            // How few slots the plan moves, and how well it balances the shards.
            Self::Minimal { .. } | Self::LoadBound { .. } | Self::ToleranceBound { .. } | Self::Revert { .. } => {
                (Code::Minimal, Note)
            }
            Self::NotMinimal { .. } => (Code::Minimal, Warn),
            Self::AllSlotsOwned => (Code::Coverage, Note),
            Self::Unassigned(_) => (Code::Coverage, Warn),
            Self::ShareMissed { .. } | Self::Deviation { .. } => (Code::OffBalance, Warn),
            Self::ToleranceNotReached(_) => (Code::NotReached, Warn),
            Self::Emptied(_) => (Code::Emptied, Note),
            Self::OnlyPinsRemain(_) | Self::SlotsRemain { .. } => (Code::NotEmptied, Warn),
            Self::NoLoad { .. } | Self::UnlistedSlots { .. } => (Code::PartialStatistics, Warn),
            Self::InputNote(_) => (Code::Nodes, Warn),

            // How the plan will be executed.
            Self::DriverSupports(_) => (Code::Driver, Note),
            Self::UnsupportedAction { .. } => (Code::Driver, Fail),
            Self::UnenforcedLimits { .. } => (Code::UnenforcedLimit, Warn),
            Self::TimeWindows(_) => (Code::TimeWindows, Note),
            Self::NoKeyCopies(_) => (Code::KeysAtRisk, Warn),
            Self::NoOpenSlots => (Code::OpenSlot, Note),
            Self::StillMigrating { .. } => (Code::OpenSlot, Warn),
            Self::SlotRepairs { .. } => (Code::Repair, Note),
            Self::Irreversible { .. } => (Code::OneWay, Note),
            Self::AbortEffects => (Code::Abort, Note),
            Self::CoversRoll { .. } => (Code::Roll, Warn),
            Self::Distance { .. } => (Code::Distance, Warn),
            Self::CrowdedSlots { .. } => (Code::CrowdedSlot, Warn),

            // What happens to the values of a cache.
            Self::EmptyCache { .. } => (Code::DataLoss, Warn),
            Self::CacheValues(ValueHandling::Moved) | Self::FilledReplicas(_) => (Code::CacheValues, Note),
            Self::CacheValues(_) | Self::UnfilledReplicas(_) => (Code::CacheValues, Warn),
            Self::CachePromotion(_) => (Code::Promotion, Warn),
            Self::StaleAfterRevert | Self::StaleAfterOutage(_) => (Code::StaleCache, Ack),
            Self::PlainKeys(_) => (Code::StaleCache, Warn),

            // Keys that the plan gives up, and failures that the shards would not survive.
            Self::AbandonedKeys { .. } | Self::MovedKeysLost(_) | Self::EmptyHeirs(_) => (Code::DataLoss, Ack),
            Self::UnknownOwner(_) => (Code::UnknownOwner, Ack),
            Self::LostNodesRunning(_) => (Code::LostNodeRunning, Fail),
            Self::LostNodesFrozen(_) => (Code::LostNodeRunning, Warn),
            Self::Exposed { exposure, needs_ack, .. } => match exposure {
                Exposure::NoReplica => (Code::SingleNodeShard, ack_or_warn(*needs_ack)),
                Exposure::OneZone => (Code::ZoneSingle, ack_or_warn(*needs_ack)),
            },
            Self::OnOneHost { needs_ack, .. } => (Code::HostSingle, ack_or_warn(*needs_ack)),
            Self::AllReplicasReplaced(_) => (Code::TemporarilyUnreplicated, Warn),
            Self::NoReplica { .. } | Self::NoReachableReplica { .. } | Self::NoPersistence { .. } => {
                (Code::LessDurable, Ack)
            }
            Self::SlotLossBug { returning, .. } => {
                let plan_can_trigger_bug = !returning.is_empty();
                (Code::SlotLossBug, ack_or_warn(plan_can_trigger_bug))
            }

            // Whether the servers are ready for the plan.
            Self::AllReachable => (Code::Reachable, Note),
            Self::UnavailableReplicas(_) => (Code::Reachable, Warn),
            Self::UnavailablePrimaries { .. } => (Code::Reachable, Fail),
            Self::NoDrift => (Code::Drift, Note),
            Self::BlockingDrift(_) => (Code::Drift, Fail),
            Self::OtherMigration(_) => (Code::OtherMigration, Fail),
            Self::ServersCanJoin | Self::NodesCanLeave | Self::NodesLeaveLast => (Code::Membership, Note),
            Self::MembershipError(_) => (Code::Membership, Fail),
            Self::RejectsWrites { .. } | Self::RejectsReplica(_) | Self::StrayKeysNeedReplica(_) => {
                (Code::Writable, Fail)
            }
            Self::TooFewReplicas { is_planned, .. } => (Code::Writable, if *is_planned { Fail } else { Warn }),
            Self::AllPermitted | Self::PermissionsUncheckable => (Code::AclPermissions, Note),
            Self::PermissionsHidden => (Code::AclPermissions, Warn),
            Self::CommandsDenied { .. } => (Code::AclPermissions, Fail),
            Self::UnknownFacts { .. } => (Code::UnknownFacts, Warn),
            Self::ShortNodeTimeouts(_) => (Code::NodeTimeout, Warn),
            Self::DifferentSettings { .. } | Self::LeftoverSetting(_) | Self::WrongPort(_) => {
                (Code::ServerSettings, Warn)
            }
            Self::MissingModule { .. } => (Code::MissingModule, Ack),

            // Whether the server versions can exchange keys.
            Self::CompatibleVersions { .. } => (Code::Versions, Note),
            Self::OlderTarget { .. } => (Code::Versions, Warn),
            Self::UnsupportedVersions { .. } | Self::UnreadableKeys { .. } => (Code::Versions, Fail),
            Self::UnloadableCopy { .. } => (Code::DataFormat, Warn),
            Self::Method { is_verified: true, .. } => (Code::MigrationMethod, Note),
            Self::Method { is_verified: false, .. } => (Code::MigrationMethod, Warn),
            Self::NoMethod(_) => (Code::MigrationMethod, Fail),
            Self::NoWayBack(_) => (Code::NoRollback, Warn),

            // Clients that a move can disturb.
            Self::NoReplicaReaders => (Code::ReplicaReads, Note),
            Self::ReplicaReads { .. } => (Code::ReplicaReads, Warn),
            Self::CachingClients(_) | Self::KeyspaceSubscribers(_) | Self::ShardedChannels(_) => {
                (Code::Subscribers, Warn)
            }

            // Key sizes and memory.
            Self::NoBigKeys { .. } | Self::NoKeysSampled { .. } => (Code::BigKey, Note),
            Self::UnknownKeySizes { .. } | Self::BigKeys { .. } => (Code::BigKey, Ack),
            Self::SampleErrors(_) | Self::UnexplainedMemory(_) => (Code::Unsampled, Warn),
            Self::EnoughMemory => (Code::Memory, Note),
            Self::UnknownMemory(_) | Self::LittleMemory { .. } | Self::NearlyFull { .. } => (Code::Memory, Warn),
            Self::Eviction { .. } | Self::ReturningKeysEvict(_) => (Code::Memory, Ack),
            Self::OutOfMemory(_) | Self::ReplicaTooSmall { .. } => (Code::Memory, Fail),

            // Replicas and their promotion.
            Self::ReplicaSynchronizing(_) | Self::ReplicaUnlinked(_) | Self::ReplicaBehind { .. } => {
                (Code::ReplicaLag, Warn)
            }
            Self::ReplicaUnready { .. } => (Code::ReplicaNotInSync, Fail),
            Self::StaleReplica { .. } | Self::DetachedReplica { .. } => (Code::StaleReplica, Ack),
            Self::Takeover { .. } => (Code::Takeover, Ack),
            Self::Lockout { is_planned, .. } => (Code::Lockout, ack_or_warn(*is_planned)),
            Self::OrphanedPrimaries(_) => (Code::ReplicaMigration, Warn),
            Self::EmptiedNodesFollow { .. } => (Code::ReplicaMigration, Note),

            // Repairs and stray keys.
            Self::StrayKeysOnSources(_) | Self::CollectedKeys(_) => (Code::StrayKeys, Ack),
            Self::Forgotten(_) => (Code::MissingNode, Warn),
            Self::Fault(_) | Self::Restarted(_) | Self::GivenUp(_) => (Code::Fault, Note),
            Self::UncountedStrayKeys(_) | Self::StrayKeysOnReplica(_) | Self::StrayKeys { .. } => {
                (Code::StrayKeys, Fail)
            }
            Self::DiscardedKeys { .. } | Self::KeysLostOnPromotion { .. } => (Code::DiscardKeys, Ack),
            Self::NewIdentities { are_empty: true, .. } => (Code::NewIdentity, Note),
            Self::NewIdentities { are_empty: false, .. } => (Code::NewIdentity, Ack),
            Self::ReplicaAhead { .. } | Self::UnreadReplica { .. } => (Code::ReplicaAhead, Ack),

            // Warnings about the cluster as it is.
            Self::InMaintenance(_) => (Code::Maintenance, Warn),
            Self::Volatile(_) => (Code::Durability, Warn),
            Self::UnknownReplica { .. } => (Code::UnknownReplica, Warn),
            Self::PrimariesConcentrated { .. } => (Code::PrimariesConcentrated, Warn),
            Self::HeldByOther(_) => (Code::OtherMigration, Warn),

            // Drift in the ownership of slots.
            Self::Uncovered { .. } => (Code::Uncovered, Fail),
            Self::TwoOwners { .. } => (Code::TwoOwners, Fail),
            Self::ForeignClaim { .. } | Self::SecondPrimary { .. } | Self::ThirdPartyClaim { .. } => {
                (Code::ForeignClaim, Fail)
            }
            Self::StaleView { .. } => (Code::Disagreement, Fail),
            Self::Migrating { .. } | Self::Importing { .. } => (Code::OpenSlot, Fail),
            Self::OpenAtReplica { .. } => (Code::OpenAtReplica, Fail),
            Self::ClusterDown { .. } => (Code::ClusterDown, Fail),

            // Drift in the nodes. A slot owner that was declared dead (`LostOwner`) counts as unreachable, even if
            // another server now replies at its address.
            Self::Absent { absence: Absence::NoReply(_) | Absence::NoAddress, .. } | Self::LostOwner { .. } => {
                (Code::Unreachable, Fail)
            }
            Self::Absent { absence: Absence::Outside | Absence::OtherId { .. } | Absence::NoId, .. }
            | Self::Duplicate { .. } => (Code::OtherNode, Fail),
            Self::Departed { .. } | Self::UnknownToPeers { .. } => (Code::MissingNode, Fail),
            Self::Unhealthy { .. } | Self::OwnerFlaggedFailed { .. } | Self::OwnerUnknownToReplica { .. } => {
                (Code::UnhealthyNode, Fail)
            }
            Self::MarkedFailed { .. } => (Code::MarkedFailed, Fail),
            Self::StaleAddress { .. } => (Code::StaleAddress, Fail),
            Self::Handshake { .. } | Self::UnknownNode { .. } => (Code::UnknownNode, Fail),
            Self::Failover { .. } => (Code::Failover, Fail),
            Self::WrongRole { .. } => (Code::ReplicaElsewhere, Fail),
        }
    }
}
