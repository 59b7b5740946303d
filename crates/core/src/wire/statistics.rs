//! The keys, bytes and operations of each slot, as a user supplies them in a request or a file. The planner balances
//! load by them, and estimates how much data a plan moves.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::timestamp::Timestamp;
use crate::domain::{Invalid, LoadMetric, Slot, SlotSet, Statistics};

/// Per-slot statistics at a point in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct StatisticsView {
    /// Measurement time.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = DateTime))]
    pub taken_at: Timestamp,
    /// One entry per assigned slot. With the drivers `none` and `cache`, idle slots may be left out. All entries must
    /// have the same metrics.
    #[serde(deserialize_with = "rows")]
    #[cfg_attr(feature = "openapi", schema(max_items = 16384))]
    pub slots: Vec<SlotStatistics>,
}

/// A statistics file: a [`StatisticsView`] with an optional timestamp, or a bare array of slots.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StatisticsFile {
    /// Measurement time, if given.
    #[serde(default)]
    pub taken_at: Option<Timestamp>,
    /// One entry per assigned slot. All entries must have the same metrics.
    #[serde(deserialize_with = "rows")]
    pub slots: Vec<SlotStatistics>,
}

impl StatisticsFile {
    /// Parses a JSON statistics file, which is either an object with a `slots` array or only the array.
    ///
    /// # Errors
    /// Returns an error with the line and column of the invalid input.
    pub fn read(text: &[u8]) -> serde_json::Result<Self> {
        let is_bare_array = text.trim_ascii_start().starts_with(b"[");
        if !is_bare_array {
            return serde_json::from_slice(text);
        }
        let mut deserializer = serde_json::Deserializer::from_slice(text);
        let slots = rows(&mut deserializer)?;
        deserializer.end()?;
        Ok(Self { taken_at: None, slots })
    }
}

/// The metrics of one slot. At least one metric is required.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SlotStatistics {
    /// Slot number.
    #[cfg_attr(feature = "openapi", schema(value_type = u16, maximum = 16383))]
    pub slot: Slot,
    /// Number of keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
    /// Bytes of memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// Load, such as operations per second or CPU time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ops: Option<u64>,
}

impl SlotStatistics {
    fn get(&self, metric: LoadMetric) -> Option<u64> {
        match metric {
            LoadMetric::Keys => self.keys,
            LoadMetric::Bytes => self.bytes,
            LoadMetric::Ops => self.ops,
        }
    }

    fn metrics(&self) -> Vec<LoadMetric> {
        LoadMetric::ALL.into_iter().filter(|metric| self.get(*metric).is_some()).collect()
    }
}

/// Deserializes the per-slot entries. Validates them during parsing, so that errors include a line and column.
fn rows<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<SlotStatistics>, D::Error> {
    struct Rows;
    impl<'de> Visitor<'de> for Rows {
        type Value = Vec<SlotStatistics>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("an array of per-slot statistics")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let mut rows: Vec<SlotStatistics> = Vec::new();
            let mut listed = SlotSet::new();
            while let Some(row) = list.next_element::<SlotStatistics>()? {
                // Include the array index in the error, because serde's line number may point past the invalid entry.
                let parse_error =
                    |reason: &str| Err(A::Error::custom(format!("slots[{}]: slot {} {reason}", rows.len(), row.slot)));
                if !listed.insert(row.slot) {
                    return parse_error("is listed twice");
                }
                if row.metrics().is_empty() {
                    return parse_error("needs at least one of keys, bytes and ops");
                }
                if rows.first().is_some_and(|first| first.metrics() != row.metrics()) {
                    return parse_error(&format!("has different metrics than slot {}", rows[0].slot));
                }
                rows.push(row);
            }
            Ok(rows)
        }
    }
    deserializer.deserialize_seq(Rows)
}

impl TryFrom<&StatisticsView> for Statistics {
    type Error = Invalid;
    fn try_from(view: &StatisticsView) -> Result<Self, Invalid> {
        from_rows(&view.slots, Some(view.taken_at))
    }
}

impl TryFrom<&StatisticsFile> for Statistics {
    type Error = Invalid;
    fn try_from(file: &StatisticsFile) -> Result<Self, Invalid> {
        from_rows(&file.slots, file.taken_at)
    }
}

