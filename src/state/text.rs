//! Formatting helpers for messages.

/// Formats a count with its noun: `1 slot`, `3 slots`.
pub(super) fn pluralize(number: usize, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}
