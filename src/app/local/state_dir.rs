//! Finds or creates the directory in which `apply --seed` keeps its state for one Redis cluster.
//!
//! A state is the store of that command's local controller. All states of a user are directories under one root. A
//! Redis cluster has no ID, and the user can name any of its nodes as the seed. Each directory therefore lists the
//! cluster's node IDs in a file, which can be read without locking the store. A run uses the directory whose list best
//! matches the nodes that the seed reports.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use slotkeeper_cli::local::{LocalError, LocalState};
use slotkeeper_core::domain::NodeId;
use tempfile::TempDir;
use tracing::{Level, error};

use crate::app::args::LogFormat;
use crate::app::telemetry;
use crate::controller::Controller;
use crate::raft::{self, OpenError};

/// The file with one node ID per line.
const NODES_FILE: &str = "nodes";
/// The directory of the Raft store.
const STORE_DIR: &str = "store";
/// The directory under the root to which states of format 14 are moved. Version 0.2.0 can use it as its root.
const FORMAT_14_DIR: &str = "0.2.0";
/// The file in a store of format 14 that a running command has locked.
const FORMAT_14_LOCK: &str = "slotkeeper.lock";
/// A new state is named after this many digits of its lowest node ID, so that two first runs choose the same.
const NAME_DIGITS: usize = 12;

/// The directory of one cluster's state.
pub(super) enum StateDir {
    /// A directory under the root, which later runs find again.
    Kept(PathBuf),
    /// A directory that is deleted when this value is dropped.
    Temporary(TempDir),
}

impl StateDir {
    /// Returns the directory for the cluster that has `nodes`, which must not be empty. `state` says whether to use a
    /// kept directory, and whether to create one that is missing. Otherwise the directory is temporary.
    pub fn select(state: &LocalState, nodes: &[NodeId]) -> Result<Self, LocalError> {
        let temporary = || {
            let dir = tempfile::Builder::new().prefix("slotkeeper-").tempdir();
            dir.map(Self::Temporary).map_err(|error| describe_error(&std::env::temp_dir(), &error))
        };
        let (LocalState::Kept(root) | LocalState::KeptIfPresent(root)) = state else { return temporary() };
        if let LocalState::Kept(root) = state {
            set_format_14_aside(root, nodes)?;
        }
        match Self::find(root, nodes)? {
            Some(dir) => Ok(dir),
            None if matches!(state, LocalState::KeptIfPresent(_)) => temporary(),
            None => create(root, nodes).map(Self::Kept).map_err(|error| describe_error(root, &error)),
        }
    }

    /// Returns the directory under `root` for the cluster that has `nodes`, if there is one. A state of format 14 does
    /// not count.
    pub fn find(root: &Path, nodes: &[NodeId]) -> Result<Option<Self>, LocalError> {
        let found = find_best_match(root, nodes).map_err(|error| describe_error(root, &error))?;
        let Some(dir) = found else { return Ok(None) };
        if has_format_14(&dir) {
            report_unused_state("ignoring", &dir, root);
            return Ok(None);
        }
        Ok(Some(Self::Kept(dir)))
    }

    pub fn path(&self) -> &Path {
        match self {
            Self::Kept(path) => path,
            Self::Temporary(dir) => dir.path(),
        }
    }

    pub fn store_path(&self) -> PathBuf {
        self.path().join(STORE_DIR)
    }
}

fn describe_error(dir: &Path, error: &io::Error) -> LocalError {
    LocalError::Failed(format!("state directory {}: {error}", dir.display()))
}

fn has_format_14(dir: &Path) -> bool {
    matches!(raft::check_format(&dir.join(STORE_DIR)), Err(OpenError::Format14 { .. }))
}

/// Moves the cluster's state out of the way if it has format 14. The command then starts from what the servers say, as
/// it does on another machine.
fn set_format_14_aside(root: &Path, nodes: &[NodeId]) -> Result<(), LocalError> {
    let found = find_best_match(root, nodes).map_err(|error| describe_error(root, &error))?;
    let Some(dir) = found.filter(|dir| has_format_14(dir)) else { return Ok(()) };
    let failed = |error| describe_error(&dir, &error);
    let lock = File::options().append(true).create(true).open(dir.join(STORE_DIR).join(FORMAT_14_LOCK));
    let lock = lock.map_err(failed)?;
    lock.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => LocalError::Conflict(format!(
            "slotkeeper 0.2.0 is working on this cluster: it holds the state in {}",
            dir.display()
        )),
        TryLockError::Error(error) => failed(error),
    })?;
    let new_root = root.join(FORMAT_14_DIR);
    DirBuilder::new().recursive(true).mode(0o700).create(&new_root).map_err(failed)?;
    let new_dir = choose_unused_dir(&new_root, nodes);
    fs::rename(&dir, &new_dir).map_err(failed)?;
    report_unused_state("set aside", &new_dir, &new_root);
    Ok(())
}

