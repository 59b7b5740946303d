//! A record of the audit log, which says who has changed what and when.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

use super::Timestamp;
#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{ClusterName, Principal, Role, TokenId, is_generated_id};

/// A record in the hash-chained audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AuditView {
    /// Sequence number. Starts at 1 and has no gaps.
    pub seq: u64,
    /// Time of the operation.
    pub at: Timestamp,
    /// Principal that performed the operation.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub by: Principal,
    /// Role that permitted the operation.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::role))]
    pub role: Role,
    /// The token or session that was used, if any.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub token: Option<TokenId>,
    /// Operation name.
    #[cfg_attr(feature = "openapi", schema(example = "plan.approve"))]
    pub action: String,
    /// Affected cluster, if any.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub cluster: Option<ClusterName>,
    /// Affected plan, node, shard or token, if any.
    pub subject: Option<String>,
    /// The events rendered as text. The wording may change between versions.
    pub summary: String,
    /// The effects of the operation. In each object, `event` is the type and the other fields depend on it.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Object>))]
    pub events: serde_json::Value,
    /// Reason given by the caller, if any.
    pub reason: Option<String>,
    /// Cluster generation after the operation.
    pub generation: Option<u64>,
    /// Cluster epoch after the operation.
    pub epoch: Option<u64>,
    /// Hash of the previous record. Empty for the first record.
    pub previous: String,
    /// Hex SHA-256 of all other fields except `summary`.
    pub hash: String,
}

impl AuditView {
    /// Returns whether the record is one of the many in which a rollout moves its slots.
    #[must_use]
    pub fn is_rollout_step(&self) -> bool {
        let is_step = |event: &serde_json::Value| {
            let steps = ["actions_started", "actions_finished", "action_stopped", "slots_moved", "names"];
            steps.iter().any(|step| event["event"] == *step)
        };
        self.action.starts_with("action.") && self.events.as_array().is_some_and(|events| events.iter().all(is_step))
    }

    /// Returns the subject, unless it is the generated ID of a node or shard, whose address is in the summary.
    #[must_use]
    pub fn shown_subject(&self) -> Option<&str> {
        self.subject.as_deref().filter(|subject| !is_generated_id(subject))
    }
}
