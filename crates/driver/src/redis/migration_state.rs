//! The state that concurrent key-by-key migrations and repairs share, such as locks and learned batch sizes.
//!
//! The Redis driver has one [`MigrationState`], which exists only in the leader's memory and is cleared when its Raft
//! term ends. Most of it is kept per target node, because several actions can move slots to one target.
//!
//! A node *claims* slots when it makes itself their owner, and then broadcasts all of its slots. Just before, the
//! driver places a *veto*: it names the target as the owner of one of these slots on other primaries. They then refuse
//! to elect a replica of the source that has missed the claim and would win the slots back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterName, NodeId, ShardId, Slot};
use tokio::time::Instant;

use super::headroom::Headroom;
use super::throttle::BatchSizer;
use super::window::Window;
use crate::Job;

/// The state that actions share during one Raft leader term.
#[derive(Debug, Default)]
pub(crate) struct MigrationState {
    pub(crate) in_doubt: InDoubtSlots,
    pub(crate) batch_sizes: BatchSizes,
    pub(crate) repair_locks: RepairLocks,
    repair_batch_locks: Mutex<BTreeMap<ClusterName, Arc<tokio::sync::Mutex<()>>>>,
    windows: Mutex<BTreeMap<NodeId, Arc<Window>>>,
    headrooms: Mutex<BTreeMap<NodeId, Arc<Headroom>>>,
    claim_locks: Mutex<BTreeMap<NodeId, Arc<ClaimLock>>>,
    exports: Mutex<BTreeMap<(ClusterName, ShardId), Weak<Export>>>,
}

/// Lets one action at a time claim slots on a node. The broadcast of one action's claim lacks the slot of another
/// action's veto, and would cancel that veto. The value is the wait that the node's claims are in, if any.
pub(crate) type ClaimLock = tokio::sync::Mutex<Option<EpochWait>>;

/// The wait of a target's claims for other nodes to learn its config epoch. A veto works only once they know that this
/// epoch exceeds the source's.
#[derive(Debug)]
pub(crate) struct EpochWait {
    /// When the wait began.
    pub(crate) since: Instant,
    /// When the driver last tried to spread the epoch.
    pub(crate) announced_at: Instant,
}

/// Exists while an action moves slots away from a shard. The servers do not show that between two hand-overs.
#[derive(Debug)]
pub(crate) struct Export;

impl MigrationState {
    /// Notes that an action moves slots away from `shard`, until the result is dropped.
    pub(crate) fn begin_export(&self, job: &Job, shard: &ShardId) -> Arc<Export> {
        let key = (job.cluster.clone(), shard.clone());
        let mut exports = self.exports.lock();
        let export = exports.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Export));
        exports.insert(key, Arc::downgrade(&export));
        export
    }

    /// Returns whether any action still holds a result of [`Self::begin_export`] for `shard`.
    pub(crate) fn is_exporting(&self, job: &Job, shard: &ShardId) -> bool {
        let key = (job.cluster.clone(), shard.clone());
        self.exports.lock().get(&key).is_some_and(|export| export.strong_count() > 0)
    }

    /// Forgets the state of the term that has ended.
    ///
    /// `exports` needs no clearing, because each entry lapses when its actions are dropped.
    pub(crate) fn clear(&self) {
        self.in_doubt.slots.lock().clear();
        self.batch_sizes.0.lock().clear();
        self.repair_locks.0.lock().clear();
        self.repair_batch_locks.lock().clear();
        self.windows.lock().clear();
        self.headrooms.lock().clear();
        self.claim_locks.lock().clear();
    }

    /// Returns the lock that lets one repair at a time send a batch, so that no two servers run `MIGRATE` to each
    /// other.
    pub(crate) fn repair_batch_lock(&self, cluster: &ClusterName) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.repair_batch_locks.lock().entry(cluster.clone()).or_default())
    }

    pub(crate) fn claim_lock(&self, target: &NodeId) -> Arc<ClaimLock> {
        Arc::clone(self.claim_locks.lock().entry(target.clone()).or_default())
    }

    /// Returns the record of how much more data `target` can take before it evicts keys.
    pub(crate) fn headroom(&self, target: &NodeId) -> Arc<Headroom> {
        Arc::clone(self.headrooms.lock().entry(target.clone()).or_default())
    }

    /// Returns the record of the keys that `target` has received, but that its replicas have not confirmed.
    pub(crate) fn window(&self, target: &NodeId) -> Arc<Window> {
        Arc::clone(self.windows.lock().entry(target.clone()).or_default())
    }
}

/// The adaptive `MIGRATE` batch size for each source and target.
#[derive(Debug, Default)]
pub(crate) struct BatchSizes(Mutex<BTreeMap<[NodeId; 2], BatchSizer>>);

impl BatchSizes {
    /// Returns the batch size learned from earlier migrations on `route`, or a small initial size.
    pub(crate) fn get(&self, route: &[NodeId; 2], max_block_time: Duration) -> BatchSizer {
        self.0.lock().get(route).unwrap_or(&BatchSizer::new(max_block_time)).with_limit(max_block_time)
    }

    pub(crate) fn insert(&self, route: [NodeId; 2], sizer: BatchSizer) {
        self.0.lock().insert(route, sizer);
    }
}

/// One lock per cluster, so that only one repair action at a time assigns a slot to a node.
#[derive(Debug, Default)]
pub(crate) struct RepairLocks(Mutex<BTreeMap<ClusterName, Arc<tokio::sync::Mutex<Instant>>>>);

impl RepairLocks {
    /// Returns the lock of `cluster`, which stores the time of the last assignment.
    pub(crate) fn get(&self, cluster: &ClusterName) -> Arc<tokio::sync::Mutex<Instant>> {
        let new_lock = || Arc::new(tokio::sync::Mutex::new(Instant::now()));
        Arc::clone(self.0.lock().entry(cluster.clone()).or_insert_with(new_lock))
    }
}

/// A slot whose last `MIGRATE` had an unknown outcome. See `keys::in_doubt` for how it is handled.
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

impl InDoubtSlots {
    pub(crate) fn get(&self, job: &Job, slot: Slot) -> Option<InDoubtSlot> {
        self.slots.lock().get(&(job.cluster.clone(), slot)).cloned()
    }
}
