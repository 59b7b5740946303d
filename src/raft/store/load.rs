//! Loads and verifies the store at startup. Errors name the corrupt or missing row.

use std::collections::BTreeMap;
use std::path::Path;

use openraft::entry::RaftEntry;
use rusqlite::{Connection, Row};
use serde::de::DeserializeOwned;
use slotkeeper_core::domain::MemberId;

use super::codec::{self, checksum};
use super::snapshot_format::AuditSpan;
use super::snapshots::{self, LoadedSnapshot};
use super::writer::{import_audit, signed};
use crate::raft::OpenError;
use crate::raft::identity::{BootHistory, Identity};
use crate::raft::types::{Entry, LogId, SnapshotMeta, Vote};
use crate::state::{AuditRecord, State};

/// The contents of a store, except for audit records.
#[derive(Default)]
pub(crate) struct StoredData {
    pub(crate) identity: Option<Identity>,
    pub(crate) boots: BootHistory,
    /// Why the other members permanently rejected this member's data directory, if they did.
    pub(crate) rejection: Option<String>,
    /// The encoded identity record of each peer.
    pub(crate) peers: BTreeMap<MemberId, String>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// Log entries by index, each with its encoded size in bytes.
    pub(crate) entries: BTreeMap<u64, (Entry, usize)>,
    pub(crate) snapshot: Option<(SnapshotMeta, State)>,
}

pub(super) fn load(connection: &mut Connection, dir: &Path, path: &Path) -> Result<StoredData, OpenError> {
    let verdict: String = connection
        .query_row("PRAGMA quick_check(1)", [], |row| row.get(0))
        .map_err(|source| OpenError::sqlite(path, source))?;
    if verdict != "ok" {
        return Err(OpenError::corrupt(path, "the database file", &verdict));
    }
    let meta = Meta::read(connection, path)?;
    let mut loaded = StoredData {
        identity: meta.value("identity")?,
        boots: meta.value("starts")?.unwrap_or_default(),
        rejection: meta.value("refusal")?,
        peers: meta.value("peers")?.unwrap_or_default(),
        vote: meta.value("vote")?,
        committed: meta.value("committed")?,
        purged: meta.value("purged")?,
        ..StoredData::default()
    };
    loaded.entries = read_log(connection, path, loaded.purged.as_ref())?;
    let used = !loaded.entries.is_empty() || loaded.purged.is_some();
    if used && loaded.vote.is_none() {
        return Err(OpenError::corrupt(path, "raft_meta, key \"vote\"", &"missing although a log exists"));
    }
    if (used || loaded.vote.is_some()) && loaded.identity.is_none() {
        return Err(OpenError::corrupt(path, "raft_meta, key \"identity\"", &"missing although a log exists"));
    }
    let group_id = loaded.identity.as_ref().map(|identity| identity.group_id.as_str());
    let needed = loaded.purged.as_ref().map_or(0, |id| id.index + 1);
    let found = snapshots::load(dir, group_id, needed)?;
    if let Some(found) = &found {
        complete_audit(connection, path, found)?;
    }
    check_audit(connection, path, found.as_ref())?;
    loaded.snapshot = found.map(|found| (found.meta, found.state));
    Ok(loaded)
}

struct Meta<'a> {
    path: &'a Path,
    values: BTreeMap<String, Vec<u8>>,
}

impl<'a> Meta<'a> {
    fn read(connection: &Connection, path: &'a Path) -> Result<Self, OpenError> {
        let mut values = BTreeMap::new();
        each_row(connection, path, "SELECT key, value, crc FROM raft_meta", |row| {
            let key = String::from_utf8_lossy(row.get_ref(0)?.as_bytes()?).into_owned();
            let text =
                verified_text(row, key.as_bytes())?.map_err(|reason| (format!("raft_meta, key {key:?}"), reason))?;
            values.insert(key, text);
            Ok(())
        })?;
        Ok(Self { path, values })
    }

    fn value<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, OpenError> {
        let Some(text) = self.values.get(key) else { return Ok(None) };
        serde_json::from_slice(text)
            .map(Some)
            .map_err(|error| OpenError::corrupt(self.path, &format!("raft_meta, key {key:?}"), &error))
    }
}

