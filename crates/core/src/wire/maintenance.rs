//! The bodies that begin, end and show a maintenance.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

#[cfg(feature = "openapi")]
use super::schema;
use super::{FieldError, NodeRef, Text, Timestamp};
use crate::domain::{Address, Host, MaintenanceState, MaintenanceTarget, NodeId, PlanId, Principal, Zone};

/// The nodes of a maintenance. Exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MaintenanceSelector {
    /// One node, by ID or `HOST:PORT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub node: Option<NodeRef>,
    /// The nodes whose address or announced address has this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::HostText>))]
    pub host: Option<Host>,
    /// The nodes in this zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub zone: Option<Zone>,
}

impl MaintenanceSelector {
    /// Converts the selector. `resolve` looks up the ID of a node.
    ///
    /// # Errors
    /// Returns [`FieldError`] unless exactly one field is set, and the error of `resolve`.
    pub fn to_target<E: From<FieldError>>(
        &self,
        resolve: impl FnOnce(&NodeRef) -> Result<NodeId, E>,
    ) -> Result<MaintenanceTarget, E> {
        match (&self.node, &self.host, &self.zone) {
            (Some(node), None, None) => resolve(node).map(MaintenanceTarget::Node),
            (None, Some(host), None) => Ok(MaintenanceTarget::Host(host.clone())),
            (None, None, Some(zone)) => Ok(MaintenanceTarget::Zone(zone.clone())),
            _ => Err(FieldError::new("target", "expected exactly one of node, host and zone").into()),
        }
    }
}

impl From<MaintenanceTarget> for MaintenanceSelector {
    fn from(target: MaintenanceTarget) -> Self {
        match target {
            MaintenanceTarget::Node(id) => Self { node: Some(id.into()), ..Self::default() },
            MaintenanceTarget::Host(host) => Self { host: Some(host), ..Self::default() },
            MaintenanceTarget::Zone(zone) => Self { zone: Some(zone), ..Self::default() },
        }
    }
}

/// Asks whether nodes may be stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MaintenanceBegin {
    /// The nodes.
    pub target: MaintenanceSelector,
    /// The time from now after which the maintenance is overdue. A new maintenance defaults to `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "duration", with = "crate::wire::duration::option")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DurationText>))]
    pub duration_ms: Option<u64>,
    /// A name that all requests of one roll share. The approval of its first switchover then covers the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roll: Option<Text>,
    /// Reason to record in the maintenance and the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// The permission to stop the nodes of a maintenance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MaintenanceGrant {
    /// The maintenance.
    pub maintenance: MaintenanceView,
    /// The `run_id` of each of its servers, which changes in a restart. It is empty for a server that did not reply.
    pub run_ids: Vec<String>,
}

/// Returns nodes to service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MaintenanceEnd {
    /// The nodes, selected as they were at the beginning.
    pub target: MaintenanceSelector,
    /// Whether to make the former primaries among the nodes primaries again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub restore: bool,
    /// Whether to end the maintenance without checking the nodes. Cannot be combined with `restore`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub force: bool,
    /// The maintenance does not end while a server has one of these run IDs. Pass those of the grant to wait for a
    /// restart. If one is empty, each server must also have started after the maintenance began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub run_ids: Vec<String>,
    /// A name that all requests of one roll share. The approval of its first switchover then covers the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roll: Option<Text>,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// The result of ending a maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MaintenanceEnded {
    /// False if there was no such maintenance, for example because an earlier request has ended it.
    pub existed: bool,
}

/// A maintenance that has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MaintenanceView {
    /// What was requested. A node is given by its ID.
    #[cfg_attr(feature = "openapi", schema(value_type = MaintenanceSelector))]
    pub target: MaintenanceTarget,
    /// The `HOST:PORT` of each node.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub addresses: Vec<Address>,
    /// `granted` if the nodes may be stopped, `requested` before that or while a shard needs one of them, and
    /// `restoring` while the former primaries take over again.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::maintenance_state))]
    pub state: MaintenanceState,
    /// The latest plan that moves primaries or takes empty servers back for this maintenance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub plan: Option<PlanId>,
    /// Principal that requested it.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub by: Principal,
    /// Reason given with the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Time of the first request.
    pub began_at: Timestamp,
    /// Time after which it is overdue and raises an alert. It does not expire.
    pub due_at: Timestamp,
}

impl MaintenanceView {
    /// Names the target for a message, with a node given by its address.
    #[must_use]
    pub fn title(&self) -> String {
        match (&self.target, self.addresses.first()) {
            (MaintenanceTarget::Node(_), Some(address)) => format!("node {address}"),
            (target, _) => target.to_string(),
        }
    }
}
