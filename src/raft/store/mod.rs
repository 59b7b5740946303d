//! The *store*: everything that one Raft member keeps in its data directory.
//!
//! The log, the vote and the *audit records*, which say who submitted each command, are in a SQLite database. Snapshots
//! of the state are separate files. openraft uses [`Store`] through the two traits at the end of this file, and the
//! rest of `raft` uses its other methods.
//!
//! The log is also kept in memory, where `compaction` bounds its size, so reading it never touches the disk. A write
//! changes that copy first, and then queues a job for the `writer` thread. Methods that must be durable wait for their
//! job.
//!
//! At startup, `marker`, `wal` and `load` check that the store has lost nothing that the member once acknowledged.

pub(crate) mod codec;
mod files;
mod format;
mod load;
pub(crate) mod marker;
mod metrics;
mod offline;
mod schema;
#[cfg(feature = "test-util")]
mod simulated;
pub(crate) mod snapshot_format;
mod snapshots;
mod wal;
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
use std::sync::mpsc::channel;

pub use files::make_directory;
pub(crate) use files::{DATABASE, create};
pub use format::check_format;
pub(crate) use load::StoredData;
use metrics::LatencyRecorder;
pub use metrics::{BOUNDS_US, CommitLatency};
pub use offline::has_member;
pub(crate) use offline::{OfflineStore, Staging, reset_to_snapshot};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::{LogState, OptionalSend};
use parking_lot::Mutex;
use rusqlite::Connection;
#[cfg(feature = "test-util")]
pub use simulated::Disk;
use slotkeeper_core::domain::MemberId;
use snapshot_format::SnapshotFile;
use tokio::sync::oneshot;
use tokio::time::Instant;
use writer::{Deferred, Job, JobSender, Queue, Sweep, Writer, signed};

use super::election::ElectionBackoff;
use super::identity::{BootHistory, PeerRecord, StoreIdentity};
use super::runtime::off_thread;
use super::types::{Entry, LogId, SnapshotMeta, Types, Vote};
use super::{FatalHook, OpenError};
use crate::state::{AuditRecord, State};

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

/// The in-memory log, including writes that are still queued.
#[derive(Default)]
struct Log {
    /// Log entries by index. The second value is the total size in bytes of this entry and all earlier ones, including
    /// those purged since startup.
    entries: BTreeMap<u64, (Entry, u64)>,
    /// The total size of the entries that were purged since startup.
    purged_bytes: u64,
    purged: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
}

impl Log {
    fn push(&mut self, entry: Entry, size: usize) {
        let bytes = self.bytes_before(entry.index()) + size as u64;
        self.entries.insert(entry.index(), (entry, bytes));
    }

    /// Total size in bytes of the entries before `index`, including those purged since startup.
    fn bytes_before(&self, index: u64) -> u64 {
        self.entries.range(..index).next_back().map_or(self.purged_bytes, |(_, (_, bytes))| *bytes)
    }

    /// Total size in bytes of the log entries with an index in `(after, upto]`.
    fn bytes_between(&self, after: u64, upto: u64) -> u64 {
        self.bytes_before(upto + 1).saturating_sub(self.bytes_before(after + 1))
    }
}

impl Store {
    /// Opens and verifies a store, creating it if necessary.
    pub(crate) fn open(dir: &Path, on_fatal: FatalHook) -> Result<(Self, StoredData), OpenError> {
        let (writer, loaded) = Self::prepare(dir, on_fatal, schema::Sync::Full)?;
        let on_fatal = writer.on_fatal.clone();
        let times = Arc::clone(&writer.times);
        let (jobs, queue) = channel();
        std::thread::Builder::new()
            .name("store-writer".into())
            .spawn(move || writer.run(&queue))
            .map_err(|cause| OpenError::Directory { path: dir.to_owned(), cause })?;
        Ok(Self::new(dir, JobSender::Thread(jobs), on_fatal, times, loaded))
    }

    /// Opens a store on a simulated disk. The writer runs as a task instead of a thread.
    #[cfg(feature = "test-util")]
    pub(crate) fn simulated(disk: Disk, on_fatal: FatalHook) -> Result<(Self, StoredData), OpenError> {
        let dir = disk.dir().to_owned();
        let (writer, loaded) = Self::prepare(&dir, on_fatal, schema::Sync::Off)?;
        let on_fatal = writer.on_fatal.clone();
        let times = Arc::clone(&writer.times);
        let (jobs, queue) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(disk.write(writer, queue));
        Ok(Self::new(&dir, JobSender::Task(jobs), on_fatal, times, loaded))
    }

    /// Opens the store and creates its writer, which the caller must run.
    fn prepare(dir: &Path, on_fatal: FatalHook, sync: schema::Sync) -> Result<(Writer, StoredData), OpenError> {
        let (lock, connection, loaded) = Self::open_checked(dir, sync)?;
        schema::truncate_wal(&connection, dir)?;
        // The previous process may have stopped before it deleted the rows of all purged entries.
        let log_before = loaded.purged.as_ref().map(|id| signed(id.index + 1));
        let sweep = Sweep { log_before, audit_before: None };
        let dir = dir.to_owned();
        let deferred = Deferred::default();
        let times = Arc::<LatencyRecorder>::default();
        Ok((Writer { connection, dir, on_fatal, sweep, deferred, times, lock }, loaded))
    }

