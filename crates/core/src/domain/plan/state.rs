//! The state of a plan, from its proposal to its end. [`PlanState::after`] has every allowed change.

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use super::ShortfallCode;
use crate::domain::RolloutDirection;

/// Where a plan stands. The variant is the state that users see, and its value is the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum PlanState {
    /// The plan needs approvals.
    Proposed,
    /// The plan has its approvals, and has not started.
    Approved,
    /// The controller works on the plan.
    Running(Activity),
    /// The plan has started, and no further action begins.
    Stopped(StopReason),
    /// The cluster is as requested. The plan has no rollout if that came about without it.
    Done,
    /// The plan has run, and the next plan does the rest of the request.
    Continued,
    /// The plan has ended, and the request is not fulfilled. The code is that of the first reason.
    Failed(ShortfallCode),
    /// The rollout was aborted. Its finished moves were kept.
    Aborted,
    /// The rollout was rolled back.
    RolledBack,
    /// The plan never ran.
    Closed(Closure),
}

/// What the controller does for a running plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr, VariantArray)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Activity {
    /// It begins each action as soon as the limits, the time windows and the servers allow.
    Moving,
    /// It waits for the actions in flight after a pause.
    Pausing,
    /// It waits for the actions in flight after an abort.
    Aborting,
    /// It reverts the actions that are in effect.
    RollingBack,
    /// The rollout has ended, and the leader checks whether the request is fulfilled.
    Verifying,
}

/// Why a rollout has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr, VariantArray)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum StopReason {
    /// An operator has paused it.
    Paused,
    /// It has met the obstacle in `Rollout::cause`, or has lost keys.
    Blocked,
    /// An urgent plan or a maintenance goes first, and the rollout then continues by itself. A rollout that has stopped
    /// for another reason keeps that reason meanwhile.
    Interrupted,
    /// The controller was restored from a backup, so the recorded progress may be outdated. No action runs, including
    /// those in flight, until an operator resumes, aborts or rolls back.
    Restored,
}

/// Why a plan never ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr, VariantArray)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Closure {
    /// A reviewer has refused it.
    Rejected,
    /// It is no longer wanted.
    Withdrawn,
    /// It has not started before its deadline.
    Expired,
    /// The next plan has replaced it.
    Superseded,
}

/// An event that changes the state of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    /// An operator paused the rollout.
    Pause,
    /// An operator paused a blocked rollout, so that it does not resume by itself.
    PauseBlocked,
    /// The last action in flight ended after a pause.
    EndPause,
    /// The rollout goes on in its direction, because of an operator or because its obstacle is gone.
    Resume(RolloutDirection),
    /// The executor cannot make progress.
    Block,
    /// The driver found evidence of lost keys.
    ReportDataLoss,
    /// The rollout has yielded to other work.
    Interrupt,
    /// That work has ended, and the rollout goes on in its direction.
    EndInterruption(RolloutDirection),
    /// The controller was restored from a backup.
    Restore,
    /// An operator requested an abort.
    Abort,
    /// An operator requested a rollback.
    RollBack,
    /// The rollout has no work left in its direction.
    EndRollout,
    /// In a prediction, the rollout has reached the end of its direction, whatever stops it now.
    SkipToEnd(RolloutDirection),
    /// The request is fulfilled.
    Fulfill,
    /// A follow-up plan was proposed.
    Continue,
    /// The request is not fulfilled, and no further plan follows.
    Fail(ShortfallCode),
}

impl PlanState {
    /// The names of the states, as [`Self::as_str`] returns them.
    pub const NAMES: [&str; 10] = [
        "proposed",
        "approved",
        "running",
        "stopped",
        "done",
        "continued",
        "failed",
        "aborted",
        "rolled_back",
        "closed",
    ];

    /// Returns every state with each of its reasons.
    #[must_use]
    pub fn list_all() -> Vec<Self> {
        let mut all = vec![Self::Proposed, Self::Approved];
        all.extend(Activity::VARIANTS.iter().copied().map(Self::Running));
        all.extend(StopReason::VARIANTS.iter().copied().map(Self::Stopped));
        all.extend([Self::Done, Self::Continued]);
        all.extend(ShortfallCode::VARIANTS.iter().copied().map(Self::Failed));
        all.extend([Self::Aborted, Self::RolledBack]);
        all.extend(Closure::VARIANTS.iter().copied().map(Self::Closed));
        all
    }

