//! The thread that writes to a member's SQLite database.
//!
//! The [`Writer`] commits all waiting jobs in one transaction, so that they share one fsync, and then notifies their
//! senders. Writes that a restart can recreate are [`Deferred`], so that they do not slow down the log.
//!
//! Errors are fatal and never retried, because the disk contents are unknown after a failed fsync.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use rusqlite::{Connection, params};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::audit::{import_audit, put_audit};
use super::codec::checksum;
use super::metrics::LatencyRecorder;
use super::queue::{BATCH_MAX, Job};
use super::rows::{WriteError, put_meta, signed, to_json};
use super::schema;
use super::sweep::Sweep;
use super::watchdog::DiskActivity;
use crate::raft::FatalHook;
use crate::state::AuditRecord;

/// Maximum number of buffered audit records.
const DEFERRED_MAX: usize = 512;
/// While only log entries are being appended, the commit index is saved at most once per this interval.
const COMMIT_INDEX_INTERVAL: Duration = Duration::from_millis(50);
/// An idle writer commits a row after this time, because only a write shows that the disk still works.
const IDLE_WRITE_INTERVAL: Duration = Duration::from_secs(10);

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

impl Writer {
    /// Processes jobs until the store is closed or all senders are dropped, then flushes.
    pub(super) fn run(mut self, jobs: &Receiver<Vec<Job>>, activity: &DiskActivity) {
        let mut batch: Vec<Job> = Vec::new();
        loop {
            match jobs.recv_timeout(IDLE_WRITE_INTERVAL) {
                Ok(first) => batch.extend(first),
                Err(RecvTimeoutError::Timeout) => batch.push(create_idle_write()),
                Err(RecvTimeoutError::Disconnected) => break,
            }
            while batch.len() < BATCH_MAX
                && let Ok(more) = jobs.try_recv()
            {
                batch.extend(more);
            }
            if can_wait(&batch) {
                continue;
            }
            let started = Instant::now();
            if let Err(error) = activity.track(|| self.commit(&mut batch)) {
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
                activity.track(|| self.close());
                for job in closing {
                    job.report(Ok(()));
                }
                return;
            }
        }
        // All handles were dropped without a `Close`. Write what is still buffered.
        batch.push(Job::Flush(oneshot::channel().0));
        if let Err(error) = activity.track(|| self.commit(&mut batch)) {
            return self.fail(batch, jobs.iter().flatten(), &error);
        }
        activity.track(|| self.close());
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
                _ => deferred.write_all(connection)?,
            }
            write_job(connection, job)?;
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

/// Returns a job that changes a row which nobody reads. SQLite would skip the write if the row stayed the same.
fn create_idle_write() -> Job {
    Job::Meta { key: "disk_check", text: rand::random::<u32>().to_string(), done: oneshot::channel().0 }
}

/// Whether `batch` can wait for more jobs. Jobs for which no caller waits are not worth an fsync of their own.
pub(super) fn can_wait(batch: &[Job]) -> bool {
    batch.iter().all(Job::is_deferrable) && batch.len() < BATCH_MAX
}

/// Executes the statements of one job. Jobs that `Deferred` or `Sweep` handle have none.
fn write_job(connection: &Connection, job: &Job) -> Result<(), WriteError> {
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
    fn write_all(&mut self, connection: &Connection) -> Result<(), WriteError> {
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
