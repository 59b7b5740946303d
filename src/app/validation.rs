//! The error that `serve` reports for an invalid configuration, and the check that a file with a secret is private.
//!
//! The modules that validate the options and the sections of the configuration file share both.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Invalid configuration. The process exits with code 2.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("configuration file {path}: {source}")]
    Unreadable {
        /// Path of the file.
        path: String,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file has invalid TOML or an unknown key.
    #[error("configuration file {path}: {reason}")]
    Malformed {
        /// Path of the file.
        path: String,
        /// The parser's message.
        reason: String,
    },
    /// The settings contradict each other or are incomplete.
    #[error("{0}")]
    Inconsistent(String),
    /// A peer listener is configured without peer authentication.
    #[error(
        "--peer-listen requires mutual TLS (--peer-tls-cert-file) or --peer-secret-file: otherwise, any client that \
         reaches the peer port has admin rights.\nCreate certificates with `slotkeeper init`. Or create a \
         secret once, copy it to every member, and pass --peer-secret-file peer.secret:\n  \
         (umask 077; head -c 32 /dev/urandom | base64 > peer.secret)"
    )]
    MissingPeerSecret,
}

/// Whether `path` is an existing regular file that any user can read.
pub(super) fn is_world_readable(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o004 != 0)
}

pub(super) fn inconsistent(reason: impl Into<String>) -> ConfigError {
    ConfigError::Inconsistent(reason.into())
}
