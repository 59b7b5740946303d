//! Describes a snapshot: a copy of the controllers' replicated state, which also serves as a backup.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

/// The result of taking a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SnapshotTaken {
    /// Member that stored the snapshot.
    pub member_id: u64,
    /// Index of the last log entry in the snapshot.
    pub index: u64,
}

/// The contents of a snapshot file, as shown by `slotkeeper snapshot verify`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSummary {
    /// Version of slotkeeper that wrote the file.
    pub written_by: String,
    /// Raft group ID.
    pub group_id: String,
    /// Index of the last log entry in the snapshot.
    pub index: u64,
    /// Raft term of the last log entry in the snapshot.
    pub term: u64,
    /// ID and peer address of each member.
    pub members: Vec<(u64, String)>,
    /// Every cluster with its version, `GENERATION.EPOCH`.
    pub clusters: Vec<(String, String)>,
    /// Sequence numbers of the first and last audit record, if any.
    pub audit: Option<(u64, u64)>,
    /// SHA-256 of the state. Matches `state_hash` in `/v1/status` at the same index.
    pub state_hash: String,
    /// SHA-256 checksum of the snapshot's content.
    pub sha256: String,
    /// File size in bytes.
    pub bytes: u64,
}
