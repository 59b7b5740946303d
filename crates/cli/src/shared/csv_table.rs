//! Reads the tables of zones and statistics, as scripts and spreadsheets save them.
//!
//! Cells may be quoted, and are separated by the comma, semicolon or tab that the first row uses. `#` starts a comment.

use csv::{ReaderBuilder, StringRecord};

use crate::text_file::find_line;

/// What a spreadsheet saves for a formula that has failed. As a comment, it would hide its row.
const FAILED_FORMULAS: [&str; 6] = ["N/A", "REF!", "VALUE!", "DIV/0!", "NAME?", "NUM!"];

/// Calls `take_row` with the cells of each row that has any, without the empty ones at its end. An error gets the
/// number of the row's line.
pub fn read(text: &str, mut take_row: impl FnMut(&[&str]) -> Result<(), String>) -> Result<(), String> {
    // The library knows only comments that fill a line.
    let text: String = text.lines().flat_map(|line| [split_comment(line).0, "\n"]).collect();
    let first_row = text.trim_start().lines().next().unwrap_or_default();
    let delimiter = b",;\t".iter().copied().find(|byte| first_row.as_bytes().contains(byte)).unwrap_or(b',');
    let mut reader =
        ReaderBuilder::new().has_headers(false).flexible(true).delimiter(delimiter).from_reader(text.as_bytes());
    let mut record = StringRecord::new();
    while reader.read_record(&mut record).map_err(|error| error.to_string())? {
        // The library takes a quote after a space for text.
        let mut cells: Vec<&str> = record.iter().map(|cell| cell.trim().trim_matches('"')).collect();
        while cells.pop_if(|cell| cell.is_empty()).is_some() {}
        if !cells.is_empty() {
            take_row(&cells).map_err(|message| {
                // The record's own position lies before any blank lines that precede it.
                let end = usize::try_from(reader.position().byte()).unwrap_or(usize::MAX);
                format!("line {}: {message}", find_line(text.as_bytes(), end - 1))
            })?;
        }
    }
    Ok(())
}

/// Splits a line into its cells and its comment. A spreadsheet saves a comment as a cell, so it may put quotes around
/// it and empty cells after it.
pub fn split_comment(line: &str) -> (&str, &str) {
    // Excel's first line can name the separator.
    if matches!(line, "sep=," | "sep=;" | "sep=\t") {
        return ("", "");
    }
    let Some((cells, comment)) = line.split_once('#') else { return (line, "") };
    if FAILED_FORMULAS.iter().any(|failure| comment.starts_with(failure)) {
        return (line, "");
    }
    let is_in_quotes = cells.matches('"').count() % 2 == 1;
    let cells = if is_in_quotes { cells.rsplit_once('"').map_or(cells, |(before, _)| before) } else { cells };
    (cells, comment.trim_matches([' ', '\t', ',', ';', '"']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dialects_give_the_same_rows() {
        for text in [
            "a,b\n1,2",
            "\"a\",\"b\"\r\n\"1\",2\r\n",
            "sep=;\na;b;\n;;\n1;2;\n",
            "a\tb\n1\t2\n",
            "a,b\r1,2\r",
            "\n  \"a\", \"b\"\n  1,\t2  \n",
            "#TYPE x;y\n\"# one, two\",\na,b # \"c\n1,2\n",
        ] {
            let mut rows = Vec::new();
            read(text, |cells| {
                rows.push(cells.join("|"));
                Ok(())
            })
            .unwrap();
            assert_eq!(rows, ["a|b", "1|2"], "{text:?}");
        }
    }

    #[test]
    fn error_counts_blank_lines_and_comments() {
        let refuse_x = |cells: &[&str]| if cells == ["x"] { Err("no".to_owned()) } else { Ok(()) };
        assert_eq!(read("# c\r\na\r\n\r\n\r\nx\r\nb", refuse_x).unwrap_err(), "line 5: no");
    }
}
