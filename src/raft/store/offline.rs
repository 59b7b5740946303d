//! Operations on the store of a member that is not running.
//!
//! `recovery::restore` reads the store of a surviving member with [`OfflineStore`], and turns a store into that of a
//! new group with [`reset_to_snapshot`]. For a restore from a backup, [`Staging`] ensures that a crash leaves nothing
//! from which a member could start. [`has_member`] says whether a directory is already in use.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, TransactionBehavior};

use super::Store;
use super::audit::{self, put_audit};
use super::files::{self, DATABASE, LOCK, STAGING_DIR, sync_directory};
use super::load::StoredData;
use super::marker::MARKER;
use super::rows::{put_meta, to_json};
use super::schema::{self, lock_directory};
use super::snapshot_format::AuditSpan;
use super::snapshots::{self, is_snapshot};
use crate::raft::OpenError;
use crate::raft::identity::StoreIdentity;
use crate::raft::types::{LogId, Vote};
use crate::state::{AuditRecord, State};

/// A newly formatted volume contains this directory, so a data directory with nothing else counts as empty.
const LOST_AND_FOUND: &str = "lost+found";

/// The store of a stopped member, opened for recovery without starting the writer thread.
pub(crate) struct OfflineStore {
    connection: Connection,
    path: std::path::PathBuf,
    pub(crate) loaded: StoredData,
    lock: File,
}

impl OfflineStore {
    /// Locks, opens and verifies a store.
    pub(crate) fn open(dir: &Path) -> Result<Self, OpenError> {
        let (lock, connection, loaded) = Store::open_checked(dir, schema::Sync::Full)?;
        Ok(Self { connection, path: dir.join(files::DATABASE), loaded, lock })
    }

    /// Closes the database and returns the directory lock.
    pub(crate) fn into_lock(self) -> File {
        self.lock
    }

    /// Returns the range and JSON text of the retained audit records up to `state.audit_head`. `added` holds the
    /// records produced by replaying the log, which are included in the result but not saved. They may come from
    /// uncommitted entries, which the old group could still discard if recovery fails.
    pub(crate) fn audit_until(
        &mut self,
        state: &State,
        added: &[AuditRecord],
    ) -> Result<(AuditSpan, Vec<String>), OpenError> {
        let path = &self.path;
        let failed = |error: &dyn std::fmt::Display| OpenError::corrupt(path, "raft_audit", error);
        // This transaction is never committed, so the added records are only visible to the queries below.
        let transaction = self.connection.transaction().map_err(|source| OpenError::sqlite(path, source))?;
        put_audit(&transaction, added).map_err(|error| failed(&error))?;
        let span = audit::span(&transaction, state).map_err(|error| failed(&error))?;
        let lines: Result<Vec<_>, _> = audit::records(&transaction, &span).collect();
        Ok((span, lines.map_err(|error| failed(&error))?))
    }
}

/// Resets the store to start a new group from `snapshot`. The switch is one transaction, so a crash before it leaves
/// the old group intact. The caller must hold the directory lock.
pub(crate) fn reset_to_snapshot(
    dir: &Path,
    snapshot: &Path,
    identity: &StoreIdentity,
    vote: &Vote,
    position: &LogId,
) -> Result<(), OpenError> {
    let mut connection = schema::open_database(dir, schema::Sync::Full)?;
    schema::truncate_wal(&connection, dir)?;
    let path = dir.join(files::DATABASE);
    let failed = |cause| OpenError::Directory { path: dir.to_owned(), cause };
    // Add the snapshot first. Until the transaction changes the group ID, startup skips it as that of another group.
    let number = snapshots::put(dir, snapshot).map_err(failed)?;
    let write = |connection: &mut Connection| -> rusqlite::Result<()> {
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        transaction.execute("DELETE FROM raft_log", [])?;
        // These describe the old group: its commit index, its members' stores, and its rejection of this member.
        transaction.execute("DELETE FROM raft_meta WHERE key IN ('committed', 'peers', 'refusal')", [])?;
        let text = |value: serde_json::Result<String>| value.expect("Raft metadata serializes to JSON");
        put_meta(&transaction, "identity", &text(to_json(identity)))?;
        put_meta(&transaction, "vote", &text(to_json(vote)))?;
        put_meta(&transaction, "purged", &text(to_json(position)))?;
        transaction.commit()
    };
    write(&mut connection).map_err(|source| OpenError::sqlite(&path, source))?;
    schema::close(connection, dir)?;
    snapshots::remove_where(dir, |other| other != number).map_err(failed)?;
    files::sync_directory(dir).map_err(failed)
}

