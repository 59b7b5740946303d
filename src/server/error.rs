//! Error responses, their codes, and the mapping from controller errors to HTTP status codes.
//!
//! Every handler fails with an `ApiError`. Its body is a `Problem` (RFC 9457) with a stable code from [`CODES`], on
//! which clients can branch. The controller's errors convert to it with `?`. The most important of them is `Rejection`,
//! with which the state machine refuses a command.

use std::fmt::Write as _;

use axum::body::Body;
use axum::http::header::{ALLOW, CONNECTION, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use slotkeeper_core::domain::{PlanId, Preparation, Rejection};
use slotkeeper_core::wire::{FieldError, PROBLEM_TYPE_PREFIX, Problem, RemedyView, Revision};
use slotkeeper_render::addresses::Addresses;

use crate::controller::{Cluster, ControlError};
use crate::server::request_id::{self, REQUEST_ID};

/// The media type of error responses, which are "problem details" documents (RFC 9457).
pub const PROBLEM_JSON: HeaderValue = HeaderValue::from_static("application/problem+json");

/// The code, HTTP status, title and remedy of each error.
///
/// The `OpenAPI` document and `docs/reference/errors.md` are generated from this table.
pub const CODES: &[(&str, u16, &str, &str)] = &[
    (
        "malformed",
        400,
        "Malformed request",
        "Correct the syntax of the body, or of the parameter or header in `field`.",
    ),
    ("unauthenticated", 401, "Authentication required", "Send a token that is neither revoked nor expired."),
    ("approval-refused", 403, "Approval not allowed", "Have another reviewer approve the plan."),
    ("forbidden", 403, "Permission denied", "Use a token with the required role and access to the cluster."),
    ("host-refused", 403, "Host not allowed", "Connect to a development controller through loopback."),
    ("self-approval", 403, "Author cannot approve", "Have a reviewer who is not an author approve the plan."),
    ("sign-in-refused", 403, "Sign-in refused", "Correct what `detail` describes, and sign in again."),
    ("not-found", 404, "Resource not found", "Check the name. A rollout exists only after its plan starts."),
    ("method-not-allowed", 405, "Method not allowed", "Use a method from the `Allow` header."),
    ("not-acceptable", 406, "Not acceptable", "Accept one of the media types in `detail`."),
    ("request-timeout", 408, "Request timeout", "Send the body within 10 seconds."),
    ("acknowledgement-missing", 409, "Warning not acknowledged", "Review `missing` and add its names to `acks`."),
    ("action-refused", 409, "Action update rejected", "Read the action's state, and wait if a limit applies."),
    ("already-exists", 409, "Resource already exists", "Use another name or address."),
    ("checks-failed", 409, "Plan checks failed", "Fix the checks in `missing`, then refresh the plan."),
    ("conflict", 409, "Conflict with the current state", "Resolve the conflict that `detail` describes."),
    ("digest-mismatch", 409, "Plan digest mismatch", "Review the plan again and send its digest."),
    ("in-use", 409, "Resource in use", "Drain the node, or end the plan that uses it."),
    ("invalid-plan-state", 409, "Invalid plan state", "Read the plan's `state`, and any successor from `next`."),
    ("last-admin-token", 409, "Cannot revoke the last admin token", "Create another admin token first."),
    ("limit-exceeded", 409, "Limit exceeded", "Remove unused resources, or make a smaller change."),
    ("maintenance-pending", 409, "Maintenance in progress", "Repeat the request. `detail` says what it waits for."),
    (
        "maintenance-refused",
        409,
        "Nodes must not be stopped",
        "Resolve the risk that `detail` describes, or retry later.",
    ),
    ("node-unreachable", 409, "Node unreachable", "Restore access to the data node and retry."),
    ("plan-stale", 409, "Plan is stale", "Refresh the plan and review it again. `changes` lists the causes."),
    (
        "rollout-active",
        409,
        "Rollout in progress",
        "The change needs no plan, so it cannot wait in the queue. Repeat it after the rollout of `plan`.",
    ),
    ("sign-in-failed", 409, "Sign-in failed", "Sign in again once the provider and the group's leader are available."),
    ("revision-mismatch", 412, "Revision mismatch", "Read the resource again and retry with its `ETag`."),
    ("too-large", 413, "Request body too large", "Send a smaller body. `detail` gives the limit."),
    ("uri-too-long", 414, "URI too long", "Keep the path and query within 8 KiB."),
    ("unsupported-media-type", 415, "Unsupported media type", "Send uncompressed `application/json`."),
    ("idempotency-mismatch", 422, "Idempotency key reused for a different request", "Use a new key."),
    ("infeasible", 422, "Goal is infeasible", "Relax the goal, bounds or pins, or add nodes."),
    ("invalid-argument", 422, "Invalid field value", "Correct `field`. `detail` gives the expected form."),
    ("too-many-waiters", 429, "Too many long polls or streams", "Retry later or on another member."),
    ("headers-too-large", 431, "Request headers too large", "Send at most 100 headers and 16 KiB."),
    ("internal", 500, "Internal server error", "Report a bug with the log lines for `request_id`."),
    ("plan-defect", 500, "Plan failed verification", "Report a bug with `detail`. The plan was not stored."),
    ("behind", 503, "Member has not reached the requested version", "Retry later or on another member."),
    ("outcome-unknown", 503, "Request timed out with unknown outcome", "Retry with the same `Idempotency-Key`."),
    ("stale-member", 503, "Member state is stale", "Retry on another member."),
    ("unavailable", 503, "Service unavailable", "Retry after `Retry-After` seconds or on another member."),
    ("unknown-version", 503, "Member upgrade required", "Upgrade this member, or use another member."),
];

/// An error response. The telemetry middleware adds the request ID.
#[derive(Debug)]
pub struct ApiError {
    status: StatusCode,
    problem: Box<Problem>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

/// An error body that is not serialized yet. It travels as a response extension to the telemetry middleware, which adds
/// the request ID and writes the body.
#[derive(Clone, Debug)]
pub struct PendingProblem(pub Box<Problem>);

impl PendingProblem {
    /// Serializes the problem with its request ID.
    pub fn into_json(mut self, request_id: &str) -> Vec<u8> {
        request_id.clone_into(&mut self.0.request_id);
        serde_json::to_vec(&self.0).expect("an error body always serializes to JSON")
    }
}

impl ApiError {
    /// Creates an error with a stable `code` and the headers that `status` requires.
    #[must_use]
    pub fn new(status: StatusCode, code: &str, detail: impl Into<String>) -> Self {
        let problem = Problem {
            kind: format!("{PROBLEM_TYPE_PREFIX}{code}"),
            title: title(code).to_owned(),
            status: status.as_u16(),
            detail: detail.into(),
            code: code.to_owned(),
            ..Problem::default()
        };
        let mut error = Self { status, problem: Box::new(problem), headers: Vec::new() };
        match status {
            StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::TOO_MANY_REQUESTS
            | StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => error.header(RETRY_AFTER, "1"),
            StatusCode::UNAUTHORIZED => error.header(WWW_AUTHENTICATE, "Bearer realm=\"slotkeeper\""),
            _ => {}
        }
        error
    }

    /// 400: the request is malformed.
    #[must_use]
    pub fn malformed(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "malformed", detail)
    }

    /// 422: a field has an invalid value.
    #[must_use]
    pub fn invalid(field: impl Into<String>, reason: &str) -> Self {
        let field = field.into();
        let error = Self::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid-argument", format!("{field}: {reason}"));
        error.field(field)
    }

    /// 503: the client should retry.
    #[must_use]
    pub fn unavailable(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", detail)
    }

    /// 500: a bug in the server.
    #[must_use]
    pub fn internal(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", detail)
    }

    /// Creates a generic problem for an error response generated by axum.
    #[must_use]
    pub fn from_status(status: StatusCode) -> Self {
        let (code, detail) = match status {
            StatusCode::NOT_FOUND => ("not-found", "no route matches this path"),
            StatusCode::METHOD_NOT_ALLOWED => ("method-not-allowed", "the path does not allow this method; see Allow"),
            StatusCode::PAYLOAD_TOO_LARGE => ("too-large", "the body is too large"),
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => ("headers-too-large", "the headers are too large"),
            StatusCode::URI_TOO_LONG => ("uri-too-long", "the URI is too long"),
            StatusCode::UNSUPPORTED_MEDIA_TYPE => ("unsupported-media-type", "the content type is not supported"),
            status if status.is_server_error() => ("internal", "internal server error"),
            _ => ("malformed", "malformed HTTP request"),
        };
        Self::new(status, code, detail)
    }

    /// Creates a 405 for a path that has only the methods `allowed`.
    pub fn method_not_allowed(allowed: &[&str]) -> Self {
        let mut error = Self::from_status(StatusCode::METHOD_NOT_ALLOWED);
        error.headers.extend(HeaderValue::from_str(&allowed.join(",")).ok().map(|value| (ALLOW, value)));
        error
    }

    /// Adds what to do about the fault that has caused the error. With `None`, the error keeps its own advice.
    #[must_use]
    pub fn remedy(mut self, remedy: Option<RemedyView>) -> Self {
        self.problem.remedy = remedy.or(self.problem.remedy);
        self
    }

    /// Returns only the error body, for callers that build the response themselves.
    #[must_use]
    pub fn into_pending(self) -> PendingProblem {
        PendingProblem(self.problem)
    }

    /// Names the body field, header or parameter that caused the error.
    #[must_use]
    pub fn field(mut self, field: impl Into<String>) -> Self {
        self.problem.field = Some(field.into());
        self
    }

    /// Closes the connection after the response.
    #[must_use]
    pub fn close(mut self) -> Self {
        self.header(CONNECTION, "close");
        self
    }

    /// Adds the current version of the cluster's slot table (`generation` and `epoch`) to a 409 or 412 error. Also
    /// replaces the Redis node IDs in its text with addresses, including those of nodes that have not joined yet, and
    /// names the successor of its plan. Returns other errors unchanged, and all errors if `cluster` is `None`.
    #[must_use]
    pub fn with_cluster_version(mut self, cluster: Option<&Cluster>) -> Self {
        if let (StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED, Some(cluster)) = (self.status, cluster) {
            self.problem.generation = Some(cluster.generation.0);
            self.problem.epoch = Some(cluster.epoch.0);
            let addresses = Addresses::of_topology(&cluster.planned_topology()).with_driver(cluster.driver);
            for text in self.problem.changes.iter_mut().chain([&mut self.problem.detail]) {
                *text = addresses.replace_ids(text);
            }
            self.name_next_plan(cluster);
        }
        self
    }

    /// Names the plan that has taken the place of the one whose state prevents the operation.
    fn name_next_plan(&mut self, cluster: &Cluster) {
        let Some(id) = self.problem.plan.as_ref().and_then(|id| id.parse::<PlanId>().ok()) else { return };
        let Some(next) = cluster.plans.get(&id).and_then(|record| record.next.as_ref()) else { return };
        self.problem.detail = format!("{}; the next plan is {next}", self.problem.detail);
        self.problem.next = Some(next.to_string());
    }

    /// Returns the bytes of a whole HTTP response, for a connection that is refused before hyper serves it.
    pub fn into_closing_response(self) -> Vec<u8> {
        let id = request_id::generate();
        let mut head = vec![
            format!("HTTP/1.1 {}", self.status),
            "connection: close".to_owned(),
            "content-type: application/problem+json".to_owned(),
            format!("{REQUEST_ID}: {id}"),
        ];
        for (name, value) in &self.headers {
            head.push(format!("{name}: {}", value.to_str().expect("header values are ASCII literals")));
        }
        let body = self.into_pending().into_json(&id);
        head.push(format!("content-length: {}", body.len()));
        [head.join("\r\n").as_bytes(), b"\r\n\r\n", &body].concat()
    }

    #[must_use]
    pub const fn status(&self) -> StatusCode {
        self.status
    }

    /// Returns the error body, which has no request ID yet.
    pub const fn problem(&self) -> &Problem {
        &self.problem
    }

    fn header(&mut self, name: HeaderName, value: &'static str) {
        self.headers.push((name, HeaderValue::from_static(value)));
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.status;
        response.headers_mut().extend(self.headers);
        response.headers_mut().insert(CONTENT_TYPE, PROBLEM_JSON);
        response.extensions_mut().insert(PendingProblem(self.problem));
        response
    }
}

impl From<FieldError> for ApiError {
    fn from(error: FieldError) -> Self {
        Self::invalid(error.field, &error.reason)
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let mut error = Self::new(status_of(&rejection), rejection.code(), rejection.to_string());
        let problem = &mut error.problem;
        // Copy the details into fields of the body, so that clients need not parse the message.
        match rejection {
            Rejection::PlanStale { epoch, changes } => {
                problem.epoch = Some(epoch);
                problem.changes = changes;
            }
            Rejection::RevisionMismatch { actual, .. } => problem.revision = Some(Revision(actual).to_string()),
            Rejection::DigestMismatch { plan, actual } => {
                problem.plan = Some(plan);
                problem.digest = Some(actual);
            }
            Rejection::PlanState { plan, state, .. } => {
                problem.plan = Some(plan);
                problem.state = Some(state.as_str().to_owned());
                problem.state_reason = state.reason().map(str::to_owned);
            }
            Rejection::AcknowledgementMissing { plan, missing } => {
                problem.plan = Some(plan);
                problem.missing = missing.into_iter().map(String::from).collect();
            }
            Rejection::ChecksFailed { plan, failed } => {
                problem.plan = Some(plan);
                // `missing` lists what keeps the plan from starting: here failed checks, above unacknowledged risks.
                problem.missing = failed;
            }
            Rejection::RolloutActive { plan, .. }
            | Rejection::ApprovalRefused { plan, .. }
            | Rejection::SelfApproval { plan, .. } => {
                problem.plan = Some(plan);
            }
            Rejection::MaintenanceRefused { shard, .. } => problem.shard = shard,
            Rejection::MaintenancePending { plan, .. } => problem.plan = plan,
            Rejection::Invalid { field, .. } => problem.field = Some(field),
            Rejection::IdempotencyMismatch { .. } => problem.field = Some("Idempotency-Key".to_owned()),
            Rejection::Conflict { advice, .. } => problem.remedy = advice.map(advise),
            Rejection::NotFound { .. }
            | Rejection::Exists { .. }
            | Rejection::InUse { .. }
            | Rejection::ActionRefused { .. }
            | Rejection::LimitExceeded { .. }
            | Rejection::Forbidden { .. }
            | Rejection::LastAdminToken { .. }
            | Rejection::UnknownVersion { .. } => {}
        }
        error
    }
}

fn advise(preparation: Preparation) -> RemedyView {
    RemedyView::without_choices(&preparation.after_refusal())
}

impl From<ControlError> for ApiError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::Rejected(rejection) => rejection.into(),
            ControlError::Planning(error) => {
                let remedy = error.is_about_shard_settings().then(|| advise(Preparation::ChangeShard));
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, "infeasible", error.to_string())
                    .field(error.field())
                    .remedy(remedy)
            }
            ControlError::Unavailable(reason) => Self::unavailable(reason),
            ControlError::NodeUnreachable(reason) => Self::new(StatusCode::CONFLICT, "node-unreachable", reason),
            ControlError::Timeout => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, "outcome-unknown", ControlError::Timeout.to_string())
            }
            ControlError::PlanDefect(violations) => {
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "plan-defect", violations.join("; "))
            }
        }
    }
}

