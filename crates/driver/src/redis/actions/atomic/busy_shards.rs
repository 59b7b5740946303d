//! Lets the concurrent moves of a rollout take turns on the shards that they share.
//!
//! A Redis server runs one atomic migration *task* at a time. A Valkey target can import several at once, but would
//! lose them all in a failover. Before an action starts a task, it therefore reserves the shards here, and it keeps the
//! [`ShardPermit`] while the task runs.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterName, ShardId};
use tokio::sync::Notify;

/// The shards on which this controller is running a task. Redis rejects or fails a second task.
#[derive(Debug, Default)]
pub(crate) struct BusyShards {
    shards: Mutex<BTreeSet<(ClusterName, ShardId)>>,
    /// Signals that a permit was dropped.
    pub(super) freed: Notify,
}

/// Reserves two shards until it is dropped.
#[derive(Debug)]
pub(super) struct ShardPermit {
    busy: Arc<BusyShards>,
    pair: [(ClusterName, ShardId); 2],
}

impl BusyShards {
    /// Reserves both shards, unless one of them is reserved already. To reserve a single shard, name it twice.
    pub(super) fn try_acquire(self: &Arc<Self>, pair: [(ClusterName, ShardId); 2]) -> Option<ShardPermit> {
        let mut shards = self.shards.lock();
        if pair.iter().any(|shard| shards.contains(shard)) {
            return None;
        }
        shards.extend(pair.iter().cloned());
        Some(ShardPermit { busy: Arc::clone(self), pair })
    }
}

impl Drop for ShardPermit {
    fn drop(&mut self) {
        let mut shards = self.busy.shards.lock();
        shards.retain(|shard| !self.pair.contains(shard));
        drop(shards);
        self.busy.freed.notify_waiters();
    }
}
