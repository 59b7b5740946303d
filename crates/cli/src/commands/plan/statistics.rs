//! Reads the file of `plan create --stats`: the keys, bytes or operations of each slot, by which the planner can
//! balance a cluster.
//!
//! The file is JSON, or CSV with a header such as `slot,keys,bytes` in any order. A CSV line that starts with `#` is a
//! comment, and `# taken_at: TIME` says when the numbers were collected. `cluster stats` writes this format.

use std::time::UNIX_EPOCH;

use slotkeeper_core::domain::{Instant, Invalid, LoadMetric, Slot, Statistics};
use slotkeeper_core::wire::{StatisticsFile, Timestamp};

use crate::error::CliError;
use crate::shared::csv_table;
use crate::term::input;

/// Prefix of the CSV comment that holds the collection time.
const TAKEN_AT: &str = "taken_at:";
const HOUR_MS: u64 = 3_600_000;

/// Reads per-slot statistics for planning. Fails if their collection time is more than 24 hours ago or in the future.
/// If the file does not state a collection time, uses its modification time, or the current time for stdin.
pub fn read(path: &str) -> Result<Statistics, CliError> {
    let mut statistics = read_any_age(path)?;
    let now = super::now();
    let taken_at = statistics.taken_at().or_else(|| modified(path)).unwrap_or(now);
    statistics.set_taken_at(taken_at);
    let hours = now.since_ms(taken_at) / HOUR_MS;
    if now.since_ms(taken_at) > Statistics::AGE_MAX_MS {
        let message = format!("the statistics are {hours} hours old (limit 24); collect them again");
        return Err(CliError::invalid(message).context(input::name(path)));
    }
    if taken_at.since_ms(now) > Statistics::AHEAD_MAX_MS {
        let message = format!("the statistics have a timestamp in the future: {}", Timestamp(taken_at));
        return Err(CliError::invalid(message).context(input::name(path)));
    }
    Ok(statistics)
}

/// Reads statistics without checking their age.
fn read_any_age(path: &str) -> Result<Statistics, CliError> {
    let text = input::read(path)?;
    let is_json = text.trim_start().starts_with(['{', '[']);
    let statistics = if is_json { from_json(text.as_bytes()) } else { from_csv(&text) };
    statistics.map_err(|error| CliError::invalid(error).context(input::name(path)))
}

fn modified(path: &str) -> Option<Instant> {
    let since = std::fs::metadata(path).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(since.as_millis()).ok().map(Instant)
}

fn from_json(text: &[u8]) -> Result<Statistics, String> {
    let file = StatisticsFile::read(text).map_err(|error| format!("invalid statistics: {error}"))?;
    Statistics::try_from(&file).map_err(|error| error.to_string())
}

/// The meaning of a CSV column: the slot number, or its keys, bytes or operations.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Column {
    Slot,
    Metric(LoadMetric),
}

fn from_csv(text: &str) -> Result<Statistics, String> {
    let taken_at = find_taken_at(text)?;
    // The columns and the rows so far, once the header has been read.
    let mut table: Option<(Vec<Column>, Statistics)> = None;
    csv_table::read(text, |cells| {
        if let Some((columns, statistics)) = &mut table {
            let (slot, values) = parse_row(columns, cells)?;
            return statistics.add(slot, &values).map_err(|error| error.to_string());
        }
        let columns = parse_header(cells)?;
        let metrics: Vec<LoadMetric> = columns.iter().filter_map(|column| column.metric()).collect();
        table = Some((columns, Statistics::new(&metrics, taken_at).map_err(|error| error.to_string())?));
        Ok(())
    })?;
    let (_, statistics) = table.ok_or("line 1: missing header, such as slot,keys,bytes,ops")?;
    Ok(statistics)
}

fn find_taken_at(text: &str) -> Result<Option<Instant>, String> {
    let mut taken_at = None;
    for (number, line) in (1..).zip(text.lines()) {
        if let Some(time) = csv_table::split_comment(line).1.strip_prefix(TAKEN_AT) {
            let time: Timestamp = time.trim().parse().map_err(|error: Invalid| format!("line {number}: {error}"))?;
            if taken_at.replace(time.0).is_some() {
                return Err(format!("line {number}: duplicate taken_at"));
            }
        }
    }
    Ok(taken_at)
}

impl Column {
    fn metric(self) -> Option<LoadMetric> {
        match self {
            Self::Slot => None,
            Self::Metric(metric) => Some(metric),
        }
    }
}

fn parse_header(cells: &[&str]) -> Result<Vec<Column>, String> {
    let mut columns = Vec::new();
    for name in cells.iter().map(|name| name.to_ascii_lowercase()) {
        let metric_column = LoadMetric::ALL.into_iter().find(|metric| metric.unit() == name).map(Column::Metric);
        let column = if name == "slot" { Some(Column::Slot) } else { metric_column };
        let column = column.ok_or_else(|| {
            let excerpt: String = name.chars().take(32).collect();
            format!("unknown column {excerpt:?}: expected slot, keys, bytes or ops")
        })?;
        if columns.contains(&column) {
            return Err(format!("duplicate column {name}"));
        }
        columns.push(column);
    }
    if !columns.contains(&Column::Slot) {
        return Err("missing column slot".to_owned());
    }
    Ok(columns)
}