const fn status_of(rejection: &Rejection) -> StatusCode {
    match rejection {
        Rejection::NotFound { .. } => StatusCode::NOT_FOUND,
        Rejection::Exists { .. }
        | Rejection::PlanStale { .. }
        | Rejection::DigestMismatch { .. }
        | Rejection::PlanState { .. }
        | Rejection::RolloutActive { .. }
        | Rejection::AcknowledgementMissing { .. }
        | Rejection::ChecksFailed { .. }
        | Rejection::InUse { .. }
        | Rejection::ActionRefused { .. }
        | Rejection::MaintenanceRefused { .. }
        | Rejection::MaintenancePending { .. }
        | Rejection::Conflict { .. }
        | Rejection::LastAdminToken { .. }
        | Rejection::LimitExceeded { .. } => StatusCode::CONFLICT,
        Rejection::RevisionMismatch { .. } => StatusCode::PRECONDITION_FAILED,
        Rejection::Invalid { .. } | Rejection::IdempotencyMismatch { .. } => StatusCode::UNPROCESSABLE_ENTITY,
        Rejection::ApprovalRefused { .. } | Rejection::SelfApproval { .. } | Rejection::Forbidden { .. } => {
            StatusCode::FORBIDDEN
        }
        // The leader runs a newer version, so this member needs an upgrade.
        Rejection::UnknownVersion { .. } => StatusCode::SERVICE_UNAVAILABLE,
    }
}

