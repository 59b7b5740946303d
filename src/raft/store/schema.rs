//! Locks a member's data directory, and opens, migrates and closes its SQLite database.
//!
//! The database runs in WAL mode: SQLite appends each commit to a write-ahead log, and a *WAL checkpoint* later copies
//! the commits into the database file. Until then, the WAL has the only copy of acknowledged Raft entries. This file
//! therefore runs the checkpoints itself. Before the WAL is truncated or removed, it records in the marker file (see
//! `marker`) that the WAL is no longer needed.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};

use super::files::{self, DATABASE, LOCK, STAGING_DIR};
use super::format::record_format;
use super::marker;
use crate::raft::OpenError;

/// The schema version is the number of migrations applied. Never edit a released migration.
///
/// A migration may only add what earlier builds can ignore, such as a table or an index, because they open the database
/// again after a downgrade. What they must not read is kept from them by its command version.
const MIGRATIONS: &[&str] = &[include_str!("../../../migrations/0001_initial.sql")];

/// WAL size in pages that triggers a checkpoint.
const CHECKPOINT_PAGES: i64 = 1_000;

/// Locks the data directory until the returned file is dropped.
pub(super) fn lock_directory(dir: &Path) -> Result<File, OpenError> {
    let failed = |cause| OpenError::Directory { path: dir.to_owned(), cause };
    files::make_directory(dir).map_err(failed)?;
    let lock = files::open(&dir.join(LOCK), false).map_err(failed)?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(OpenError::Locked { path: dir.to_owned() }),
        Err(TryLockError::Error(source)) => Err(failed(source)),
    }
}

/// Fails if the directory contains an interrupted restore.
pub(super) fn check_no_partial_restore(dir: &Path) -> Result<(), OpenError> {
    let staging_dir = dir.join(STAGING_DIR);
    if staging_dir.exists() {
        let reason = "`snapshot restore` was interrupted; run the same command again";
        return Err(OpenError::corrupt(&staging_dir, "the restored store", &reason));
    }
    Ok(())
}

/// SQLite's `synchronous` setting.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sync {
    Full,
    /// Never syncs. Used only with simulated disks.
    #[cfg(feature = "test-util")]
    Off,
}

/// Opens the writer's connection and applies migrations.
pub(super) fn open_database(dir: &Path, sync: Sync) -> Result<Connection, OpenError> {
    let path = dir.join(DATABASE);
    // Create the database file with owner-only permissions, because SQLite would make it world-readable. SQLite gives
    // the WAL the same permissions.
    files::open(&path, false).map_err(|cause| OpenError::Directory { path: path.clone(), cause })?;
    let failed = |source| OpenError::sqlite(&path, source);
    let mut connection = Connection::open(&path).map_err(failed)?;
    if matches!(sync, Sync::Full) {
        // Stop SQLite from deleting the WAL on close while the marker file says that the WAL must exist; see `close`.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).map_err(failed)?;
    }
    // In WAL mode, SQLite syncs each commit to disk only with `synchronous = FULL`.
    let synchronous = match sync {
        Sync::Full => "FULL",
        #[cfg(feature = "test-util")]
        Sync::Off => "OFF",
    };
    connection.pragma_update(None, "synchronous", synchronous).map_err(failed)?;
    // On macOS, a plain fsync leaves the data in the cache of the drive. Other systems ignore this setting.
    connection.pragma_update(None, "fullfsync", true).map_err(failed)?;
    record_format(&connection).map_err(failed)?;
    connection.pragma_update(None, "journal_mode", "WAL").map_err(failed)?;
    connection.pragma_update(None, "temp_store", "MEMORY").map_err(failed)?;
    // Disable automatic checkpoints, which ignore sync failures. The writer calls `checkpoint_if_large` instead.
    connection.pragma_update(None, "wal_autocheckpoint", 0).map_err(failed)?;
    migrate(&mut connection, &path)?;
    Ok(connection)
}

/// Checkpoints the WAL once it reaches `CHECKPOINT_PAGES`. SQLite's automatic checkpoint is not used, because it
/// ignores a failed sync and tries again later.
pub(super) fn checkpoint_if_large(connection: &Connection) -> rusqlite::Result<()> {
    // `NOOP` copies nothing, and only reports the number of pages in the WAL.
    let pages: i64 = connection.prepare_cached("PRAGMA wal_checkpoint(NOOP)")?.query_row([], |row| row.get(1))?;
    if pages < CHECKPOINT_PAGES {
        return Ok(());
    }
    connection.prepare_cached("PRAGMA wal_checkpoint(PASSIVE)")?.query_row([], |_| Ok(()))
}

/// Checkpoints the WAL and records in the marker file that the WAL is no longer required. Returns false, leaving the
/// marker unchanged, if a reader prevented a complete checkpoint.
pub(super) fn checkpoint(connection: &Connection, dir: &Path) -> Result<bool, OpenError> {
    let read = |row: &rusqlite::Row<'_>| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?, row.get::<_, i64>(2)?));
    let (blocked, wal_pages, copied_pages) = connection
        .query_row("PRAGMA wal_checkpoint(PASSIVE)", [], read)
        .map_err(|source| OpenError::sqlite(&dir.join(DATABASE), source))?;
    let complete = blocked == 0 && copied_pages == wal_pages;
    if complete {
        marker::mark_checkpointed(dir)?;
    }
    Ok(complete)
}

/// Checkpoints and truncates the WAL. This removes any frames left by a write that a crash interrupted, which
/// `check_wal` could mistake for lost commits at a later startup.
pub(super) fn truncate_wal(connection: &Connection, dir: &Path) -> Result<(), OpenError> {
    if checkpoint(connection, dir)? {
        connection
            .query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))
            .map_err(|source| OpenError::sqlite(&dir.join(DATABASE), source))?;
    }
    Ok(())
}

/// Closes the database and removes the WAL if it is fully checkpointed.
pub(super) fn close(connection: Connection, dir: &Path) -> Result<(), OpenError> {
    let failed = |source| OpenError::sqlite(&dir.join(DATABASE), source);
    if checkpoint(&connection, dir)? {
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false).map_err(failed)?;
    }
    connection.close().map_err(|(_, source)| failed(source))
}

pub(super) fn open_reader(dir: &Path) -> rusqlite::Result<Connection> {
    Connection::open_with_flags(dir.join(DATABASE), OpenFlags::SQLITE_OPEN_READ_ONLY)
}

pub(super) fn wal_path(dir: &Path) -> PathBuf {
    dir.join(format!("{DATABASE}-wal"))
}

/// Applies the missing migrations, each in its own transaction. A database that a newer release has migrated stays
/// as it is.
fn migrate(connection: &mut Connection, path: &Path) -> Result<(), OpenError> {
    let failed = |source| OpenError::sqlite(path, source);
    let done: u16 = connection.query_row("PRAGMA user_version", [], |row| row.get(0)).map_err(failed)?;
    for (sql, version) in MIGRATIONS.iter().zip(1_i64..).skip(usize::from(done)) {
        let transaction = connection.transaction().map_err(failed)?;
        transaction.execute_batch(sql).map_err(failed)?;
        transaction.pragma_update(None, "user_version", version).map_err(failed)?;
        transaction.commit().map_err(failed)?;
    }
    Ok(())
}
