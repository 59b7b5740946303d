//! The thread that writes to a member's SQLite database: its Raft log, its vote, and the *audit records*, which say who
//! submitted each command.
//!
//! `Store` sends each write as a [`Job`] through the [`Queue`]. The [`Writer`] commits all waiting jobs in one
//! transaction, so that they share one fsync, and then notifies their senders. Two kinds of work are kept from slowing
//! down the log. Writes that a restart can recreate are [`Deferred`], and obsolete rows are deleted a few at a time by
//! the [`Sweep`].
//!
//! Errors are fatal and never retried, because the disk contents are unknown after a failed fsync.

use std::fs::File;
use std::io;
use std::mem::take;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use rusqlite::{Connection, params};
use serde::Serialize;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::codec::checksum;
use super::metrics::LatencyRecorder;
use super::schema;
use super::snapshot_format::{SnapshotError, SnapshotFile};
use crate::raft::FatalHook;
use crate::raft::types::{LogId, Types};
use crate::state::AuditRecord;

/// Soft limit on jobs per transaction, to bound latency.
pub(super) const BATCH_MAX: usize = 1024;
/// Each transaction deletes at most this many obsolete rows from each table, so that cleanup does not delay commits.
const SWEEP_MAX_ROWS: i64 = 256;
/// A transaction stops deleting obsolete rows from a table after this many bytes. A row limit is not enough, because
/// SQLite visits every page of a large row to delete it.
const SWEEP_MAX_BYTES: i64 = 4 << 20;
/// Maximum number of buffered audit records.
const DEFERRED_MAX: usize = 512;
/// While only log entries are being appended, the commit index is saved at most once per this interval.
const COMMIT_INDEX_INTERVAL: Duration = Duration::from_millis(50);

pub(super) type Done = oneshot::Sender<io::Result<()>>;

/// A write operation. Jobs are written in the order sent.
pub(super) enum Job {
    /// Appends log entries. Each row is an entry's index and its JSON encoding.
    Append { rows: Vec<(u64, String)>, flushed: IOFlushed<Types> },
    /// Sets `key` to `text` in the `raft_meta` table. `done` is notified once the value is durable.
    Meta { key: &'static str, text: String, done: Done },
    /// Saves the commit index as part of a later transaction. After a restart, the saved index lets the member apply
    /// most of its log without waiting for a leader.
    Committed { text: String },
    /// Deletes the log entries after index `after`, or all entries if it is `None`. No caller waits for this, because
    /// jobs keep their order: the deletion is durable by the time that a later `Append` is.
    Truncate { after: Option<u64> },
    /// Purges the log up to an index. The rows are deleted incrementally.
    Purge { upto: LogId },
    /// Saves the audit records of applied entries. The write can be deferred, because replaying the log after a crash
    /// recreates the records.
    Audit(Vec<AuditRecord>),
    /// Imports the audit records of a received snapshot.
    ImportAudit { snapshot_file: Arc<SnapshotFile>, done: Done },
    /// Incrementally deletes audit records before this sequence number.
    AuditFrom(u64),
    /// Makes all earlier jobs durable, including the buffered audit records and commit index.
    Flush(Done),
    /// Flushes and stops the writer.
    Close(Done),
}

impl Job {
    /// Whether the job can stay buffered until another job triggers a transaction. No caller waits for such a job.
    pub(super) const fn is_deferrable(&self) -> bool {
        !matches!(
            self,
            Self::Append { .. } | Self::Meta { .. } | Self::ImportAudit { .. } | Self::Flush(_) | Self::Close(_)
        )
    }