/// Builds a restored store in a subdirectory of the data directory and then moves it into place.
///
/// The store is not built next to the data directory, because files cannot be renamed across a mount point. After a
/// crash, the leftover subdirectory prevents startup until the next restore removes it.
pub(crate) struct Staging {
    dir: PathBuf,
    work_dir: PathBuf,
    /// Whether this restore created the data directory.
    created: bool,
    _lock: File,
}

impl Staging {
    /// Locks an empty directory, creating it if necessary.
    pub(crate) fn begin(dir: &Path) -> Result<Self, OpenError> {
        let failed = |cause| OpenError::Directory { path: dir.to_owned(), cause };
        let created = !dir.exists();
        files::make_directory(dir).map_err(failed)?;
        require_empty(dir)?;
        let lock = lock_directory(dir)?;
        // Check again: a member may have used the directory before the lock was taken.
        require_empty(dir)?;
        let work_dir = dir.join(files::STAGING_DIR);
        let staging = Self { dir: dir.to_owned(), work_dir, created, _lock: lock };
        let result = staging.clear().and_then(|()| {
            files::make_directory(&staging.work_dir)?;
            files::inherit_directory_owner(&staging.work_dir)?;
            sync_directory(dir)
        });
        match result {
            Ok(()) => Ok(staging),
            Err(source) => {
                staging.abandon();
                Err(failed(source))
            }
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.work_dir
    }

    /// Moves the closed store into the data directory.
    pub(crate) fn finish(&self) -> Result<(), OpenError> {
        let move_files = || -> io::Result<()> {
            for entry in fs::read_dir(&self.work_dir)? {
                let name = entry?.file_name();
                if name != LOCK {
                    fs::rename(self.work_dir.join(&name), self.dir.join(&name))?;
                }
            }
            // The renames must be durable before the staging directory is removed.
            sync_directory(&self.dir)?;
            fs::remove_dir_all(&self.work_dir)?;
            sync_directory(&self.dir)?;
            // A new data directory is durable only after its parent has been synced.
            if self.created
                && let Some(parent) = self.dir.parent()
                && !parent.as_os_str().is_empty()
            {
                sync_directory(parent)?;
            }
            Ok(())
        };
        move_files().map_err(|cause| OpenError::Directory { path: self.dir.clone(), cause })
    }

    /// Removes the files of a failed restore. If that fails too, it only logs a warning.
    pub(crate) fn abandon(&self) {
        let result = if self.created { fs::remove_dir_all(&self.dir) } else { self.clear() };
        if let Err(error) = result {
            tracing::warn!("failed to clean up the partial restore in {}: {error}", self.dir.display());
        }
    }

    /// Removes the files of an unfinished restore. The staging directory is removed last, because its presence shows
    /// that the other files are safe to delete.
    fn clear(&self) -> io::Result<()> {
        if !self.work_dir.exists() {
            return Ok(());
        }
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if is_store_file(&entry.file_name()) {
                fs::remove_file(entry.path())?;
            }
        }
        fs::remove_dir_all(&self.work_dir)
    }
}

fn is_store_file(name: &OsStr) -> bool {
    name.to_str().is_some_and(|name| name.starts_with(DATABASE) || is_snapshot(name))
}

/// Fails unless the directory is empty or contains only an interrupted restore.
fn require_empty(dir: &Path) -> Result<(), OpenError> {
    let failed = |cause| OpenError::Directory { path: dir.to_owned(), cause };
    let unfinished = dir.join(files::STAGING_DIR).exists();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let harmless = [LOCK, LOST_AND_FOUND, files::STAGING_DIR].iter().any(|known| name == *known);
        let is_left_by_restore = unfinished && is_store_file(&name);
        if !harmless && !is_left_by_restore {
            return Err(OpenError::Config(format!("{} is not empty; restore into a new directory", dir.display())));
        }
    }
    Ok(())
}

/// Whether `dir` contains a member's store or an interrupted restore. Returns false for a database in which no member
/// identity has been saved yet.
///
/// # Errors
/// Returns [`OpenError`] if an existing database cannot be opened.
pub fn has_member(dir: &Path) -> Result<bool, OpenError> {
    if [MARKER, STAGING_DIR].iter().any(|name| dir.join(name).exists()) {
        return Ok(true);
    }
    Ok(dir.join(DATABASE).exists() && OfflineStore::open(dir)?.loaded.identity.is_some())
}
