//! Helpers for building commands and parsing untrusted replies.
//!
//! Each parser returns `None` or an empty result for a reply of another type, and never panics. The caller decides
//! whether that is an error.

use std::collections::BTreeMap;

use redis::{Cmd, Value};

/// Builds a command from its name and leading arguments.
pub(crate) fn command(words: &[&str]) -> Cmd {
    // Reserve space for typical further arguments, because a migration builds thousands of commands.
    let mut command = Cmd::with_capacity(words.len() + 3, words.iter().map(|word| word.len()).sum::<usize>() + 64);
    for word in words {
        command.arg(*word);
    }
    command
}

/// Returns the bytes of a string reply.
pub(crate) fn bytes(value: &Value) -> Option<&[u8]> {
    match value {
        Value::BulkString(bytes) => Some(bytes),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => Some(text.as_bytes()),
        Value::Okay => Some(b"OK"),
        _ => None,
    }
}

/// Returns a string reply if it is valid UTF-8.
pub(crate) fn text(value: &Value) -> Option<&str> {
    std::str::from_utf8(bytes(value)?).ok()
}

/// Returns a non-negative integer reply.
pub(crate) fn number(value: &Value) -> Option<u64> {
    match value {
        Value::Int(number) => u64::try_from(*number).ok(),
        _ => None,
    }
}

/// Returns the elements of an array or set reply.
pub(crate) fn list(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(parts) | Value::Set(parts) => Some(parts),
        _ => None,
    }
}

/// Returns the fields of a map reply. RESP2 encodes maps as alternating names and values.
pub(crate) fn fields(entry: &Value) -> BTreeMap<String, &Value> {
    let name = |value: &Value| bytes(value).map(|name| String::from_utf8_lossy(name).into_owned());
    match entry {
        Value::Map(pairs) => pairs.iter().filter_map(|(key, value)| Some((name(key)?, value))).collect(),
        other => {
            let parts = list(other).unwrap_or_default();
            parts.chunks_exact(2).filter_map(|pair| Some((name(&pair[0])?, &pair[1]))).collect()
        }
    }
}

/// Returns a field of an `INFO` reply.
pub(crate) fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim_end)
}

/// Returns the value of `name=value` in a line of `CLIENT LIST`.
pub(crate) fn client_field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
}

/// Quotes, escapes and truncates a binary key for use in messages.
pub(crate) fn format_key(key: &[u8]) -> String {
    const MAX_BYTES: usize = 128;
    let prefix = &key[..key.len().min(MAX_BYTES)];
    format!("\"{}\"{}", prefix.escape_ascii(), if prefix.len() < key.len() { "…" } else { "" })
}
