//! The store: everything that one Raft member keeps in its data directory.
//!
//! The log, the vote and the audit records are in a SQLite database. Snapshots of the state are separate files.
//! openraft uses [`Store`] through the two traits at the end of this file, and the rest of `raft` uses its other
//! methods.
//!
//! The log is also kept in memory, where `compaction` bounds its size, so reading it never touches the disk. A write
//! changes that copy first, and then queues a job for the `writer` thread. Methods that must be durable wait for their
//! job.

mod audit;
pub(crate) mod codec;
mod files;
mod format;
mod format_14;
mod load;
pub(crate) mod marker;
mod memory_log;
mod metrics;
mod offline;
mod open;
mod queue;
mod rows;
mod schema;
#[cfg(feature = "test-util")]
mod simulated;
mod snapshot_choice;
pub(crate) mod snapshot_format;
mod snapshots;
mod sweep;
mod wal;
mod watchdog;
mod writer;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::{LogState, OptionalSend};
use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterId, MemberId, Slot};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::audit::{read_audit, read_moves};
use self::memory_log::Log;
use self::metrics::LatencyRecorder;
use self::queue::{Done, Job, Queue};
use self::rows::to_json;
use self::snapshot_format::SnapshotFile;
use super::FatalHook;
use super::election::ElectionBackoff;
use super::identity::{BootHistory, PeerRecord, StoreIdentity};
use super::runtime::off_thread;
use super::types::{Entry, LogId, SnapshotMeta, Types, Vote};
use crate::state::{AuditRecord, State};

pub use files::make_directory;
pub(crate) use files::{DATABASE, create};
pub use format::check_format;
pub(crate) use load::StoredData;
pub use metrics::{BOUNDS_US, CommitLatency};
pub use offline::has_member;
pub(crate) use offline::{OfflineStore, Staging, reset_to_snapshot};
#[cfg(feature = "test-util")]
pub use simulated::Disk;

/// Size limit of a replication batch. A batch always contains at least one entry.
const REPLICATION_MAX_BYTES: u64 = 512 << 10;

/// A handle to the store. The writer stops on [`Store::close`] or when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Store {
    log: Arc<Mutex<Log>>,
    jobs: Arc<Queue>,
    dir: Arc<Path>,
    /// The Raft group ID to write into snapshot headers.
    group_id: Arc<Mutex<String>>,
    /// Log ID of the latest snapshot saved by this process. The mutex also serializes changes to the snapshot files, so
    /// it can be held for a long time.
    snapshots: Arc<Mutex<Option<LogId>>>,
    /// Called after an error that leaves the disk contents unknown. In a server, it exits the process.
    on_fatal: FatalHook,
    /// Delays the next election by a multiple of the time that the last vote took to sync.
    pub(crate) election_backoff: Arc<ElectionBackoff>,
    times: Arc<LatencyRecorder>,
}

impl Store {
    /// Total size in bytes of the log entries with an index in `(after, upto]`.
    pub(crate) fn bytes_between(&self, after: u64, upto: u64) -> u64 {
        self.log.lock().bytes_between(after, upto)
    }

    /// Counts backwards from index `upto` and returns how many entries fit into `bytes`, up to `limit` entries.
    pub(crate) fn entries_within(&self, upto: u64, limit: u64, bytes: u64) -> u64 {
        self.log.lock().entries_within(upto, limit, bytes)
    }

    pub(crate) fn commit_times(&self) -> CommitLatency {
        self.times.read()
    }

    pub(crate) async fn save_identity(&self, identity: &StoreIdentity) -> io::Result<()> {
        identity.group_id.clone_into(&mut self.group_id.lock());
        self.save("identity", to_json(identity)?).await
    }

    pub(crate) async fn persist_vote(&self, vote: Vote) -> io::Result<()> {
        self.log.lock().vote = Some(vote);
        self.save("vote", to_json(&vote)?).await
    }

    pub(crate) async fn save_boots(&self, boots: &BootHistory) -> io::Result<()> {
        self.save("starts", to_json(boots)?).await
    }

    /// Persists why the other members permanently rejected this member's data directory.
    pub(crate) async fn save_rejection(&self, reason: &str) -> io::Result<()> {
        self.save("refusal", to_json(&reason)?).await
    }

    pub(crate) async fn save_peers(&self, peers: &BTreeMap<MemberId, PeerRecord>) -> io::Result<()> {
        self.save("peers", to_json(peers)?).await
    }

    /// Waits until all queued writes are durable.
    pub(crate) async fn flush(&self) -> io::Result<()> {
        self.durable(Job::Flush).await
    }

    /// Queues the audit record of an applied entry.
    pub(crate) fn add_audit(&self, record: Option<AuditRecord>) -> io::Result<()> {
        record.map_or(Ok(()), |record| self.send(Job::Audit(vec![record])))
    }

    /// Flushes audit records and saves a snapshot, unless a newer one was installed meanwhile.
    pub(crate) async fn save_snapshot(&self, meta: SnapshotMeta, state: State) -> io::Result<()> {
        self.durable(Job::Flush).await?;
        let group_id = self.group_id();
        let saved = self.with_snapshot_files(move |dir, newest| {
            if *newest > meta.last_log_id {
                return Ok(None);
            }
            let saved = snapshots::save(dir, &group_id, &meta, &state)?;
            *newest = meta.last_log_id;
            Ok(Some(saved))
        });
        match saved.await? {
            // No remaining snapshot refers to older audit records, so the writer can delete them.
            Some(saved) => self.send(Job::AuditFrom(saved.audit_from)),
            None => Ok(()),
        }
    }