    /// Locks the directory, then opens and verifies the database.
    fn open_checked(dir: &Path, sync: schema::Sync) -> Result<(File, Connection, StoredData), OpenError> {
        check_format(dir)?;
        let lock = schema::lock_directory(dir)?;
        let wal_path = schema::wal_path(dir);
        schema::check_no_partial_restore(dir)?;
        files::restrict_permissions(dir).map_err(|cause| OpenError::Directory { path: dir.to_owned(), cause })?;
        // Check SQLite's write-ahead log before SQLite opens it, which would silently discard a damaged part.
        marker::require_wal(dir, &wal_path, wal::MIN_BYTES)?;
        wal::check_wal(&wal_path)?;
        let mut connection = schema::open_database(dir, sync)?;
        let path = dir.join(DATABASE);
        let loaded = load::load(&mut connection, dir, &path)?;
        // A file next to the database records the last start of the process. If `boots`, the database's own history of
        // starts, lacks it, the database was emptied or replaced.
        marker::check(dir, &path, loaded.identity.as_ref(), &loaded.boots)?;
        Ok((lock, connection, loaded))
    }

    fn new(
        dir: &Path,
        sender: JobSender,
        on_fatal: FatalHook,
        times: Arc<LatencyRecorder>,
        mut loaded: StoredData,
    ) -> (Self, StoredData) {
        let purged = loaded.purged;
        let vote = loaded.vote;
        let committed = loaded.committed;
        let mut log = Log { purged, vote, committed, ..Log::default() };
        for (entry, size) in std::mem::take(&mut loaded.entries).into_values() {
            log.push(entry, size);
        }
        let group_id = loaded.identity.as_ref().map(|identity| identity.group_id.clone()).unwrap_or_default();
        let group_id = Arc::new(Mutex::new(group_id));
        let log = Arc::new(Mutex::new(log));
        let snapshots = Arc::default();
        let election_backoff = Arc::default();
        let jobs = Arc::new(Queue::new(sender));
        (Self { log, jobs, dir: dir.into(), group_id, snapshots, on_fatal, election_backoff, times }, loaded)
    }

    /// Total size in bytes of the log entries with an index in `(after, upto]`.
    pub(crate) fn bytes_between(&self, after: u64, upto: u64) -> u64 {
        self.log.lock().bytes_between(after, upto)
    }

    /// Counts backwards from index `upto` and returns how many entries fit into `bytes`, up to `limit` entries.
    pub(crate) fn entries_within(&self, upto: u64, limit: u64, bytes: u64) -> u64 {
        let log = self.log.lock();
        // Search for the lowest index `low` at which the entries in `(low, upto]` fit.
        let mut low = upto.saturating_sub(limit);
        let mut high = upto;
        while low < high {
            let middle = low.midpoint(high);
            if log.bytes_between(middle, upto) <= bytes { high = middle } else { low = middle + 1 }
        }
        upto - low
    }

    pub(crate) fn commit_times(&self) -> CommitLatency {
        self.times.read()
    }

    pub(crate) async fn save_identity(&self, identity: &StoreIdentity) -> io::Result<()> {
        identity.group_id.clone_into(&mut self.group_id.lock());
        self.save("identity", writer::to_json(identity)?).await
    }

    pub(crate) async fn persist_vote(&self, vote: Vote) -> io::Result<()> {
        self.log.lock().vote = Some(vote);
        self.save("vote", writer::to_json(&vote)?).await
    }

    pub(crate) async fn save_boots(&self, boots: &BootHistory) -> io::Result<()> {
        self.save("starts", writer::to_json(boots)?).await
    }

    /// Persists why the other members permanently rejected this member's data directory.
    pub(crate) async fn save_rejection(&self, reason: &str) -> io::Result<()> {
        self.save("refusal", writer::to_json(&reason)?).await
    }

    pub(crate) async fn save_peers(&self, peers: &BTreeMap<MemberId, PeerRecord>) -> io::Result<()> {
        self.save("peers", writer::to_json(peers)?).await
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
    async fn durable(&self, job: impl FnOnce(writer::Done) -> Job) -> io::Result<()> {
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

fn read_audit(dir: &Path, after: u64, limit: usize) -> io::Result<Vec<AuditRecord>> {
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

impl RaftLogReader<Types> for Store {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.log.lock().entries.range(range).map(|(_, (entry, _))| entry.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let log = self.log.lock();
        let limit = log.bytes_before(start) + REPLICATION_MAX_BYTES;
        let entries = log.entries.range(start..end);
        // `bytes` is a running total. The first entry is always included, even if it exceeds the limit alone.
        let batch = entries.take_while(|(index, (_, bytes))| **index == start || *bytes <= limit);
        Ok(batch.map(|(_, (entry, _))| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.log.lock().vote)
    }
}

impl RaftLogStorage<Types> for Store {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = self.log.lock();
        let last = log.entries.last_key_value().map(|(_, (entry, _))| entry.log_id());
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
        self.send(Job::Committed { text: writer::to_json(&committed)? })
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
        {
            let mut log = self.log.lock();
            log.purged_bytes = log.bytes_before(upto.index + 1);
            // `split_off` returns the entries from that index on, which are the ones to keep.
            log.entries = log.entries.split_off(&(upto.index + 1));
            log.purged = Some(upto);
        }
        self.send(Job::Purge { upto })
    }
}
