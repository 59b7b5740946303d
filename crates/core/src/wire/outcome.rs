//! How far a request has come: the state of its newest plan, what that plan waits for, and why it has failed.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

use super::RemedyView;
use super::{CauseView, PlanItem};
use crate::domain::{PlanId, PlanState, Shortfall, Wait, WaitKind};

/// How far a request has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OutcomeView {
    /// The state of the plan.
    #[serde(flatten, with = "super::plan_state")]
    #[cfg_attr(feature = "openapi", schema(value_type = super::StateView))]
    pub state: PlanState,
    /// Whether the plan cannot go on without a person, for example for an approval or after a pause.
    pub needs_person: bool,
    /// What the request waits for. Omitted while it makes progress, and once it has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<WaitView>,
    /// Why the request has failed.
    pub failures: Vec<FailureView>,
    /// The warnings of the newest plan's rollout, such as `clients-remain`. They do not change `state`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<CauseView>,
    /// The newest plan of the request. After a refresh or a follow-up, it is not the plan in the URL.
    pub plan: PlanItem,
}

/// One reason why a request is not fulfilled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FailureView {
    /// `data-loss`, `possible-data-loss`, `not-serving`, `node-down`, `drift`, `no-follow-up` or `unverified`. Later
    /// versions can add codes.
    pub code: String,
    /// A description. The wording may change between versions.
    pub message: String,
    /// What to do about it, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<RemedyView>,
}

impl From<&Shortfall> for FailureView {
    fn from(shortfall: &Shortfall) -> Self {
        let remedy = shortfall.remedy.as_deref().map(RemedyView::without_choices);
        Self { code: <&str>::from(shortfall.code).to_owned(), message: shortfall.message.clone(), remedy }
    }
}

/// What a request waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WaitView {
    /// `review`, `start`, `operator`, `request`, `maintenance`, `window`, `mover` or `server`. Later versions can add
    /// codes.
    #[cfg_attr(feature = "openapi", schema(value_type = String, example = "request"))]
    pub code: WaitKind,
    /// A description that can follow the words "waits for". The wording may change between versions.
    pub message: String,
    /// The plan that goes first, if `code` is `request`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub plan: Option<PlanId>,
}

impl From<Wait> for WaitView {
    fn from(wait: Wait) -> Self {
        Self { code: wait.kind, message: wait.message, plan: wait.plan }
    }
}

impl WaitView {
    /// Returns whether the request waits in the queue, because other work goes first.
    #[must_use]
    pub const fn is_in_queue(&self) -> bool {
        matches!(self.code, WaitKind::Request | WaitKind::Maintenance)
    }
}
