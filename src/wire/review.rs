//! Plan review requests.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Text, schema};
use crate::domain::Digest;

/// Approves a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ApprovalRequest {
    /// Digest of the reviewed plan.
    #[schema(value_type = schema::DigestText)]
    pub digest: Digest,
    /// Codes or names of the warnings to acknowledge.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 256)]
    pub acks: Vec<Text>,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}