    /// Replaces all snapshots with one received from a peer, then imports its audit records. After a crash between
    /// these steps, startup completes the import.
    pub(crate) async fn adopt_snapshot(&self, snapshot_file: Arc<SnapshotFile>, received: PathBuf) -> io::Result<()> {
        // Flush any queued log truncation first. Otherwise, a crash could leave log entries that conflict with the
        // snapshot, which openraft rejects at startup.
        self.durable(Job::Flush).await?;
        let last_log_id = snapshot_file.header.meta.last_log_id;
        self.with_snapshot_files(move |dir, newest| {
            snapshots::adopt(dir, &received)?;
            *newest = last_log_id;
            Ok(())
        })
        .await?;
        self.durable(|done| Job::ImportAudit { snapshot_file, done }).await
    }

    /// Path of a partially received snapshot.
    pub(crate) fn incoming_path(&self) -> PathBuf {
        self.dir.join(snapshots::INCOMING)
    }

    /// Syncs a received snapshot. Failure is fatal, because the disk contents are unknown after a failed fsync.
    pub(crate) fn sync_received(&self, file: &File) -> io::Result<()> {
        let fatal = |error: &io::Error| self.on_fatal.call(&format!("failed to write a received snapshot: {error}"));
        file.sync_all().inspect_err(fatal)
    }

    /// Writes a snapshot, including its audit records, for a peer or a backup. The file is temporary and disappears
    /// when it is closed.
    pub(crate) async fn export_snapshot(&self, meta: SnapshotMeta, state: State) -> io::Result<SnapshotFile> {
        self.durable(Job::Flush).await?;
        let dir = Arc::clone(&self.dir);
        let group_id = self.group_id();
        blocking(move || snapshots::export(&dir, &group_id, &meta, &state)).await
    }

    fn group_id(&self) -> String {
        self.group_id.lock().clone()
    }

    /// Runs `work` with exclusive access to the snapshot files. Failure is fatal, because the disk contents are then
    /// unknown.
    async fn with_snapshot_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path, &mut Option<LogId>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let dir = Arc::clone(&self.dir);
        let snapshots = Arc::clone(&self.snapshots);
        let done = blocking(move || work(&dir, &mut snapshots.lock())).await;
        done.inspect_err(|error| self.on_fatal.call(&format!("failed to write a snapshot: {error}")))
    }

    /// Returns up to `limit` audit records with sequence numbers above `after`, oldest first.
    pub(crate) async fn audit(&self, after: u64, limit: usize) -> io::Result<Vec<AuditRecord>> {
        self.durable(Job::Flush).await?;
        let dir = Arc::clone(&self.dir);
        blocking(move || read_audit(&dir, after, limit)).await
    }

    /// Returns the latest `limit` audit records in the history of `slot`, newest first.
    pub(crate) async fn moves(&self, cluster: ClusterId, slot: Slot, limit: usize) -> io::Result<Vec<AuditRecord>> {
        self.durable(Job::Flush).await?;
        let dir = Arc::clone(&self.dir);
        blocking(move || read_moves(&dir, &cluster, slot, limit)).await
    }

    /// Flushes, closes the database and unlocks the directory. Later writes fail.
    pub(crate) async fn close(&self) {
        if let Err(error) = self.durable(Job::Close).await {
            tracing::warn!("failed to flush the store on close: {error}");
        }
    }

    /// Durably sets `key` in the table `raft_meta`.
    async fn save(&self, key: &'static str, text: String) -> io::Result<()> {
        self.durable(|done| Job::Meta { key, text, done }).await
    }

    /// Queues the job that `job` builds, and waits until the writer has committed it.
    async fn durable(&self, job: impl FnOnce(Done) -> Job) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        self.send(job(done))?;
        written.await.map_err(|_| io::Error::other("the store is closed"))?
    }

    fn send(&self, job: Job) -> io::Result<()> {
        self.jobs.send(job)
    }
}

/// Runs blocking I/O off the async threads.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    off_thread(work).await?
}

impl RaftLogReader<Types> for Store {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.log.lock().entries.range(range).map(|(_, counted)| counted.entry.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        Ok(self.log.lock().read_batch(start, end, REPLICATION_MAX_BYTES))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.log.lock().vote)
    }
}

impl RaftLogStorage<Types> for Store {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = self.log.lock();
        let last = log.entries.last_key_value().map(|(_, counted)| counted.entry.log_id());
        Ok(LogState { last_purged_log_id: log.purged, last_log_id: last.or(log.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let started = Instant::now();
        self.persist_vote(*vote).await?;
        self.election_backoff.record_sync(started.elapsed());
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log.lock().committed = committed;
        self.send(Job::Committed { text: to_json(&committed)? })
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut rows = Vec::new();
        let mut cached = Vec::new();
        for entry in entries {
            let text = codec::encode_entry(&entry).map_err(io::Error::other)?;
            let index = entry.index();
            let size = text.len();
            cached.push((entry, size));
            rows.push((index, text));
        }
        {
            let mut log = self.log.lock();
            for (entry, size) in cached {
                log.push(entry, size);
            }
        }
        self.send(Job::Append { rows, flushed })
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let after = last.map(|id| id.index);
        self.log.lock().entries.split_off(&after.map_or(0, |index| index + 1));
        self.send(Job::Truncate { after })
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.log.lock().purge(upto);
        self.send(Job::Purge { upto })
    }
}
