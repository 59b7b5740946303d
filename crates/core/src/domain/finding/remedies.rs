//! What an operator can do about each [`Finding`]. The CLI and the API show this as a hint.

use super::Finding;
use crate::domain::{Condition, Remedy};

impl Finding {
    /// Returns what resolves the finding. Returns `None` for drift, whose remedy depends on the rest of the cluster,
    /// and is in [`Drift`](super::Drift).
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
            Self::BlockingDrift(drift) => drift.first().map(|item| item.remedy.clone()),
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