    /// Returns the next state, or `None` if the transition is invalid.
    #[must_use]
    pub const fn after(self, verb: PlanVerb) -> Option<Self> {
        use Activity::{Aborting, Moving, Pausing, RollingBack, Verifying};
        use PlanState::{Approved, Closed, Proposed, Running, Stopped};
        use StopReason::{Blocked, Interrupted, Paused, Restored};
        Some(match (self, verb) {
            (Proposed, PlanVerb::Approve) => Approved,
            (Proposed | Approved, PlanVerb::Reject) => Closed(Closure::Rejected),
            (Proposed | Approved, PlanVerb::Withdraw) => Closed(Closure::Withdrawn),
            (Proposed | Approved, PlanVerb::Expire) => Closed(Closure::Expired),
            (Proposed | Approved, PlanVerb::Supersede) => Closed(Closure::Superseded),
            (Approved, PlanVerb::Start) => Running(Moving),

            (Running(Moving), PlanVerb::Pause) | (Stopped(Blocked), PlanVerb::PauseBlocked) => Running(Pausing),
            (Running(Pausing), PlanVerb::EndPause) => Stopped(Paused),
            (Running(Moving), PlanVerb::Block)
            | (Running(Moving | Pausing | RollingBack) | Stopped(Paused), PlanVerb::ReportDataLoss) => Stopped(Blocked),
            (Running(Moving | Aborting | RollingBack), PlanVerb::Interrupt) => Stopped(Interrupted),
            (Running(Moving | Pausing | Aborting | RollingBack) | Stopped(_), PlanVerb::Restore) => Stopped(Restored),
            (Running(Pausing) | Stopped(Paused | Blocked | Restored), PlanVerb::Resume(direction))
            | (Stopped(Interrupted), PlanVerb::EndInterruption(direction)) => Running(direction.activity()),
            (Running(Moving | Pausing | RollingBack) | Stopped(Paused | Blocked | Restored), PlanVerb::Abort) => {
                Running(Aborting)
            }
            (Running(Moving | Pausing | Aborting) | Stopped(Paused | Blocked | Restored), PlanVerb::RollBack) => {
                Running(RollingBack)
            }

            (Running(Moving), PlanVerb::EndRollout) => Running(Verifying),
            (Running(Aborting), PlanVerb::EndRollout) => Self::Aborted,
            (Running(RollingBack), PlanVerb::EndRollout) => Self::RolledBack,
            (_, PlanVerb::SkipToEnd(direction)) if self.is_rolling_out() => {
                return Running(direction.activity()).after(PlanVerb::EndRollout);
            }
            (Running(Verifying), PlanVerb::Continue) => Self::Continued,
            // An open plan ends in this way if its request no longer needs a plan.
            (Proposed | Approved | Running(Verifying), PlanVerb::Fulfill) => Self::Done,
            (Proposed | Approved | Running(Verifying), PlanVerb::Fail(code)) => Self::Failed(code),
            _ => return None,
        })
    }

    /// Returns the state that a rollout in `direction` has apart from an interruption. That state decides which
    /// commands an interrupted rollout accepts, and the rollout has it again when it continues.
    #[must_use]
    pub const fn without_interruption(self, direction: RolloutDirection) -> Self {
        match self.after(PlanVerb::EndInterruption(direction)) {
            Some(running) => running,
            None => self,
        }
    }

    /// Whether the plan is proposed or approved.
    #[must_use]
    pub const fn is_open(self) -> bool {
        matches!(self, Self::Proposed | Self::Approved)
    }

    /// Whether the plan has a rollout that has not ended.
    #[must_use]
    pub const fn is_rolling_out(self) -> bool {
        matches!(self, Self::Running(_) | Self::Stopped(_)) && !self.is_complete()
    }

    /// Whether an action of the plan can still run: the plan is open, or its rollout has not ended.
    #[must_use]
    pub const fn can_act(self) -> bool {
        self.is_open() || self.is_rolling_out()
    }

    /// Whether an operator has paused the rollout. Its last actions can still be in flight.
    #[must_use]
    pub const fn is_paused(self) -> bool {
        matches!(self, Self::Running(Activity::Pausing) | Self::Stopped(StopReason::Paused))
    }

    /// Whether the rollout has met an obstacle, or has lost keys.
    #[must_use]
    pub const fn is_blocked(self) -> bool {
        matches!(self, Self::Stopped(StopReason::Blocked))
    }

    /// Whether the rollout waits for an operator after a restore from a backup.
    #[must_use]
    pub const fn is_restored(self) -> bool {
        matches!(self, Self::Stopped(StopReason::Restored))
    }

    /// Whether the plan has nothing left to do, because every action is done or none is needed any more.
    #[must_use]
    pub const fn is_complete(self) -> bool {
        matches!(self, Self::Running(Activity::Verifying) | Self::Done | Self::Continued | Self::Failed(_))
    }

    /// Whether the plan is complete, and has lost no keys. Its request can still be unfulfilled.
    #[must_use]
    pub const fn has_succeeded(self) -> bool {
        self.is_complete() && !matches!(self, Self::Failed(ShortfallCode::DataLoss | ShortfallCode::PossibleDataLoss))
    }

    /// Whether the state can no longer change.
    #[must_use]
    pub const fn is_final(self) -> bool {
        !matches!(self, Self::Proposed | Self::Approved | Self::Running(_) | Self::Stopped(_))
    }

    /// Returns the name of the state in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns the code of the reason in the API, if the state has one.
    #[must_use]
    pub fn reason(self) -> Option<&'static str> {
        match self {
            Self::Running(activity) => Some(activity.into()),
            Self::Stopped(reason) => Some(reason.into()),
            Self::Failed(code) => Some(code.into()),
            Self::Closed(closure) => Some(closure.into()),
            Self::Proposed | Self::Approved | Self::Done | Self::Continued | Self::Aborted | Self::RolledBack => None,
        }
    }
}

/// Formats the state for people, such as `stopped (paused)`. A plan that is moving is just `running`.
impl fmt::Display for PlanState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.as_str().replace('_', " ");
        match self.reason() {
            Some(reason) if *self != Self::Running(Activity::Moving) => {
                write!(f, "{name} ({})", reason.replace('-', " "))
            }
            _ => f.write_str(&name),
        }
    }
}
