//! Snapshots and backups that an admin requests from a running member.
//!
//! A snapshot stays in the member's data directory, and lets it shorten its Raft log. A [`Backup`] is a file of the
//! same format that is sent to the admin. It also contains the audit records. `restore` creates a new group from it.

use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::vote::RaftLeaderId;
use tokio::time::{Instant, timeout_at};

use crate::raft::runtime::random_id;
use crate::raft::store::blocking;
use crate::raft::store::snapshot_format::{self, AuditSpan, Durability, Header, SnapshotFile};
use crate::raft::types::{LogId, SnapshotMeta};
use crate::raft::{Raft, RaftError};
use crate::state::{AuditRecord, State};

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often `take_snapshot` repeats its request. openraft ignores the request while it is building another snapshot.
const TRIGGER_INTERVAL: Duration = Duration::from_millis(100);
const CHUNK_BYTES: usize = 256 << 10;

impl Raft {
    /// Takes a snapshot of this member's applied state and returns its log index.
    ///
    /// # Errors
    /// Returns [`RaftError`] if Raft has stopped or the snapshot takes longer than 60 s.
    pub async fn take_snapshot(&self) -> Result<u64, RaftError> {
        let core = &self.inner.core;
        let wanted = self.inner.applied_state.read(|_, index| index);
        let mut metrics = core.metrics();
        let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
        let mut trigger_at = Instant::now();
        loop {
            let snapshot = metrics.borrow_watched().snapshot.as_ref().map(|id| id.index);
            if let Some(snapshot) = snapshot
                && snapshot >= wanted
            {
                return Ok(snapshot);
            }
            if Instant::now() >= deadline {
                return Err(RaftError::Timeout);
            }
            if Instant::now() >= trigger_at {
                core.trigger().snapshot().await.map_err(|error| RaftError::Fatal(error.to_string()))?;
                trigger_at = Instant::now() + TRIGGER_INTERVAL;
            }
            if let Ok(Err(error)) = timeout_at(trigger_at, metrics.changed()).await {
                return Err(RaftError::Fatal(error.to_string()));
            }
        }
    }

    /// Creates a backup of this member's applied state.
    ///
    /// # Errors
    /// Returns [`RaftError::Fatal`] if the backup cannot be written.
    pub async fn backup(&self) -> Result<Backup, RaftError> {
        // Copy the state on the state machine's task, so that no log entry is partly applied. This guarantees that the
        // store has received the audit records of every entry in the copy.
        let snapshot =
            self.inner.core.with_state_machine(|machine| Box::pin(std::future::ready(machine.snapshot()))).await;
        let (meta, state): (SnapshotMeta, State) = snapshot.map_err(|error| RaftError::Fatal(error.to_string()))?;
        let snapshot_file = self.inner.store.export_snapshot(meta, state).await;
        snapshot_file.map(Backup::new).map_err(|error| RaftError::Fatal(format!("failed to write the backup: {error}")))
    }
}

/// A snapshot of the applied state and the retained audit records. It is stored in a temporary file that is open but
/// already unlinked. It contains token hashes and must be kept secret.
#[derive(Debug)]
pub struct Backup {
    snapshot_file: SnapshotFile,
}

impl Backup {
    pub(crate) fn new(snapshot_file: SnapshotFile) -> Self {
        Self { snapshot_file }
    }

    /// Creates a backup of a `state` that is not managed by Raft, for tests. `index` becomes its last log index.
    ///
    /// # Errors
    /// Fails if the temporary file cannot be written.
    pub fn of_state(index: u64, state: &State, records: &[AuditRecord]) -> std::io::Result<Self> {
        let path = std::env::temp_dir().join(format!("slotkeeper-{}.tmp", random_id()));
        let file = std::fs::File::options().read(true).write(true).create_new(true).open(&path)?;
        std::fs::remove_file(&path)?;
        // The audit records form a hash chain, whose newest link is `audit_head`. The span records both ends of the
        // chain, so that a reader can detect missing records. An empty span has `first == last + 1`.
        let end = &state.audit_head;
        let (first, previous) = match records.first() {
            Some(record) => (record.seq, record.previous.clone()),
            None => (end.seq + 1, end.hash.clone()),
        };
        let span = AuditSpan { first, previous, last: end.seq, hash: end.hash.clone() };
        // The format needs a log ID. There is no real one, so use member 1 in term 1.
        let leader = openraft::impls::leader_id_std::LeaderId::<u64, u64>::new(1, 1).to_committed();
        let meta = SnapshotMeta { last_log_id: Some(LogId::new(leader, index)), ..SnapshotMeta::default() };
        let header = Header::new("local", &meta, span, records.len() as u64);
        let lines = records.iter().map(|record| serde_json::to_string(record).map_err(std::io::Error::other));
        snapshot_format::write(&file, Durability::Unsynced, &header, state, lines)?;
        SnapshotFile::open(file).map(Self::new).map_err(std::io::Error::other)
    }

    /// Size in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.snapshot_file.bytes
    }

    /// Index of the last log entry included.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.snapshot_file.header.meta.last_log_id.map_or(0, |id| id.index)
    }

    /// Streams the file in chunks.
    pub fn into_stream(self) -> impl Stream<Item = std::io::Result<Bytes>> + Send + 'static {
        futures::stream::try_unfold((std::sync::Arc::new(self.snapshot_file), 0), |(snapshot_file, at)| async move {
            let source = std::sync::Arc::clone(&snapshot_file);
            let chunk = blocking(move || source.read_at(at, CHUNK_BYTES)).await?;
            let next = at + chunk.len() as u64;
            Ok((!chunk.is_empty()).then(|| (Bytes::from(chunk), (snapshot_file, next))))
        })
    }
}
