//! The output of applying a command. Each part of [`Applied`] has another receiver:
//!
//! - The [`CommandReceipt`] or the rejection goes back to the submitter.
//! - The [`Event`]s notify the other components of each member, for example so that they publish a new topology.
//! - The audit record goes to the audit log.

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{ClusterName, MemberId, NodeId, PlanId, PlanState, Rejection, ShardId, TokenId, Version};

use super::AuditRecord;

/// The result of applying one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The response for the submitter.
    pub outcome: Result<CommandReceipt, Rejection>,
    /// Notifications for other components. Empty after a rejection.
    pub events: Vec<Event>,
    /// The audit record. `None` if the command was rejected, was a retry or had no effect.
    pub audit: Option<AuditRecord>,
}

/// The response to an accepted command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandReceipt {
    /// Version of the cluster after the command.
    pub version: Option<Version>,
    /// The new revision of the resource that the command changed.
    pub revision: Option<u64>,
    /// The affected plan.
    pub plan: Option<PlanId>,
    /// The node added or changed.
    pub node: Option<NodeId>,
    /// The affected shard.
    pub shard: Option<ShardId>,
    /// The token created or revoked.
    pub token: Option<TokenId>,
    /// The member of the Raft group added, promoted or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberId>,
    /// Whether the request was a retry with the same idempotency key, so this is the saved receipt of the first
    /// attempt.
    #[serde(default)]
    pub repeated: bool,
}

/// A state change notification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum Event {
    /// A cluster has a new topology version.
    TopologyChanged {
        /// The cluster name.
        cluster: ClusterName,
        /// The new version.
        version: Version,
    },
    /// A cluster was deleted.
    ClusterDeleted {
        /// The cluster name.
        cluster: ClusterName,
    },
    /// A plan was proposed, or it or its rollout was updated.
    PlanChanged {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The new state.
        state: PlanState,
    },
}