    /// Passes the result to the sender of the job, if it waits for one.
    pub(super) fn report(self, result: io::Result<()>) {
        match self {
            Self::Append { flushed, .. } => flushed.io_completed(result),
            // Ignore a send error: it only means that the caller has stopped waiting for the result.
            Self::Meta { done, .. } | Self::ImportAudit { done, .. } | Self::Flush(done) | Self::Close(done) => {
                drop(done.send(result));
            }
            Self::Committed { .. }
            | Self::Truncate { .. }
            | Self::Purge { .. }
            | Self::Audit(_)
            | Self::AuditFrom(_) => {}
        }
    }
}

/// Writes jobs to the database. `lock` must be the last field, so that the directory stays locked until the connection
/// is closed.
pub(super) struct Writer {
    pub(super) connection: Connection,
    pub(super) dir: PathBuf,
    pub(super) on_fatal: FatalHook,
    pub(super) sweep: Sweep,
    pub(super) deferred: Deferred,
    pub(super) times: Arc<LatencyRecorder>,
    pub(super) lock: File,
}

/// Audit records and the commit index that are not yet written. After a crash, both can be recovered from the log or
/// the leader. Writing them with every append would double the pages written, so they are written periodically, and
/// before any job other than `Append`, `Audit` or `Committed`.
#[derive(Default)]
pub(super) struct Deferred {
    audit: Vec<AuditRecord>,
    committed: Option<String>,
    /// When the commit index was last written.
    written_at: Option<Instant>,
}

impl Deferred {
    fn write(&mut self, connection: &Connection) -> Result<(), WriteError> {
        self.write_audit(connection)?;
        Ok(self.write_committed(connection)?)
    }

    /// Writes only what has grown too large or waited too long.
    fn write_due(&mut self, connection: &Connection) -> Result<(), WriteError> {
        if self.audit.len() >= DEFERRED_MAX {
            self.write_audit(connection)?;
        }
        if self.written_at.is_none_or(|written_at| written_at.elapsed() >= COMMIT_INDEX_INTERVAL) {
            self.write_committed(connection)?;
        }
        Ok(())
    }

    fn write_audit(&mut self, connection: &Connection) -> Result<(), WriteError> {
        put_audit(connection, &self.audit)?;
        self.audit.clear();
        Ok(())
    }

    fn write_committed(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let Some(text) = self.committed.take() else { return Ok(()) };
        self.written_at = Some(Instant::now());
        put_meta(connection, "committed", &text)
    }
}

/// Tracks obsolete log and audit rows. Each transaction deletes a limited number of them.
#[derive(Default)]
pub(super) struct Sweep {
    /// Log entries before this index are still to be deleted.
    pub(super) log_before: Option<i64>,
    /// Audit records before this sequence number are still to be deleted.
    pub(super) audit_before: Option<i64>,
}

impl Sweep {
    fn schedule(&mut self, job: &Job) {
        match job {
            Job::Purge { upto } => self.log_before = Some(signed(upto.index + 1)),
            Job::AuditFrom(first) => self.audit_before = Some(signed(*first)),
            _ => {}
        }
    }

