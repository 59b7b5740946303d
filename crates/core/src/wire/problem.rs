//! Problem details (RFC 9457) and request validation errors.

use serde::{Deserialize, Serialize};

use super::RemedyView;
use crate::domain::{Invalid, PlanState};

/// The prefix of [`Problem::kind`].
pub const PROBLEM_TYPE_PREFIX: &str = "urn:slotkeeper:problem:";

/// The body of a 4xx or 5xx response, sent as `application/problem+json` (RFC 9457). The response has no body if the
/// request is not valid HTTP or is far too large to parse.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Problem {
    /// `urn:slotkeeper:problem:` followed by `code`.
    #[serde(rename = "type")]
    #[cfg_attr(feature = "openapi", schema(example = "urn:slotkeeper:problem:plan-stale"))]
    pub kind: String,
    /// Short summary of the problem type.
    pub title: String,
    /// The HTTP status.
    #[cfg_attr(feature = "openapi", schema(minimum = 400, maximum = 599))]
    pub status: u16,
    /// Human-readable explanation of this occurrence. The wording may change.
    pub detail: String,
    /// Stable, machine-readable error code.
    #[cfg_attr(feature = "openapi", schema(example = "plan-stale"))]
    pub code: String,
    /// Value of the `x-request-id` response header.
    pub request_id: String,
    /// The invalid field, header or parameter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// Current cluster generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
    /// Current cluster epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// Changes that made the plan stale.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
    /// Unacknowledged warnings or failed checks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// ID of the affected plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<String>,
    /// ID of the shard that a maintenance would put at risk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<String>,
    /// State of the plan that prevents the operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// The reason for that state, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_reason: Option<String>,
    /// The plan that has superseded the affected one, or that does the rest of its request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// What to do about the obstacle that has led to the refusal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<RemedyView>,
    /// The plan's digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// Current revision of the resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
}

/// An invalid field value in a well-formed request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct FieldError {
    /// The field, as a path such as `add[1].port`.
    pub field: String,
    /// Why the value is invalid.
    pub reason: String,
}

impl FieldError {
    /// Creates an error for `field`.
    #[must_use]
    pub fn new(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { field: field.into(), reason: reason.into() }
    }

    /// Attributes a domain validation error to `field`.
    #[must_use]
    pub fn in_field(field: impl Into<String>, invalid: &Invalid) -> Self {
        Self::new(field, invalid.reason.clone())
    }
}

impl Problem {
    /// Returns the state of the plan that prevents the operation, if the problem names one that this release knows.
    #[must_use]
    pub fn plan_state(&self) -> Option<PlanState> {
        super::StateView { state: self.state.clone()?, state_reason: self.state_reason.clone() }.parse()
    }
}
