//! Manages the snapshot files in a member's data directory. `snapshot_format` defines their contents.
//!
//! Snapshots are stored outside the database, so that writing one never blocks a commit. Each is written under a
//! temporary name, and then renamed to `snapshot-NUMBER.jsonl`. The two newest are kept. If the latest is corrupt,
//! startup uses the previous one.
//!
//! The *audit records*, which say who submitted each command, stay in the database. The header of a local snapshot only
//! names their range, its *span*. [`export`] copies the records into the file, for a peer or a backup.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension};

use super::files::{self, sync_directory};
use super::schema;
use super::snapshot_format::{self, AuditSpan, Header, SnapshotFile};
use super::writer::signed;
use crate::raft::OpenError;
use crate::raft::types::SnapshotMeta;
use crate::state::{AuditRecord, State};

/// Number of audit records read per query. One long query would block WAL checkpoints.
const AUDIT_PAGE_SIZE: u64 = 1024;

/// Number of recent audit records to keep. Older records are deleted once no snapshot refers to them.
pub(super) const AUDIT_RETAINED: u64 = 65_536;
const SNAPSHOTS_RETAINED: u64 = 2;
/// A large file is shrunk in steps of this size before it is deleted. Freeing all its blocks at once stalls Raft log
/// writes, especially on a file system mounted with `discard`.
const TRUNCATE_STEP_BYTES: u64 = 4 << 20;
const TRUNCATE_PAUSE: Duration = Duration::from_millis(2);
/// Niceness of the thread that writes a snapshot.
const NICE: i32 = 10;
const PREFIX: &str = "snapshot-";
const SUFFIX: &str = ".jsonl";
/// Temporary file names for a snapshot that is being written, received or deleted. Startup removes these files.
const TEMP_FILES: [&str; 3] = [BEING_WRITTEN, INCOMING, BEING_DELETED];
const BEING_WRITTEN: &str = "snapshot.new";
const BEING_DELETED: &str = "snapshot.old";
/// File name of a snapshot that is being received from the leader.
pub(crate) const INCOMING: &str = "snapshot.part";

pub(super) struct SavedSnapshot {
    /// Sequence number of the oldest audit record that any snapshot on disk refers to. Older records can be deleted.
    pub(super) audit_from: u64,
}

/// Saves `state` as the latest snapshot, and syncs the file. The file has no audit records, so those must already be
/// durable in the database.
pub(super) fn save(dir: &Path, group_id: &str, meta: &SnapshotMeta, state: &State) -> io::Result<SavedSnapshot> {
    let span = span(&schema::open_reader(dir).map_err(io::Error::other)?, state).map_err(io::Error::other)?;
    let new = dir.join(BEING_WRITTEN);
    let header = Header::new(group_id, meta, span, 0);
    run_low_priority(|| snapshot_format::write(&files::create(&new)?, true, &header, state, std::iter::empty()))?;
    let number = put(dir, &new)?;
    let oldest = number.saturating_sub(SNAPSHOTS_RETAINED - 1);
    remove_where(dir, |other| other < oldest)?;
    // The previous snapshot remains as a fallback, so its audit records must remain too.
    let mut audit_from = header.audit.first;
    if let Some((_, oldest_path)) = list(dir)?.last()
        && let Some(oldest_header) = read_header(oldest_path)
    {
        audit_from = audit_from.min(oldest_header.audit.first);
    }
    Ok(SavedSnapshot { audit_from })
}

/// Makes the `received` file the latest snapshot and deletes all other snapshots. They cannot serve as a fallback,
/// because importing the received audit records may delete the records that they refer to.
pub(super) fn adopt(dir: &Path, received: &Path) -> io::Result<()> {
    let number = put(dir, received)?;
    remove_where(dir, |other| other != number)
}

/// Renames `file`, which must already be synced, so that it becomes the latest snapshot. Returns the sequence number in
/// its new file name.
pub(super) fn put(dir: &Path, file: &Path) -> io::Result<u64> {
    let number = list(dir)?.first().map_or(1, |(newest, _)| newest + 1);
    fs::rename(file, dir.join(format!("{PREFIX}{number:016}{SUFFIX}")))?;
    sync_directory(dir)?;
    Ok(number)
}

/// Deletes each snapshot whose sequence number `matches`.
pub(super) fn remove_where(dir: &Path, matches: impl Fn(u64) -> bool) -> io::Result<()> {
    for (number, path) in list(dir)? {
        if matches(number) {
            remove_gradually(dir, &path)?;
        }
    }
    Ok(())
}

/// Deletes a snapshot by shrinking it in steps. Renames it first, so that a crash cannot leave a truncated file under a
/// snapshot name.
fn remove_gradually(dir: &Path, snapshot: &Path) -> io::Result<()> {
    let old = dir.join(BEING_DELETED);
    fs::rename(snapshot, &old)?;
    let file = File::options().write(true).open(&old)?;
    let mut remaining = file.metadata()?.len();
    while remaining > TRUNCATE_STEP_BYTES {
        remaining -= TRUNCATE_STEP_BYTES;
        file.set_len(remaining)?;
        thread::sleep(TRUNCATE_PAUSE);
    }
    fs::remove_file(&old)
}

/// Runs `work` on a new thread with a lower CPU priority, and waits for it.
fn run_low_priority<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("snapshot".to_owned()).spawn_scoped(scope, || {
            // Elsewhere, `nice` would affect the entire process. If it fails, the thread keeps its priority.
            if cfg!(target_os = "linux") {
                _ = rustix::process::nice(NICE);
            }
            work()
        })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

