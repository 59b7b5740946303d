//! The request with which a reviewer approves a plan.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

use super::Text;
#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{Ack, Digest};

/// Approves a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ApprovalRequest {
    /// Digest of the reviewed plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DigestText))]
    pub digest: Digest,
    /// Names of the warnings to acknowledge.
    #[serde(default, deserialize_with = "super::known_acks::deserialize", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Text>, max_items = 256))]
    pub acks: Vec<Ack>,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}
