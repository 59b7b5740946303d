//! Causes, warnings and data loss reports of a rollout.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::domain::{Cause, CauseCode, DataLoss, Rollout, SlotRange};

/// Why a rollout or an action is waiting, has failed, or needs attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CauseView {
    /// A stable code: `action-waiting`, `action-failed`, `action-incomplete`, `action-rejected`, `action-warning`,
    /// `unsafe-to-continue`, `mover-failed`, `fencing-failed`, `verification-failed`, `slots-open`,
    /// `commit-rejected`, `driver-unavailable`, `backing-off`, `outage`, `restored` or `data-loss`. The evidence of a
    /// data loss report has the code `data-loss` or `possible-data-loss`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub code: CauseCode,
    /// The id of the affected action, such as `a-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    /// What happened. The wording may change between versions.
    pub message: String,
    /// What the operator can do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// Evidence that an action lost keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DataLossView {
    /// The slots that may have lost keys, as inclusive ranges.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
    pub slots: Vec<SlotRange>,
    /// Identifies the action that lost keys and describes how the loss was detected.
    pub evidence: CauseView,
    /// Whether an operator has acknowledged this report.
    pub acknowledged: bool,
}

impl CauseView {
    /// Returns why the rollout is waiting or needs attention, or `None` if there is nothing to report.
    #[must_use]
    pub fn of_rollout(rollout: &Rollout) -> Option<Self> {
        rollout.effective_cause().as_ref().map(Self::from)
    }

    /// Converts an action's error to its API form. Drops the hint once the rollout has ended, because hints explain how
    /// to continue the rollout. An `UnsafeToContinue` error, which is what ended the rollout, keeps its hint.
    pub(super) fn of_action_error(error: &Cause, rollout: &Rollout) -> Self {
        let hint_applies = !rollout.state.is_final() || error.code == CauseCode::UnsafeToContinue;
        Self { hint: error.hint.clone().filter(|_| hint_applies), ..error.into() }
    }
}

impl From<&Cause> for CauseView {
    fn from(cause: &Cause) -> Self {
        let Cause { code, action, message, hint } = cause.clone();
        Self { code, action: action.map(|id| id.to_string()), message, hint }
    }
}

/// Formats the action and the message. The hint is left out.
impl fmt::Display for CauseView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(action) = &self.action {
            write!(f, "action {action}: ")?;
        }
        f.write_str(&self.message)
    }
}

impl DataLossView {
    /// Lists a rollout's data loss reports, oldest first.
    #[must_use]
    pub fn list(loss: &DataLoss) -> Vec<Self> {
        let reports = loss.reports.iter().enumerate();
        reports
            .map(|(index, report)| Self {
                slots: report.slots.ranges(),
                evidence: (&report.evidence).into(),
                acknowledged: index < loss.acknowledged,
            })
            .collect()
    }
}
