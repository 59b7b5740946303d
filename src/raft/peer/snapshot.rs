//! Transfers a snapshot from the leader to a follower whose next log entries the leader has already deleted. openraft
//! calls [`send`] on the leader. On the follower, `rpc` passes each request to an [`IncomingSnapshot`].
//!
//! 1. The leader sends an empty chunk, and the follower replies with the number of bytes that it already has.
//! 2. The leader sends the rest in chunks. They are addressed by offset, so a transfer resumes after a lost connection.
//! 3. A last request makes the follower verify the complete file and pass it to openraft.
//!
//! The leader replicates nothing else to the peer during a transfer, so a lost request or reply must not cause a long
//! wait. Every request therefore has a short timeout and is safe to repeat. The receiver finishes a request even if the
//! sender has given up, and the repeated request gets the result.

use std::fs::{self, File};
use std::future::Future;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::raft::SnapshotResponse;
use tokio::time::sleep;

use super::client::Peer;
use crate::raft::config::replication_timeout;
use crate::raft::protocol::{self, ChunkHeader, ChunkResponse};
use crate::raft::state_machine::Snapshot;
use crate::raft::store::snapshot_format::SnapshotFile;
use crate::raft::store::{Store, blocking, create};
use crate::raft::types::{Types, Vote};

const CHUNK_BYTES: usize = 1 << 20;
/// Request size limit, with room for one chunk and its header.
pub(crate) const CHUNK_REQUEST_MAX_BYTES: usize = CHUNK_BYTES + (64 << 10);
pub(crate) const SNAPSHOT_MAX_BYTES: u64 = 16 << 30;
/// Attempts per chunk before the error is returned to openraft.
const CHUNK_ATTEMPTS_MAX: u32 = 5;
/// Attempts of the last request, whose timeouts give the peer over two minutes to verify and install the snapshot.
const INSTALL_ATTEMPTS_MAX: u32 = 60;
/// The retry delay grows by this amount after each failure.
const RETRY_STEP: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Sends a snapshot to a peer.
pub(crate) async fn send(
    peer: &Peer,
    vote: Vote,
    snapshot: Snapshot,
    cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
    let transmit = async {
        // `outgoing` is the leader's record of its transfers. Recording this one keeps the log entries that the peer
        // will need afterwards. It also caches the exported file, so that a resumed transfer sends the same bytes.
        let outgoing = &peer.peers.outgoing;
        outgoing.record_send(peer.target, &snapshot.meta);
        let network_error = |error: io::Error| StreamingError::from(NetworkError::new(&error));
        let snapshot_file = outgoing.get_or_build(&peer.peers.auth.store, snapshot).await.map_err(network_error)?;
        let installed = send_chunks(peer, vote, &snapshot_file).await?;
        outgoing.release(&snapshot_file);
        Ok(installed)
    };
    tokio::select! {
        closed = cancel => {
            // openraft cancelled the transfer and may never resume it, so drop the cached snapshot file.
            peer.peers.outgoing.clear();
            Err(StreamingError::Closed(closed))
        }
        sent = transmit => sent,
    }
}

/// Takes the three steps in this file's header, and returns the follower's vote once it has handled the snapshot.
async fn send_chunks(
    peer: &Peer,
    vote: Vote,
    snapshot_file: &Arc<SnapshotFile>,
) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
    let network_error = |error: io::Error| StreamingError::from(NetworkError::new(&error));
    // Start with an empty chunk. The peer replies with the number of bytes it already has, and the transfer resumes
    // there.
    let mut offset = 0;
    let mut max_bytes = 0;
    // The requests in a row that have failed or made no progress.
    let mut failures = 0;
    loop {
        let source = Arc::clone(snapshot_file);
        let from = offset;
        let bytes = blocking(move || source.read_at(from, max_bytes)).await.map_err(network_error)?;
        let install = offset == snapshot_file.bytes;
        let attempts_max = if install { INSTALL_ATTEMPTS_MAX } else { CHUNK_ATTEMPTS_MAX };
        let chunk = ChunkHeader {
            vote: vote.into(),
            sha256: snapshot_file.sha256.clone(),
            bytes: snapshot_file.bytes,
            offset,
            install,
        };
        // A request is one line of JSON, followed by the raw bytes of the chunk.
        let mut body = serde_json::to_vec(&chunk).map_err(|error| network_error(error.into()))?;
        body.push(b'\n');
        body.extend_from_slice(&bytes);
        match peer.send("snapshot", body, replication_timeout(bytes.len())).await {
            Ok(ChunkResponse::Installed { vote }) => return Ok(SnapshotResponse::new(vote.into())),
            Ok(ChunkResponse::Bytes(received)) => {
                // Back off if the peer made no progress or lost its partial file.
                let is_first_reply = max_bytes == 0;
                failures = if received > offset || is_first_reply { 0 } else { failures + 1 };
                offset = received.min(snapshot_file.bytes);
                max_bytes = CHUNK_BYTES;
            }
            // The peer is down or refuses this member. openraft backs off and starts another transfer, which resumes.
            Err(RPCError::Unreachable(error)) => return Err(RPCError::Unreachable(error).into()),
            Err(error) if failures + 1 >= attempts_max => return Err(error.into()),
            Err(error) => {
                failures += 1;
                tracing::info!("retrying snapshot chunk at offset {offset}: {error}");
            }
        }
        if failures > 0 {
            sleep(RETRY_DELAY_MAX.min(RETRY_STEP * failures)).await;
        }
    }
}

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
