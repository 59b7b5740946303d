//! The progress of a roll, kept in a file so that the command continues when it is run again.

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
    /// The name under which a group approves the roll.
    pub id: String,
    /// The SHA-256 of the command, which may contain a password.
    pub command_sha256: String,
    /// The nodes that have restarted and are back in service.
    pub done: BTreeSet<NodeId>,
    /// The step that has begun.
    pub current: Option<CurrentStep>,
}

/// A step whose maintenance belongs to the roll.
#[derive(Debug, Serialize, Deserialize)]
pub struct CurrentStep {
    pub target: MaintenanceTarget,
    /// The run IDs from before the command, if it has started and is not known to have failed.
    pub run_ids: Option<Vec<String>>,
    /// Whether `run_ids` are from an abandoned roll, whose restart does not count for this one.
    pub is_abandoned: bool,
}

/// The file with the progress of one cluster's roll.
pub struct Journal {
    path: PathBuf,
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
        let lock = lock.map_err(|error| describe(&path, &error))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { path, _lock: lock }),
            Err(TryLockError::WouldBlock) => {
                Err(CliError::conflict(format!("another roll of this cluster is running: it holds {}", path.display())))
            }
            Err(TryLockError::Error(error)) => Err(describe(&path, &error)),
        }
    }

    /// Returns `None` if no roll is unfinished.
    pub fn read(&self) -> Result<Option<Progress>, CliError> {
        match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(describe(&self.path, &error)),
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| {
                CliError::invalid(format!("{} is damaged ({error}): pass --start-over", self.path.display()))
            }),
        }
    }

    pub fn write(&self, progress: &Progress) -> Result<(), CliError> {
        let write = || {
            let staged = self.path.with_extension("new");
            let file = File::create(&staged)?;
            serde_json::to_writer(&file, progress)?;
            file.sync_all()?;
            fs::rename(staged, &self.path)
        };
        write().map_err(|error| describe(&self.path, &error))
    }

    pub fn remove(&self) -> Result<(), CliError> {
        fs::remove_file(&self.path).map_err(|error| describe(&self.path, &error))
    }
}

fn describe(path: &Path, error: &io::Error) -> CliError {
    CliError::error(format!("cannot keep the progress in {}: {error}", path.display()))
}
