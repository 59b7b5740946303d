//! Reads and writes the audit records in the table `raft_audit`.
//!
//! The records are numbered without gaps. A snapshot's header names the range of those that are retained, its *span*.

use std::io;
use std::path::Path;

use rusqlite::{Connection, OptionalExtension, params};
use slotkeeper_core::domain::{ClusterId, Slot};

use super::codec::checksum;
use super::rows::{WriteError, signed, to_json};
use super::schema;
use super::snapshot_format::{AuditSpan, SnapshotFile};
use crate::state::{AuditRecord, State};

/// Number of audit records read per query. One long query would block WAL checkpoints.
const AUDIT_PAGE_SIZE: u64 = 1024;
/// Number of recent audit records to keep. Older records are deleted once no snapshot refers to them.
pub(super) const AUDIT_RETAINED: u64 = 65_536;

/// Inserts audit records. A record may already exist, but must then be equal.
pub(super) fn put_audit(connection: &Connection, records: &[AuditRecord]) -> Result<(), WriteError> {
    let mut insert = connection
        .prepare_cached("INSERT INTO raft_audit (seq, record, crc) VALUES (?, ?, ?) ON CONFLICT DO NOTHING")?;
    for record in records {
        let text = to_json(record)?;
        let crc = checksum(&record.seq.to_le_bytes(), text.as_bytes());
        let already_exists = insert.execute(params![signed(record.seq), text, crc])? == 0;
        if already_exists {
            let stored: String = connection
                .prepare_cached("SELECT record FROM raft_audit WHERE seq = ?")?
                .query_row([signed(record.seq)], |row| row.get(0))?;
            // This happens after a log replay, for example. Compare the parsed records, because their JSON encoding
            // may differ between slotkeeper versions.
            if stored != text && serde_json::from_slice::<AuditRecord>(stored.as_bytes()).ok().as_ref() != Some(record)
            {
                return Err(WriteError::Diverged { seq: record.seq });
            }
        }
    }
    Ok(())
}

/// Imports a snapshot's audit records. If there is a gap between the last stored record and the snapshot's first
/// record, deletes all stored records first, so that the audit log stays contiguous.
pub(super) fn import_audit(connection: &Connection, snapshot_file: &SnapshotFile) -> Result<(), WriteError> {
    let span = &snapshot_file.header.audit;
    let last: Option<i64> = connection.query_row("SELECT max(seq) FROM raft_audit", [], |row| row.get(0))?;
    if last.is_some_and(|last| last + 1 < signed(span.first)) {
        connection.execute("DELETE FROM raft_audit", [])?;
    }
    for record in snapshot_file.records() {
        put_audit(connection, &[record?])?;
    }
    Ok(())
}

pub(super) fn read_audit(dir: &Path, after: u64, limit: usize) -> io::Result<Vec<AuditRecord>> {
    let read = || {
        let connection = schema::open_reader(dir)?;
        let mut statement = connection.prepare("SELECT record FROM raft_audit WHERE seq > ? ORDER BY seq LIMIT ?")?;
        let after = i64::try_from(after).unwrap_or(i64::MAX);
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let rows = statement.query_map([after, limit], |row| row.get::<_, String>(0))?;
        rows.collect::<rusqlite::Result<Vec<_>>>()
    };
    let rows = read().map_err(io::Error::other)?;
    rows.iter().map(|text| serde_json::from_slice(text.as_bytes()).map_err(io::Error::other)).collect()
}

/// Returns the latest `limit` records in the history of `slot`, newest first.
pub(super) fn read_moves(dir: &Path, cluster: &ClusterId, slot: Slot, limit: usize) -> io::Result<Vec<AuditRecord>> {
    let read = || -> Result<_, Box<dyn std::error::Error + Send + Sync>> {
        let connection = schema::open_reader(dir)?;
        let bounds =
            "SELECT ifnull((SELECT min(seq) FROM raft_audit), 1), ifnull((SELECT max(seq) FROM raft_audit), 0)";
        let (first, last): (i64, i64) = connection.query_row(bounds, [], |row| Ok((row.get(0)?, row.get(1)?)))?;
        // Only a record with moves has the ID of its cluster, so most others need not be parsed.
        let mut page = connection.prepare(
            "SELECT record FROM raft_audit WHERE seq > ? AND seq <= ? AND (instr(record, ?) OR instr(record, ?)) \
             ORDER BY seq DESC",
        )?;
        let mut records = Vec::new();
        for upto in (first..=last).rev().step_by(usize::try_from(AUDIT_PAGE_SIZE)?) {
            let range = params![upto - signed(AUDIT_PAGE_SIZE), upto, cluster.as_str(), AuditRecord::ROLLBACK];
            let texts = page.query_map(range, |row| row.get(0))?.collect::<rusqlite::Result<Vec<String>>>()?;
            for text in texts {
                let record: AuditRecord = serde_json::from_slice(text.as_bytes())?;
                if record.is_in_history(cluster, slot, &records) {
                    records.push(record);
                }
                if records.len() == limit {
                    return Ok(records);
                }
            }
        }
        Ok(records)
    };
    read().map_err(io::Error::other)
}

/// Returns the range of retained audit records. It ends at `state.audit_head`, which has the sequence number and the
/// hash of the state's newest record.
pub(super) fn span(
    connection: &Connection,
    state: &State,
) -> Result<AuditSpan, Box<dyn std::error::Error + Send + Sync>> {
    let end = &state.audit_head;
    let from = end.seq.saturating_sub(AUDIT_RETAINED) + 1;
    let text: Option<String> = connection
        .prepare("SELECT record FROM raft_audit WHERE seq >= ? AND seq <= ? ORDER BY seq LIMIT 1")?
        .query_row([signed(from), signed(end.seq)], |row| row.get(0))
        .optional()?;
    let first: Option<AuditRecord> = text.map(|text| serde_json::from_slice(text.as_bytes())).transpose()?;
    let last = end.seq;
    let hash = end.hash.clone();
    Ok(match first {
        Some(record) => AuditSpan { first: record.seq, previous: record.previous, last, hash },
        // No record is stored. `first > last` stands for the empty range.
        None => AuditSpan { first: last + 1, previous: hash.clone(), last, hash },
    })
}

/// Reads the stored records in `span`. Concurrently deleted records are skipped, so the caller must check the count.
pub(super) fn records(connection: &Connection, span: &AuditSpan) -> impl Iterator<Item = io::Result<String>> {
    let first = span.first;
    let last = span.last;
    let pages = (first..=last).step_by(usize::try_from(AUDIT_PAGE_SIZE).expect("the audit page size fits in usize"));
    pages.flat_map(move |from| {
        let upto = last.min(from + AUDIT_PAGE_SIZE - 1);
        match audit_page(connection, from, upto) {
            Ok(texts) => texts.into_iter().map(Ok).collect::<Vec<_>>(),
            Err(error) => vec![Err(io::Error::other(error))],
        }
    })
}

fn audit_page(connection: &Connection, from: u64, upto: u64) -> rusqlite::Result<Vec<String>> {
    let mut statement =
        connection.prepare_cached("SELECT record FROM raft_audit WHERE seq BETWEEN ? AND ? ORDER BY seq")?;
    let rows = statement.query_map([signed(from), signed(upto)], |row| row.get(0))?;
    rows.collect()
}
