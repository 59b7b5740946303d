//! The states of a plan, and the transitions between them.
//!
//! A plan is proposed, approved and then started. Its execution is called a *rollout*, and the plan takes its final
//! state from how that ends. Until it starts, a plan can also be rejected, withdrawn or replaced, or can expire. Every
//! allowed change is a row of [`PlanState::TRANSITIONS`].

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

/// The lifecycle state of a plan.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr, VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum PlanState {
    /// Waiting for approvals.
    Proposed,
    /// Ready to start.
    Approved,
    /// The rollout is in progress.
    Running,
    /// The rollout completed.
    Succeeded,
    /// Every action is done, but the rollout lost keys.
    CompletedWithDataLoss,
    /// Every action is done, but a loss of keys cannot be excluded.
    CompletedWithPossibleLoss,
    /// Rejected by a reviewer.
    Rejected,
    /// Withdrawn by an operator.
    Withdrawn,
    /// Not started before its deadline.
    Expired,
    /// Replaced by another plan.
    Superseded,
    /// The rollout was aborted. Completed moves were kept.
    Aborted,
    /// The rollout was rolled back.
    RolledBack,
}

/// An event that changes the state of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PlanVerb {
    /// The last required approval was given.
    Approve,
    /// A reviewer rejected the plan.
    Reject,
    /// An operator withdrew the plan.
    Withdraw,
    /// The plan's deadline passed.
    Expire,
    /// A successor was proposed.
    Supersede,
    /// The rollout starts.
    Start,
    /// The rollout completed.
    Succeed,
    /// The rollout completed, but lost keys.
    CompleteWithDataLoss,
    /// The rollout completed, but may have lost keys.
    CompleteWithPossibleLoss,
    /// The rollout finished aborting.
    Abort,
    /// The rollout finished rolling back.
    RollBack,
}

impl PlanState {
    /// All valid transitions as `(from, verb, to)`.
    pub const TRANSITIONS: [(Self, PlanVerb, Self); 15] = [
        (Self::Proposed, PlanVerb::Approve, Self::Approved),
        (Self::Proposed, PlanVerb::Reject, Self::Rejected),
        (Self::Proposed, PlanVerb::Withdraw, Self::Withdrawn),
        (Self::Proposed, PlanVerb::Expire, Self::Expired),
        (Self::Proposed, PlanVerb::Supersede, Self::Superseded),
        (Self::Approved, PlanVerb::Reject, Self::Rejected),
        (Self::Approved, PlanVerb::Withdraw, Self::Withdrawn),
        (Self::Approved, PlanVerb::Expire, Self::Expired),
        (Self::Approved, PlanVerb::Supersede, Self::Superseded),
        (Self::Approved, PlanVerb::Start, Self::Running),
        (Self::Running, PlanVerb::Succeed, Self::Succeeded),
        (Self::Running, PlanVerb::CompleteWithDataLoss, Self::CompletedWithDataLoss),
        (Self::Running, PlanVerb::CompleteWithPossibleLoss, Self::CompletedWithPossibleLoss),
        (Self::Running, PlanVerb::Abort, Self::Aborted),
        (Self::Running, PlanVerb::RollBack, Self::RolledBack),
    ];

    /// Returns the next state, or `None` if the transition is invalid.
    #[must_use]
    pub fn after(self, verb: PlanVerb) -> Option<Self> {
        Self::TRANSITIONS.iter().find(|(from, by, _)| (*from, *by) == (self, verb)).map(|(_, _, to)| *to)
    }

    /// Whether every action is done, with or without a loss of keys.
    #[must_use]
    pub const fn is_complete(self) -> bool {
        matches!(self, Self::Succeeded | Self::CompletedWithDataLoss | Self::CompletedWithPossibleLoss)
    }

    /// Whether this is a terminal state.
    #[must_use]
    pub fn is_final(self) -> bool {
        !Self::TRANSITIONS.iter().any(|(from, _, _)| *from == self)
    }

    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
