//! Serde support for patch fields that distinguish "omitted" from `null`.
//!
//! In a `PATCH` body, an omitted field stays unchanged and `null` clears it. Such a field is an `Option<Option<T>>`,
//! for which serde would by default read both as `None`.

use serde::{Deserialize, Deserializer};

/// Deserializes `null` as `Some(None)`. With `#[serde(default)]`, an omitted field is `None`.
///
/// # Errors
/// Fails if the value is neither `null` nor a valid `T`.
pub fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(input: D) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(input).map(Some)
}
