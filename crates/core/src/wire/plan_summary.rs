//! The short form of a plan, returned by requests that create or change a plan.

use serde::{Deserialize, Serialize};

use super::Timestamp;
use super::plan::{ApprovalView, CheckView, EndedView, LimitsView, SummaryView};
#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{Ack, Digest, DriverKind, PlanId, PlanState, Rollback};

/// A plan without its shards, moves and actions. `href` leads to the complete document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanSummary {
    /// Plan ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::Name))]
    pub id: PlanId,
    /// Plan digest, required to approve the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DigestText))]
    pub digest: Digest,
    /// URL path of the plan.
    #[cfg_attr(feature = "openapi", schema(example = "/v1/clusters/default/plans/p-7q2m"))]
    pub href: String,
    /// URL of the plan's review page in the web console. It has no scheme or host unless the controller was started
    /// with `--public-url`.
    #[cfg_attr(feature = "openapi", schema(example = "https://slots.example.org/ui/clusters/default/plans/p-7q2m"))]
    pub review_url: String,
    /// Number of slots that change owner.
    pub slots: u32,
    /// Driver that executes the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::Driver))]
    pub driver: DriverKind,
    /// Whether keys move with their slots. `false` with the `cache` driver, and if the plan reassigns the slots of a
    /// lost shard.
    pub migrates_keys: bool,
    /// Lifecycle state.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::plan_state))]
    pub state: PlanState,
    /// Whether the plan starts as soon as it is approved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub starts_on_approval: bool,
    /// The plan that this one replaces.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub supersedes: Option<PlanId>,
    /// Size, duration and minimality of the plan.
    pub summary: SummaryView,
    /// Results of the review and preflight checks.
    pub checks: Vec<CheckView>,
    /// Names of the warnings that an approval must list in `acks`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub required_acks: Vec<Ack>,
    /// What a rollback would undo.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::rollback))]
    pub rollback: Rollback,
    /// Rollout limits.
    pub limits: LimitsView,
    /// Approvals received.
    pub approvals: Vec<ApprovalView>,
    /// Number of approvals required, from 0 to 2.
    pub approvals_required: u8,
    /// Deadline for approving and starting the plan.
    pub expires_at: Timestamp,
    /// Details of the rejection or withdrawal, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<EndedView>,
}
