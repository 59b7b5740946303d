//! The error type of all controller operations, and its conversions from the errors of Raft and of the planner.
//!
//! The variants tell a caller whether anything has changed, and whether a retry can help. The HTTP server maps them to
//! status codes.

use slotkeeper_core::domain::Rejection;
use slotkeeper_planner::{AssemblyError, PlanError};

use crate::raft::{COMMAND_MAX_BYTES, RaftError};

/// An error from a controller operation.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The request was rejected and nothing changed.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The planner cannot reach the goal.
    #[error(transparent)]
    Planning(#[from] PlanError),
    /// The group has no leader, or this member has not caught up. The request can be retried.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// A data node is unreachable, or the nodes did not converge in time. The replicated state is unchanged.
    #[error("{0}")]
    NodeUnreachable(String),
    /// The write timed out and may or may not have been committed. Retry with the same idempotency key.
    #[error("timed out; the outcome is unknown")]
    Timeout,
    /// The planner has produced a plan that breaks these invariants. This is a bug, and nothing was proposed.
    #[error("internal error: the plan failed verification: {}", .0.join("; "))]
    PlanDefect(Vec<String>),
}

impl ControlError {
    /// Returns whether the operation can succeed once the Raft group has a leader and the Redis cluster has no rollout.
    pub(super) const fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Timeout | Self::Rejected(Rejection::RolloutActive { .. }))
    }
}

impl From<AssemblyError> for ControlError {
    fn from(error: AssemblyError) -> Self {
        match error {
            AssemblyError::Planning(error) => Self::Planning(error),
            AssemblyError::Defect(violations) => Self::PlanDefect(violations),
        }
    }
}

impl From<RaftError> for ControlError {
    fn from(error: RaftError) -> Self {
        match error {
            RaftError::NoLeader => {
                let reason = "no leader: a majority of the Raft members must be running and able to reach each other";
                Self::Unavailable(reason.to_owned())
            }
            RaftError::Timeout => Self::Timeout,
            RaftError::TooLarge { .. } => {
                Rejection::LimitExceeded { what: "bytes per request".to_owned(), limit: COMMAND_MAX_BYTES as u64 }
                    .into()
            }
            error @ RaftError::Unreadable { .. } => Rejection::invalid("request", &error).into(),
            // A member runs a release that is too old for the command. Retrying cannot help until it is upgraded.
            error @ RaftError::UnsupportedLevel { .. } => Rejection::conflict(error.to_string()).into(),
            // This process is about to exit, but another member can serve a retry.
            RaftError::Fatal(reason) => Self::Unavailable(reason),
        }
    }
}
