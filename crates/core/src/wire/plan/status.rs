//! The parts of the JSON plan document that change after the proposal, such as its approvals.
//!
//! The doc comments of the JSON types become descriptions in the `OpenAPI` document.

use serde::{Deserialize, Serialize};

use crate::domain::{Ack, Digest, Plan, PlanState, Principal};
#[cfg(feature = "openapi")]
use crate::wire::schema;
use crate::wire::timestamp::Timestamp;

/// The mutable state that accompanies an immutable plan.
#[derive(Clone, Debug)]
pub struct PlanStatus {
    /// Lifecycle state.
    pub state: PlanState,
    /// Plan digest.
    pub digest: Digest,
    /// Whether the plan is still valid.
    pub freshness: FreshnessView,
    /// Approvals received.
    pub approvals: Vec<ApprovalView>,
    /// Warnings acknowledged.
    pub acks: Vec<Ack>,
    /// Details of the rejection or withdrawal, if any.
    pub ended: Option<EndedView>,
    /// Changes to nodes and shards that the plan includes.
    pub changes: Vec<String>,
    /// Changes that were undone when the plan ended.
    pub discarded: Vec<String>,
    /// Revision of the plan's record.
    pub revision: Option<u64>,
}

impl PlanStatus {
    /// Returns the status of a newly computed plan: proposed, not stale and without approvals.
    #[must_use]
    pub fn proposed(plan: &Plan) -> Self {
        let freshness = FreshnessView { fresh: true, epoch: plan.base.version.epoch.0, changes: Vec::new() };
        Self {
            state: PlanState::Proposed,
            digest: Digest::of_plan(plan),
            freshness,
            approvals: Vec::new(),
            acks: Vec::new(),
            ended: None,
            changes: Vec::new(),
            discarded: Vec::new(),
            revision: None,
        }
    }
}

/// Whether a plan is still valid for the current cluster state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FreshnessView {
    /// `false` if the plan is stale.
    pub fresh: bool,
    /// Current cluster epoch.
    pub epoch: u64,
    /// Changes that made the plan stale.
    pub changes: Vec<String>,
}

/// An approval of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ApprovalView {
    /// Approver.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub by: Principal,
    /// Approval time.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = DateTime))]
    pub at: Timestamp,
    /// Digest that was approved.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub digest: Digest,
}

/// Details of a plan's rejection or withdrawal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EndedView {
    /// Principal that rejected or withdrew the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub by: Principal,
    /// Time of the rejection or withdrawal.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = DateTime))]
    pub at: Timestamp,
    /// Reason given, if any.
    pub reason: Option<String>,
}
