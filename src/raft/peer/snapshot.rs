//! Transfers a snapshot from the leader to a follower whose next log entries the leader has already deleted. openraft
//! calls [`send`] on the leader. The follower's side is in `incoming`.
//!
//! 1. The leader sends an empty chunk, and the follower replies with the number of bytes that it already has.
//! 2. The leader sends the rest in chunks. They are addressed by offset, so a transfer resumes after a lost connection.
//! 3. A last request makes the follower verify the complete file and pass it to openraft.
//!
//! The leader replicates nothing else to the peer during a transfer, so a lost request or reply must not cause a long
//! wait. Every request therefore has a short timeout and is safe to repeat. The receiver finishes a request even if the
//! sender has given up, and the repeated request gets the result.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::raft::SnapshotResponse;
use tokio::time::sleep;

use super::sender::Peer;
use crate::raft::config::replication_timeout;
use crate::raft::protocol::{ChunkHeader, ChunkResponse};
use crate::raft::state_machine::Snapshot;
use crate::raft::store::blocking;
use crate::raft::store::snapshot_format::SnapshotFile;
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
    let mut offset = 0;
    let mut is_asking_for_offset = true;
    // The requests in a row that have failed or made no progress.
    let mut failures = 0;
    loop {
        let source = Arc::clone(snapshot_file);
        let from = offset;
        let max_bytes = if is_asking_for_offset { 0 } else { CHUNK_BYTES };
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
        let body = encode_chunk(&chunk, &bytes).map_err(network_error)?;
        match peer.send("snapshot", body, replication_timeout(bytes.len())).await {
            Ok(ChunkResponse::Installed { vote }) => return Ok(SnapshotResponse::new(vote.into())),
            Ok(ChunkResponse::Bytes(received)) => {
                // Back off if the peer made no progress or lost its partial file.
                failures = if received > offset || is_asking_for_offset { 0 } else { failures + 1 };
                offset = received.min(snapshot_file.bytes);
                is_asking_for_offset = false;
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

/// Returns the body of a request: one line of JSON, followed by the raw bytes of the chunk.
fn encode_chunk(header: &ChunkHeader, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut body = serde_json::to_vec(header)?;
    body.push(b'\n');
    body.extend_from_slice(bytes);
    Ok(body)
}
