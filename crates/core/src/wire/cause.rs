//! Why a rollout waits or has failed, and its reports of lost keys.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::domain::{Cause, CauseCode, DataLoss, LossKind, PlanState, Remedy, Rollout, SlotRange};

/// Why a rollout or an action is waiting, has failed, or needs attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CauseView {
    /// A stable code: `action-waiting`, `action-failed`, `action-incomplete`, `action-rejected`, `action-warning`,
    /// `unsafe-to-continue`, `mover-failed`, `no-mover`, `fencing-failed`, `verification-failed`, `slots-open`,
    /// `commit-rejected`, `driver-unavailable`, `backing-off`, `outage`, `target-full`, `keys-evicted`, `restored`,
    /// `action-stalled`, `actions-obsolete`, `clients-remain`, `shutdown-failed`, `values-left`, `new-risk`,
    /// `keys-unsaved`, `data-loss` or `possible-data-loss`.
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
    /// The data from which the CLI and the console word the `hint` with their own commands and buttons. Its form may
    /// change between versions.
    #[serde(default, deserialize_with = "super::remedy::deserialize_remedy", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub remedy_data: Option<Remedy>,
    /// `true` if the actions in flight cannot continue until an operator takes one of the steps in the `hint`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_decision: bool,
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
    /// The affected keys, as far as they are known: at most 1,000, each quoted, escaped and cut after 128 bytes. The
    /// audit log has all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// The number of known keys that `keys` leaves out.
    #[serde(default)]
    pub keys_omitted: u64,
    /// Whether an operator has acknowledged this report.
    pub acknowledged: bool,
}

impl CauseView {
    /// Returns why the rollout is waiting or needs attention, or `None` if there is nothing to report.
    #[must_use]
    pub fn of_rollout(rollout: &Rollout, state: PlanState) -> Option<Self> {
        rollout.effective_cause(state).map(|cause| Self::in_rollout(&cause, rollout))
    }

    /// Returns what the operator can do. If a newer server has sent a remedy that this release cannot parse, only the
    /// text in `hint` is left, and `Remedy::Newer` wraps it.
    #[must_use]
    pub fn remedy(&self) -> Option<Remedy> {
        self.remedy_data.clone().or_else(|| self.hint.clone().map(Remedy::Newer))
    }

    /// Converts a cause, with its remedy as it applies to the present state of its rollout.
    fn in_rollout(cause: &Cause, rollout: &Rollout) -> Self {
        let remedy = cause.remedy.clone().map(|remedy| remedy.during(Some((&rollout.plan, rollout.direction))));
        Self::from(&Cause { remedy, ..cause.clone() })
    }

    /// Converts an action's error to its API form. Drops the hint once the rollout has ended, because hints explain how
    /// to continue the rollout. An `UnsafeToContinue` error, which is what ended the rollout, keeps its hint.
    pub(super) fn of_action_error(error: &Cause, rollout: &Rollout) -> Self {
        let hint_applies = !rollout.has_ended() || error.code == CauseCode::UnsafeToContinue;
        if hint_applies {
            Self::in_rollout(error, rollout)
        } else {
            Self { hint: None, remedy_data: None, ..error.into() }
        }
    }
}

impl From<&Cause> for CauseView {
    fn from(cause: &Cause) -> Self {
        let Cause { code, action, message, remedy, needs_decision, .. } = cause.clone();
        let hint = remedy.as_ref().map(ToString::to_string);
        Self { code, action: action.map(|id| id.to_string()), message, hint, remedy_data: remedy, needs_decision }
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
    /// Returns whether the evidence shows that keys were lost (`data-loss`), and not only that they may have been.
    #[must_use]
    pub fn is_shown(&self) -> bool {
        self.evidence.code == CauseCode::DataLoss
    }

    /// Lists the known keys, separated by spaces.
    #[must_use]
    pub fn format_keys(&self) -> String {
        let names = self.keys.join(" ");
        if self.keys_omitted == 0 { names } else { format!("{names} and {} more", self.keys_omitted) }
    }

    /// Lists a rollout's data loss reports.
    #[must_use]
    pub fn list(loss: &DataLoss) -> Vec<Self> {
        let reports = loss.reports.iter().enumerate();
        reports
            .map(|(index, report)| Self {
                slots: report.slots.ranges(),
                evidence: (&report.evidence).into(),
                keys: report.keys.clone(),
                keys_omitted: report.keys_omitted,
                // `loss.acknowledged` counts the leading reports that are acknowledged or need no acknowledgement. A
                // conflict, such as a key with different values on the source and the target, needs none: its action
                // waits for the operator to choose a value. It is never shown as acknowledged.
                acknowledged: index < loss.acknowledged && report.kind != LossKind::Conflict,
            })
            .collect()
    }
}
