//! Serializes milliseconds as a duration string such as `500ms` or `30d`, for `#[serde(with)]`.

use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serializer};

use crate::domain::{format_millis, parse_duration};

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
pub fn serialize<S: Serializer>(ms: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&format_millis(*ms))
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    deserializer.deserialize_str(MillisVisitor)
}

struct MillisVisitor;

impl Visitor<'_> for MillisVisitor {
    type Value = u64;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a duration such as \"5s\" or \"30d\"")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        let duration = parse_duration(text).map_err(|invalid| E::custom(invalid.reason))?;
        u64::try_from(duration.as_millis()).map_err(E::custom)
    }
}

/// Serializes optional milliseconds as a duration string or `null`.
pub mod option {
    use serde::Serialize;

    use super::{Deserialize, Deserializer, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Millis(#[serde(with = "super")] u64);

    #[expect(clippy::ref_option, reason = "serde requires this signature")]
    pub fn serialize<S: Serializer>(ms: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
        ms.map(Millis).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
        Ok(Option::deserialize(deserializer)?.map(|Millis(ms)| ms))
    }
}

/// Serializes milliseconds as a duration string in a `PATCH` request, where `null` clears the value.
#[expect(clippy::option_option, reason = "a patch distinguishes an omitted field from null")]
pub mod clearable {
    use super::{Deserializer, Serializer, option};

    #[expect(clippy::ref_option, reason = "serde requires this signature")]
    pub fn serialize<S: Serializer>(ms: &Option<Option<u64>>, serializer: S) -> Result<S::Ok, S::Error> {
        option::serialize(&ms.flatten(), serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u64>>, D::Error> {
        option::deserialize(deserializer).map(Some)
    }
}
