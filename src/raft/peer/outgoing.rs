//! What the leader remembers about the snapshots that it sends to followers. Three modules share it:
//!
//! - `peer::snapshot` records each transfer, and reuses the exported file when it resumes one.
//! - `compaction` keeps the log entries that a follower will need after its transfer, and announces which entries it is
//!   about to purge.
//! - `peer::sender` refuses to send those entries.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use slotkeeper_core::domain::MemberId;

use crate::raft::state_machine::Snapshot;
use crate::raft::store::Store;
use crate::raft::store::snapshot_format::SnapshotFile;
use crate::raft::types::SnapshotMeta;

#[derive(Debug, thiserror::Error)]
#[error("entries up to {upto} are purged; the follower needs a snapshot")]
pub(crate) struct LogPurged {
    upto: u64,
}

#[derive(Default)]
pub(crate) struct OutgoingSnapshots {
    /// The most recently exported snapshot file. It is kept until a peer installs it, so that an interrupted transfer
    /// can resume.
    last: Mutex<Option<(SnapshotMeta, Arc<SnapshotFile>)>>,
    /// For each peer, the last log index in the latest snapshot sent to it. It is recorded when the transfer starts.
    upto: Mutex<BTreeMap<MemberId, u64>>,
    /// The leader no longer sends log entries up to this index. A follower that lacks them needs a snapshot.
    purged: AtomicU64,
}

impl OutgoingSnapshots {
    /// Returns the last log index in the latest snapshot sent to `peer`, or 0 if none was sent.
    pub(crate) fn sent_upto(&self, peer: MemberId) -> u64 {
        self.upto.lock().get(&peer).copied().unwrap_or_default()
    }

    /// Stops replicating entries up to `upto`. openraft does not purge entries while it is replicating them, so a
    /// follower that never catches up would otherwise block the purge forever.
    pub(crate) fn mark_purged(&self, upto: u64) {
        self.purged.fetch_max(upto, Ordering::Relaxed);
    }

    /// Fails if the log entry at index `after + 1` is marked as purged and must not be sent to followers.
    pub(super) fn check_not_purged(&self, after: u64) -> Result<(), LogPurged> {
        let upto = self.purged.load(Ordering::Relaxed);
        if after < upto { Err(LogPurged { upto }) } else { Ok(()) }
    }

    /// Records that the transfer of a snapshot to `peer` starts.
    pub(super) fn record_send(&self, peer: MemberId, meta: &SnapshotMeta) {
        let index = meta.last_log_id.map_or(0, |id| id.index);
        self.upto.lock().insert(peer, index);
    }

    /// Returns the file of `snapshot`. Exports it, unless the previous transfer was of the same snapshot.
    pub(super) async fn get_or_build(&self, store: &Store, snapshot: Snapshot) -> io::Result<Arc<SnapshotFile>> {
        let cached = self.last.lock().clone();
        if let Some((_, snapshot_file)) = cached.filter(|(meta, _)| *meta == snapshot.meta) {
            return Ok(snapshot_file);
        }
        let snapshot_file = Arc::new(store.export_snapshot(snapshot.meta.clone(), snapshot.snapshot.state).await?);
        *self.last.lock() = Some((snapshot.meta, Arc::clone(&snapshot_file)));
        Ok(snapshot_file)
    }

    /// Drops the cached file. Called when openraft cancels a transfer, which it may never resume.
    pub(crate) fn clear(&self) {
        self.last.lock().take();
    }

    /// Drops the cached file if it is `sent`. A transfer to another peer may have replaced it.
    pub(crate) fn release(&self, sent: &Arc<SnapshotFile>) {
        let mut cached = self.last.lock();
        if cached.as_ref().is_some_and(|(_, snapshot_file)| Arc::ptr_eq(snapshot_file, sent)) {
            *cached = None;
        }
    }
}
