//! The bodies that create, change and show a cluster.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

#[cfg(feature = "openapi")]
use super::schema;
use super::{
    CauseView, ClusterHealthView, LimitsPatch, MaintenanceView, PolicyBody, PolicyPatch, Revision, Text, Timestamp,
    plan_state,
};
use crate::domain::{ClusterId, ClusterName, DriverKind, PlanId, PlanState};

/// A cluster: a named slot table with its shards and nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterView {
    /// Cluster name.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub name: ClusterName,
    /// Unique ID. A cluster that is recreated under the same name has a different ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub id: ClusterId,
    /// Increases when the cluster is recreated or restored from a backup.
    pub generation: u64,
    /// Increases with every change that is visible to clients.
    pub epoch: u64,
    /// Increases when the driver or policy changes, and on adoption.
    pub revision: Revision,
    /// Creation time.
    pub created_at: Timestamp,
    /// Driver that executes slot moves.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DriverSchema))]
    pub driver: DriverKind,
    /// Review policy and rollout limits.
    pub policy: PolicyBody,
    /// Number of nodes.
    pub nodes: u32,
    /// Number of shards.
    pub shards: u32,
    /// Number of unassigned slots.
    pub unassigned: u32,
    /// ID of the plan being rolled out, if any.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub active_plan: Option<PlanId>,
    /// IDs of all plans that have not ended, in the order in which they would run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::NameSchema>, required = false))]
    pub queue: Vec<PlanId>,
    /// Status of the active rollout, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutBrief>,
    /// Results of the health checks, if the cluster has probes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<ClusterHealthView>,
    /// The problems that have lasted for at least 30 s, oldest first. The webhook announces each.
    #[serde(default)]
    pub problems: Vec<super::FindingView>,
    /// Each maintenance that has not ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maintenance: Vec<MaintenanceView>,
}

/// A summary of the active rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RolloutBrief {
    /// The state of the plan, as the mover protocol names it.
    #[serde(
        flatten,
        serialize_with = "plan_state::serialize_for_movers",
        deserialize_with = "plan_state::deserialize"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = schema::MoverState))]
    pub state: PlanState,
    /// What blocks or delays the rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<CauseView>,
    /// The reason given with the pause, abort or rollback that is in effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Creates a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterCreate {
    /// Cluster name.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub name: ClusterName,
    /// Driver that executes slot moves.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DriverSchema))]
    pub driver: DriverKind,
    /// Overrides for the driver's default policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<PolicyPatch>,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// Updates a cluster. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterPatch {
    /// New driver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DriverSchema>))]
    pub driver: Option<DriverKind>,
    /// Policy fields to change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<PolicyPatch>,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// The response to deleting a cluster. It holds the cluster's last topology version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Receipt {
    /// Cluster generation after the request.
    pub generation: u64,
    /// Cluster epoch after the request.
    pub epoch: u64,
}

impl ClusterPatch {
    /// Creates a patch that changes only the rollout limits.
    #[must_use]
    pub fn limits(limits: LimitsPatch) -> Self {
        let policy = PolicyPatch { limits: Some(limits), ..PolicyPatch::default() };
        Self { policy: Some(policy), ..Self::default() }
    }
}
