//! Writes data to stdout and diagnostics to stderr, and escapes control characters in untrusted text.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use serde::Serialize;

use crate::cli::error::CliError;
use crate::cli::term::short_ids::ShortIds;
pub use crate::domain::plural;

/// Maximum line width of human-readable output.
pub const WIDTH: usize = 94;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable, within 94 columns
    #[default]
    Table,
    /// Human-readable, without truncation
    Wide,
    /// One JSON document
    Json,
    /// One JSON document per line
    Jsonl,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Color {
    #[value(help = "On a terminal, unless NO_COLOR is set")]
    #[default]
    Auto,
    /// Always
    Always,
    /// Never
    Never,
}

impl Color {
    #[must_use]
    pub fn on_stdout(self) -> bool {
        match self {
            Self::Always => true,
            Self::Never => false,
            Self::Auto => io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty()),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Output {
    pub format: Format,
    pub color: bool,
    /// Suppresses [`Self::note`].
    pub quiet: bool,
}

impl Output {
    #[must_use]
    pub const fn is_human_readable(self) -> bool {
        matches!(self.format, Format::Table | Format::Wide)
    }

    /// Writes text to stdout, adding a final newline if it has none.
    #[expect(clippy::unused_self, reason = "all output formats share one interface")]
    pub fn text(self, text: &str) -> Result<(), CliError> {
        let mut stdout = io::stdout().lock();
        stdout.write_all(text.as_bytes())?;
        if !text.ends_with('\n') {
            stdout.write_all(b"\n")?;
        }
        Ok(stdout.flush()?)
    }

    /// Writes text to stdout after applying [`Self::shorten_ids`].
    pub fn prose(self, text: &str) -> Result<(), CliError> {
        self.text(&self.shorten_ids(text))
    }

    /// Abbreviates long ids unless the format is wide.
    #[must_use]
    pub fn shorten_ids(self, text: &str) -> String {
        if self.format == Format::Wide {
            return text.to_owned();
        }
        ShortIds::within([text]).shorten(text)
    }

    pub fn json(self, value: &impl Serialize) -> Result<(), CliError> {
        let text = if self.format == Format::Jsonl {
            serde_json::to_string(value)
        } else {
            serde_json::to_string_pretty(value)
        };
        self.text(&text.map_err(|error| CliError::error(error.to_string()))?)
    }

    /// Writes a JSON array, or one value per line for JSONL.
    pub fn json_list<T: Serialize>(self, values: &[T]) -> Result<(), CliError> {
        if self.format == Format::Jsonl {
            values.iter().try_for_each(|value| self.json(value))
        } else {
            self.json(&values)
        }
    }

    /// Writes a line to stderr unless `--quiet` is set.
    pub fn note(self, text: &str) {
        if !self.quiet {
            warn_line(text);
        }
    }

    #[must_use]
    pub fn paint(self, style: Style, text: &str) -> String {
        if self.color { format!("\u{1b}[{}m{text}\u{1b}[0m", style as u8) } else { text.to_owned() }
    }
}

/// ANSI SGR codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Style {
    Bold = 1,
    Bad = 31,
    Good = 32,
    Warn = 33,
}

/// Prints an error to stderr and returns its exit code.
#[must_use]
pub fn report_error(error: CliError) -> ExitCode {
    let CliError::Exit(exit, message) = error else { return ExitCode::SUCCESS };
    if !message.is_empty() {
        warn_line(&format!("error: {message}"));
    }
    ExitCode::from(exit as u8)
}

/// Writes an escaped line to stderr, ignoring write errors.
pub fn warn_line(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{}", escape_lines(text));
}

/// Wraps text to `max_width` columns (at least 20). Returns at least one line.
#[must_use]
pub fn wrap(text: &str, max_width: usize) -> Vec<String> {
    // Do not break at hyphens, which occur in ids and flags, or between a number and its percent sign.
    let options = textwrap::Options::new(max_width.max(20)).word_splitter(textwrap::WordSplitter::NoHyphenation);
    let text = text.replace(" %", "\u{a0}%");
    textwrap::wrap(&text, options).iter().map(|line| line.replace('\u{a0}', " ")).collect()
}

/// Wraps an explanation, indenting all sentences after the first and abbreviating ids.
pub fn format_explanation(explanation: &[String], output: Output) -> String {
    let mut text = String::new();
    let joined = output.shorten_ids(&explanation.join("\n"));
    for (number, sentence) in joined.lines().enumerate() {
        let indent = if number == 0 { "" } else { "  " };
        let max_width = if output.format == Format::Wide { usize::MAX } else { WIDTH - 4 };
        for (line, words) in wrap(&escape(sentence), max_width).into_iter().enumerate() {
            let hanging = if line == 0 { "" } else { "  " };
            let _ = writeln!(text, "{indent}{hanging}{words}");
        }
    }
    text
}

/// Escapes control, formatting and bidirectional characters so that untrusted text is safe to print on one line.
#[must_use]
pub fn escape(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut out, c| {
        if is_hidden(c) {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
        out
    })
}

/// Like [`escape`], but preserves newlines.
#[must_use]
pub fn escape_lines(text: &str) -> String {
    text.split('\n').map(escape).collect::<Vec<_>>().join("\n")
}

fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
        || matches!(c, '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use super::escape;

    #[test]
    fn escapes_control_and_bidi_characters() {
        assert_eq!(escape("a\u{1b}[31mb\r\n\u{202e}c"), "a\\u{1b}[31mb\\r\\n\\u{202e}c");
        assert_eq!(escape("shard-é {cart:eu}"), "shard-é {cart:eu}");
    }
}
