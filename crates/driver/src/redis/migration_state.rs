//! The leader's in-memory record of slots whose last `MIGRATE` had an unknown outcome. See `keys::in_doubt` for how
//! they are handled.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use slotkeeper_core::domain::{ClusterName, NodeId, Slot};

use crate::Job;

/// A slot whose last `MIGRATE` had an unknown outcome.
#[derive(Clone, Debug)]
pub(crate) struct InDoubtSlot {
    /// The source node, which ran the `MIGRATE`.
    pub(crate) node: NodeId,
    /// The primary, neither source nor target, to which the source redirects clients so that they cannot read stale
    /// copies on the target.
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
    /// Servers that reject the Lua script that wraps `MIGRATE`.
    pub(crate) without_scripts: Mutex<BTreeSet<NodeId>>,
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl InDoubtSlots {
    /// Forgets all slots at the end of a term.
    pub(crate) fn clear(&self) {
        locked(&self.slots).clear();
    }

    pub(crate) fn get(&self, job: &Job, slot: Slot) -> Option<InDoubtSlot> {
        locked(&self.slots).get(&(job.cluster.clone(), slot)).cloned()
    }
}
