//! The state machine of a rollout. Every allowed change is a row of [`RolloutState::TRANSITIONS`].

use strum::VariantArray as _;

use super::{RolloutState, RolloutVerb};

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
