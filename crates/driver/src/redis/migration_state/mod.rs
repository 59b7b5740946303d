//! The locks and records that the concurrent actions of the Redis driver share, for key-by-key migrations and repairs.
//!
//! The one [`MigrationState`] exists only in the leader's memory, and is cleared when its Raft term ends.

mod claim_lock;
mod in_doubt;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterName, NodeId, ShardId};
use tokio::time::Instant;

pub(crate) use self::claim_lock::{ClaimLock, EpochWait};
pub(crate) use self::in_doubt::{InDoubtSlot, InDoubtSlots};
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
