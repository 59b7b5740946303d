//! Decides which anomalies `docs/guarantees.md` allows, and whether a data loss report was a false alarm.

use std::collections::BTreeSet;
use std::io::Write;

use anyhow::{Result, ensure};

use crate::faults::Effects;
use crate::history::{Allowance, Period};
use crate::process::log;
use crate::records::Record;

/// Has the history of each record with an anomaly.
pub const ANOMALIES_FILE: &str = "anomalies.log";

/// Slots that a fault has put at risk for some time.
pub struct Exposure {
    pub slots: BTreeSet<u16>,
    pub period: Period,
}

/// What slotkeeper says about some slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    Loss,
    PossibleLoss,
    HiddenKeys,
    ReappearingKeys,
}

/// A data loss report or a warning of slotkeeper.
pub struct Report {
    pub claim: Claim,
    pub slots: BTreeSet<u16>,
    pub text: String,
}

impl Report {
    /// Reads a warning about keys. All warnings have the same code, so only their words tell them apart.
    pub fn from_warning(text: &str) -> Option<Self> {
        let phrases = [("as missing", Claim::HiddenKeys), ("reappear", Claim::ReappearingKeys)];
        let (_, claim) = phrases.into_iter().find(|(phrase, _)| text.contains(phrase))?;
        let slots = text.split("slot").skip(1).find_map(|rest| parse_slots(rest.trim_start_matches('s')))?;
        Some(Self { claim, slots, text: text.to_owned() })
    }

    pub fn is_loss(&self) -> bool {
        matches!(self.claim, Claim::Loss | Claim::PossibleLoss)
    }
}

/// Parses the start of a text like `0-3,7: evidence`.
pub fn parse_slots(text: &str) -> Option<BTreeSet<u16>> {
    let ranges = text.split(|c: char| !c.is_ascii_digit() && !" ,-".contains(c)).next()?.replace(' ', "");
    let mut slots = BTreeSet::new();
    for range in ranges.trim_end_matches(',').split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        slots.extend(first.parse::<u16>().ok()?..=last.parse().ok()?);
    }
    Some(slots)
}

/// The anomalies and reports of a seed.
#[derive(Default)]
pub struct Losses {
    /// The reports that have not been compared with the histories.
    unchecked: Vec<Report>,
    /// The slots in which a job queue has had an allowed anomaly during the present request.
    pub harmed_queues: BTreeSet<u16>,
    allowed_anomalies: usize,
    true_reports: usize,
    false_alarms: usize,
}

impl Losses {
    /// Notes a report once, although each attempt prints it again.
    pub fn add_report(&mut self, report: Report) {
        if self.unchecked.iter().all(|known| (known.claim, &known.slots) != (report.claim, &report.slots)) {
            log(format_args!("Report of {:?}: {}", report.claim, report.text));
            self.unchecked.push(report);
        }
    }

    /// Returns whether a data loss report of the present request names one of `slots`.
    pub fn names_any(&self, slots: &BTreeSet<u16>) -> bool {
        self.unchecked.iter().any(|report| report.is_loss() && !report.slots.is_disjoint(slots))
    }

    /// Fails if a history has a forbidden anomaly, or if the histories refute a `data-loss` report. Writes each history
    /// with an anomaly to `evidence`.
    pub fn judge(&mut self, records: &[&mut Record], effects: &Effects, mut evidence: impl Write) -> Result<()> {
        let mut harmed = std::mem::take(&mut self.harmed_queues);
        let mut forbidden = Vec::new();
        for record in records {
            let Some(first) = record.find_anomaly(&Allowance::default())? else { continue };
            harmed.insert(record.slot);
            let claims = self.list_claims(record.slot);
            if let Some(index) = record.find_anomaly(&allow(record, &claims, effects))? {
                writeln!(evidence, "FORBIDDEN, with the reports {claims:?}: {}", record.format_history(index))?;
                forbidden.push(record);
            } else {
                writeln!(evidence, "Allowed, with the reports {claims:?}: {}", record.format_history(first))?;
                self.allowed_anomalies += 1;
            }
        }
        log(format_args!("{} slots have anomalies, and {} records have forbidden ones", harmed.len(), forbidden.len()));

        let mut refuted = Vec::new();
        for Report { claim, slots, text } in self.unchecked.drain(..).filter(Report::is_loss) {
            if !slots.is_disjoint(&harmed) {
                self.true_reports += 1;
                log(format_args!("True report: {text}"));
                continue;
            }
            self.false_alarms += 1;
            log(format_args!("False alarm, no application has lost anything: {text}"));
            // No history shows the loss of an outdated copy, or of a write that had no reply.
            let is_in_doubt = effects.has_discarded_values
                || records.iter().any(|record| slots.contains(&record.slot) && record.has_unanswered_write());
            if claim == Claim::Loss && !is_in_doubt {
                refuted.push(text);
            }
        }
        let count = forbidden.len();
        ensure!(count == 0, "{count} records have a forbidden history in {ANOMALIES_FILE}, such as {}", forbidden[0]);
        ensure!(refuted.is_empty(), "nothing was lost, but slotkeeper is certain: {}", refuted[0]);
        Ok(())
    }

