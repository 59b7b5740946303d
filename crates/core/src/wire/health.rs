//! The settings and results of health checks.
//!
//! Redis Cluster detects failures by itself. For every other driver, the leader probes the nodes and fails them over.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

use super::Timestamp;
#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{HealthPolicy, HealthStatus, ProbeKind};

/// Health check and failover settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HealthPolicyBody {
    /// How the leader checks each node. The `redis` driver has its own checks instead.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::Probe))]
    pub probe: ProbeKind,
    /// Path of the `http` and `https` probes.
    #[cfg_attr(feature = "openapi", schema(max_length = 256, pattern = "^/[!-~]*$"))]
    pub http_path: String,
    /// Time between two probes of a node, from `100ms` to `10m`.
    #[serde(rename = "interval", with = "crate::wire::duration")]
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DurationText))]
    pub interval_ms: u64,
    /// Time after which a probe fails, from `100ms` to `10m`.
    #[serde(rename = "timeout", with = "crate::wire::duration")]
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DurationText))]
    pub timeout_ms: u64,
    /// Consecutive failed probes that make a node unhealthy.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 99))]
    pub failures: u8,
    /// How long an unhealthy node must pass every probe to become healthy again, from `100ms` to `10m`. Doubles with
    /// each repeated outage.
    #[serde(rename = "recovery", with = "crate::wire::duration")]
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DurationText))]
    pub recovery_ms: u64,
    /// Failover is suspended while more than this percentage of the nodes fail at once. One such node does not
    /// suspend failover, unless it is the only node.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 99))]
    pub max_ejected_percent: u8,
    /// Whether the leader deletes all cached values on a node that recovers after a failover took it out of service.
    pub flush_on_return: bool,
    /// With the driver `none`, how long the new owner of a slot waits for a worker that replies but does not release
    /// it, from `100ms` to `10m`.
    #[serde(rename = "release_timeout", with = "crate::wire::duration")]
    #[serde(default = "HealthPolicy::default_release_timeout_ms")]
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DurationText))]
    pub release_timeout_ms: u64,
}

/// Changes to the health check and failover settings. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HealthPolicyPatch {
    /// How the leader checks each node. The default is `auto` for a cache, and otherwise `off`. The `redis` driver has
    /// its own checks instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::Probe>))]
    pub probe: Option<ProbeKind>,
    /// Path of the `http` and `https` probes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(max_length = 256, pattern = "^/[!-~]*$"))]
    pub http_path: Option<String>,
    /// Time between two probes of a node, from `100ms` to `10m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "interval", with = "crate::wire::duration::option")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DurationText>))]
    pub interval_ms: Option<u64>,
    /// Time after which a probe fails, from `100ms` to `10m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "timeout", with = "crate::wire::duration::option")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DurationText>))]
    pub timeout_ms: Option<u64>,
    /// Consecutive failed probes that make a node unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 99))]
    pub failures: Option<u8>,
    /// How long an unhealthy node must pass every probe to become healthy again, from `100ms` to `10m`. Doubles with
    /// each repeated outage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "recovery", with = "crate::wire::duration::option")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DurationText>))]
    pub recovery_ms: Option<u64>,
    /// Failover is suspended while more than this percentage of the nodes fail at once. One such node does not
    /// suspend failover, unless it is the only node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 99))]
    pub max_ejected_percent: Option<u8>,
    /// Whether the leader deletes all cached values on a node that recovers after a failover took it out of service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flush_on_return: Option<bool>,
    /// With the driver `none`, how long the new owner of a slot waits for a worker that replies but does not release
    /// it, from `100ms` to `10m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "release_timeout", with = "crate::wire::duration::option")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DurationText>))]
    pub release_timeout_ms: Option<u64>,
}

/// The result of a node's health checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeHealthView {
    /// Current status.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::health_status))]
    pub status: HealthStatus,
    /// Time of the last status change, or `null` before the first result.
    pub since: Option<Timestamp>,
    /// The probe error that caused the status.
    pub error: Option<String>,
    /// Number of recent outages. Each one after the first doubles how long the node must pass probes to become healthy.
    pub outages: u8,
    /// For a memcached replica, whether it has its shard's values: `filling`, `complete` or `partial`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub values: Option<crate::domain::FillState>,
}

/// The results of a cluster's health checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterHealthView {
    /// The worst status of any node. From worst to best: `unhealthy`, `recovering`, `unknown`, `healthy`.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::health_status))]
    pub status: HealthStatus,
    /// Whether failover is suspended because more than `max_ejected_percent` of the nodes are down at once.
    pub failover_suspended: bool,
    /// Problem descriptions: one if failover is suspended, and one for each of up to ten nodes that are lost or not
    /// healthy.
    pub problems: Vec<String>,
}

impl HealthPolicyPatch {
    pub(super) fn apply(self, base: HealthPolicy) -> HealthPolicy {
        HealthPolicy {
            probe: self.probe.unwrap_or(base.probe),
            http_path: self.http_path.unwrap_or(base.http_path),
            interval_ms: self.interval_ms.unwrap_or(base.interval_ms),
            timeout_ms: self.timeout_ms.unwrap_or(base.timeout_ms),
            failures: self.failures.unwrap_or(base.failures),
            recovery_ms: self.recovery_ms.unwrap_or(base.recovery_ms),
            max_ejected_percent: self.max_ejected_percent.unwrap_or(base.max_ejected_percent),
            flush_on_return: self.flush_on_return.unwrap_or(base.flush_on_return),
            release_timeout_ms: self.release_timeout_ms.unwrap_or(base.release_timeout_ms),
        }
    }
}

impl From<HealthPolicy> for HealthPolicyBody {
    fn from(policy: HealthPolicy) -> Self {
        Self {
            probe: policy.probe,
            http_path: policy.http_path,
            interval_ms: policy.interval_ms,
            timeout_ms: policy.timeout_ms,
            failures: policy.failures,
            recovery_ms: policy.recovery_ms,
            max_ejected_percent: policy.max_ejected_percent,
            flush_on_return: policy.flush_on_return,
            release_timeout_ms: policy.release_timeout_ms,
        }
    }
}
