//! Loads and verifies a member's data directory at startup.
//!
//! A member that has lost a vote or a log entry must not take part in Raft again. Any damage therefore fails the start,
//! with an error that names the corrupt or missing row. Every row has a checksum.

use std::collections::BTreeMap;
use std::path::Path;

use openraft::entry::RaftEntry;
use rusqlite::{Connection, Row};
use serde::de::DeserializeOwned;
use slotkeeper_core::domain::MemberId;

use super::audit::import_audit;
use super::codec::{self, checksum};
use super::rows::signed;
use super::snapshot_choice::{self, LoadedSnapshot};
use super::snapshot_format::AuditSpan;
use crate::raft::OpenError;
use crate::raft::identity::{BootHistory, PeerRecord, StoreIdentity};
use crate::raft::types::{Entry, LogId, SnapshotMeta, Vote};
use crate::state::{AuditRecord, State};

/// The contents of a store, except for audit records.
#[derive(Default)]
pub(crate) struct StoredData {
    pub(crate) identity: Option<StoreIdentity>,
    pub(crate) boots: BootHistory,
    /// Why the other members permanently rejected this member's data directory, if they did.
    pub(crate) rejection: Option<String>,
    /// What this member knows about the store of each peer.
    pub(crate) peers: BTreeMap<MemberId, PeerRecord>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// Log entries by index, each with its encoded size in bytes.
    pub(crate) entries: BTreeMap<u64, (Entry, usize)>,
    pub(crate) snapshot: Option<(SnapshotMeta, State)>,
}

/// Loads the store in `dir`, whose database is at `path`.
pub(super) fn load(connection: &mut Connection, dir: &Path, path: &Path) -> Result<StoredData, OpenError> {
    check_database_file(connection, path)?;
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
    check_no_meta_is_lost(&loaded, path)?;
    let group_id = loaded.identity.as_ref().map(|identity| identity.group_id.as_str());
    let first_unpurged = loaded.purged.as_ref().map_or(0, |id| id.index + 1);
    let snapshot = snapshot_choice::load(dir, group_id, first_unpurged)?;
    if let Some(snapshot) = &snapshot {
        complete_audit(connection, path, snapshot)?;
    }
    check_audit(connection, path, snapshot.as_ref())?;
    loaded.snapshot = snapshot.map(|snapshot| (snapshot.meta, snapshot.state));
    Ok(loaded)
}

fn check_database_file(connection: &Connection, path: &Path) -> Result<(), OpenError> {
    let result: String = connection
        .query_row("PRAGMA quick_check(1)", [], |row| row.get(0))
        .map_err(|source| OpenError::sqlite(path, source))?;
    if result != "ok" {
        return Err(OpenError::corrupt(path, "the database file", &result));
    }
    Ok(())
}

/// A member saves its identity first, then a vote, and only then log entries. A later one of these without the earlier
/// ones means that rows were lost.
fn check_no_meta_is_lost(loaded: &StoredData, path: &Path) -> Result<(), OpenError> {
    let has_log = !loaded.entries.is_empty() || loaded.purged.is_some();
    if has_log && loaded.vote.is_none() {
        return Err(OpenError::corrupt(path, "raft_meta, key \"vote\"", &"missing although a log exists"));
    }
    if (has_log || loaded.vote.is_some()) && loaded.identity.is_none() {
        return Err(OpenError::corrupt(path, "raft_meta, key \"identity\"", &"missing although a log exists"));
    }
    Ok(())
}

/// The verified rows of `raft_meta`. Each value is JSON.
struct Meta<'a> {
    path: &'a Path,
    values: BTreeMap<String, Vec<u8>>,
}

