//! What commands print with. Results go to stdout, in the format that `-o` selects. Notes, warnings and errors go to
//! stderr, so that they never corrupt the JSON that a script reads.
//!
//! `resolve_prefix` lets the user abbreviate the ID of a node or a shard, as Git does with commit hashes.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::sync::Arc;

use serde::Serialize;
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::short_ids::ShortIds;
pub use slotkeeper_render::text::{WIDTH, escape, escape_lines, plural, wrap};

use crate::error::{CliError, Exit};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// Human-readable, within 94 columns
    #[default]
    Table,
    /// Human-readable, without truncation
    Wide,
    /// One JSON document
    Json,
    /// One JSON document per line
    Jsonl,
    /// The review page, for `plan show` and `plan create --offline`
    Html,
    /// The plan, for `apply --dry-run`
    Markdown,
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
    pub format: OutputFormat,
    pub color: bool,
    /// Suppresses [`Self::note`].
    pub quiet: bool,
}

impl Output {
    #[must_use]
    pub const fn is_human_readable(self) -> bool {
        matches!(self.format, OutputFormat::Table | OutputFormat::Wide)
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

    /// Returns how to show the Redis IDs in `texts`: by address or abbreviated, and in full with `-o wide`.
    pub fn names<'a>(self, texts: impl IntoIterator<Item = &'a str>, addresses: Arc<Addresses>) -> ShortIds {
        if self.format == OutputFormat::Wide {
            ShortIds::full()
        } else {
            ShortIds::within(texts).with_addresses(addresses)
        }
    }

    pub fn json(self, value: &impl Serialize) -> Result<(), CliError> {
        let text = if self.format == OutputFormat::Jsonl {
            serde_json::to_string(value)
        } else {
            serde_json::to_string_pretty(value)
        };
        self.text(&text.map_err(|error| CliError::error(error.to_string()))?)
    }

    /// Writes a JSON array, or one value per line for JSONL.
    pub fn json_list<T: Serialize>(self, values: &[T]) -> Result<(), CliError> {
        if self.format == OutputFormat::Jsonl {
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
}

/// Prints an error to stderr and returns its exit code.
#[must_use]
pub fn report_error(error: CliError) -> ExitCode {
    // The only other variant is `ClosedPipe`. A reader such as `head` has seen enough, which is not a failure.
    let CliError::Exit(exit, message) = error else { return ExitCode::SUCCESS };
    if !message.is_empty() {
        // An interruption is not labeled as an error, because the user has asked for it.
        let label = if exit == Exit::Interrupted { "interrupted" } else { "error" };
        warn_line(&format!("{label}: {message}"));
    }
    ExitCode::from(exit as u8)
}

/// Writes a line to stderr, with control characters escaped. Ignores write errors.
pub fn warn_line(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{}", escape_lines(text));
}

/// Formats the sentences that explain a planning decision for the terminal. Wraps long lines, names servers and
/// indents every sentence after the first.
pub fn format_explanation(explanation: &[String], output: Output, addresses: Arc<Addresses>) -> String {
    let mut text = String::new();
    let joined = explanation.join("\n");
    let joined = output.names([joined.as_str()], addresses).shorten(&joined);
    for (number, sentence) in joined.lines().enumerate() {
        let indent = if number == 0 { "" } else { "  " };
        // Leave room for both indents.
        let max_width = if output.format == OutputFormat::Wide { usize::MAX } else { WIDTH - 4 };
        for (line, words) in wrap(&escape(sentence), max_width).into_iter().enumerate() {
            let hanging = if line == 0 { "" } else { "  " };
            let _ = writeln!(text, "{indent}{hanging}{words}");
        }
    }
    text
}

/// Returns the name that equals `text`, or the only one that starts with it. Fails with the exit code `missing` if none
/// matches.
pub fn resolve_prefix<'a>(
    kind: &str,
    text: &str,
    names: impl Iterator<Item = &'a str>,
    missing: Exit,
) -> Result<&'a str, CliError> {
    let mut found = Vec::new();
    for name in names {
        if name == text {
            return Ok(name);
        }
        if !text.is_empty() && name.starts_with(text) {
            found.push(name);
        }
    }
    match found.as_slice() {
        [] => Err(CliError::Exit(missing, format!("{kind} {text:?} not found"))),
        [one] => Ok(one),
        [first, second, rest @ ..] => {
            let more = if rest.is_empty() { String::new() } else { format!(" or {} others", rest.len()) };
            Err(CliError::invalid(format!("{kind} {text:?} is ambiguous: could be {first}, {second}{more}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_exact_name_or_unique_prefix() {
        let resolve = |text| resolve_prefix("node", text, ["ab", "abc", "b1", "b2"].into_iter(), Exit::NotFound);
        assert_eq!(resolve("ab").unwrap(), "ab");
        assert_eq!(resolve("abc").unwrap(), "abc");
        assert!(
            matches!(resolve("b"), Err(CliError::Exit(Exit::Invalid, message)) if message.contains("could be b1, b2"))
        );
        assert!(matches!(resolve("x"), Err(CliError::Exit(Exit::NotFound, _))));
        assert!(matches!(resolve(""), Err(CliError::Exit(Exit::NotFound, _))));
    }
}
