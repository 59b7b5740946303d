//! Reports that a rollout has lost keys or may have, and the operator's acknowledgement of them.
//!
//! A driver files a [`DataLossReport`] if it cannot show that the moved keys still exist, for example after a failover
//! of a target. The rollout is then blocked until an operator acknowledges the loss, and can no longer end as a
//! success. Two other kinds of report are only recorded; see [`LossKind`].
//!
//! The keys of an action survive if the shard's current primary has all writes up to the checkpoint of their arrival.
//! An arrival for which the [`Evidence`] does not prove this is *unproven*. The driver then counts its keys, and can
//! report a loss.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::domain::{Ack, ActionId, Arrival, Cause, CauseCode, Checkpoint, Evidence, ShardId, SlotSet};

/// The most key names that one stored report keeps.
const KEYS_MAX: usize = 1_000;

/// What a [`DataLossReport`] is about. A rollout with a report of any kind cannot end as `succeeded`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossKind {
    /// Keys are missing, or may be. The report blocks the rollout until an operator acknowledges it.
    #[default]
    Missing,
    /// A move has left values where clients cannot read them. For example, a key has different values on the source and
    /// the target, and the driver cannot tell which is newer.
    ///
    /// The action itself waits for the operator's choice, so the report needs no acknowledgement. It exists because one
    /// value can expire or be deleted meanwhile, and the loss would then leave no trace.
    Conflict,
    /// An operator has instructed the driver to delete these values, for example to resolve a conflict. That needs no
    /// further acknowledgement.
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
    /// The number of keys that did not fit into `keys` when reports were merged. It is 0 in a report from a driver.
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

    /// Returns whether the loss is proven, and not only possible.
    fn is_certain(&self) -> bool {
        self.evidence.code == CauseCode::DataLoss
    }

    fn add_keys(&mut self, keys: Vec<String>) {
        for key in keys {
            if self.keys.contains(&key) {
                continue;
            }
            if self.keys.len() < KEYS_MAX {
                self.keys.push(key);
            } else {
                self.keys_omitted += 1;
            }
        }
    }
}

impl fmt::Display for DataLossReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let certainty = if self.is_certain() { "" } else { "possible " };
        write!(f, "{certainty}data loss in slots {}: {}", self.slots, self.evidence)?;
        if self.keys.is_empty() { Ok(()) } else { write!(f, "; keys: {}", self.keys.join(" ")) }
    }
}

/// All data loss reports of one rollout.
///
/// Reports are never dropped. The list stays short because no action begins while a report is unacknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    /// The reports: first the `acknowledged` ones, and then those that wait for an acknowledgement. Each part is in the
    /// order of arrival.
    pub reports: Vec<DataLossReport>,
    /// How many reports at the start of `reports` are acknowledged or need no acknowledgement.
    pub acknowledged: usize,
}

impl DataLoss {
    /// Returns whether no loss was reported.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.reports.is_empty()
    }

    /// Returns whether any loss is proven, and not only possible.
    #[must_use]
    pub fn is_certain(&self) -> bool {
        self.reports.iter().any(DataLossReport::is_certain)
    }

    /// Records a report that needs no acknowledgement.
    ///
    /// Such reports do not stop the rollout, so there can be many. Those of the same kind and with the same evidence
    /// are merged into one, even if they come from different actions.
    pub fn add_without_ack(&mut self, report: DataLossReport) {
        // `report` comes from a driver, which lists all keys that it knows, so it has no `keys_omitted` to add.
        let DataLossReport { slots, evidence, keys, kind, .. } = report;
        let merged = self.find_or_insert_acknowledged(kind, Cause { action: None, ..evidence });
        merged.slots = merged.slots.iter().chain(slots.iter()).collect();
        merged.add_keys(keys);
    }

    /// Returns the report with this kind and evidence. If there is none, inserts an empty one at the end of the
    /// acknowledged part, ahead of any older reports that still wait.
    fn find_or_insert_acknowledged(&mut self, kind: LossKind, evidence: Cause) -> &mut DataLossReport {
        if let Some(index) = self.reports.iter().position(|known| known.kind == kind && known.evidence == evidence) {
            return &mut self.reports[index];
        }
        let index = self.acknowledged;
        self.reports.insert(index, DataLossReport { kind, ..DataLossReport::new(SlotSet::new(), evidence) });
        self.acknowledged += 1;
        &mut self.reports[index]
    }

    /// Returns the reports that no operator has acknowledged.
    #[must_use]
    pub fn unacknowledged(&self) -> &[DataLossReport] {
        self.reports.get(self.acknowledged..).unwrap_or_default()
    }

    /// Returns the acknowledgement that an operator must submit before more slots move, or `None` if all reports are
    /// acknowledged.
    ///
    /// It contains the number of reports, so it cannot cover one that arrives after the operator has read the others.
    #[must_use]
    pub fn required_ack(&self) -> Option<Ack> {
        (!self.unacknowledged().is_empty()).then_some(Ack::KeysLost(self.reports.len()))
    }

    /// Summarizes all reports as one cause, which lists the slots with a proven and with a possible loss.
    pub(super) fn summary(&self) -> Cause {
        let list_slots = |code: CauseCode| -> SlotSet {
            let reports = self.reports.iter().filter(|report| report.evidence.code == code);
            reports.flat_map(|report| report.slots.iter()).collect()
        };
        let proven = list_slots(CauseCode::DataLoss);
        let possible = list_slots(CauseCode::PossibleDataLoss);
        if proven.is_empty() {
            return Cause::new(
                CauseCode::PossibleDataLoss,
                format!("data loss cannot be excluded in slots {possible}"),
            );
        }
        let rest =
            if possible.is_subset(&proven) { String::new() } else { format!(", and possible in slots {possible}") };
        Cause::new(CauseCode::DataLoss, format!("data loss detected in slots {proven}{rest}"))
    }
}

