//! The state machine of a rollout. Every allowed change is a row of [`RolloutState::TRANSITIONS`].

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

/// The lifecycle state of a rollout.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr, VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum RolloutState {
    /// Actions are being started.
    Running,
    /// An operator has paused the rollout, and the actions in flight have not stopped yet.
    Pausing,
    /// No data moves until an operator resumes the rollout.
    Paused,
    /// The rollout cannot continue until the obstacle in `Rollout::cause` is gone. After a loss of keys, an operator
    /// must decide.
    Blocked,
    /// Waiting for in-flight actions before stopping.
    Aborting,
    /// Completed actions are being reverted.
    RollingBack,
    /// All actions completed and were verified.
    Succeeded,
    /// Every action is done and verified, but keys were lost.
    CompletedWithDataLoss,
    /// Every action is done and verified, but a loss of keys cannot be excluded.
    CompletedWithPossibleLoss,
    /// Stopped early. Completed moves were kept.
    Aborted,
    /// All completed actions were reverted.
    RolledBack,
}

/// An event that changes the state of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutVerb {
    /// An operator paused the rollout.
    Pause,
    /// An operator resumed the rollout, or its cause is gone. Failed actions are retried.
    Resume,
    /// The executor cannot make progress.
    Block,
    /// An operator requested an abort.
    Abort,
    /// An operator requested a rollback.
    RollBack,
    /// All actions completed and were verified.
    Succeed,
    /// The driver found evidence of lost keys.
    ReportDataLoss,
    /// Every action is done and verified, but keys were lost.
    CompleteWithDataLoss,
    /// Every action is done and verified, but keys may have been lost.
    CompleteWithPossibleLoss,
    /// The last action in flight ended after a pause.
    EndPause,
    /// The last action in flight ended after an abort.
    EndAbort,
    /// The last action was undone.
    EndRollBack,
}

impl RolloutState {
    /// All states.
    pub const ALL: &[Self] = Self::VARIANTS;

    /// All valid transitions as `(from, verb, to)`.
    pub const TRANSITIONS: [(Self, RolloutVerb, Self); 25] = [
        (Self::Running, RolloutVerb::Pause, Self::Pausing),
        (Self::Running, RolloutVerb::Block, Self::Blocked),
        (Self::Running, RolloutVerb::Abort, Self::Aborting),
        (Self::Running, RolloutVerb::RollBack, Self::RollingBack),
        (Self::Running, RolloutVerb::Succeed, Self::Succeeded),
        (Self::Pausing, RolloutVerb::EndPause, Self::Paused),
        (Self::Pausing, RolloutVerb::Resume, Self::Running),
        (Self::Pausing, RolloutVerb::Abort, Self::Aborting),
        (Self::Pausing, RolloutVerb::RollBack, Self::RollingBack),
        (Self::Pausing, RolloutVerb::ReportDataLoss, Self::Blocked),
        (Self::Paused, RolloutVerb::Resume, Self::Running),
        (Self::Paused, RolloutVerb::Abort, Self::Aborting),
        (Self::Paused, RolloutVerb::RollBack, Self::RollingBack),
        (Self::Blocked, RolloutVerb::Resume, Self::Running),
        (Self::Blocked, RolloutVerb::Abort, Self::Aborting),
        (Self::Blocked, RolloutVerb::RollBack, Self::RollingBack),
        (Self::Aborting, RolloutVerb::EndAbort, Self::Aborted),
        (Self::Aborting, RolloutVerb::RollBack, Self::RollingBack),
        (Self::RollingBack, RolloutVerb::EndRollBack, Self::RolledBack),
        (Self::RollingBack, RolloutVerb::Abort, Self::Aborting),
        (Self::Running, RolloutVerb::ReportDataLoss, Self::Blocked),
        (Self::Paused, RolloutVerb::ReportDataLoss, Self::Blocked),
        (Self::RollingBack, RolloutVerb::ReportDataLoss, Self::Blocked),
        (Self::Running, RolloutVerb::CompleteWithDataLoss, Self::CompletedWithDataLoss),
        (Self::Running, RolloutVerb::CompleteWithPossibleLoss, Self::CompletedWithPossibleLoss),
    ];

    /// Returns the next state, or `None` if the transition is invalid.
    #[must_use]
    pub fn after(self, verb: RolloutVerb) -> Option<Self> {
        Self::TRANSITIONS.iter().find(|(from, by, _)| (*from, *by) == (self, verb)).map(|(_, _, to)| *to)
    }

    /// Whether every action is done, with or without a loss of keys.
    #[must_use]
    pub const fn is_complete(self) -> bool {
        matches!(self, Self::Succeeded | Self::CompletedWithDataLoss | Self::CompletedWithPossibleLoss)
    }

    /// Whether the rollout has ended.
    #[must_use]
    pub const fn is_final(self) -> bool {
        self.is_complete() || matches!(self, Self::Aborted | Self::RolledBack)
    }

    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
