//! Formats the tables that the `list` commands print: aligned columns without borders.

use std::fmt::Write as _;

use slotkeeper_core::domain::SlotRange;
use slotkeeper_render::format::join_ranges;

use crate::term::output::escape;

/// The number of slot ranges in a cell, without `-o wide`.
const RANGES_SHOWN: usize = 3;

#[derive(Clone, Copy, Debug)]
pub struct Column {
    name: &'static str,
    right: bool,
}

/// A left-aligned column.
#[must_use]
pub const fn left(name: &'static str) -> Column {
    Column { name, right: false }
}

/// A right-aligned column.
#[must_use]
pub const fn right(name: &'static str) -> Column {
    Column { name, right: true }
}

/// Renders a header and rows, escaping every cell.
#[must_use]
pub fn render(columns: &[Column], rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<String>> = rows.iter().map(|row| row.iter().map(|cell| escape(cell)).collect()).collect();
    let width = |i: usize| {
        let cells = rows.iter().map(|row| row[i].chars().count());
        cells.chain([columns[i].name.chars().count()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns.len()).map(width).collect();
    let mut text = line(columns, &widths, columns.iter().map(|column| column.name));
    for row in &rows {
        text += &line(columns, &widths, row.iter().map(String::as_str));
    }
    text
}

/// Formats a cell with a shard's slot ranges. Unless `wide` is set, lists only the first few and counts the rest.
#[must_use]
pub fn format_ranges(ranges: &[SlotRange], wide: bool) -> String {
    if wide || ranges.len() <= RANGES_SHOWN {
        return join_ranges(ranges);
    }
    format!("{},… {} more", join_ranges(&ranges[..RANGES_SHOWN]), ranges.len() - RANGES_SHOWN)
}

/// Formats notes, one per line.
#[must_use]
pub fn notes(notes: &[String]) -> String {
    let mut text = String::new();
    for note in notes {
        text.extend(["  note: ", &escape(note), "\n"]);
    }
    text
}

fn line<'a>(columns: &[Column], widths: &[usize], cells: impl Iterator<Item = &'a str>) -> String {
    let mut text = String::new();
    for ((cell, column), &width) in cells.zip(columns).zip(widths) {
        if !text.is_empty() {
            text += "  ";
        }
        let _ = if column.right { write!(text, "{cell:>width$}") } else { write!(text, "{cell:<width$}") };
    }
    text.truncate(text.trim_end().len());
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [vec!["a".to_owned(), "5".to_owned()], vec!["shard\t".to_owned(), "16384".to_owned()]];
        assert_eq!(render(&[left("ID"), right("SLOTS")], &rows), "ID       SLOTS\na            5\nshard\\t  16384\n");
    }
}
