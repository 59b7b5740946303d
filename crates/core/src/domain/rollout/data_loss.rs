//! Reports that a rollout has lost keys or may have, and the operator's acknowledgement of them.
//!
//! A *rollout* executes a plan. If its driver cannot show that the moved keys still exist, for example after a failover
//! of a target, it files a [`DataLossReport`]. The rollout is then blocked until an operator *acknowledges* the loss,
//! and it can no longer end as a success. The reports are part of the replicated state.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::domain::{Ack, Cause, CauseCode, SlotSet};

/// The most key names that one stored report keeps.
const KEYS_MAX: usize = 1_000;

/// What a [`DataLossReport`] is about. A rollout with a report of any kind cannot end as `succeeded`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossKind {
    /// Keys are missing, or may be. The report blocks the rollout until an operator acknowledges it.
    #[default]
    Missing,
    /// A node holds values that clients cannot read, and that the driver cannot move safely. The action itself waits
    /// for a decision, so the report needs no acknowledgement. The report remains if the values vanish meanwhile.
    Conflict,
    /// An operator has chosen this loss, so it needs no further acknowledgement.
    Chosen,
}

impl LossKind {
    /// Returns whether the report is about missing keys, and therefore blocks the rollout.
    #[must_use]
    pub const fn is_missing(&self) -> bool {
        matches!(self, Self::Missing)
    }
}

/// A driver's report that one action may have lost keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLossReport {
    /// The slots that may have lost keys.
    pub slots: SlotSet,
    /// The action and what the driver observed.
    pub evidence: Cause,
    /// The affected keys, quoted and escaped, if the driver knows them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// The number of known keys that `keys` leaves out.
    #[serde(default)]
    pub keys_omitted: u64,
    /// What the report is about.
    #[serde(default, skip_serializing_if = "LossKind::is_missing")]
    pub kind: LossKind,
}

impl DataLossReport {
    /// Creates a report that names no keys and needs an acknowledgement.
    #[must_use]
    pub const fn new(slots: SlotSet, evidence: Cause) -> Self {
        Self { slots, evidence, keys: Vec::new(), keys_omitted: 0, kind: LossKind::Missing }
    }
}

impl fmt::Display for DataLossReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let certainty = if self.evidence.code == CauseCode::DataLoss { "" } else { "possible " };
        write!(f, "{certainty}data loss in slots {}: {}", self.slots, self.evidence)?;
        if self.keys.is_empty() { Ok(()) } else { write!(f, "; keys: {}", self.keys.join(" ")) }
    }
}

/// All data loss reports of one rollout.
///
/// Reports are never dropped. The list stays short because no action begins while a report is unacknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    /// The reports, oldest first.
    pub reports: Vec<DataLossReport>,
    /// How many reports, counted from the oldest, are acknowledged or need no acknowledgement.
    pub acknowledged: usize,
}

impl DataLoss {
    /// Returns whether no loss was reported.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.reports.is_empty()
    }

    /// Returns whether a report shows that keys are gone, and does not only suspect it.
    #[must_use]
    pub fn is_certain(&self) -> bool {
        self.reports.iter().any(|report| report.evidence.code == CauseCode::DataLoss)
    }

    /// Records a report that needs no acknowledgement. Those with the same evidence share one report.
    pub fn add_without_ack(&mut self, report: DataLossReport) {
        let DataLossReport { slots, evidence, keys, kind, .. } = report;
        let evidence = Cause { action: None, ..evidence };
        let known = self.reports.iter().position(|known| known.kind == kind && known.evidence == evidence);
        // A new report goes after the acknowledged ones and counts as one of them, so that they remain a prefix.
        let index = known.unwrap_or(self.acknowledged);
        if known.is_none() {
            let empty = DataLossReport { kind, ..DataLossReport::new(SlotSet::new(), evidence) };
            self.reports.insert(index, empty);
            self.acknowledged += 1;
        }
        let merged = &mut self.reports[index];
        merged.slots = merged.slots.iter().chain(slots.iter()).collect();
        for key in keys {
            if merged.keys.contains(&key) {
                continue;
            }
            if merged.keys.len() < KEYS_MAX {
                merged.keys.push(key);
            } else {
                merged.keys_omitted += 1;
            }
        }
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
        let list_slots = |code: CauseCode| -> SlotSet {
            let reports = self.reports.iter().filter(|report| report.evidence.code == code);
            reports.flat_map(|report| report.slots.iter()).collect()
        };
        let shown = list_slots(CauseCode::DataLoss);
        let possible = list_slots(CauseCode::PossibleDataLoss);
        if shown.is_empty() {
            return Cause::new(
                CauseCode::PossibleDataLoss,
                format!("data loss cannot be excluded in slots {possible}"),
            );
        }
        let rest =
            if possible.is_subset(&shown) { String::new() } else { format!(", and possible in slots {possible}") };
        Cause::new(CauseCode::DataLoss, format!("data loss detected in slots {shown}{rest}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::Slot;

    fn report(slot: usize, code: CauseCode, keys: std::ops::Range<usize>) -> DataLossReport {
        let keys = keys.map(|number| number.to_string()).collect();
        DataLossReport { keys, ..DataLossReport::new([Slot::at(slot)].into_iter().collect(), Cause::new(code, "")) }
    }

    #[test]
    fn chosen_losses_share_one_report_and_acknowledge_no_other() {
        let possible = report(1, CauseCode::PossibleDataLoss, 0..0);
        let mut loss = DataLoss { reports: vec![possible.clone()], acknowledged: 0 };
        assert_eq!(loss.summary().code, CauseCode::PossibleDataLoss);
        loss.add_without_ack(DataLossReport { kind: LossKind::Chosen, ..report(2, CauseCode::DataLoss, 0..600) });
        loss.add_without_ack(DataLossReport { kind: LossKind::Chosen, ..report(3, CauseCode::DataLoss, 500..1200) });
        assert_eq!(loss.unacknowledged(), [possible]);
        let chosen = &loss.reports[0];
        assert_eq!((chosen.slots.len(), chosen.keys.len(), chosen.keys_omitted), (2, 1000, 200));
        assert_eq!(loss.summary().code, CauseCode::DataLoss);
    }
}
