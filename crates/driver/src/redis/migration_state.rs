//! The locks and records that the concurrent actions of the Redis driver share, for classic migrations and repairs.
//!
//! The one [`MigrationState`] exists only in the leader's memory, and is cleared when its Raft term ends.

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
    pub(super) in_doubt: InDoubtSlots,
    pub(super) batch_sizes: BatchSizes,
    pub(super) repair_locks: RepairLocks,
    repair_batch_locks: Mutex<BTreeMap<ClusterName, Arc<tokio::sync::Mutex<()>>>>,
    // Several actions can move slots to one target, so these three are kept per target node.
    windows: Mutex<BTreeMap<NodeId, Arc<Window>>>,
    headrooms: Mutex<BTreeMap<NodeId, Arc<Headroom>>>,
    claim_locks: Mutex<BTreeMap<NodeId, Arc<ClaimLock>>>,
    /// The shards that are giving slots away. The actions hold the strong references.
    exports: Mutex<BTreeMap<(ClusterName, ShardId), Weak<Export>>>,
}

impl MigrationState {
    /// Returns the lock that lets one repair at a time send a batch. Unlike moves, repairs send keys in any direction,
    /// and two servers that run `MIGRATE` to each other block until both time out.
    pub(super) fn repair_batch_lock(&self, cluster: &ClusterName) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.repair_batch_locks.lock().entry(cluster.clone()).or_default())
    }

    pub(super) fn claim_lock(&self, target: &NodeId) -> Arc<ClaimLock> {
        Arc::clone(self.claim_locks.lock().entry(target.clone()).or_default())
    }

    /// Returns the record of how much more data `target` can take before it evicts keys.
    pub(super) fn headroom(&self, target: &NodeId) -> Arc<Headroom> {
        Arc::clone(self.headrooms.lock().entry(target.clone()).or_default())
    }

    /// Returns the record of the keys that `target` has received, but that its replicas have not confirmed.
    pub(super) fn window(&self, target: &NodeId) -> Arc<Window> {
        Arc::clone(self.windows.lock().entry(target.clone()).or_default())
    }

    /// Notes that an action moves slots away from `shard`, until the result is dropped.
    pub(super) fn begin_export(&self, job: &Job, shard: &ShardId) -> Arc<Export> {
        let key = (job.cluster.clone(), shard.clone());
        let mut exports = self.exports.lock();
        let export = exports.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Export));
        exports.insert(key, Arc::downgrade(&export));
        export
    }

    /// Returns whether any action still holds a result of [`Self::begin_export`] for `shard`.
    pub(super) fn is_exporting(&self, job: &Job, shard: &ShardId) -> bool {
        let key = (job.cluster.clone(), shard.clone());
        self.exports.lock().get(&key).is_some_and(|export| export.strong_count() > 0)
    }

    /// Forgets the state of the term that has ended.
    ///
    /// `exports` needs no clearing, because each entry lapses when its actions are dropped. `without_scripts` is kept
    /// too. It describes the servers, and not the work of a term.
    pub(crate) fn clear(&self) {
        self.in_doubt.slots.lock().clear();
        self.batch_sizes.0.lock().clear();
        self.repair_locks.0.lock().clear();
        self.repair_batch_locks.lock().clear();
        self.windows.lock().clear();
        self.headrooms.lock().clear();
        self.claim_locks.lock().clear();
    }
}

/// A marker that exists while an action moves slots away from a shard.
///
/// The rollback of another action waits until the marker is gone, before it makes that shard's primary claim slots.
/// The claim would raise the primary's epoch, with which it could win back a slot that it has just given away. The
/// rollback cannot rely on `CLUSTER NODES`, which shows no `MIGRATING` slot when the action has finished some slots and
/// has not yet begun the next ones.
#[derive(Debug)]
pub(crate) struct Export;

/// The adaptive `MIGRATE` batch size for each source and target.
#[derive(Debug, Default)]
pub(crate) struct BatchSizes(Mutex<BTreeMap<[NodeId; 2], BatchSizer>>);

