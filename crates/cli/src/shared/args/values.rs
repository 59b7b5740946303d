//! Parsers for the values of flags.

use crate::settings::duration;
use crate::shared::byte_size::parse_bytes;

/// Parses a flag value as an enum variant, spelled as in the JSON API.
pub fn variant<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, serde_json::Error> {
    serde_json::from_value(text.into())
}

/// A limit, or `None` to remove the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bound<T = u32>(pub Option<T>);

pub fn bytes_or_none(text: &str) -> Result<Bound<u64>, &'static str> {
    if text == "none" { Ok(Bound(None)) } else { Ok(Bound(Some(parse_bytes(text)?))) }
}

pub fn millis_or_none(text: &str) -> Result<Bound<u64>, String> {
    if text == "none" { Ok(Bound(None)) } else { Ok(Bound(Some(duration_ms(text)?))) }
}

pub fn number_or_none(text: &str) -> Result<Bound, String> {
    if text == "none" {
        return Ok(Bound(None));
    }
    text.parse()
        .map(|number| Bound(Some(number)))
        .map_err(|_| format!("expected a non-negative integer or none, got {text:?}"))
}

pub fn duration_ms(text: &str) -> Result<u64, String> {
    duration(text).map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
