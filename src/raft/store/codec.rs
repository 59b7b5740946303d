//! Encodes the log entries and the state that a member writes to disk. Each is JSON in a versioned envelope,
//! `{"v":N,"body":…}`, and decoding rejects a version that this release does not know.
//!
//! A *command version* numbers the set of Raft commands that a release understands. This build supports those from
//! `BASE_VERSION` to `COMMAND_VERSION`. `v` is the lowest command version that can express the content, not the version
//! of the writer. After an upgrade, the previous release can therefore read everything until the group commits a newer
//! command.

use openraft::EntryPayload;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::raft::types::Entry;
use crate::state::{BASE_VERSION, COMMAND_VERSION};

#[derive(Debug, thiserror::Error)]
pub(crate) enum CodecError {
    #[error("unsupported format version {found}; this member supports up to {COMMAND_VERSION}")]
    Newer { found: u16 },
    #[error("invalid JSON: {0}")]
    Malformed(#[from] serde_json::Error),
}

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    v: u16,
    body: T,
}

#[derive(Deserialize)]
struct VersionOnly {
    v: u16,
}

/// Encodes a log entry, using the version of its command as the envelope version `v`. A binary that is too old for the
/// command then reports a version error instead of a parse error.
pub(crate) fn encode_entry(entry: &Entry) -> Result<String, CodecError> {
    Ok(serde_json::to_string(&Envelope { v: required_level(entry), body: entry })?)
}

/// Writes `body`, such as the state in a snapshot, in an envelope with the command version `version`.
pub(crate) fn write<T: Serialize>(to: impl std::io::Write, version: u16, body: &T) -> Result<(), CodecError> {
    Ok(serde_json::to_writer(to, &Envelope { v: version, body })?)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match serde_json::from_slice::<Envelope<T>>(bytes) {
        Ok(envelope) if envelope.v <= COMMAND_VERSION => Ok(envelope.body),
        Ok(envelope) => Err(CodecError::Newer { found: envelope.v }),
        // Parsing may have failed because a newer release wrote the data. If so, report the unsupported version
        // instead.
        Err(error) => match serde_json::from_slice::<VersionOnly>(bytes) {
            Ok(VersionOnly { v }) if v > COMMAND_VERSION => Err(CodecError::Newer { found: v }),
            _ => Err(error.into()),
        },
    }
}

/// Returns the feature level that a member must support to apply `entry`.
pub(crate) fn required_level(entry: &Entry) -> u16 {
    match &entry.payload {
        EntryPayload::Normal(request) => request.command().version.max(BASE_VERSION),
        EntryPayload::Blank | EntryPayload::Membership(_) => BASE_VERSION,
    }
}

/// CRC-32C of a row. Including the key detects a value stored under the wrong key.
pub(super) fn checksum(key: &[u8], text: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_round_trips_with_stable_encoding() {
        let mut text = Vec::new();
        write(&mut text, 1, &vec![1, 2]).unwrap();
        assert_eq!(text, br#"{"v":1,"body":[1,2]}"#);
        assert_eq!(decode::<Vec<u8>>(&text).unwrap(), [1, 2]);
    }

    #[test]
    fn newer_version_is_rejected_regardless_of_body() {
        for text in [r#"{"v":999,"body":[1]}"#, r#"{"v":999,"body":{"new":"shape"}}"#] {
            let error = decode::<Vec<u8>>(text.as_bytes()).unwrap_err();
            assert!(matches!(error, CodecError::Newer { found: 999 }), "{error}");
        }
    }

    #[test]
    fn invalid_json_is_malformed() {
        for text in ["", "{", r#"{"v":1}"#, r#"{"v":1,"body":"x"}"#] {
            assert!(matches!(decode::<Vec<u8>>(text.as_bytes()), Err(CodecError::Malformed(_))), "{text}");
        }
    }
}
