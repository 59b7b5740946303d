//! Small helpers with which all messages format numbers and nouns in the same way, such as "1 slot" and "2 slots".

use std::fmt::Display;

/// An error quotes at most this many characters of an unknown name.
const QUOTED_MAX_CHARS: usize = 64;

/// Quotes the beginning of a name that the user has sent.
pub(super) fn quote(text: &str) -> String {
    format!("{:?}", text.chars().take(QUOTED_MAX_CHARS).collect::<String>())
}

/// Formats a count with its noun: `1 shard`, `3 shards`.
#[must_use]
pub fn plural(count: impl Display, noun: &str) -> String {
    inflect(count, noun, &format!("{noun}s"))
}

/// Formats a count with the phrase that agrees with it: `1 slot is`, `3 slots are`.
#[must_use]
pub fn inflect(count: impl Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { singular } else { plural })
}

/// Formats a size in whole KiB, or in whole MiB from 10 MiB.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    if bytes < 10 << 20 { format!("{} KiB", bytes >> 10) } else { format!("{} MiB", bytes >> 20) }
}