fn from_rows(slots: &[SlotStatistics], taken_at: Option<Timestamp>) -> Result<Statistics, Invalid> {
    let metrics = slots.first().map(SlotStatistics::metrics).unwrap_or_default();
    let mut statistics = Statistics::new(&metrics, taken_at.map(|at| at.0))?;
    for row in slots {
        let values: Option<Vec<u64>> = metrics.iter().map(|metric| row.get(*metric)).collect();
        let complete = values.filter(|values| values.len() == row.metrics().len());
        let values = complete.ok_or_else(|| {
            Invalid::new("slots", format!("slot {} has different metrics than the first slot", row.slot))
        })?;
        statistics.add(row.slot, &values)?;
    }
    Ok(statistics)
}

impl StatisticsView {
    /// Converts `statistics`, using `default_time` if they have no timestamp.
    #[must_use]
    pub fn new(statistics: &Statistics, default_time: Timestamp) -> Self {
        let column = |metric| statistics.of(metric);
        let [keys, bytes, ops] = LoadMetric::ALL.map(column);
        let value = |values: Option<&[u64]>, slot: Slot| values.map(|values| values[slot.index()]);
        let row = |slot: Slot| SlotStatistics {
            slot,
            keys: value(keys, slot),
            bytes: value(bytes, slot),
            ops: value(ops, slot),
        };
        let taken_at = statistics.taken_at().map_or(default_time, Timestamp);
        Self { taken_at, slots: statistics.listed().iter().map(row).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(slots: &str) -> String {
        let text = format!("{{\"taken_at\":\"2026-03-02T14:04:00Z\",\n\"slots\":[\n{slots}]}}");
        serde_json::from_str::<StatisticsView>(&text).unwrap_err().to_string()
    }

    #[test]
    fn invalid_rows_are_reported_with_their_position() {
        for (slots, expected) in [
            ("{\"slot\":1,\"keys\":1},\n{\"slot\":1,\"keys\":2}\n", "slots[1]: slot 1 is listed twice at line "),
            (
                "{\"slot\":1,\"keys\":1},\n{\"slot\":2,\"bytes\":2}\n",
                "slots[1]: slot 2 has different metrics than slot 1 at line ",
            ),
            ("{\"slot\":1}\n", "slots[0]: slot 1 needs at least one of keys, bytes and ops at line "),
            ("{\"slot\":16384,\"keys\":1}\n", "not in 0..=16383 at line 3"),
            ("{\"slot\":1,\"keys\":-1}\n", "invalid value: integer `-1`, expected u64 at line 3"),
            ("{\"slot\":1,\"keys\":1,\"hits\":1}\n", "unknown field `hits`"),
            ("{\"slot\":1,\"keys\":18446744073709551616}\n", "at line 3"),
        ] {
            let found = parse_error(slots);
            assert!(found.contains(expected), "{found:?} for {slots:?}");
        }
    }

    #[test]
    fn statistics_round_trip_and_reject_overflow() {
        let text = r#"{"taken_at":"2026-03-02T14:04:00Z","slots":[{"slot":3,"bytes":7,"ops":0},{"slot":1,"bytes":0,"ops":2}]}"#;
        let view: StatisticsView = serde_json::from_str(text).unwrap();
        let statistics = Statistics::try_from(&view).unwrap();
        assert_eq!(statistics.of(LoadMetric::Bytes).unwrap()[3], 7);
        assert_eq!(statistics.of(LoadMetric::Keys), None);
        let serialized = StatisticsView::new(&statistics, Timestamp::default());
        assert_eq!(serialized.slots.iter().map(|row| row.slot.get()).collect::<Vec<_>>(), [1, 3]);
        assert_eq!(Statistics::try_from(&serialized).unwrap(), statistics);
        let huge =
            r#"{"taken_at":"2026-03-02T14:04:00Z","slots":[{"slot":3,"bytes":9007199254740991},{"slot":4,"bytes":1}]}"#;
        let view: StatisticsView = serde_json::from_str(huge).unwrap();
        assert!(Statistics::try_from(&view).unwrap_err().to_string().contains("adds up to more than 9007199254740991"));
    }
}
