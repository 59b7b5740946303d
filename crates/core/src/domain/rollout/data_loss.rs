//! Evidence that a rollout lost keys, and the operator's acknowledgement of it.

use serde::{Deserialize, Serialize};

use crate::domain::{Ack, Cause, CauseCode, SlotSet};

/// A driver's report that one action may have lost keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLossReport {
    /// The slots that may have lost keys.
    pub slots: SlotSet,
    /// The action and what the driver observed.
    pub evidence: Cause,
}

/// All data loss reports of one rollout.
///
/// Reports are never dropped. The list stays short because no action begins while a report is unacknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    /// The reports, oldest first.
    pub reports: Vec<DataLossReport>,
    /// How many reports, counted from the oldest, an operator has acknowledged.
    pub acknowledged: usize,
}

impl DataLoss {
    /// Returns whether no loss was reported.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.reports.is_empty()
    }

    /// Returns the reports that no operator has acknowledged.
    #[must_use]
    pub fn unacknowledged(&self) -> &[DataLossReport] {
        self.reports.get(self.acknowledged..).unwrap_or_default()
    }

    /// Returns the acknowledgement that an operator must submit before more slots move, or `None` if all reports are
    /// acknowledged.
    #[must_use]
    pub fn required_ack(&self) -> Option<Ack> {
        (!self.unacknowledged().is_empty()).then_some(Ack::KeysLost(self.reports.len()))
    }

    /// Summarizes all reports as one cause.
    pub(super) fn summary(&self) -> Cause {
        let slots: SlotSet = self.reports.iter().flat_map(|report| report.slots.iter()).collect();
        let is_shown = self.reports.iter().any(|report| report.evidence.code == CauseCode::DataLoss);
        let verdict = if is_shown { "detected" } else { "cannot be excluded" };
        Cause::new(CauseCode::DataLoss, format!("data loss {verdict} in slots {slots}"))
    }
}
