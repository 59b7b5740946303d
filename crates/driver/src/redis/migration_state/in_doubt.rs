//! Records the slots whose last `MIGRATE` had an unknown outcome, such as `IOERR`.
//!
//! Both servers may then have a key. If a client deletes it on the source, `ASK` would send the next client to the
//! stale copy on the target. `MIGRATE` therefore runs in a Lua script, which on such an error marks the slot as
//! `MIGRATING` to a third primary. `keys::in_doubt` later deletes the copies and resumes the migration.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterName, NodeId, Slot};

use crate::Job;

/// What is known about the failed `MIGRATE` of one slot.
#[derive(Clone, Debug)]
pub(crate) struct InDoubtSlot {
    /// The source node, which ran the `MIGRATE`.
    pub(crate) node: NodeId,
    /// The primary, neither source nor target, to which the source redirects clients so that they cannot read stale
    /// copies on the target. It sends them back to the source.
    pub(crate) redirect: NodeId,
    /// The keys of the failed `MIGRATE` that remained on the source. Any copies of them on the target are stale.
    pub(crate) keys: BTreeSet<Vec<u8>>,
    /// Whether the target may still execute `RESTORE-ASKING` commands from the failed `MIGRATE`.
    pub(crate) may_arrive: bool,
    /// Whether `keys` lists every key of which the target may have a stale copy.
    pub(crate) complete: bool,
}

/// The slots of all clusters whose last `MIGRATE` had an unknown outcome. This record is not replicated: a new leader
/// can find such slots on the nodes, but cannot tell which keys are affected.
#[derive(Debug, Default)]
pub(crate) struct InDoubtSlots {
    pub(crate) slots: Mutex<BTreeMap<(ClusterName, Slot), InDoubtSlot>>,
    /// Servers that have rejected the Lua script that wraps `MIGRATE`. They get the plain command until this process
    /// ends.
    pub(crate) without_scripts: Mutex<BTreeSet<NodeId>>,
}

impl InDoubtSlots {
    pub(crate) fn get(&self, job: &Job, slot: Slot) -> Option<InDoubtSlot> {
        self.slots.lock().get(&(job.cluster.clone(), slot)).cloned()
    }
}