/// Zones and weights are the only part of a state that the servers do not have.
fn report_unused_state(verb: &str, dir: &Path, root: &Path) {
    let message = format!(
        "{verb} the state of version 0.2.0 in {}\n  its zones and weights no longer apply; to keep them, pass the \
         output of that version's `cluster export --seed ADDRESS --state-dir {}` to `apply -f`",
        dir.display(),
        root.display()
    );
    telemetry::report(LogFormat::Text, Level::WARN, &message);
}

/// Returns the directory whose list shares the most nodes with `nodes`. The shared nodes must be at least half of the
/// shorter list. One is not enough, because a server can keep its ID when it moves to another cluster.
fn find_best_match(root: &Path, nodes: &[NodeId]) -> io::Result<Option<PathBuf>> {
    let is_absent = |error: &io::Error| matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);
    let entries = match fs::read_dir(root) {
        Err(error) if is_absent(&error) => return Ok(None),
        entries => entries?,
    };
    let mut best = None;
    for entry in entries {
        let dir = entry?.path();
        let text = match fs::read_to_string(dir.join(NODES_FILE)) {
            Err(error) if is_absent(&error) => continue,
            text => text?,
        };
        let recorded: BTreeSet<&str> = text.lines().collect();
        let shared = nodes.iter().filter(|node| recorded.contains(node.as_str())).count();
        if shared > 0 && 2 * shared >= recorded.len().min(nodes.len()) {
            // A tie is decided by the path, so that the result does not depend on the order of the entries.
            best = best.max(Some((shared, dir)));
        }
    }
    Ok(best.map(|(_, dir)| dir))
}

fn choose_unused_dir(root: &Path, nodes: &[NodeId]) -> PathBuf {
    let lowest = nodes.iter().min().map_or("", NodeId::as_str);
    let name: String = lowest.chars().take(NAME_DIGITS).collect();
    // If a state has that name, it belongs to a cluster that the node has left, so append a number.
    let mut names = (1..=u32::MAX).map(|number| if number == 1 { name.clone() } else { format!("{name}-{number}") });
    let name = names.find(|name| !root.join(name).join(NODES_FILE).exists()).expect("some name is unused");
    root.join(name)
}

fn create(root: &Path, nodes: &[NodeId]) -> io::Result<PathBuf> {
    let dir = choose_unused_dir(root, nodes);
    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    write_nodes(&dir, nodes)?;
    Ok(dir)
}

/// Replaces the list of nodes in `dir` atomically.
fn write_nodes(dir: &Path, nodes: &[NodeId]) -> io::Result<()> {
    let text: String = nodes.iter().flat_map(|node| [node.as_str(), "\n"]).collect();
    let file = tempfile::NamedTempFile::new_in(dir)?;
    fs::write(file.path(), text)?;
    file.as_file().sync_all()?;
    file.persist(dir.join(NODES_FILE)).map(drop).map_err(|error| error.error)
}

/// Keeps the list of nodes in `dir` equal to the controller's, including the nodes that have not joined yet.
pub(super) async fn record_nodes(controller: Controller, dir: PathBuf) {
    // `applied` changes with each Raft entry that the controller applies.
    let mut applied = controller.applied();
    let mut recorded = Vec::new();
    while applied.changed().await.is_ok() {
        let clusters = controller.clusters();
        let nodes: Vec<NodeId> = clusters.iter().flat_map(|cluster| cluster.nodes.keys()).cloned().collect();
        // A new state has no nodes until the first import. An empty list would make the directory impossible to find.
        if nodes.is_empty() || nodes == recorded {
            continue;
        }
        recorded = nodes;
        if let Err(error) = tokio::task::block_in_place(|| write_nodes(&dir, &recorded)) {
            error!(dir = %dir.display(), %error, "failed to record the nodes; a later run may not find this state");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_found_while_most_nodes_are_shared() {
        let root = tempfile::tempdir().unwrap();
        let select = |names: &str| {
            let nodes: Vec<NodeId> = names.split(' ').map(|name| name.parse().unwrap()).collect();
            let dir = StateDir::select(&LocalState::Kept(root.path().to_owned()), &nodes).unwrap();
            dir.path().file_name().unwrap().to_str().unwrap().to_owned()
        };
        fs::write(root.path().join("unrelated file"), "").unwrap();
        assert_eq!(select("b a c d"), "a");
        assert_eq!(select("c d e f g h"), "a", "nodes were replaced and added");
        assert_eq!(select("d"), "a", "the others have not joined yet");
        assert_eq!(select("a x y z"), "a-2", "one node moved to another cluster");
        assert_eq!(select("a x y"), "a-2");
        assert_eq!(select("m"), "m");
    }
}
