//! How far a *request*, such as adding a server, has come.
//!
//! A request becomes a plan, which is reviewed and then executed by a *rollout*. Afterwards the leader looks at the
//! servers again and gives the *verdict*: whether the cluster is as requested. If it is not, a follow-up plan may be
//! needed. These types sum all of that up for the user as one status, what the request waits for, and why it is not
//! fulfilled.

use serde::{Deserialize, Serialize};

use crate::domain::{NewerName, PlanId};

/// The progress of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RequestStatus {
    /// The current plan needs an approval.
    AwaitingApproval,
    /// The current plan is approved, and an operator must start it.
    AwaitingStart,
    /// The plan waits for its turn or runs, or the leader verifies its result.
    InProgress,
    /// The plan cannot start as it is, or its rollout is paused or blocked.
    Blocked,
    /// The cluster is as requested.
    Done,
    /// The request has ended without being fulfilled.
    Failed,
}

impl RequestStatus {
    /// Whether the status can no longer change.
    #[must_use]
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Done | Self::Failed)
    }
}

/// What keeps a request from making progress now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The kind of thing that the request waits for.
    pub kind: WaitKind,
    /// A description that can follow the words "waits for".
    pub message: String,
    /// The plan that goes first, for [`WaitKind::Request`].
    pub plan: Option<PlanId>,
}

/// The kinds of [`Wait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WaitKind {
    /// An approval of the plan.
    Review,
    /// An operator, who must start, refresh or resume.
    Operator,
    /// Another request.
    Request,
    /// The end of a maintenance.
    Maintenance,
    /// The next time window.
    Window,
    /// A mover of the `manual` driver.
    Mover,
    /// A server that is down or busy.
    Server,
    /// A kind of a newer release.
    #[serde(untagged)]
    Newer(NewerName),
}

impl WaitKind {
    /// Returns a wait of this kind.
    #[must_use]
    pub fn with(self, message: impl Into<String>) -> Wait {
        Wait { kind: self, message: message.into(), plan: None }
    }
}

/// The most shortfalls that a verdict lists.
pub const SHORTFALLS_MAX: usize = 16;

/// One reason why a request is not fulfilled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// The kind of reason.
    pub code: ShortfallCode,
    /// A description that names nodes by address.
    pub message: String,
}

/// The kinds of [`Shortfall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ShortfallCode {
    /// The plan is stale, fails a check, or was refused its start.
    CannotStart,
    /// The plan was rejected, withdrawn or replaced, or has expired.
    PlanClosed,
    /// The rollout is paused or blocked, or was aborted or rolled back.
    RolloutStopped,
    /// The rollout has reported a loss of keys, or a possible one.
    DataLoss,
    /// The cluster does not serve all slots.
    NotServing,
    /// A node that the request lists is down.
    NodeDown,
    /// The servers differ from the topology.
    Drift,
    /// The rest of the request could not be planned.
    NoFollowUp,
    /// The state of the servers is unknown.
    Unverified,
}

impl ShortfallCode {
    /// Returns a shortfall of this kind.
    pub fn with(self, message: impl Into<String>) -> Shortfall {
        Shortfall { code: self, message: message.into() }
    }
}
