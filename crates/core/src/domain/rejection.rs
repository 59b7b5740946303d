//! The reasons for which the replicated state machine rejects a command.
//!
//! Every change is a command in the Raft log, which each member applies. A command that does not fit the current state,
//! such as starting a plan that is not approved, stays in the log but changes nothing. Its caller gets a [`Rejection`],
//! which the server turns into an HTTP error.

use serde::{Deserialize, Serialize};

use super::Ack;
use crate::domain::{PlanState, Preparation};

/// The error for a well-formed command that cannot be applied. Codes are stable. Rejections are returned to the caller
/// and never stored, so their messages may change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "code")]
pub enum Rejection {
    /// The resource does not exist.
    #[error("{what} {id:?} does not exist")]
    NotFound {
        /// The resource type, such as `cluster` or `node`.
        what: String,
        /// The name.
        id: String,
    },
    /// A resource with the same name or address already exists.
    #[error("{what} {id:?} already exists")]
    Exists {
        /// The resource type.
        what: String,
        /// The name.
        id: String,
    },
    /// The resource's revision does not match `If-Match`.
    #[error("{what} {id:?} has revision {actual}, not {expected}")]
    RevisionMismatch {
        /// The resource type.
        what: String,
        /// The name.
        id: String,
        /// Revision in the request.
        expected: u64,
        /// The current revision.
        actual: u64,
    },
    /// The cluster has changed in a way that invalidates the plan.
    #[error("the plan is stale: {}", changes.join("; "))]
    PlanStale {
        /// The current epoch.
        epoch: u64,
        /// One message per change.
        changes: Vec<String>,
    },
    /// The digest in an approval does not match the plan.
    #[error("digest mismatch: plan {plan} has digest {actual}")]
    DigestMismatch {
        /// The plan.
        plan: String,
        /// The plan's actual digest.
        actual: String,
    },
    /// The operation is invalid in the plan's current state.
    #[error("plan {plan} is {state}: cannot {verb}")]
    PlanState {
        /// The plan.
        plan: String,
        /// The state.
        state: PlanState,
        /// The requested operation.
        verb: String,
    },
    /// The operation is not allowed while a rollout is in progress.
    #[error("the rollout of {plan} is in progress in cluster {cluster}")]
    RolloutActive {
        /// The cluster.
        cluster: String,
        /// The plan that runs.
        plan: String,
    },
    /// The policy does not let the author of a plan approve it.
    #[error("{author} may not approve plan {plan}: the policy does not allow approval by the author")]
    SelfApproval {
        /// The plan's id.
        plan: String,
        /// The plan's author.
        author: String,
    },
    /// The reviewer has already approved the plan, or is a token where the policy requires a person.
    #[error("{who} may not approve plan {plan}: {reason}")]
    ApprovalRefused {
        /// The plan.
        plan: String,
        /// The approver's name.
        who: String,
        /// The reason.
        reason: String,
    },
    /// A warning must be acknowledged by name first.
    #[error("plan {plan} needs acknowledgement of {}", missing.iter().map(Ack::to_string).collect::<Vec<_>>().join(", "))]
    AcknowledgementMissing {
        /// The plan.
        plan: String,
        /// The acknowledgements to add.
        missing: Vec<Ack>,
    },
    /// A check of the plan fails.
    #[error("plan {plan} cannot start: {}", failed.join("; "))]
    ChecksFailed {
        /// The plan.
        plan: String,
        /// One message per failed check.
        failed: Vec<String>,
    },
    /// The node or shard still owns slots, or is in use.
    #[error("{what} {id:?} is in use: {reason}")]
    InUse {
        /// The resource type.
        what: String,
        /// The name.
        id: String,
        /// Describes what depends on the resource.
        reason: String,
    },
    /// The action's state or the rollout's limits do not allow the operation.
    #[error("action {action}: {reason}")]
    ActionRefused {
        /// The action.
        action: String,
        /// The reason.
        reason: String,
    },
    /// Stopping the nodes would not be safe.
    #[error("{reason}")]
    MaintenanceRefused {
        /// The shard that would be at risk, if the refusal concerns one.
        shard: Option<String>,
        /// The reason.
        reason: String,
    },
    /// A maintenance cannot begin or end yet. The same request continues it.
    #[error("{reason}")]
    MaintenancePending {
        /// The plan that it waits for, if any.
        plan: Option<String>,
        /// What it waits for.
        reason: String,
    },
    /// The operation conflicts with the current state.
    #[error("{reason}")]
    Conflict {
        /// The reason.
        reason: String,
        /// What the reason advises, so that each user interface can name its own command.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        advice: Option<Preparation>,
    },
    /// A field has an invalid value.
    #[error("{field}: {reason}")]
    Invalid {
        /// The field.
        field: String,
        /// The reason.
        reason: String,
    },
    /// The operation would exceed a resource limit.
    #[error("too many {what} (limit {limit})")]
    LimitExceeded {
        /// The plural noun for the message "too many ...", such as `nodes`.
        what: String,
        /// The maximum allowed.
        limit: u64,
    },
    /// The idempotency key was used for another request.
    #[error("idempotency key {key:?} was used for another request")]
    IdempotencyMismatch {
        /// The key.
        key: String,
    },
    /// The principal lacks the required permission.
    #[error("role {role} may not {action}")]
    Forbidden {
        /// The role.
        role: String,
        /// The requested operation.
        action: String,
    },
    /// Revoking the token would lock out all administrators, immediately or once the other tokens expire.
    #[error("cannot revoke admin token {token}: create another admin token without an expiry or a scope first")]
    LastAdminToken {
        /// The token's id.
        token: String,
    },
    /// This member does not support the command's version.
    #[error("command version {version} is not supported by this member")]
    UnknownVersion {
        /// The version.
        version: u16,
    },
}