/// Returns the slot of a row, and its other values in the order of their columns.
fn parse_row(columns: &[Column], cells: &[&str]) -> Result<(Slot, Vec<u64>), String> {
    if cells.len() != columns.len() {
        return Err(format!("{} values, but the header has {} columns", cells.len(), columns.len()));
    }
    let mut slot = None;
    let mut values = Vec::with_capacity(columns.len());
    for (&column, cell) in columns.iter().zip(cells) {
        let number = parse_cell(column, cell)?;
        match column {
            Column::Slot => slot = Some(to_slot(number)?),
            Column::Metric(_) => values.push(number),
        }
    }
    Ok((slot.expect("the header has a `slot` column"), values))
}

fn parse_cell(column: Column, cell: &str) -> Result<u64, String> {
    // `parse` alone would also accept a leading `+`.
    if cell.bytes().all(|b| b.is_ascii_digit())
        && let Ok(number) = cell.parse()
    {
        return Ok(number);
    }
    let name = column.metric().map_or("slot", LoadMetric::unit);
    let excerpt: String = cell.chars().take(32).collect();
    Err(format!("{name} {excerpt:?} is not an integer in 0..=18446744073709551615"))
}

fn to_slot(number: u64) -> Result<Slot, String> {
    let slot = u16::try_from(number).ok().and_then(|number| Slot::new(number).ok());
    slot.ok_or_else(|| format!("slot {number} is not in 0..=16383"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_may_have_any_order_of_columns_and_any_dialect() {
        for text in [
            "# taken_at: 2026-03-02T14:04:00Z\r\nbytes, slot\r\n\r\n7,3\r\n# more\n0,1\n",
            "\"# taken_at: 2026-03-02T14:04:00Z\";\n\"Slot\";\"Bytes\"\n\"3\";\"7\"\n1;0\n",
        ] {
            let statistics = from_csv(text).unwrap();
            assert_eq!(statistics.of(LoadMetric::Bytes).unwrap()[3], 7);
            assert_eq!(statistics.listed().len(), 2);
            assert_eq!(statistics.taken_at(), Some(Instant(1_772_460_240_000)));
        }
    }

    #[test]
    fn json_timestamp_is_optional() {
        let rows = r#"[{"slot":3,"bytes":7}, {"slot":1,"bytes":0}]"#;
        for (text, taken_at) in [
            (format!(r#"{{"taken_at":"2026-03-02T14:04:00Z","slots":{rows}}}"#), Some(Instant(1_772_460_240_000))),
            (format!(r#"{{"slots":{rows}}}"#), None),
            (format!("\n {rows}\n"), None),
        ] {
            let statistics = from_json(text.as_bytes()).unwrap();
            assert_eq!((statistics.of(LoadMetric::Bytes).unwrap()[3], statistics.listed().len()), (7, 2), "{text}");
            assert_eq!(statistics.taken_at(), taken_at, "{text}");
        }
        let error = from_json(br#"[{"slot":3,"bytes":7}, {"slot":3,"bytes":7}]"#).unwrap_err();
        assert!(error.starts_with("invalid statistics: slots[1]: slot 3 is listed twice"), "{error}");
        assert!(from_json(b"[] 1").is_err());
    }

    #[test]
    fn csv_errors_include_the_line_number() {
        for (text, expected) in [
            ("", "line 1: missing header"),
            ("keys,bytes\n", "line 1: missing column slot"),
            ("slot\n", "line 1: columns: expected at least one of keys, bytes and ops"),
            ("slot,keys,keys\n", "line 1: duplicate column keys"),
            ("slot,hits\n", "line 1: unknown column \"hits\": expected slot, keys, bytes or ops"),
            ("slot,keys\n1,2\n1,3\n", "line 3: slot: 1 is listed twice"),
            ("slot,keys\n16384,2\n", "line 2: slot 16384 is not in 0..=16383"),
            ("slot,keys\n1,-2\n", "line 2: keys \"-2\" is not an integer"),
            ("slot,keys\n1,2.5\n", "line 2: keys \"2.5\" is not an integer"),
            ("slot,keys\n1,18446744073709551616\n", "line 2: keys \"18446744073709551616\" is not an integer"),
            ("slot,keys\n1,9007199254740991\n2,1\n", "line 3: keys: adds up to more than 9007199254740991"),
            ("slot,keys\n1\n", "line 2: 1 values, but the header has 2 columns"),
            ("slot,keys\n1,2,3\n", "line 2: 3 values, but the header has 2 columns"),
            ("slot,keys\n1,\n", "line 2: 1 values, but the header has 2 columns"),
            ("keys,slot\n,1\n", "line 2: keys \"\" is not an integer"),
            ("slot,keys\n#N/A,1\n", "line 2: slot \"#N/A\" is not an integer"),
            ("slot;keys\n1;1.234\n", "line 2: keys \"1.234\" is not an integer"),
            ("# taken_at: noon\nslot,keys\n", "line 1: time: \"noon\" is not an RFC 3339 time"),
        ] {
            let found = from_csv(text).unwrap_err();
            assert!(found.starts_with(expected), "{found:?} for {text:?}");
        }
    }
}
