//! Decides whether `docs/guarantees.md` allows a missing write, and whether a data loss report was a false alarm.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Instant;

use anyhow::{Result, ensure};

use crate::data::Write;
use crate::process::log;

/// Slots that a fault has put at risk for some time.
pub struct Exposure {
    pub slots: BTreeSet<u16>,
    pub period: Range<Instant>,
}

impl Exposure {
    pub fn covers(&self, slot: u16, period: &Range<Instant>) -> bool {
        self.slots.contains(&slot) && period.start <= self.period.end && self.period.start <= period.end
    }
}

/// A data loss report of slotkeeper.
pub struct Report {
    pub slots: BTreeSet<u16>,
    pub text: String,
}

/// The losses and reports of a seed.
#[derive(Default)]
pub struct Losses {
    /// The reports that have not been compared with the data.
    unchecked: Vec<Report>,
    /// The jobs that earlier requests have lost.
    jobs: BTreeSet<String>,
    true_reports: usize,
    false_alarms: usize,
}

impl Losses {
    /// Notes a report once, although each attempt prints it again.
    pub fn add_report(&mut self, report: Report) {
        if self.unchecked.iter().all(|known| known.slots != report.slots) {
            log(format_args!("Data loss report: {}", report.text));
            self.unchecked.push(report);
        }
    }

    /// Returns whether a report of the present request names one of `slots`.
    pub fn names_any(&self, slots: &BTreeSet<u16>) -> bool {
        self.unchecked.iter().any(|report| !report.slots.is_disjoint(slots))
    }

    /// Fails if initial data is missing, or a write that is neither reported nor `unreplicated`.
    pub fn judge(&mut self, mut missing: Vec<Write>, unreplicated: Option<&Exposure>) -> Result<()> {
        missing.retain(|write| !self.jobs.contains(&write.job));
        let mut reported = BTreeSet::new();
        for Report { slots, text } in self.unchecked.drain(..) {
            let count = missing.iter().filter(|write| slots.contains(&write.queue.slot())).count();
            if count == 0 {
                self.false_alarms += 1;
                log(format_args!("False alarm, nothing is missing: {text}"));
            } else {
                self.true_reports += 1;
                log(format_args!("True report, {count} writes are missing: {text}"));
            }
            reported.extend(slots);
        }
        let mut violations = Vec::new();
        for Write { queue, job, period, .. } in missing {
            let slot = queue.slot();
            let is_reported = reported.contains(&slot);
            let place = format!("{queue:?} in slot {slot}, {}", if is_reported { "reported" } else { "unreported" });
            match period {
                None => violations.push(format!("the initial data of {place}")),
                Some(period) if is_reported || unreplicated.is_some_and(|writes| writes.covers(slot, &period)) => {
                    log(format_args!("Allowed loss: {job} of {place}"));
                    self.jobs.insert(job);
                }
                Some(period) => violations.push(format!("{job} of {place}, written {:.1?} ago", period.end.elapsed())),
            }
        }
        for violation in &violations {
            log(format_args!("Lost: {violation}"));
        }
        ensure!(violations.is_empty(), "{} writes are lost, such as {}", violations.len(), violations[0]);
        Ok(())
    }

    pub fn summarize(&self) -> String {
        let Self { true_reports, false_alarms, .. } = self;
        let (allowed, unchecked) = (self.jobs.len(), self.unchecked.len());
        format!(
            "{allowed} allowed losses; loss reports: {true_reports} true, {false_alarms} false, {unchecked} unchecked"
        )
    }
}
