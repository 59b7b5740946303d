//! Opens a member's data directory, and starts the `writer` thread for it.
//!
//! Before that, `marker`, `wal` and `load` check that the store has lost nothing that the member once acknowledged.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;

use parking_lot::Mutex;
use rusqlite::Connection;

use super::files::{self, DATABASE};
use super::format::check_format;
use super::load::{self, StoredData};
use super::memory_log::Log;
use super::metrics::LatencyRecorder;
use super::queue::{JobSender, Queue};
use super::rows::signed;
use super::sweep::Sweep;
use super::watchdog::{self, DiskActivity};
use super::writer::{Deferred, Writer};
use super::{Store, marker, schema, wal};
use crate::raft::{FatalHook, OpenError};

impl Store {
    /// Opens and verifies a store, creating it if necessary.
    pub(crate) fn open(dir: &Path, on_fatal: FatalHook) -> Result<(Self, StoredData), OpenError> {
        let (writer, loaded) = Self::prepare(dir, on_fatal, schema::Sync::Full)?;
        let on_fatal = writer.on_fatal.clone();
        let times = Arc::clone(&writer.times);
        let (jobs, queue) = channel();
        let activity = Arc::<DiskActivity>::default();
        let watched = Arc::downgrade(&activity);
        let on_stopped_disk = on_fatal.clone();
        let failed = |cause| OpenError::Directory { path: dir.to_owned(), cause };
        let thread = |name: &str| std::thread::Builder::new().name(name.to_owned());
        thread("store-watchdog").spawn(move || watchdog::watch(&watched, &on_stopped_disk)).map_err(failed)?;
        thread("store-writer").spawn(move || writer.run(&queue, &activity)).map_err(failed)?;
        Ok(Self::new(dir, JobSender::Thread(jobs), on_fatal, times, loaded))
    }

    /// Opens a store on a simulated disk. The writer runs as a task instead of a thread.
    #[cfg(feature = "test-util")]
    pub(crate) fn simulated(disk: super::Disk, on_fatal: FatalHook) -> Result<(Self, StoredData), OpenError> {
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
    pub(super) fn open_checked(dir: &Path, sync: schema::Sync) -> Result<(File, Connection, StoredData), OpenError> {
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
        let mut log = Log::new(loaded.purged, loaded.vote, loaded.committed);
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
}
