//! The table that says which warnings only a person may accept.
//!
//! The state machine reads it when the leader approves a plan, so it is a released rule. To move a code to the other
//! side, or to add a harmless one, needs a new command version (`docs/decisions/0004-versions.md`). A new harmful code
//! needs none, because older members take every unknown code for harmful.

use super::FindingCode;
use crate::domain::{Check, CheckLevel};

impl Check {
    /// Returns whether this is a warning that the leader may not accept by itself.
    #[must_use]
    pub fn is_harmful_warning(&self) -> bool {
        self.level == CheckLevel::Warn && self.name.means_harm()
    }
}

impl FindingCode {
    /// Returns whether a warning with this code means that a failover could lose keys or fail clients, or that
    /// slotkeeper cannot rule that out. The match has no wildcard, so that each new code must choose.
    #[expect(
        clippy::match_same_arms,
        clippy::too_many_lines,
        reason = "one table, whose groups have their own reasons"
    )]
    const fn means_harm(self) -> bool {
        match self {
            // A replica would serve clients worse than its primary, or could not take over.
            Self::Lockout
            | Self::ServerSettings
            | Self::MissingModule
            | Self::DataFormat
            | Self::ReplicaNotInSync
            | Self::PrimariesConcentrated => true,

            // One failure would lose keys.
            Self::SingleNodeShard
            | Self::TemporarilyUnreplicated
            | Self::LessDurable
            | Self::Durability
            | Self::KeysAtRisk
            | Self::SlotLossBug => true,

            // The facts that would show such harm are missing, or only a person has them.
            Self::UnknownFacts
            | Self::MissingNode
            | Self::LostNodeRunning
            | Self::UnknownReplica
            | Self::OtherMigration
            | Self::Maintenance
            | Self::Roll
            | Self::Newer(_) => true,

            // These warn only with an acknowledgement, which the leader never gives.
            Self::BigKey
            | Self::DiscardKeys
            | Self::NewIdentity
            | Self::ReplicaAhead
            | Self::StaleReplica
            | Self::StrayKeys
            | Self::Takeover
            | Self::UnknownOwner => true,

            // No plan has these as warnings.
            Self::StaleAddress
            | Self::ClusterDown
            | Self::MarkedFailed
            | Self::Uncovered
            | Self::TwoOwners
            | Self::ForeignClaim
            | Self::Unreachable
            | Self::OtherNode
            | Self::UnhealthyNode
            | Self::Failover
            | Self::ReplicaElsewhere
            | Self::UnknownNode
            | Self::Disagreement
            | Self::OpenAtReplica
            | Self::Abort
            | Self::Drift
            | Self::Driver
            | Self::Emptied
            | Self::Fault
            | Self::Membership
            | Self::OneWay
            | Self::Repair
            | Self::TimeWindows => true,

            // The failover of a cache or a worker has these, and waiting would prolong the outage. A Redis plan that
            // gives up keys, or that newly confines a shard to one zone or host, needs an acknowledgement instead.
            Self::CacheValues
            | Self::DataLoss
            | Self::Promotion
            | Self::StaleCache
            | Self::HostSingle
            | Self::ZoneSingle => false,

            // The cluster has this trouble without the plan too, and a repair must not wait until it ends.
            Self::Coverage
            | Self::OpenSlot
            | Self::Reachable
            | Self::ReplicaLag
            | Self::ReplicaMigration
            | Self::Writable => false,

            // These concern only the rollout, whose actions wait or fail without losing keys.
            Self::AclPermissions
            | Self::CrowdedSlot
            | Self::Distance
            | Self::Memory
            | Self::MigrationMethod
            | Self::NoRollback
            | Self::NodeTimeout
            | Self::ReplicaReads
            | Self::Subscribers
            | Self::UnenforcedLimit
            | Self::Unsampled
            | Self::Versions => false,

            // These say how well the plan reaches its goal.
            Self::Minimal
            | Self::Nodes
            | Self::NotEmptied
            | Self::NotReached
            | Self::OffBalance
            | Self::PartialStatistics => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_of_a_newer_release_is_harmful_and_its_passed_check_is_not() {
        let code = FindingCode::try_from("solar-flare".to_owned()).unwrap();
        assert!(Check::warn(code, "it is hot").is_harmful_warning());
        assert!(!Check::ok(code, "it is cold").is_harmful_warning());
    }
}
