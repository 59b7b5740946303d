//! Parses TOML files, with errors that do not quote the file.
//!
//! A file with a mistake can hold a password in the wrong place, or be a file of secrets that was passed by accident.
//! Errors end up in logs, so they give a position instead of the text.

use serde::de::DeserializeOwned;

use crate::text_file::find_line;

/// The parser builds a tree of the whole file, with up to a kilobyte per entry, before any entry can be counted. Each
/// has a line or a comma, and the export of the largest cluster has fewer than half this many.
const SEPARATORS_MAX: usize = 100_000;

/// A mistake in a TOML file.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct TomlError {
    /// The position in bytes.
    pub offset: usize,
    /// The number of the line, from 1.
    pub line: usize,
    /// What is wrong. It can name a key.
    pub message: String,
}

/// Parses `text`.
///
/// # Errors
/// Fails if the text is too large, is not TOML, or does not have the keys and types of `T`.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, TomlError> {
    if let Some((offset, _)) = text.match_indices(['\n', ',']).nth(SEPARATORS_MAX) {
        let message = format!("the file has more than {SEPARATORS_MAX} lines and commas");
        return Err(TomlError { offset, line: find_line(text.as_bytes(), offset), message });
    }
    toml::from_str(text).map_err(|error| {
        let offset = error.span().unwrap_or_default().start;
        TomlError { offset, line: find_line(text.as_bytes(), offset), message: omit_value(error.message()) }
    })
}

/// Removes the value from serde's messages, such as `invalid type: string "x", expected a table`.
fn omit_value(message: &str) -> String {
    let kind = ["invalid type", "invalid value", "unknown variant"].into_iter().find(|kind| message.starts_with(kind));
    match (kind, message.rsplit_once(", expected ")) {
        (Some(_), Some((_, expected))) => format!("invalid value: expected {expected}"),
        _ => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code, reason = "only the errors are read")]
    struct File {
        port: Option<u8>,
        redis: Option<BTreeMap<String, String>>,
        role: Option<slotkeeper_core::domain::Role>,
    }

    #[test]
    fn entries_are_counted_before_they_are_parsed() {
        let error = super::parse::<File>(&format!("\nport = [{}]", "1,".repeat(100_000))).unwrap_err();
        assert_eq!(error.to_string(), "line 2: the file has more than 100000 lines and commas");
    }

    #[test]
    fn error_has_the_line_but_no_value() {
        for line in [
            "password = '4711'",
            "password = '4711",
            "password = x4711",
            "sk_first_4711",
            "port = 4711",
            "port = 'a, expected 4711'",
            "redis = 'redis://:4711@host'",
            "role = '4711'",
        ] {
            let error = super::parse::<File>(&format!("# é\n{line}\n")).unwrap_err();
            assert_eq!((error.line, error.message.contains("4711")), (2, false), "{line}: {error}");
        }
    }
}
