//! Deletes obsolete log entries and audit records. The `writer` deletes a few of them in each transaction, so that the
//! cleanup does not delay commits.

use rusqlite::Connection;

use super::queue::Job;
use super::rows::signed;

/// Each transaction deletes at most this many obsolete rows from each table.
const SWEEP_MAX_ROWS: i64 = 256;
/// A transaction stops deleting obsolete rows from a table after this many bytes. A row limit is not enough, because
/// SQLite visits every page of a large row to delete it.
const SWEEP_MAX_BYTES: i64 = 4 << 20;

#[derive(Default)]
pub(super) struct Sweep {
    /// Log entries before this index are still to be deleted.
    pub(super) log_before: Option<i64>,
    /// Audit records before this sequence number are still to be deleted.
    pub(super) audit_before: Option<i64>,
}

impl Sweep {
    pub(super) fn schedule(&mut self, job: &Job) {
        match job {
            Job::Purge { upto } => self.log_before = Some(signed(upto.index + 1)),
            Job::AuditFrom(first) => self.audit_before = Some(signed(*first)),
            _ => {}
        }
    }

    /// Deletes the oldest obsolete rows of the log and audit tables, limited by `SWEEP_MAX_ROWS` and `SWEEP_MAX_BYTES`.
    pub(super) fn run(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let select = "SELECT idx, octet_length(entry) FROM raft_log ORDER BY idx LIMIT ?";
        sweep_table(connection, select, "DELETE FROM raft_log WHERE idx < ?", &mut self.log_before)?;
        let select = "SELECT seq, octet_length(record) FROM raft_audit ORDER BY seq LIMIT ?";
        sweep_table(connection, select, "DELETE FROM raft_audit WHERE seq < ?", &mut self.audit_before)
    }
}

/// Deletes one batch of the rows whose key is below `end`, and clears `end` once none is left. `select` lists the key
/// and the size of the oldest rows, and `delete` deletes the rows below a key.
fn sweep_table(connection: &Connection, select: &str, delete: &str, end: &mut Option<i64>) -> rusqlite::Result<()> {
    let Some(limit) = *end else { return Ok(()) };
    let mut batch_end = limit;
    let mut bytes = 0;
    let mut select = connection.prepare_cached(select)?;
    let mut rows = select.query([SWEEP_MAX_ROWS])?;
    while bytes < SWEEP_MAX_BYTES
        && let Some(row) = rows.next()?
    {
        batch_end = limit.min(row.get::<_, i64>(0)? + 1);
        bytes += row.get::<_, i64>(1)?;
    }
    drop(rows);
    connection.prepare_cached(delete)?.execute([batch_end])?;
    // The batch has reached `end`, or the table is empty.
    if batch_end == limit {
        *end = None;
    }
    Ok(())
}