    /// Deletes the oldest obsolete rows of the log and audit tables, limited by `SWEEP_MAX_ROWS` and `SWEEP_MAX_BYTES`.
    fn run(&mut self, connection: &Connection) -> rusqlite::Result<()> {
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

impl Writer {
    /// Processes jobs until the store is closed or all senders are dropped, then flushes.
    pub(super) fn run(mut self, jobs: &Receiver<Vec<Job>>) {
        let mut batch: Vec<Job> = Vec::new();
        while let Ok(first) = jobs.recv() {
            batch.extend(first);
            while batch.len() < BATCH_MAX
                && let Ok(more) = jobs.try_recv()
            {
                batch.extend(more);
            }
            // No caller waits for these jobs, so they are not worth an fsync of their own.
            if batch.iter().all(Job::is_deferrable) && batch.len() < BATCH_MAX {
                continue;
            }
            let started = Instant::now();
            if let Err(error) = self.commit(&mut batch) {
                return self.fail(batch, jobs.iter().flatten(), &error);
            }
            self.times.record(started.elapsed());
            // Reply to `Close` jobs only after unlocking the data directory, so that the caller can reopen the store at
            // once.
            let (closing, written): (Vec<Job>, Vec<Job>) =
                batch.drain(..).partition(|job| matches!(job, Job::Close(_)));
            for job in written {
                job.report(Ok(()));
            }
            if !closing.is_empty() {
                self.close();
                for job in closing {
                    job.report(Ok(()));
                }
                return;
            }
        }
        // All handles were dropped without a `Close`. Write what is still buffered.
        batch.push(Job::Flush(oneshot::channel().0));
        if let Err(error) = self.commit(&mut batch) {
            return self.fail(batch, jobs.iter().flatten(), &error);
        }
        self.close();
    }

    pub(super) fn close(self) {
        let Self { connection, dir, lock, .. } = self;
        if let Err(error) = schema::close(connection, &dir) {
            tracing::warn!("failed to close the store: {error}");
        }
        drop(lock);
    }

    /// Writes `batch` in one durable transaction. Audit records and the commit index may stay buffered in
    /// `self.deferred`.
    pub(super) fn commit(&mut self, batch: &mut [Job]) -> Result<(), WriteError> {
        self.begin(batch)?;
        self.end()
    }

    /// Starts a transaction and writes a batch. The connection is unusable after an error.
    pub(super) fn begin(&mut self, batch: &mut [Job]) -> Result<(), WriteError> {
        let Self { connection, sweep, deferred, .. } = self;
        connection.prepare_cached("BEGIN IMMEDIATE")?.execute([])?;
        for job in batch {
            match job {
                // These three are frequent, and leave the buffer alone or add to it. Any other job may rely on the
                // earlier ones, as a `Flush` does, so the buffer is written before it.
                Job::Append { .. } => {}
                Job::Audit(records) => deferred.audit.append(records),
                Job::Committed { text } => deferred.committed = Some(std::mem::take(text)),
                _ => deferred.write(connection)?,
            }
            write(connection, job)?;
            sweep.schedule(job);
        }
        deferred.write_due(connection)?;
        Ok(sweep.run(connection)?)
    }

    /// Commits the open transaction.
    pub(super) fn end(&self) -> Result<(), WriteError> {
        self.connection.prepare_cached("COMMIT")?.execute([])?;
        Ok(schema::checkpoint_if_large(&self.connection)?)
    }

    /// Handles a write error. Calls the `on_fatal` hook first, so that it can stop the process before any caller sees
    /// the error. If the hook returns, every job in `batch` and `later` fails.
    fn fail(self, batch: Vec<Job>, later: impl Iterator<Item = Job>, error: &WriteError) {
        let reason = format!("failed to write to the store: {error}");
        let reject = |job: Job| job.report(Err(io::Error::other(reason.clone())));
        self.on_fatal.call(&reason);
        batch.into_iter().for_each(reject);
        later.for_each(reject);
    }
}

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

/// Executes the statements of one job. Jobs that `Deferred` or `Sweep` handle have none.
fn write(connection: &Connection, job: &Job) -> Result<(), WriteError> {
    match job {
        Job::Append { rows, .. } => {
            let mut insert =
                connection.prepare_cached("INSERT OR REPLACE INTO raft_log (idx, entry, crc) VALUES (?, ?, ?)")?;
            for (index, entry) in rows {
                insert.execute(params![signed(*index), entry, checksum(&index.to_le_bytes(), entry.as_bytes())])?;
            }
        }
        Job::Meta { key, text, .. } => put_meta(connection, key, text)?,
        Job::Truncate { after } => {
            let after = after.map_or(-1, signed);
            connection.prepare_cached("DELETE FROM raft_log WHERE idx > ?")?.execute([after])?;
        }
        // Only record the purge point. `Sweep` deletes the rows later.
        Job::Purge { upto } => put_meta(connection, "purged", &to_json(upto)?)?,
        Job::ImportAudit { snapshot_file, .. } => import_audit(connection, snapshot_file)?,
        Job::Audit(_) | Job::Committed { .. } | Job::AuditFrom(_) | Job::Flush(_) | Job::Close(_) => {}
    }
    Ok(())
}

pub(super) fn to_json<T: Serialize>(value: &T) -> serde_json::Result<String> {
    serde_json::to_string(value)
}

/// Writes a row of `raft_meta`.
pub(super) fn put_meta(connection: &Connection, key: &str, text: &str) -> rusqlite::Result<()> {
    connection
        .prepare_cached("INSERT OR REPLACE INTO raft_meta (key, value, crc) VALUES (?, ?, ?)")?
        .execute(params![key, text, checksum(key.as_bytes(), text.as_bytes())])
        .map(drop)
}

/// Inserts audit records. A record may already exist, but must then be equal.
pub(super) fn put_audit(connection: &Connection, records: &[AuditRecord]) -> Result<(), WriteError> {
    let mut insert = connection
        .prepare_cached("INSERT INTO raft_audit (seq, record, crc) VALUES (?, ?, ?) ON CONFLICT DO NOTHING")?;
    for record in records {
        let text = to_json(record)?;
        let crc = checksum(&record.seq.to_le_bytes(), text.as_bytes());
        if insert.execute(params![signed(record.seq), text, crc])? == 0 {
            let stored: String = connection
                .prepare_cached("SELECT record FROM raft_audit WHERE seq = ?")?
                .query_row([signed(record.seq)], |row| row.get(0))?;
            // The record already exists, for example after a log replay. Compare the parsed records, because their JSON
            // encoding may differ between slotkeeper versions.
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

/// Converts an index to SQLite's integer type.
pub(super) fn signed(index: u64) -> i64 {
    i64::try_from(index).expect("a log index is far below 2^63")
}

/// Buffers jobs so that the writer thread wakes less often. The buffer is sent to the writer when it is full, when a
/// job cannot be deferred, or when the queue is dropped.
pub(super) struct Queue {
    waiting: Mutex<Vec<Job>>,
    sender: JobSender,
}

/// Channel to the writer thread. Tests that simulate a Raft group run the writer as a tokio task instead.
pub(super) enum JobSender {
    Thread(Sender<Vec<Job>>),
    #[cfg(feature = "test-util")]
    Task(tokio::sync::mpsc::UnboundedSender<Vec<Job>>),
}

impl Queue {
    pub fn new(sender: JobSender) -> Self {
        Self { waiting: Mutex::default(), sender }
    }

    /// Buffers a job. Sends the buffer to the writer if it is full or the job cannot be deferred. Sending fails if the
    /// writer has stopped.
    pub fn send(&self, job: Job) -> io::Result<()> {
        let mut waiting = self.waiting.lock();
        let wake_writer = !job.is_deferrable() || waiting.len() + 1 >= BATCH_MAX;
        waiting.push(job);
        // Keep the lock while sending, so that jobs reach the writer in the order in which they were queued.
        if wake_writer { self.sender.send(take(&mut waiting)) } else { Ok(()) }
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        // Ignore a send error. It means that the writer has stopped, and the writer reports its own failures.
        drop(self.sender.send(take(self.waiting.get_mut())));
    }
}

impl JobSender {
    fn send(&self, jobs: Vec<Job>) -> io::Result<()> {
        let sent = match self {
            Self::Thread(sender) => sender.send(jobs).is_ok(),
            #[cfg(feature = "test-util")]
            Self::Task(sender) => sender.send(jobs).is_ok(),
        };
        if sent { Ok(()) } else { Err(io::Error::other("the store is closed")) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use tokio::sync::oneshot;

    use super::*;

    fn deferrable(n: u64) -> Job {
        Job::AuditFrom(n)
    }

    fn numbers(jobs: &[Job]) -> Vec<u64> {
        let number = |job: &Job| if let Job::AuditFrom(n) = job { *n } else { 0 };
        jobs.iter().map(number).collect()
    }

    #[test]
    fn urgent_job_flushes_deferred_jobs_in_order() {
        let (sender, jobs) = channel();
        let queue = Queue::new(JobSender::Thread(sender));
        queue.send(deferrable(1)).unwrap();
        queue.send(deferrable(2)).unwrap();
        assert!(jobs.try_recv().is_err(), "nothing woke the writer");
        queue.send(Job::Flush(oneshot::channel().0)).unwrap();
        queue.send(deferrable(3)).unwrap();
        assert_eq!(numbers(&jobs.recv().unwrap()), [1, 2, 0]);
        assert!(jobs.try_recv().is_err());
    }

    #[test]
    fn deferred_jobs_are_sent_when_full_or_dropped() {
        let (sender, jobs) = channel();
        let queue = Queue::new(JobSender::Thread(sender));
        (0..1025).for_each(|n| queue.send(deferrable(n)).unwrap());
        assert_eq!(numbers(&jobs.recv().unwrap()), (0..1024).collect::<Vec<_>>());
        assert!(jobs.try_recv().is_err());
        drop(queue);
        assert_eq!(numbers(&jobs.recv().unwrap()), [1024]);
    }

    #[test]
    fn urgent_job_fails_after_the_writer_stops() {
        let queue = Queue::new(JobSender::Thread(channel().0));
        queue.send(deferrable(1)).unwrap();
        let error = queue.send(Job::Flush(oneshot::channel().0)).unwrap_err();
        assert_eq!(error.to_string(), "the store is closed");
    }
}
