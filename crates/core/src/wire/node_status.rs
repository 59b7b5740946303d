//! The condition and the load of Redis and Valkey nodes. The leader polls the nodes, and keeps the results in memory. A
//! *condition* is a one-word summary of a node's health, such as `unreachable`.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

#[cfg(feature = "openapi")]
use super::schema;
use super::{NodeRole, Timestamp};
use crate::domain::{Condition, LoadFigures, NodeStatus};

/// What a node is doing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeStatusView {
    /// The node's condition.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::condition))]
    pub condition: Condition,
    /// The server's own error, or the figures that show the condition. Omitted for a healthy node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// What the operator can do. Omitted if nothing is wrong or the cause is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// What the server last reported. Omitted if the current leader has never read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<ServerView>,
}

/// The figures that a server reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServerView {
    /// Milliseconds since the figures were read.
    pub age_ms: u64,
    /// `redis` or `valkey`.
    pub product: String,
    /// Server version.
    pub version: String,
    /// The role that the server reports.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::node_role))]
    pub role: NodeRole,
    /// Memory, keys, operations and lag.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::LoadFiguresSchema))]
    pub load: LoadFigures,
}

/// What the nodes of a shard are doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardStatusView {
    /// The condition of the primary or, if that is healthy, the most urgent condition of a replica.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::condition))]
    pub condition: Condition,
    /// The shard's load. Omitted while the primary is unavailable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::LoadFiguresSchema>))]
    pub load: Option<LoadFigures>,
}

/// The load of a cluster or a node during the last hour, as far as the current leader has observed it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadHistoryView {
    /// Samples, oldest first. There are none for times at which a primary, or the node, was unavailable.
    pub samples: Vec<LoadSample>,
}

/// The load at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadSample {
    /// Time of the poll.
    pub at: Timestamp,
    /// The load.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::LoadFiguresSchema))]
    pub load: LoadFigures,
}

impl NodeStatusView {
    /// Returns the load, or `None` if the node is unavailable. `server` may then still hold older figures.
    #[must_use]
    pub fn current_load(&self) -> Option<LoadFigures> {
        self.server.as_ref().filter(|_| self.condition.is_available()).map(|server| server.load)
    }
}

impl From<NodeStatus> for NodeStatusView {
    fn from(status: NodeStatus) -> Self {
        let condition = status.condition();
        let server = status.server.map(|server| ServerView {
            age_ms: server.age_ms,
            product: server.product,
            version: server.version,
            role: if server.is_replica { NodeRole::Replica } else { NodeRole::Primary },
            load: server.load,
        });
        let detail = status.diagnosis.map(|diagnosis| diagnosis.detail);
        Self { condition, detail, hint: condition.remedy().map(|remedy| remedy.to_string()), server }
    }
}

impl ShardStatusView {
    /// Combines the statuses of a shard's nodes.
    #[must_use]
    pub fn new(primary: &NodeStatus, replicas: &[NodeStatus]) -> Self {
        let is_primary_healthy = primary.diagnosis.is_none();
        let condition = if is_primary_healthy {
            // Conditions sort by urgency, so `min` is the most urgent.
            replicas.iter().map(NodeStatus::condition).min().unwrap_or(Condition::Healthy)
        } else {
            primary.condition()
        };
        Self { condition, load: primary.shard_load(replicas) }
    }
}