impl BatchSizes {
    /// Returns the batch size learned from earlier migrations on `route` (source, target), or a small initial size.
    /// `max_block_time` is how long one `MIGRATE` may block the source.
    pub(crate) fn get(&self, route: &[NodeId; 2], max_block_time: Duration) -> BatchSizer {
        self.0.lock().get(route).unwrap_or(&BatchSizer::new(max_block_time)).with_limit(max_block_time)
    }

    pub(crate) fn insert(&self, route: [NodeId; 2], sizer: BatchSizer) {
        self.0.lock().insert(route, sizer);
    }
}

/// One lock per cluster, so that only one repair action at a time assigns a slot to a node.
///
/// Suppose that one repair takes slot 5 from node N, and another makes N claim slot 9 before N has heard of that. The
/// claim raises the epoch of N, so N wins slot 5 back, and the rightful owner deletes its keys.
#[derive(Debug, Default)]
pub(crate) struct RepairLocks(Mutex<BTreeMap<ClusterName, Arc<tokio::sync::Mutex<Instant>>>>);

impl RepairLocks {
    /// Returns the lock of `cluster`, which stores the time of the last assignment. A repair that has waited for the
    /// lock sees from this time that others made progress meanwhile, so that the wait does not cause a timeout.
    pub(crate) fn get(&self, cluster: &ClusterName) -> Arc<tokio::sync::Mutex<Instant>> {
        let new_lock = || Arc::new(tokio::sync::Mutex::new(Instant::now()));
        Arc::clone(self.0.lock().entry(cluster.clone()).or_insert_with(new_lock))
    }
}

/// The lock that lets one action at a time hand slots over to a target.
///
/// A classic migration to the target T ends with the veto on other primaries (see `actions::veto`), and then the claim
/// on T, which broadcasts the list of all its slots. Suppose that action A has placed its veto for slot 5, and that
/// action B then claims slot 9. T broadcasts a list without slot 5, which cancels the veto of A. An action therefore
/// holds the lock from before its veto until after its claim.
///
/// The value is `Some` while claims are postponed until the target's epoch has spread. All actions share that wait.
pub(crate) type ClaimLock = tokio::sync::Mutex<Option<EpochWait>>;

/// The timers of a target whose claims are postponed. A veto works only if the other primaries know that the target's
/// config epoch exceeds the source's. Until they do, `actions::epoch::announce` raises the epoch with
/// `CLUSTER BUMPEPOCH`, and spreads it with a `PUBLISH` or leaves that to gossip.
#[derive(Debug)]
pub(crate) struct EpochWait {
    /// When a claim was first postponed for this reason.
    pub(crate) since: Instant,
    /// When the driver last tried to spread the epoch.
    pub(super) announced_at: Instant,
}

/// What is known about the failed `MIGRATE` of one slot.
///
/// The slot is in doubt: the outcome is unknown, as after `IOERR`, so both servers may have a key. `keys::in_doubt`
/// deletes the stale copies and resumes the migration.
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
    pub(super) may_arrive: bool,
    /// Whether `keys` lists every key of which the target may have a stale copy.
    pub(super) complete: bool,
}

/// The slots of all clusters whose last `MIGRATE` had an unknown outcome. This record is not replicated: a new leader
/// can find such slots on the nodes, but cannot tell which keys are affected.
#[derive(Debug, Default)]
pub(crate) struct InDoubtSlots {
    pub(crate) slots: Mutex<BTreeMap<(ClusterName, Slot), InDoubtSlot>>,
    /// Servers that have rejected the Lua script that wraps `MIGRATE`. They get the plain command until this process
    /// ends.
    pub(super) without_scripts: Mutex<BTreeSet<NodeId>>,
}

impl InDoubtSlots {
    pub(crate) fn get(&self, job: &Job, slot: Slot) -> Option<InDoubtSlot> {
        self.slots.lock().get(&(job.cluster.clone(), slot)).cloned()
    }
}