pub(super) fn is_snapshot(name: &str) -> bool {
    number_of(name).is_some()
}

fn number_of(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok()
}

/// Returns the sequence number and path of every snapshot file in `dir`, newest first.
fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if let Some(number) = name.to_str().and_then(number_of) {
            found.push((number, dir.join(name)));
        }
    }
    found.sort_unstable_by(|a, b| b.cmp(a));
    Ok(found)
}

/// Reads the header without verifying the checksum.
fn read_header(path: &Path) -> Option<Header> {
    let mut line = String::new();
    BufReader::new(File::open(path).ok()?).read_line(&mut line).ok()?;
    serde_json::from_slice(line.as_bytes()).ok()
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

/// A verified snapshot.
pub(super) struct LoadedSnapshot {
    pub(super) meta: SnapshotMeta,
    pub(super) state: State,
    pub(super) snapshot_file: Arc<SnapshotFile>,
    /// Whether this snapshot was loaded because a newer one was corrupt. If so, the oldest audit records that its
    /// header lists may already have been deleted.
    pub(super) is_fallback: bool,
}

/// Loads the newest valid snapshot that includes all log entries before index `needed`, the first entry not purged. If
/// there is no such snapshot, returns `None` when nothing was purged and fails otherwise. Also deletes temporary files
/// and snapshots of other Raft groups.
pub(super) fn load(dir: &Path, group_id: Option<&str>, needed: u64) -> Result<Option<LoadedSnapshot>, OpenError> {
    let failed = |cause| OpenError::Directory { path: dir.to_owned(), cause };
    for name in TEMP_FILES {
        match fs::remove_file(dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
    }
    let found = newest_valid(dir, group_id, needed)?;
    for (_, path) in list(dir).map_err(failed)? {
        if read_header(&path).is_some_and(|header| Some(header.group_id.as_str()) != group_id) {
            fs::remove_file(path).map_err(failed)?;
        }
    }
    Ok(found)
}

/// Tries the snapshots from the newest to the oldest, and returns the first that `load` can use.
fn newest_valid(dir: &Path, group_id: Option<&str>, needed: u64) -> Result<Option<LoadedSnapshot>, OpenError> {
    let failed = |cause| OpenError::Directory { path: dir.to_owned(), cause };
    // The newest snapshot that could not be read, and the error.
    let mut corrupt = None;
    for (_, path) in list(dir).map_err(failed)? {
        let Some(group_id) = group_id else {
            return Err(OpenError::corrupt(
                &path,
                "the snapshot",
                &"snapshot exists, but the database has no member identity",
            ));
        };
        let file = File::open(&path).map_err(|cause| OpenError::Directory { path: path.clone(), cause })?;
        let read = SnapshotFile::open(file).and_then(|snapshot_file| Ok((snapshot_file.state()?, snapshot_file)));
        match read {
            // Skip a snapshot of another group. The disaster recovery command `force-new-group` gives the store a new
            // group ID, and can leave such a snapshot behind.
            Ok((_, snapshot_file)) if snapshot_file.header.group_id != group_id => {}
            Ok((state, snapshot_file)) => {
                let meta = snapshot_file.header.meta.clone();
                // The log must continue where the snapshot ends, or the entries in between would be missing.
                let first_uncovered = meta.last_log_id.as_ref().map_or(0, |log| log.index + 1);
                if first_uncovered >= needed {
                    if let Some((path, _)) = &corrupt {
                        // Delete the corrupt snapshot. Only the two newest are kept, so the next snapshot would
                        // otherwise evict this valid one.
                        fs::remove_file(path).map_err(failed)?;
                    }
                    let snapshot_file = Arc::new(snapshot_file);
                    let is_fallback = corrupt.is_some();
                    return Ok(Some(LoadedSnapshot { meta, state, snapshot_file, is_fallback }));
                }
            }
            // Do not fall back to an older snapshot: that would discard state written by a newer slotkeeper version.
            Err(
                error @ (snapshot_format::SnapshotError::Newer { .. }
                | snapshot_format::SnapshotError::OtherFormat { .. }),
            ) => {
                return Err(OpenError::corrupt(&path, "the snapshot", &error));
            }
            Err(error) => {
                tracing::error!("{} is corrupt; trying the previous snapshot: {error}", path.display());
                corrupt.get_or_insert((path, error));
            }
        }
    }
    // If nothing was purged, the log alone can rebuild the state.
    if needed == 0 {
        return Ok(None);
    }
    Err(match corrupt {
        Some((path, error)) => OpenError::corrupt(&path, "the snapshot", &error),
        None => OpenError::corrupt(dir, "snapshots", &format!("no snapshot covers the purged entries before {needed}")),
    })
}

/// Writes a snapshot with its audit records to an unlinked file, for a peer or a backup.
pub(super) fn export(dir: &Path, group_id: &str, meta: &SnapshotMeta, state: &State) -> io::Result<SnapshotFile> {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let path = dir.join(format!("outgoing-{}.tmp", NUMBER.fetch_add(1, Ordering::Relaxed)));
    let file = files::create(&path)?;
    fs::remove_file(&path)?;
    let connection = schema::open_reader(dir).map_err(io::Error::other)?;
    let span = span(&connection, state).map_err(io::Error::other)?;
    let count = span.last + 1 - span.first;
    let header = Header::new(group_id, meta, span.clone(), count);
    snapshot_format::write(&file, false, &header, state, records(&connection, &span))?;
    SnapshotFile::open(file).map_err(io::Error::other)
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
