//! The progress of `slotkeeper maintenance roll`, kept in a file so that the command continues when it is run again.
//!
//! The controller does not know which steps are done, so the command records that here. A lock file keeps a second roll
//! of the same cluster from using the journal.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{MaintenanceTarget, NodeId};
use slotkeeper_core::wire::Timestamp;

use crate::error::CliError;

/// What an unfinished roll has done.
#[derive(Debug, Serialize, Deserialize)]
pub struct Progress {
    pub started_at: Timestamp,
    /// The name of the roll, which it sends with each request. Once a reviewer has approved the first switchover with
    /// this name, the others need no approval.
    pub id: String,
    /// The SHA-256 of the shell command. The command itself is not stored, because it may contain a password.
    pub command_sha256: String,
    /// The nodes that have restarted and are back in service.
    pub done: BTreeSet<NodeId>,
    /// The step that has begun.
    pub current: Option<CurrentStep>,
}

/// A step that has begun and not finished. It is recorded before its maintenance is requested, so that the next run
/// does not mistake that maintenance for another user's.
#[derive(Debug, Serialize, Deserialize)]
pub struct CurrentStep {
    /// The node or host that the step restarts.
    pub target: MaintenanceTarget,
    /// Each server's `run_id`, which changes in a restart, from before the shell command. It is `None` until the
    /// command starts, and again if the command fails.
    pub run_ids: Option<Vec<String>>,
    /// Whether an earlier roll with another shell command has begun this step. Its restart is awaited, but the nodes
    /// must then restart again with the new command.
    pub is_abandoned: bool,
}

/// The file with the progress of one cluster's roll.
pub struct Journal {
    path: PathBuf,
    /// Holds the lock until the journal is dropped or the process ends.
    _lock: File,
}

impl Journal {
    /// Locks the journal `name` in `dir`.
    ///
    /// # Errors
    /// Fails if another process holds it.
    pub fn open(dir: &Path, name: &str) -> Result<Self, CliError> {
        let path = dir.join(name).with_extension("json");
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        let lock = created.and_then(|()| File::create(path.with_extension("lock")));
        let lock = lock.map_err(|error| describe_io_error(&path, &error))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { path, _lock: lock }),
            Err(TryLockError::WouldBlock) => {
                Err(CliError::conflict(format!("another roll of this cluster is running: it holds {}", path.display())))
            }
            Err(TryLockError::Error(error)) => Err(describe_io_error(&path, &error)),
        }
    }

    /// Returns `None` if no roll is unfinished.
    pub fn read(&self) -> Result<Option<Progress>, CliError> {
        match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(describe_io_error(&self.path, &error)),
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| {
                CliError::invalid(format!("{} is damaged ({error}): pass --start-over", self.path.display()))
            }),
        }
    }

    /// Replaces the file atomically, so that a crash leaves either the old or the new progress.
    pub fn write(&self, progress: &Progress) -> Result<(), CliError> {
        let write = || {
            let staged = self.path.with_extension("new");
            let file = File::create(&staged)?;
            serde_json::to_writer(&file, progress)?;
            file.sync_all()?;
            fs::rename(staged, &self.path)
        };
        write().map_err(|error| describe_io_error(&self.path, &error))
    }

    /// Deletes the file once the roll has finished, so that the next run starts a new roll.
    pub fn remove(&self) -> Result<(), CliError> {
        fs::remove_file(&self.path).map_err(|error| describe_io_error(&self.path, &error))
    }
}

fn describe_io_error(path: &Path, error: &io::Error) -> CliError {
    CliError::error(format!("cannot keep the progress in {}: {error}", path.display()))
}
