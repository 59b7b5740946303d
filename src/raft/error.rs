//! Why a Raft member cannot start, or an offline recovery cannot run, and the exit code of the process for each cause.

use std::fmt;
use std::path::{Path, PathBuf};

/// Why a member failed to start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// The data directory cannot be used.
    #[error("data directory {}: {cause}", path.display())]
    Directory {
        /// The directory or a file in it.
        path: PathBuf,
        /// The I/O error. The message already includes it, so `Error::source` does not return it again.
        cause: std::io::Error,
    },
    /// Another process uses the data directory.
    #[error("data directory {} is in use by another process", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// The store or backup is in a format that this build cannot read. Nothing was written to it.
    #[error(
        "{} was written by an incompatible version of slotkeeper and is unchanged; run that version, or start a new \
         group in an empty data directory and move each cluster to it: a Redis cluster with `cluster adopt`, and any \
         other with `cluster adopt --nodes` and that version's `topology show -o json`",
        path.display()
    )]
    OtherFormat {
        /// The data directory or the backup.
        path: PathBuf,
    },
    /// The store has the format of version 0.2.0, whose backups this build can restore. Nothing was written to it.
    #[error(
        "{} was written by slotkeeper 0.2.0 and is unchanged; run that version and its `snapshot save`, and then this \
         version's `snapshot restore` with an empty data directory (see docs/how-to/upgrade.md)",
        path.display()
    )]
    Format14 {
        /// The data directory.
        path: PathBuf,
    },
    /// The store belongs to another member or group.
    #[error("the store in {} belongs to {stored}, not to {configured}", path.display())]
    OtherIdentity {
        /// The data directory.
        path: PathBuf,
        /// The identity in the store.
        stored: String,
        /// The configured identity.
        configured: String,
    },
    /// Stored data is corrupt or missing.
    #[error("{}, {location}: {reason}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The location within the file.
        location: String,
        /// What is wrong.
        reason: String,
    },
    /// The group rejected this store permanently or removed its member.
    #[error("{} can no longer be used: {reason}", path.display())]
    Refused {
        /// The database.
        path: PathBuf,
        /// The recorded reason.
        reason: String,
    },
    /// openraft failed to start.
    #[error("failed to start Raft: {0}")]
    Start(String),
}

impl OpenError {
    /// The process exit code: 2 for a configuration error, 10 for an unusable store or a full disk, and 11 for a member
    /// that its group will never accept again.
    ///
    /// The systemd unit does not restart the process after 2 or 11. A full disk therefore gets 10, because it can go
    /// away.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Directory { cause, .. } if cause.kind() == std::io::ErrorKind::StorageFull => 10,
            Self::Config(_) | Self::Directory { .. } | Self::Locked { .. } => 2,
            Self::OtherFormat { .. }
            | Self::Format14 { .. }
            | Self::OtherIdentity { .. }
            | Self::Corrupt { .. }
            | Self::Start(_) => 10,
            Self::Refused { .. } => 11,
        }
    }

    pub(super) fn corrupt(path: &Path, location: &str, reason: &dyn fmt::Display) -> Self {
        Self::Corrupt { path: path.to_owned(), location: location.to_owned(), reason: reason.to_string() }
    }

    pub(super) fn sqlite(path: &Path, error: rusqlite::Error) -> Self {
        use rusqlite::ErrorCode as Code;
        match error.sqlite_error_code() {
            Some(Code::DiskFull) => {
                let cause = std::io::Error::new(std::io::ErrorKind::StorageFull, error);
                Self::Directory { path: path.to_owned(), cause }
            }
            Some(Code::CannotOpen | Code::ReadOnly | Code::PermissionDenied) => {
                // SQLite does not say why it could not create a file, such as for lack of a free inode.
                let probe = path.parent().and_then(|dir| tempfile::tempfile_in(dir).err());
                Self::Directory { path: path.to_owned(), cause: probe.unwrap_or_else(|| std::io::Error::other(error)) }
            }
            _ => Self::corrupt(path, "the database file", &error),
        }
    }
}
