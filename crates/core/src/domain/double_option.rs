//! Serde support for patch fields that distinguish "omitted" from `null`.

use serde::{Deserialize, Deserializer};

/// Deserializes `null` as `Some(None)`. With `#[serde(default)]`, an omitted field is `None`.
///
/// # Errors
/// Fails if the value is neither `null` nor a valid `T`.
pub fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(input: D) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(input).map(Some)
}