fn read_log(
    connection: &Connection,
    path: &Path,
    purged: Option<&LogId>,
) -> Result<BTreeMap<u64, (Entry, usize)>, OpenError> {
    let mut entries: BTreeMap<u64, (Entry, usize)> = BTreeMap::new();
    let mut next = purged.map(|id| id.index + 1);
    // Skip purged entries. Their rows are deleted a few at a time, so some may still be in the table.
    let sql = format!("SELECT idx, entry, crc FROM raft_log WHERE idx >= {} ORDER BY idx", next.unwrap_or(0));
    each_row(connection, path, &sql, |row| {
        let index: i64 = row.get(0)?;
        let location = format!("raft_log, entry {index}");
        let text = verified_text(row, &index.to_le_bytes())?.map_err(|reason| (location.clone(), reason))?;
        let entry: Entry = codec::decode(&text).map_err(|error| (location.clone(), error.to_string()))?;
        let index = entry.index();
        // An unpurged log starts at index 0.
        let expected = next.unwrap_or(0);
        if index != expected || location != format!("raft_log, entry {index}") {
            return Err((location, format!("gap in the log: expected entry {expected}")).into());
        }
        next = Some(index + 1);
        entries.insert(index, (entry, text.len()));
        Ok(())
    })?;
    Ok(entries)
}

/// Checks that the audit records are contiguous and cover the range in the snapshot header.
fn check_audit(connection: &Connection, path: &Path, snapshot: Option<&LoadedSnapshot>) -> Result<(), OpenError> {
    let empty_span = AuditSpan { first: 1, previous: String::new(), last: 0, hash: String::new() };
    let span = snapshot.map_or(&empty_span, |found| &found.snapshot_file.header.audit);
    let first = signed(span.first);
    let covered = signed(span.last);
    let mut last: Option<i64> = None;
    let mut anchored = first > covered && snapshot.is_some() || snapshot.is_some_and(|found| found.is_fallback);
    each_row(connection, path, "SELECT seq, record, crc FROM raft_audit ORDER BY seq", |row| {
        let seq: i64 = row.get(0)?;
        let location = format!("raft_audit, record {seq}");
        let text = verified_text(row, &seq.to_le_bytes())?.map_err(|reason| (location.clone(), reason))?;
        if let Some(last) = last.filter(|last| last + 1 != seq) {
            return Err((location, format!("gap in the audit log: expected record {}", last + 1)).into());
        }
        if !anchored && seq >= first {
            let record: AuditRecord =
                serde_json::from_slice(&text).map_err(|error| (location.clone(), error.to_string()))?;
            if seq > first || record.previous != span.previous {
                return Err((location, format!("audit log is truncated: expected record {first}")).into());
            }
            anchored = true;
        }
        last = Some(seq);
        Ok(())
    })?;
    let last = last.unwrap_or(0);
    if last < covered {
        let reason = format!("the records {} to {covered} are missing", last.max(first - 1) + 1);
        return Err(OpenError::corrupt(path, "raft_audit", &reason));
    }
    Ok(())
}

/// Imports the audit records of a received snapshot if a crash interrupted its installation.
fn complete_audit(connection: &mut Connection, path: &Path, found: &LoadedSnapshot) -> Result<(), OpenError> {
    let span = &found.snapshot_file.header.audit;
    let last: Option<i64> = connection
        .query_row("SELECT max(seq) FROM raft_audit", [], |row| row.get(0))
        .map_err(|source| OpenError::sqlite(path, source))?;
    if found.snapshot_file.header.records == 0 || last.unwrap_or(0) >= signed(span.last) {
        return Ok(());
    }
    let failed = |source| OpenError::sqlite(path, source);
    let transaction = connection.transaction().map_err(failed)?;
    import_audit(&transaction, &found.snapshot_file).map_err(|error| OpenError::corrupt(path, "raft_audit", &error))?;
    transaction.commit().map_err(failed)
}

/// Returns the text in column 1 if it matches the checksum in column 2.
fn verified_text(row: &Row<'_>, key: &[u8]) -> rusqlite::Result<Result<Vec<u8>, String>> {
    let text = row.get_ref(1)?.as_bytes()?;
    let stored: i64 = row.get(2)?;
    let found = checksum(key, text);
    Ok(if i64::from(found) == stored {
        Ok(text.to_vec())
    } else {
        Err(format!("checksum mismatch: computed {found:08x}, stored {stored:08x}"))
    })
}

enum RowError {
    Sqlite(rusqlite::Error),
    Content(String, String),
}

impl From<rusqlite::Error> for RowError {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
    }
}

impl From<rusqlite::types::FromSqlError> for RowError {
    fn from(error: rusqlite::types::FromSqlError) -> Self {
        Self::Sqlite(error.into())
    }
}

impl From<(String, String)> for RowError {
    fn from((location, reason): (String, String)) -> Self {
        Self::Content(location, reason)
    }
}

fn each_row(
    connection: &Connection,
    path: &Path,
    sql: &str,
    mut visit: impl FnMut(&Row<'_>) -> Result<(), RowError>,
) -> Result<(), OpenError> {
    let mut walk = || {
        let mut statement = connection.prepare(sql)?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            visit(row)?;
        }
        Ok(())
    };
    walk().map_err(|error| match error {
        RowError::Sqlite(source) => OpenError::sqlite(path, source),
        RowError::Content(location, reason) => OpenError::corrupt(path, &location, &reason),
    })
}
