//! The validation error for domain values.
//!
//! The constructors and parsers of names, slots, addresses and other values return [`Invalid`]. It says which kind of
//! value was wrong and why, in words that can be shown to the user.

/// A value that failed validation. Displayed as `slot: 16384 is not in 0..=16383`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {reason}")]
pub struct Invalid {
    /// The kind of value, such as `slot range`.
    pub what: &'static str,
    /// Describes the problem and quotes the offending input.
    pub reason: String,
}

impl Invalid {
    /// Creates an error for a value of kind `what`.
    #[must_use]
    pub fn new(what: &'static str, reason: impl Into<String>) -> Self {
        Self { what, reason: reason.into() }
    }
}
