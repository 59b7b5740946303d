//! All error codes. The `OpenAPI` document and `docs/reference/errors.md` are generated from this table.

use std::fmt::Write as _;

/// The code, HTTP status, title and remedy of each error.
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
        "The change needs no plan, so it cannot wait for its turn. Repeat it after the rollout of `plan`.",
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
