//! The plan reference in responses to node and shard changes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::schema;
use crate::domain::{Digest, PlanId};

/// A reference to a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanRef {
    /// Plan ID.
    #[schema(value_type = schema::Name)]
    pub id: PlanId,
    /// Plan digest, required to approve the plan.
    #[schema(value_type = schema::DigestText)]
    pub digest: Digest,
    /// URL path of the plan.
    #[schema(example = "/v1/clusters/default/plans/p-7q2m")]
    pub href: String,
    /// Number of slots that change owner.
    pub slots: u32,
    /// The plan that this one replaces. Its changes are included, but its approvals are not.
    #[schema(value_type = Option<schema::Name>)]
    pub supersedes: Option<PlanId>,
}
