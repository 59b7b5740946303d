//! Loads and saves the on-disk copy of a `TopologyCache`, with which an application can start while the controllers are
//! down. Routing works without this copy, so I/O errors are only logged.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use slotkeeper_core::domain::Topology;

use super::Shared;
use crate::{read_topology_file, write_topology_file};

/// Returns the saved topology, or `None` if the file is missing or unusable.
pub(super) fn load(path: &Path) -> Option<Topology> {
    match read_topology_file(path) {
        Ok(topology) => Some(topology),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "ignoring the topology file");
            None
        }
    }
}

/// Saves each new topology version until the task is aborted. If the disk is slow, intermediate versions are skipped,
/// so the poller never waits.
pub(super) async fn save_updates(shared: Arc<Shared>, path: Option<PathBuf>) {
    let Some(path) = path else { return };
    let mut versions = shared.current.watch();
    // The poller may have stored a topology before this subscription. Save that one too.
    versions.mark_changed();
    while versions.changed().await.is_ok() {
        let Some(routes) = shared.current.routes() else { continue };
        let target = path.clone();
        let write = tokio::task::spawn_blocking(move || write_topology_file(&target, routes.topology()));
        if let Ok(Err(error)) = write.await {
            tracing::warn!(path = %path.display(), %error, "cannot write the topology file");
        }
    }
}
