//! Handlers that look up one slot, by its number or by a key that hashes to it.
//!
//! The response names the shard that owns the slot, and the address of its primary.

use axum::extract::{RawQuery, State};
use axum::{Extension, Json};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Deserializer};
use slotkeeper_core::domain::{ClusterName, Slot, hash_tag};
use slotkeeper_core::wire::{KeySlotView, SlotView, schema};
use utoipa::IntoParams;

use super::{ClusterPath, ReadQuery};
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::query::{Consistency, PathParams, Read, parse_plain_number};
use crate::server::{Shared, views};

/// Path parameters of a slot.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct SlotPath {
    /// Cluster name.
    #[param(value_type = schema::NameSchema, inline)]
    pub cluster: ClusterName,
    /// Slot number.
    #[param(value_type = u16, maximum = 16383)]
    #[serde(deserialize_with = "slot")]
    pub slot: Slot,
}

/// Parses a slot number without a sign or leading zeros.
fn slot<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Slot, D::Error> {
    let text = String::deserialize(deserializer)?;
    let number = parse_plain_number(&text).and_then(|number| Slot::new(number).ok());
    number.ok_or_else(|| serde::de::Error::custom(format!("slot: {text:?} is not an integer from 0 to 16383")))
}

/// A key to look up.
#[derive(Debug, IntoParams)]
#[into_params(parameter_in = Query)]
#[expect(dead_code, reason = "only used for OpenAPI; read_query parses the query")]
pub struct KeyQuery {
    /// Percent-encoded key. May contain any bytes.
    key: String,
    /// Read consistency. Defaults to `linearizable`.
    #[param(inline)]
    consistency: Option<Consistency>,
}

/// Show a slot.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/slots/{slot}", tag = "slots", params(SlotPath, ReadQuery),
    responses((status = 200, description = "The slot and its owner.", body = SlotView)))]
pub async fn show_slot(
    State(app): State<Shared>,
    PathParams(path): PathParams<SlotPath>,
    _: Read,
) -> Result<Json<SlotView>, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    Ok(Json(views::slot(&cluster, path.slot)))
}

/// Show the slot of a key.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/keyslot", tag = "slots", params(ClusterPath, KeyQuery),
    responses((status = 200, description = "The key's slot and its owner.", body = KeySlotView)))]
pub async fn key_slot(
    State(app): State<Shared>,
    PathParams(path): PathParams<ClusterPath>,
    RawQuery(query): RawQuery,
    Extension(context): Extension<Context>,
) -> Result<Json<KeySlotView>, ApiError> {
    let (key, consistency) = read_query(query.as_deref().unwrap_or_default())?;
    consistency.ensure(&app, Some(&context)).await?;
    let cluster = app.controller.cluster(&path.cluster)?;
    let hashed = if cluster.policy.hash_tags { hash_tag(&key) } else { &key };
    let slot = views::slot(&cluster, Slot::of_whole_key(hashed));
    let lossy = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(Json(KeySlotView { key: lossy(&key), hash_tag: lossy(hashed), slot }))
}

/// Parses the `key` and `consistency` query parameters. The usual extractor requires UTF-8, but a key may contain any
/// bytes.
fn read_query(query: &str) -> Result<(Vec<u8>, Consistency), ApiError> {
    let mut key = None;
    let mut consistency = None;
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = decode(value).ok_or_else(|| ApiError::malformed("invalid percent-encoding").field(name))?;
        let repeated = match (name, value.as_slice()) {
            ("key", _) => key.replace(value).is_some(),
            ("consistency", b"local") => consistency.replace(Consistency::Local).is_some(),
            ("consistency", b"lease") => consistency.replace(Consistency::Lease).is_some(),
            ("consistency", b"linearizable") => consistency.replace(Consistency::Linearizable).is_some(),
            ("consistency", _) => {
                return Err(
                    ApiError::malformed("consistency must be linearizable, lease or local").field("consistency")
                );
            }
            _ => return Err(ApiError::malformed(format!("unknown parameter {name:?}")).field(name)),
        };
        if repeated {
            return Err(ApiError::malformed(format!("duplicate parameter `{name}`")).field(name));
        }
    }
    let key = key.ok_or_else(|| ApiError::malformed("missing parameter `key`").field("key"))?;
    Ok((key, consistency.unwrap_or_default()))
}

/// Decodes an `application/x-www-form-urlencoded` value. Returns `None` if a `%` lacks its two hexadecimal digits.
fn decode(text: &str) -> Option<Vec<u8>> {
    // The library keeps such a `%` as it is, so the reply would describe another key than the caller has meant.
    for after_percent in text.split('%').skip(1) {
        let digits = after_percent.as_bytes().get(..2)?;
        if !digits.iter().all(u8::is_ascii_hexdigit) {
            return None;
        }
    }
    Some(percent_decode_str(&text.replace('+', " ")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_parameter_is_decoded_as_raw_bytes() {
        let key = |query: &str| read_query(query).map(|(key, _)| key);
        assert_eq!(b"a b{\xff}&".to_vec(), key("key=a+b%7b%FF%7D%26").unwrap());
        assert_eq!(b"".to_vec(), key("key=").unwrap());
        assert_eq!(Consistency::Local, read_query("consistency=local&key=x").unwrap().1);
        for bad in ["", "key=%", "key=%4", "key=%zz", "key=a&key=b", "key=a&x=1", "key=a&consistency=maybe"] {
            assert_eq!(400, key(bad).unwrap_err().status().as_u16(), "{bad}");
        }
    }
}
