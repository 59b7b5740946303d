//! Per-slot key counts, sizes and request rates. Stored by column because the planner reads one metric at a time.
//!
//! The statistics are collected from the servers or uploaded by the user, and may omit slots. The planner balances load
//! by them, and estimates how much data a plan moves.

use crate::domain::{Instant, Invalid, LoadMetric, SLOT_COUNT, Slot, SlotRange, SlotSet};

/// The maximum total of one metric over all slots. Prevents overflow when the planner multiplies loads by weights and
/// tolerances.
const TOTAL_MAX: u64 = (1 << 53) - 1;

/// A sample of per-slot statistics. It is a planner input and is not replicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statistics {
    taken_at: Option<Instant>,
    /// The slots that have been recorded, which tells a value of 0 from a missing one.
    listed: SlotSet,
    columns: Vec<Column>,
}

/// The values of one metric, such as the number of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Column {
    metric: LoadMetric,
    total: u64,
    /// The value of each slot, indexed by its number.
    values: Vec<u64>,
}

impl Statistics {
    /// Maximum accepted age of a sample: 24 hours.
    pub const AGE_MAX_MS: u64 = 24 * 3_600_000;
    /// Maximum time by which a sample's timestamp may be in the future: 5 minutes.
    pub const AHEAD_MAX_MS: u64 = 300_000;

    /// Creates an empty sample with one column per metric.
    ///
    /// # Errors
    /// Returns [`Invalid`] if `metrics` is empty or contains duplicates.
    pub fn new(metrics: &[LoadMetric], taken_at: Option<Instant>) -> Result<Self, Invalid> {
        if metrics.is_empty() {
            return Err(Invalid::new("columns", "expected at least one of keys, bytes and ops"));
        }
        if let Some(duplicate) = (1..metrics.len()).find(|&i| metrics[..i].contains(&metrics[i])) {
            return Err(Invalid::new("columns", format!("{} is listed twice", metrics[duplicate].as_str())));
        }
        let column = |&metric: &LoadMetric| Column { metric, total: 0, values: vec![0; SLOT_COUNT] };
        Ok(Self { taken_at, listed: SlotSet::new(), columns: metrics.iter().map(column).collect() })
    }

    /// Returns the sampling time, if known.
    #[must_use]
    pub const fn taken_at(&self) -> Option<Instant> {
        self.taken_at
    }

    /// Sets the sampling time.
    pub const fn set_taken_at(&mut self, at: Instant) {
        self.taken_at = Some(at);
    }

    /// Records the statistics of `slot`. `values` holds one value per metric, in the order passed to `new`.
    ///
    /// # Errors
    /// Returns [`Invalid`] if the slot is already recorded or a column's sum would exceed 2^53 − 1. After the latter
    /// error, the slot is only partly recorded, so discard the sample.
    pub fn add(&mut self, slot: Slot, values: &[u64]) -> Result<(), Invalid> {
        assert_eq!(values.len(), self.columns.len(), "expected one value per column");
        if !self.listed.insert(slot) {
            return Err(Invalid::new("slot", format!("{slot} is listed twice")));
        }
        for (column, &value) in self.columns.iter_mut().zip(values) {
            let total = column.total.checked_add(value).filter(|total| *total <= TOTAL_MAX).ok_or_else(|| {
                Invalid::new(column.metric.unit(), format!("adds up to more than {TOTAL_MAX} with slot {slot}"))
            })?;
            column.total = total;
            column.values[slot.index()] = value;
        }
        Ok(())
    }

    /// Returns these statistics with 0 for every slot that they omit.
    #[must_use]
    pub fn with_idle_rest(&self) -> Self {
        let mut all = self.clone();
        all.listed.insert_range(SlotRange::ALL);
        all
    }

    /// Returns the column for `metric`, if present, indexed by slot. Unrecorded slots are 0.
    #[must_use]
    pub fn of(&self, metric: LoadMetric) -> Option<&[u64]> {
        self.columns.iter().find(|column| column.metric == metric).map(|column| column.values.as_slice())
    }

    /// Returns the metrics that this sample contains, in the order passed to `new`.
    pub fn metrics(&self) -> impl Iterator<Item = LoadMetric> + '_ {
        self.columns.iter().map(|column| column.metric)
    }

    /// Returns the recorded slots.
    #[must_use]
    pub const fn listed(&self) -> &SlotSet {
        &self.listed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_slots_and_column_overflow_are_rejected() {
        let mut statistics = Statistics::new(&[LoadMetric::Keys, LoadMetric::Bytes], None).unwrap();
        statistics.add(Slot::at(3), &[1, TOTAL_MAX]).unwrap();
        let message = |result: Result<(), Invalid>| result.unwrap_err().to_string();
        assert!(message(statistics.add(Slot::at(3), &[0, 0])).contains("3 is listed twice"));
        assert!(message(statistics.add(Slot::at(4), &[0, 1])).contains("more than 9007199254740991 with slot 4"));
        assert_eq!(statistics.of(LoadMetric::Keys).unwrap()[3], 1);
        assert_eq!(statistics.of(LoadMetric::Ops), None);
        assert!(Statistics::new(&[], None).is_err());
        assert!(Statistics::new(&[LoadMetric::Ops, LoadMetric::Ops], None).is_err());
    }
}
