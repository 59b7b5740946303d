//! What [`Driver::save_keys`](crate::Driver::save_keys) remembers and reports while targets write their keys to disk.

use std::collections::BTreeMap;

use slotkeeper_core::domain::NodeId;

use crate::Reason;
use crate::redis::SaveProof;

/// What has been seen of each server's disk since the last key has moved. The caller starts with a new one whenever
/// more keys move.
#[derive(Debug, Default)]
pub struct SaveLog(pub(crate) BTreeMap<NodeId, SaveProof>);

/// A target whose keys are not known to be on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsavedTarget {
    /// What keeps them from being there.
    pub state: SaveState,
    /// The same for the operator.
    pub reason: Reason,
}

/// Why a target's keys are not known to be on disk. The states that an operator should see first come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SaveState {
    /// The server fails to save, or refuses the command. It is asked again from time to time.
    Obstructed,
    /// The server is writing.
    Writing,
    /// The server is about to be asked.
    Queued,
    /// The shard has no reachable primary.
    Unreachable,
    /// The server hides whether it has persistence, and is therefore not asked.
    Unknown,
}