/// Concludes whether the keys that a rollout has moved to a shard are still there.
impl Evidence {
    /// Returns the actions whose keys cannot be shown to be on `current`, the latest checkpoint of `shard`.
    #[must_use]
    pub fn unproven_arrivals(&self, shard: &ShardId, current: &Checkpoint) -> Vec<(ActionId, &Arrival)> {
        // Try the direct proof first, which succeeds unless the shard has failed over or restarted.
        let arrivals = self.arrivals_at(shard).filter(|(_, arrival)| !arrival.keys.is_empty());
        let mut unproven: Vec<(ActionId, &Arrival)> =
            arrivals.filter(|(_, arrival)| !current.contains(&arrival.checkpoint)).collect();
        if !unproven.is_empty() {
            let proven = self.proven_checkpoints(shard, current);
            unproven.retain(|(_, arrival)| !proven.contains(&&arrival.checkpoint));
        }
        unproven
    }

    /// Returns the recorded checkpoints that `current` contains, directly or through other checkpoints. A server
    /// remembers only its last promotion, so two failovers need the checkpoint between them.
    fn proven_checkpoints<'a>(&'a self, shard: &ShardId, current: &'a Checkpoint) -> Vec<&'a Checkpoint> {
        let committed = self.checkpoints_of(shard).unwrap_or_default().iter().map(|(_, checkpoint)| checkpoint);
        let recorded: Vec<&Checkpoint> =
            committed.chain(self.arrivals_at(shard).map(|(_, arrival)| &arrival.checkpoint)).collect();
        // Search backwards from `current`. `proven` is also the work list.
        let mut unproven = recorded.clone();
        let mut proven = vec![current];
        let mut next = 0;
        while let Some(&later) = proven.get(next) {
            proven.extend(unproven.extract_if(.., |earlier| has_writes_of(later, earlier, &recorded)));
            next += 1;
        }
        proven
    }

    /// Returns the actions whose keys `current` can only have read from disk, if it is the first checkpoint of `shard`
    /// after a restart. The server's settings say nothing about whether its files were still there.
    ///
    /// `unproven_arrivals` trusts those settings, so the driver counts the keys of these arrivals once, as a second
    /// check.
    #[must_use]
    pub fn reloaded_arrivals(&self, shard: &ShardId, current: &Checkpoint) -> Vec<(ActionId, &Arrival)> {
        // This process already has a committed checkpoint, so its restart was examined earlier.
        if self.latest_checkpoint(shard).is_some_and(|latest| current.continues(latest)) {
            return Vec::new();
        }
        self.arrivals_at(shard).filter(|(_, arrival)| current.has_restarted_from_log(&arrival.checkpoint)).collect()
    }

    /// Returns whether committing `current` would let a later leader prove more about `shard`.
    #[must_use]
    pub fn needs_checkpoint(&self, shard: &ShardId, current: &Checkpoint) -> bool {
        // A checkpoint is needed for a new shard, and after a restart, a promotion or any other change of the stream.
        let Some(latest) = self.latest_checkpoint(shard) else { return true };
        if !current.continues(latest) || current.replication_id != latest.replication_id {
            return true;
        }
        // The stream is unchanged. A new checkpoint helps only if it is the first to show that the newest arrival is on
        // disk.
        let arrivals = self.arrivals_at(shard).map(|(_, arrival)| &arrival.checkpoint);
        let newest = arrivals.filter(|arrival| current.continues(arrival)).max_by_key(|arrival| arrival.uptime_ms);
        newest.is_some_and(|newest| current.has_flushed(newest) && !latest.has_flushed(newest))
    }

    fn latest_checkpoint(&self, shard: &ShardId) -> Option<&Checkpoint> {
        let (_, latest) = self.checkpoints_of(shard)?.last()?;
        Some(latest)
    }
}

/// Returns whether `later` has the writes before `earlier`. `recorded` has all checkpoints of their shard.
fn has_writes_of(later: &Checkpoint, earlier: &Checkpoint, recorded: &[&Checkpoint]) -> bool {
    // Without replicas, the offset does not advance. `contains` then also accepts a checkpoint that the same process
    // has reached only after `later`, so the uptime must tell their order.
    let is_in_wrong_order = later.continues(earlier) && later.uptime_ms < earlier.uptime_ms;
    if later.contains(earlier) && !is_in_wrong_order {
        return true;
    }
    // With `appendfsync everysec`, a restart keeps the writes that some checkpoint shows to be on disk.
    later.has_restarted_from_log(earlier) && recorded.iter().any(|other| other.has_flushed(earlier))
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