    /// Returns whether a report, a warning or a failover with unreplicated writes explains an anomaly in `slot`.
    pub fn explains(&self, slot: u16, effects: &Effects) -> bool {
        let is_exposed = effects.unreplicated.as_ref().is_some_and(|exposure| exposure.slots.contains(&slot));
        is_exposed || !self.list_claims(slot).is_empty()
    }

    fn list_claims(&self, slot: u16) -> Vec<Claim> {
        self.unchecked.iter().filter(|report| report.slots.contains(&slot)).map(|report| report.claim).collect()
    }

    pub fn summarize(&self) -> String {
        let Self { allowed_anomalies, true_reports, false_alarms, .. } = self;
        let unchecked = self.unchecked.iter().filter(|report| report.is_loss()).count();
        format!(
            "{allowed_anomalies} allowed anomalies; \
             loss reports: {true_reports} true, {false_alarms} false, {unchecked} unchecked"
        )
    }
}

/// Returns what the faults, and the `claims` of slotkeeper about its slot, allow for a record.
fn allow(record: &Record, claims: &[Claim], effects: &Effects) -> Allowance {
    let find_period = |exposure: &Option<Exposure>| {
        let exposure = exposure.as_ref().filter(|exposure| exposure.slots.contains(&record.slot))?;
        Some(exposure.period.clone())
    };
    let is_reported = claims.contains(&Claim::Loss) || claims.contains(&Claim::PossibleLoss);
    let hidden = find_period(&effects.failed_over).filter(|_| is_reported || claims.contains(&Claim::HiddenKeys));
    let may_have_two_values = hidden.as_ref().is_some_and(|period| record.is_written_during(period));
    Allowance {
        unreplicated: find_period(&effects.unreplicated),
        hidden,
        may_reappear: claims.contains(&Claim::ReappearingKeys),
        may_lose_writes: is_reported,
        may_discard_hidden: is_reported && may_have_two_values && effects.has_discarded_values,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use serde_json::{Value, json};

    use super::*;
    use crate::history::tests::span;
    use crate::records::tests::replay;
    use crate::records::{Action, Kind};

    const SLOT: u16 = 12182;
    const INCREMENT: Action = Action::Increment { field: 0 };

    fn passes(calls: &[(Action, Value)], claim: Claim, slot: u16, effects: &Effects) -> bool {
        let mut losses = Losses::default();
        losses.add_report(Report { claim, slots: [slot].into(), text: String::new() });
        losses.judge(&[&mut replay(Kind::Counter, calls)], effects, io::sink()).is_ok()
    }

    fn fail_over(has_discarded_values: bool) -> Effects {
        let failed_over = Some(Exposure { slots: [SLOT].into(), period: span(0, 0) });
        Effects { has_discarded_values, failed_over, ..Effects::default() }
    }

    #[test]
    fn a_missed_read_needs_a_failover_and_a_warning_for_its_slot() {
        let calls = [(Action::Read, json!(null)), (Action::Read, json!("1000"))];
        assert!(passes(&calls, Claim::HiddenKeys, SLOT, &fail_over(false)));
        assert!(!passes(&calls, Claim::HiddenKeys, SLOT + 1, &fail_over(false)));
        assert!(!passes(&calls, Claim::ReappearingKeys, SLOT, &fail_over(false)));
        assert!(!passes(&calls, Claim::HiddenKeys, SLOT, &Effects::default()));
    }

    #[test]
    fn a_restarted_counter_needs_a_choice_and_a_report() {
        let calls = [(INCREMENT, json!(1)), (Action::Read, json!("1"))];
        assert!(passes(&calls, Claim::Loss, SLOT, &fail_over(true)));
        assert!(!passes(&calls, Claim::Loss, SLOT, &fail_over(false)));
        assert!(!passes(&calls, Claim::HiddenKeys, SLOT, &fail_over(true)));
    }

    #[test]
    fn the_only_copy_of_a_key_is_never_discarded() {
        let calls = [(Action::Read, json!(null)), (Action::Read, json!(null))];
        assert!(!passes(&calls, Claim::Loss, SLOT, &fail_over(true)));
    }

    #[test]
    fn a_false_alarm_must_not_be_certain() {
        let calls = [(Action::Delete, json!("1000")), (Action::Read, json!(null))];
        assert!(passes(&calls, Claim::PossibleLoss, SLOT, &fail_over(false)));
        assert!(!passes(&calls, Claim::Loss, SLOT, &fail_over(false)));
        let calls = [(INCREMENT, json!("Error: timeout")), (Action::Read, json!("1000"))];
        assert!(passes(&calls, Claim::Loss, SLOT, &fail_over(false)));
    }

    #[test]
    fn a_warning_names_slots() {
        let report = Report::from_warning("action a-1: slots 3-4,9: moved keys read as missing").unwrap();
        assert_eq!((report.claim, report.slots), (Claim::HiddenKeys, [3, 4, 9].into()));
        assert!(Report::from_warning("the keys of some slots may reappear").is_none());
        assert!(Report::from_warning("slots 3-4: a replica is slow").is_none());
    }
}
