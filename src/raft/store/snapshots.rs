//! Manages the snapshot files in a member's data directory. `snapshot_format` defines their contents.
//!
//! Snapshots are stored outside the database, so that writing one never blocks a commit. Each is written under a
//! temporary name, and then renamed to `snapshot-NUMBER.jsonl`. The two newest are kept. If the latest is corrupt,
//! `snapshot_choice` uses the previous one.
//!
//! The audit records stay in the database. The header of a local snapshot only names their span. [`export`] copies the
//! records into the file, for a peer or a backup.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use super::audit;
use super::files::{self, sync_directory};
use super::schema;
use super::snapshot_format::{self, Durability, Header, SnapshotFile};
use crate::raft::types::SnapshotMeta;
use crate::state::State;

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
pub(super) const TEMP_FILES: [&str; 3] = [BEING_WRITTEN, INCOMING, BEING_DELETED];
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
    let span = audit::span(&schema::open_reader(dir).map_err(io::Error::other)?, state).map_err(io::Error::other)?;
    let new = dir.join(BEING_WRITTEN);
    let header = Header::new(group_id, meta, span, 0);
    run_low_priority(|| {
        snapshot_format::write(&files::create(&new)?, Durability::Synced, &header, state, std::iter::empty())
    })?;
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

/// Writes a snapshot with its audit records to an unlinked file, for a peer or a backup.
pub(super) fn export(dir: &Path, group_id: &str, meta: &SnapshotMeta, state: &State) -> io::Result<SnapshotFile> {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let path = dir.join(format!("outgoing-{}.tmp", NUMBER.fetch_add(1, Ordering::Relaxed)));
    let file = files::create(&path)?;
    fs::remove_file(&path)?;
    let connection = schema::open_reader(dir).map_err(io::Error::other)?;
    let span = audit::span(&connection, state).map_err(io::Error::other)?;
    let count = span.last + 1 - span.first;
    let header = Header::new(group_id, meta, span.clone(), count);
    snapshot_format::write(&file, Durability::Unsynced, &header, state, audit::records(&connection, &span))?;
    SnapshotFile::open(file).map_err(io::Error::other)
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
pub(super) fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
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
pub(super) fn read_header(path: &Path) -> Option<Header> {
    let mut line = String::new();
    BufReader::new(File::open(path).ok()?).read_line(&mut line).ok()?;
    serde_json::from_slice(line.as_bytes()).ok()
}