impl<'a> Meta<'a> {
    fn read(connection: &Connection, path: &'a Path) -> Result<Self, OpenError> {
        let mut values = BTreeMap::new();
        each_row(connection, path, "SELECT key, value, crc FROM raft_meta", |row| {
            let key = String::from_utf8_lossy(row.get_ref(0)?.as_bytes()?).into_owned();
            let text = verified_text(row, key.as_bytes(), &format!("raft_meta, key {key:?}"))?;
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

/// Reads the entries after `purged`, each with its encoded size in bytes.
fn read_log(
    connection: &Connection,
    path: &Path,
    purged: Option<&LogId>,
) -> Result<BTreeMap<u64, (Entry, usize)>, OpenError> {
    let mut entries: BTreeMap<u64, (Entry, usize)> = BTreeMap::new();
    // An unpurged log starts at index 0.
    let mut expected = purged.map_or(0, |id| id.index + 1);
    // Skip purged entries. Their rows are deleted a few at a time, so some may still be in the table.
    let sql = format!("SELECT idx, entry, crc FROM raft_log WHERE idx >= {expected} ORDER BY idx");
    each_row(connection, path, &sql, |row| {
        let row_index: i64 = row.get(0)?;
        let location = format!("raft_log, entry {row_index}");
        let text = verified_text(row, &row_index.to_le_bytes(), &location)?;
        let entry: Entry = codec::decode(&text).map_err(|error| RowError::content(&location, error.to_string()))?;
        if entry.index() != expected || u64::try_from(row_index) != Ok(expected) {
            return Err(RowError::content(&location, format!("gap in the log: expected entry {expected}")));
        }
        entries.insert(expected, (entry, text.len()));
        expected += 1;
        Ok(())
    })?;
    Ok(entries)
}

/// Imports the audit records of a received snapshot if a crash interrupted its installation.
fn complete_audit(connection: &mut Connection, path: &Path, found: &LoadedSnapshot) -> Result<(), OpenError> {
    let span = &found.snapshot_file.header.audit;
    let last: Option<i64> = connection
        .query_row("SELECT max(seq) FROM raft_audit", [], |row| row.get(0))
        .map_err(|source| OpenError::sqlite(path, source))?;
    // A snapshot that this member took itself contains no records.
    let has_records = found.snapshot_file.header.records > 0;
    if !has_records || last.unwrap_or(0) >= signed(span.last) {
        return Ok(());
    }
    let failed = |source| OpenError::sqlite(path, source);
    let transaction = connection.transaction().map_err(failed)?;
    import_audit(&transaction, &found.snapshot_file).map_err(|error| OpenError::corrupt(path, "raft_audit", &error))?;
    transaction.commit().map_err(failed)
}

/// Checks that the audit records, which say who submitted each command, are contiguous and cover the `span` in the
/// snapshot's header. Each record contains the hash of the previous one, which forms a hash chain.
fn check_audit(connection: &Connection, path: &Path, snapshot: Option<&LoadedSnapshot>) -> Result<(), OpenError> {
    // Without a snapshot, no record was ever deleted, so the table must begin at record 1.
    let empty_span = AuditSpan { first: 1, previous: String::new(), last: 0, hash: String::new() };
    let span = snapshot.map_or(&empty_span, |found| &found.snapshot_file.header.audit);
    let first = signed(span.first);
    let span_last = signed(span.last);
    let mut last: Option<i64> = None;
    // The first record that the header lists must exist and continue the header's hash chain. There is no such record
    // if the range is empty, and it may have been deleted if startup fell back to the previous snapshot.
    let mut must_check_first = match snapshot {
        Some(snapshot) => first <= span_last && !snapshot.is_fallback,
        None => true,
    };
    each_row(connection, path, "SELECT seq, record, crc FROM raft_audit ORDER BY seq", |row| {
        let seq: i64 = row.get(0)?;
        let location = format!("raft_audit, record {seq}");
        let text = verified_text(row, &seq.to_le_bytes(), &location)?;
        if let Some(last) = last
            && last + 1 != seq
        {
            return Err(RowError::content(&location, format!("gap in the audit log: expected record {}", last + 1)));
        }
        if must_check_first && seq >= first {
            let record: AuditRecord =
                serde_json::from_slice(&text).map_err(|error| RowError::content(&location, error.to_string()))?;
            if seq > first || record.previous != span.previous {
                return Err(RowError::content(&location, format!("audit log is truncated: expected record {first}")));
            }
            must_check_first = false;
        }
        last = Some(seq);
        Ok(())
    })?;
    let last = last.unwrap_or(0);
    if last < span_last {
        let reason = format!("the records {} to {span_last} are missing", last.max(first - 1) + 1);
        return Err(OpenError::corrupt(path, "raft_audit", &reason));
    }
    Ok(())
}

/// Returns the text in column 1 if it matches the checksum in column 2. `location` names the row in the error.
fn verified_text(row: &Row<'_>, key: &[u8], location: &str) -> Result<Vec<u8>, RowError> {
    let text = row.get_ref(1)?.as_bytes()?;
    let stored: i64 = row.get(2)?;
    let found = checksum(key, text);
    if i64::from(found) != stored {
        let reason = format!("checksum mismatch: computed {found:08x}, stored {stored:08x}");
        return Err(RowError::content(location, reason));
    }
    Ok(text.to_vec())
}

/// Why a row could not be loaded.
enum RowError {
    Sqlite(rusqlite::Error),
    Content { location: String, reason: String },
}

impl RowError {
    fn content(location: &str, reason: String) -> Self {
        Self::Content { location: location.to_owned(), reason }
    }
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

/// Calls `visit` for each row of the query `sql`, and stops at the first error.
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
        RowError::Content { location, reason } => OpenError::corrupt(path, &location, &reason),
    })
}
