//! The file of a snapshot that a follower is receiving from the leader. `snapshot` describes the transfer, and
//! `rpc::snapshot` handles its requests.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Bytes;

use crate::raft::protocol::{self, ChunkHeader, ChunkResponse};
use crate::raft::store::snapshot_format::SnapshotFile;
use crate::raft::store::{Store, blocking, create};

/// Shared by all snapshot requests, which run one at a time.
pub(crate) type IncomingSlot = Arc<tokio::sync::Mutex<Incoming>>;

/// The receiver's side of transfers.
#[derive(Default)]
pub(crate) struct Incoming {
    /// The snapshot being received. It is discarded if a chunk of a different snapshot arrives.
    pub(crate) download: Option<IncomingSnapshot>,
    /// The request that completed the last transfer, and this member's vote in the reply.
    pub(crate) installed: Option<(ChunkHeader, protocol::Vote)>,
}

impl Incoming {
    /// Returns the reply that completed the transfer of `chunk`, if there was one. The leader repeats its last request
    /// if that reply was lost. The vote in it may be outdated by now, which is safe because Raft tolerates delayed
    /// messages.
    pub(crate) fn repeat_reply(&self, chunk: &ChunkHeader) -> Option<ChunkResponse> {
        let (request, vote) = self.installed.as_ref()?;
        let is_same_transfer = request.vote == chunk.vote && request.sha256 == chunk.sha256;
        is_same_transfer.then_some(ChunkResponse::Installed { vote: *vote })
    }
}

/// A snapshot file that is being received. `sha256` and `bytes` describe the complete file.
pub(crate) struct IncomingSnapshot {
    pub(crate) sha256: String,
    pub(crate) bytes: u64,
    file: Arc<File>,
    pub(crate) received: u64,
}

impl IncomingSnapshot {
    pub(crate) fn new(path: &PathBuf, chunk: &ChunkHeader) -> io::Result<Self> {
        // Unlink the previous download instead of truncating it, because a snapshot installation may still be reading
        // it.
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = create(path)?;
        let sha256 = chunk.sha256.clone();
        let bytes = chunk.bytes;
        Ok(Self { sha256, bytes, file: Arc::new(file), received: 0 })
    }

    /// Appends a chunk if it has the expected offset. Returns the total bytes received.
    pub(crate) async fn write_chunk(&mut self, store: &Store, offset: u64, bytes: Bytes) -> io::Result<u64> {
        let end = offset + bytes.len() as u64;
        // The chunk is a repeat, leaves a gap, is the initial empty one, or is too long. The reply tells the leader
        // where to continue.
        if offset != self.received || bytes.is_empty() || end > self.bytes {
            return Ok(self.received);
        }
        let file = Arc::clone(&self.file);
        let store = store.clone();
        blocking(move || {
            file.write_all_at(&bytes, offset)?;
            // Sync after each chunk. Syncing the whole file at the end would keep the disk busy and stall Raft log
            // writes.
            store.sync_received(&file)
        })
        .await?;
        self.received = end;
        Ok(end)
    }

    /// Verifies the complete file, and returns it with the state decoded from it.
    pub(crate) async fn check(
        self,
        store: &Store,
        group_id: &str,
    ) -> Result<(Arc<SnapshotFile>, crate::state::State), String> {
        let Self { file, sha256: announced, .. } = self;
        let group_id = group_id.to_owned();
        let store = store.clone();
        let checked = blocking(move || {
            store.sync_received(&file)?;
            let snapshot_file = SnapshotFile::open(file.try_clone()?).map_err(io::Error::other)?;
            if snapshot_file.sha256 != announced || snapshot_file.header.group_id != group_id {
                return Err(io::Error::other("unexpected snapshot checksum or group ID"));
            }
            let state = snapshot_file.state().map_err(io::Error::other)?;
            snapshot_file.check_records().map_err(io::Error::other)?;
            Ok((Arc::new(snapshot_file), state))
        });
        checked.await.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::FatalHook;

    #[tokio::test]
    async fn chunk_sync_failure_is_fatal() {
        let dir = tempfile::tempdir().unwrap();
        let (sent, fatal) = std::sync::mpsc::channel();
        let on_fatal = FatalHook::new(move |reason| sent.send(reason.to_owned()).unwrap());
        let (store, _) = Store::open(dir.path(), on_fatal).unwrap();
        // /dev/null accepts writes but fails to sync.
        let file = File::options().write(true).open("/dev/null").unwrap();
        let mut download = IncomingSnapshot { sha256: String::new(), bytes: 4, file: Arc::new(file), received: 0 };
        assert!(download.write_chunk(&store, 0, Bytes::from_static(b"half")).await.is_err());
        let reason = fatal.try_recv().unwrap();
        assert!(reason.contains("failed to write a received snapshot"), "{reason}");
        assert_eq!(download.received, 0, "the chunk must not be acknowledged");
        store.close().await;
    }
}
