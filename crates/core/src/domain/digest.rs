//! The two SHA-256 hashes that tie an approval to a plan, and a plan to its cluster.
//!
//! An approval names the plan's [`Digest`], so what runs is what the reviewer saw. The plan records a [`Fingerprint`]
//! of the cluster state that it depends on, and is stale once that no longer matches.
//!
//! The hashed encoding is a stable format, checked against `tests/fixtures/digest_golden.json`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Invalid, Shard, ShardId, ShardState, SlotSet, SlotTable};

/// Version of the encoding hashed by [`Digest::of_plan`] and [`Fingerprint::of`].
const FORMAT: u64 = 1;

/// The hash that identifies a plan in an approval. Displayed as `sha256:` and 64 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest(pub(super) [u8; 32]);

/// A hash of the state that a plan depends on: the owners of the moved slots, and each shard's weight, drain flag and
/// primary.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Fingerprint(pub(super) [u8; 32]);

impl Fingerprint {
    /// Computes the fingerprint for a plan that moves the slots in `moved`. `shards` must be sorted by id.
    #[must_use]
    pub fn of<'a>(table: &SlotTable, shards: impl IntoIterator<Item = &'a Shard>, moved: &SlotSet) -> Self {
        let mut bytes = Encoder::new("slotkeeper.base");
        for shard in shards {
            bytes.text(shard.id.as_str());
            bytes.number(shard.weight.get());
            bytes.number(u8::from(shard.state == ShardState::Draining));
            bytes.text(shard.primary.as_str());
        }
        // No shard has an empty ID, so this marks the end of the shards.
        bytes.text("");
        for slot in moved.iter() {
            bytes.number(slot.get());
            bytes.text(table.owner(slot).map_or("", ShardId::as_str));
        }
        Self(bytes.finish())
    }
}

/// Encodes values for hashing. Strings are length-prefixed, so different inputs never produce the same bytes. The bytes
/// are buffered (about 1 MB at most), because one large hash update is faster than many small ones.
pub(super) struct Encoder(Vec<u8>);

impl Encoder {
    /// Begins with the name of what is hashed, so that a digest and a fingerprint never have the same input.
    pub(super) fn new(domain: &str) -> Self {
        let mut bytes = Self(Vec::new());
        bytes.text(domain);
        bytes.number(FORMAT);
        bytes
    }

    pub(super) fn raw(&mut self, raw: &[u8]) {
        self.0.extend_from_slice(&(raw.len() as u64).to_be_bytes());
        self.0.extend_from_slice(raw);
    }

    pub(super) fn text(&mut self, text: &str) {
        self.raw(text.as_bytes());
    }

    pub(super) fn number(&mut self, number: impl TryInto<u64>) {
        let Ok(number) = number.try_into() else { unreachable!("unsigned numbers fit into 64 bits") };
        self.0.extend_from_slice(&number.to_be_bytes());
    }

    pub(super) fn finish(self) -> [u8; 32] {
        Sha256::digest(&self.0).into()
    }
}

macro_rules! hex_type {
    ($name:ident, $what:literal) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("sha256:")?;
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = Invalid;
            fn from_str(text: &str) -> Result<Self, Invalid> {
                parse_hex(text).map(Self).ok_or_else(|| {
                    let shown: String = text.chars().take(80).collect();
                    Invalid::new($what, format!("{shown:?} is not sha256: and 64 lower-case hex digits"))
                })
            }
        }

        impl TryFrom<String> for $name {
            type Error = Invalid;
            fn try_from(text: String) -> Result<Self, Invalid> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    };
}

hex_type!(Digest, "digest");
hex_type!(Fingerprint, "fingerprint");

/// Encodes bytes as lower-case hex.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut hex = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        hex.push(char::from(DIGITS[usize::from(byte >> 4)]));
        hex.push(char::from(DIGITS[usize::from(byte & 15)]));
    }
    hex
}

fn parse_hex(text: &str) -> Option<[u8; 32]> {
    let hex = text.strip_prefix("sha256:").filter(|hex| hex.len() == 64)?.as_bytes();
    let digit = |b: u8| match b {
        b'0'..=b'9' => Some(b - b'0'),
        b'a'..=b'f' => Some(b - b'a' + 10),
        _ => None,
    };
    let mut bytes = [0; 32];
    for (byte, pair) in bytes.iter_mut().zip(hex.chunks(2)) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(bytes)
}
