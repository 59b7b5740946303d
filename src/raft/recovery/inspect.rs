//! Verifies a snapshot file or a backup, for `snapshot verify` and before a restore.

use std::fs::File;
use std::path::Path;

use slotkeeper_core::domain::{ClusterName, MemberId, Version};

use crate::raft::OpenError;
use crate::raft::store::snapshot_format::{Header, SnapshotError, SnapshotFile};
use crate::state::State;

/// Summary of a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotContents {
    /// The slotkeeper version that wrote the snapshot.
    pub written_by: String,
    /// The group that took the snapshot.
    pub group_id: String,
    /// Index of the last log entry included.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// Member IDs and peer addresses.
    pub members: Vec<(MemberId, String)>,
    /// Cluster names and versions.
    pub clusters: Vec<(ClusterName, Version)>,
    /// Sequence numbers of the first and last audit record, if any.
    pub audit: Option<(u64, u64)>,
    /// SHA-256 of the state, as reported by `/v1/status`.
    pub state_hash: String,
    /// SHA-256 checksum of the snapshot file's content.
    pub sha256: String,
    /// Size of the file in bytes.
    pub bytes: u64,
}

/// Reads and checks a snapshot file.
///
/// # Errors
/// Returns [`OpenError`] if the file is corrupt or has another format.
pub fn inspect(path: &Path) -> Result<SnapshotContents, OpenError> {
    let (snapshot_file, state) = open_snapshot(path)?;
    let Header { written_by, group_id, meta, audit, records, .. } = snapshot_file.header;
    let nodes = meta.last_membership.membership().nodes();
    Ok(SnapshotContents {
        written_by,
        group_id,
        index: meta.last_log_id.map_or(0, |id| id.index),
        term: meta.last_log_id.map_or(0, |id| **id.committed_leader_id()),
        members: nodes.map(|(&id, node)| (id, node.addr.clone())).collect(),
        clusters: versions(&state),
        audit: (records > 0).then_some((audit.first, audit.last)),
        state_hash: state.hash(),
        sha256: snapshot_file.sha256,
        bytes: snapshot_file.bytes,
    })
}

/// Opens a snapshot file, verifies all of it, and returns it with its state.
pub(super) fn open_snapshot(path: &Path) -> Result<(SnapshotFile, State), OpenError> {
    let unusable = |reason: &dyn std::fmt::Display| OpenError::Config(format!("{}: {reason}", path.display()));
    let file = File::open(path).map_err(|error| unusable(&error))?;
    if file.metadata().is_ok_and(|found| found.is_dir()) {
        return Err(unusable(&"is a directory, not a snapshot"));
    }
    let corrupt = |error| match error {
        SnapshotError::OtherFormat { .. } => OpenError::OtherFormat { path: path.to_owned() },
        error => OpenError::corrupt(path, "the snapshot", &error),
    };
    let snapshot_file = SnapshotFile::open(file).map_err(corrupt)?;
    let state = snapshot_file.state().map_err(corrupt)?;
    if snapshot_file.header.records > 0 {
        snapshot_file.check_records().map_err(corrupt)?;
    }
    Ok((snapshot_file, state))
}

pub(super) fn versions(state: &State) -> Vec<(ClusterName, Version)> {
    state.clusters.values().map(|cluster| (cluster.name.clone(), cluster.version())).collect()
}
