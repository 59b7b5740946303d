//! Chooses the snapshot from which a member starts.
//!
//! That is the newest one that is intact, belongs to the member's group, and reaches the start of the log. For example,
//! if the log is purged up to entry 900 and the snapshot at 1000 is corrupt, one at 950 will do, but one at 850 will
//! not.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::snapshot_format::{SnapshotError, SnapshotFile};
use super::snapshots::{TEMP_FILES, list, read_header};
use crate::raft::OpenError;
use crate::raft::types::SnapshotMeta;
use crate::state::State;

/// A verified snapshot.
pub(super) struct LoadedSnapshot {
    pub(super) meta: SnapshotMeta,
    pub(super) state: State,
    pub(super) snapshot_file: Arc<SnapshotFile>,
    /// Whether this snapshot was loaded because a newer one was corrupt. If so, the oldest audit records that its
    /// header lists may already have been deleted.
    pub(super) is_fallback: bool,
}

/// Loads the snapshot that this module's header describes. Returns `None` if there is none and nothing was purged.
/// Also deletes temporary files and snapshots of other Raft groups.
pub(super) fn load(
    dir: &Path,
    group_id: Option<&str>,
    first_unpurged: u64,
) -> Result<Option<LoadedSnapshot>, OpenError> {
    let failed = |cause| OpenError::Directory { path: dir.to_owned(), cause };
    for name in TEMP_FILES {
        match fs::remove_file(dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
    }
    let found = newest_valid(dir, group_id, first_unpurged)?;
    for (_, path) in list(dir).map_err(failed)? {
        if read_header(&path).is_some_and(|header| Some(header.group_id.as_str()) != group_id) {
            fs::remove_file(path).map_err(failed)?;
        }
    }
    Ok(found)
}

/// Tries the snapshots from the newest to the oldest, and returns the first that `load` can use.
fn newest_valid(dir: &Path, group_id: Option<&str>, first_unpurged: u64) -> Result<Option<LoadedSnapshot>, OpenError> {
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
        let (state, snapshot_file) = match read {
            Ok(read) => read,
            // Do not fall back to an older snapshot: that would discard state written by a newer slotkeeper version.
            Err(error @ (SnapshotError::Newer { .. } | SnapshotError::OtherFormat { .. })) => {
                return Err(OpenError::corrupt(&path, "the snapshot", &error));
            }
            Err(error) => {
                tracing::error!("{} is corrupt; trying the previous snapshot: {error}", path.display());
                corrupt.get_or_insert((path, error));
                continue;
            }
        };
        // `force-new-group` gives the store a new group ID, and can leave a snapshot of the old group behind.
        if snapshot_file.header.group_id != group_id {
            continue;
        }
        let meta = snapshot_file.header.meta.clone();
        // The log must continue where the snapshot ends, or the entries in between would be missing.
        let first_uncovered = meta.last_log_id.as_ref().map_or(0, |log| log.index + 1);
        if first_uncovered < first_unpurged {
            continue;
        }
        if let Some((path, _)) = &corrupt {
            // Only the two newest snapshots are kept, so the next one would otherwise evict this valid one.
            fs::remove_file(path).map_err(failed)?;
        }
        let snapshot_file = Arc::new(snapshot_file);
        return Ok(Some(LoadedSnapshot { meta, state, snapshot_file, is_fallback: corrupt.is_some() }));
    }
    // If nothing was purged, the log alone can rebuild the state.
    if first_unpurged == 0 {
        return Ok(None);
    }
    Err(match corrupt {
        Some((path, error)) => OpenError::corrupt(&path, "the snapshot", &error),
        None => OpenError::corrupt(
            dir,
            "snapshots",
            &format!("no snapshot covers the purged entries before {first_unpurged}"),
        ),
    })
}
