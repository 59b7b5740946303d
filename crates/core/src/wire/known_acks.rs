//! Strict deserialization of the acknowledgements in a request.
//!
//! [`Ack`] itself accepts unknown names, so that it can read what a newer release has stored. In a request, an unknown
//! name would accept nothing and hide a typing error. Request types therefore use this function through
//! `#[serde(deserialize_with)]`.

use serde::de::Error;
use serde::{Deserialize, Deserializer};

use crate::domain::Ack;

struct KnownAck(Ack);

impl<'de> Deserialize<'de> for KnownAck {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map(Self).map_err(Error::custom)
    }
}

/// Deserializes a list and rejects a name that this release does not know, which is probably misspelled.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Ack>, D::Error> {
    Ok(Vec::<KnownAck>::deserialize(deserializer)?.into_iter().map(|known| known.0).collect())
}