impl Rejection {
    /// Returns the stable code used in API error responses.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NotFound { .. } => "not-found",
            Self::Exists { .. } => "already-exists",
            Self::RevisionMismatch { .. } => "revision-mismatch",
            Self::PlanStale { .. } => "plan-stale",
            Self::DigestMismatch { .. } => "digest-mismatch",
            Self::PlanState { .. } => "invalid-plan-state",
            Self::RolloutActive { .. } => "rollout-active",
            Self::SelfApproval { .. } => "self-approval",
            Self::ApprovalRefused { .. } => "approval-refused",
            Self::AcknowledgementMissing { .. } => "acknowledgement-missing",
            Self::ChecksFailed { .. } => "checks-failed",
            Self::InUse { .. } => "in-use",
            Self::ActionRefused { .. } => "action-refused",
            Self::MaintenanceRefused { .. } => "maintenance-refused",
            Self::MaintenancePending { .. } => "maintenance-pending",
            Self::Conflict { .. } => "conflict",
            Self::Invalid { .. } => "invalid-argument",
            Self::LimitExceeded { .. } => "limit-exceeded",
            Self::IdempotencyMismatch { .. } => "idempotency-mismatch",
            Self::Forbidden { .. } => "forbidden",
            Self::LastAdminToken { .. } => "last-admin-token",
            Self::UnknownVersion { .. } => "unknown-version",
        }
    }

    /// Creates a [`Self::NotFound`].
    pub fn not_found(what: &str, id: &dyn std::fmt::Display) -> Self {
        Self::NotFound { what: what.to_owned(), id: id.to_string() }
    }

    /// Creates a [`Self::Conflict`].
    pub fn conflict(reason: impl Into<String>) -> Self {
        Self::Conflict { reason: reason.into(), advice: None }
    }

    /// Creates a [`Self::Conflict`] that `advice` resolves.
    pub fn conflict_until(reason: impl Into<String>, advice: Preparation) -> Self {
        Self::Conflict { reason: reason.into(), advice: Some(advice) }
    }

    /// Creates a [`Self::Invalid`].
    pub fn invalid(field: &str, reason: &dyn std::fmt::Display) -> Self {
        Self::Invalid { field: field.to_owned(), reason: reason.to_string() }
    }
}
