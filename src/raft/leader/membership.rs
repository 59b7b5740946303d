//! The changes to a Raft group that an admin can request, and their outcomes. `change` applies them.
//!
//! `Raft::change_group` repeats an attempt after a timeout or a change of leader, so every change must be safe to
//! repeat.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::MemberId;
use tokio::sync::Mutex;

use crate::raft::RaftError;

/// The time limit for a membership change, including retries on new leaders.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);
/// The time limit for one attempt at a membership change. It must cover the two commits of joint consensus.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const CHANGE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A membership or leadership change. Each is safe to retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GroupChange {
    /// Add a non-voting member.
    AddLearner {
        /// A member ID that was never used before.
        id: MemberId,
        /// The peer address.
        address: String,
    },
    /// Promote a caught-up learner to voter.
    Promote {
        /// The learner.
        id: MemberId,
    },
    /// Remove a member, whether or not it is reachable.
    Remove {
        /// The member to remove.
        id: MemberId,
        /// Proceed even if too few of the remaining voters are reachable to form a quorum. The removal completes once
        /// enough of them return.
        force: bool,
        /// Validate the change without applying it.
        dry_run: bool,
    },
    /// Change a member's peer address. The member must already be running there.
    Move {
        /// The member to update.
        id: MemberId,
        /// The new peer address.
        address: String,
        /// Validate the change without applying it.
        dry_run: bool,
    },
    /// Transfer leadership.
    Transfer {
        /// The target voter.
        to: MemberId,
        /// Succeed even if a voter other than `to` becomes leader. Used when the current leader is stopping or being
        /// removed.
        #[serde(default)]
        or_another: bool,
    },
}

/// Why the group was not changed.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// There is no such member.
    #[error("there is no member {0}")]
    NotFound(MemberId),
    /// The change is invalid or currently unsafe.
    #[error("{0}")]
    Refused(String),
    /// A forced change has started and is waiting for a quorum.
    #[error("{0}")]
    Pending(String),
    /// There is no leader or the request timed out. The change may have been applied; retrying is safe.
    #[error(transparent)]
    Raft(#[from] RaftError),
}

/// The result of one attempt at a membership or leadership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ChangeOutcome {
    /// The change is committed or was already in effect, or a dry run has passed its checks.
    Done,
    /// The caller must repeat the attempt on the current leader.
    NotLeader,
    /// The group has no such member.
    NotFound,
    /// The change is invalid or unsafe for this reason, and was not started.
    Refused(String),
    /// Started, but waiting for a quorum.
    Pending(String),
    /// A transient failure or unknown outcome.
    Retry(String),
}

/// Serializes membership changes.
pub(crate) type ChangeLock = Arc<Mutex<()>>;

impl GroupChange {
    pub(crate) const fn member(&self) -> MemberId {
        match self {
            Self::AddLearner { id, .. }
            | Self::Promote { id }
            | Self::Remove { id, .. }
            | Self::Move { id, .. }
            | Self::Transfer { to: id, .. } => *id,
        }
    }
}