pub fn title(code: &str) -> &'static str {
    CODES.iter().find(|(known, ..)| *known == code).map_or("Request rejected", |(_, _, title, _)| title)
}

pub fn markdown_table() -> String {
    let mut table = "| Code | Status | Meaning | What to do |\n|---|---|---|---|\n".to_owned();
    for (code, status, title, remedy) in CODES {
        let _ = writeln!(table, "| `{code}` | {status} | {title} | {remedy} |");
    }
    table
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::PlanState;

    use super::*;

    #[test]
    fn stale_plan_maps_to_409_with_its_changes() {
        let error = ApiError::from(Rejection::PlanStale { epoch: 7, changes: vec!["slot 3 moved".into()] });
        assert_eq!(StatusCode::CONFLICT, error.status());
        assert_eq!((Some(7), vec!["slot 3 moved".to_owned()]), (error.problem.epoch, error.problem.changes.clone()));
        assert_eq!("urn:slotkeeper:problem:plan-stale", error.problem.kind);
    }

    #[test]
    fn every_rejection_has_a_specific_title() {
        let text = String::new;
        let rejections = [
            Rejection::not_found("node", &"n"),
            Rejection::Exists { what: text(), id: text() },
            Rejection::RevisionMismatch { what: text(), id: text(), expected: 1, actual: 2 },
            Rejection::PlanStale { epoch: 1, changes: vec![] },
            Rejection::DigestMismatch { plan: text(), actual: text() },
            Rejection::PlanState { plan: text(), state: PlanState::Done, verb: text() },
            Rejection::RolloutActive { cluster: text(), plan: text() },
            Rejection::SelfApproval { plan: text(), author: text() },
            Rejection::ApprovalRefused { plan: text(), who: text(), reason: text() },
            Rejection::AcknowledgementMissing { plan: text(), missing: vec![] },
            Rejection::ChecksFailed { plan: text(), failed: vec![] },
            Rejection::InUse { what: text(), id: text(), reason: text() },
            Rejection::ActionRefused { action: text(), reason: text() },
            Rejection::conflict("x"),
            Rejection::invalid("f", &"x"),
            Rejection::LimitExceeded { what: text(), limit: 1 },
            Rejection::IdempotencyMismatch { key: text() },
            Rejection::Forbidden { role: text(), action: text() },
            Rejection::LastAdminToken { token: text() },
            Rejection::UnknownVersion { version: 9 },
        ];
        for rejection in rejections {
            let error = ApiError::from(rejection);
            assert_ne!(title("no-such-code"), error.problem.title, "{}", error.problem.code);
            assert!(CODES.iter().any(|row| row.0 == error.problem.code && row.1 == error.problem.status));
            assert!(error.status.is_client_error() || error.status == StatusCode::SERVICE_UNAVAILABLE);
        }
    }
}
