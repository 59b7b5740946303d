//! Writes single values to a member's database, for the `writer` thread and for offline recovery.

use rusqlite::{Connection, params};
use serde::Serialize;

use super::codec::checksum;
use super::snapshot_format::SnapshotError;

#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error("cannot encode a row: {0}")]
    Encode(#[from] serde_json::Error),
    #[error("audit record {seq} differs from the stored record: this member's state has diverged")]
    Diverged { seq: u64 },
    #[error("cannot read the snapshot's audit records: {0}")]
    SnapshotFile(#[from] SnapshotError),
}

/// Writes a row of `raft_meta`.
pub(super) fn put_meta(connection: &Connection, key: &str, text: &str) -> rusqlite::Result<()> {
    connection
        .prepare_cached("INSERT OR REPLACE INTO raft_meta (key, value, crc) VALUES (?, ?, ?)")?
        .execute(params![key, text, checksum(key.as_bytes(), text.as_bytes())])
        .map(drop)
}

pub(super) fn to_json<T: Serialize>(value: &T) -> serde_json::Result<String> {
    serde_json::to_string(value)
}

/// Converts an index to SQLite's integer type.
pub(super) fn signed(index: u64) -> i64 {
    i64::try_from(index).expect("a log index is far below 2^63")
}
