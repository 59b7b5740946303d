//! Handles the requests with which the leader sends a snapshot to this member. `peer::snapshot` describes the transfer.

use std::path::PathBuf;

use axum::Extension;
use axum::body::Bytes;
use axum::extract::{Path, State as Shared};
use axum::http::{HeaderMap, StatusCode};
use slotkeeper_core::domain::MemberId;

use super::{Reply, RpcState, json, reply};
use crate::raft::peer::incoming::{Incoming, IncomingSlot, IncomingSnapshot};
use crate::raft::peer::snapshot::SNAPSHOT_MAX_BYTES;
use crate::raft::protocol::{self, ChunkHeader, ChunkResponse};
use crate::raft::state_machine::{ReceivedSnapshot, Snapshot, SnapshotContent};

/// Receives one chunk of a snapshot. The body is a line of JSON, followed by the bytes of the chunk.
pub(super) async fn receive(
    Shared(server): Shared<RpcState>,
    Path(target): Path<MemberId>,
    Extension(incoming): Extension<IncomingSlot>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    server.admit(target, &headers).await?;
    let bad = |reason: String| (StatusCode::BAD_REQUEST, reason);
    let end =
        body.iter().position(|&byte| byte == b'\n').ok_or_else(|| bad("chunk header: missing newline".to_owned()))?;
    let chunk: ChunkHeader =
        serde_json::from_slice(&body[..end]).map_err(|error| bad(format!("chunk header: {error}")))?;
    if chunk.bytes > SNAPSHOT_MAX_BYTES {
        return Err(bad(format!("snapshot too large: {} bytes", chunk.bytes)));
    }
    let bytes = body.slice(end + 1..);
    // A repeated request waits for this lock until the first attempt has finished.
    let mut incoming = incoming.lock_owned().await;
    // The task outlives the request, so that slow work completes even if the sender's timeout closes the connection.
    let receiving = tokio::spawn(async move { receive_chunk(&server, &mut incoming, chunk, bytes).await });
    receiving.await.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?
}

/// Stores a chunk, or installs the snapshot that the chunks have completed.
async fn receive_chunk(server: &RpcState, incoming: &mut Incoming, chunk: ChunkHeader, bytes: Bytes) -> Reply {
    // This snapshot is already installed, and the leader has missed the reply.
    if let Some(response) = incoming.repeat_reply(&chunk) {
        return Ok(json(response));
    }
    let store = &server.auth.store;
    let path = store.incoming_path();
    let download = match incoming.download.take() {
        Some(download) if download.sha256 == chunk.sha256 && download.bytes == chunk.bytes => download,
        // The chunk belongs to another snapshot than the earlier ones, if there were any.
        other => {
            drop(other);
            IncomingSnapshot::new(&path, &chunk)
                .map_err(|error| (StatusCode::INSUFFICIENT_STORAGE, error.to_string()))?
        }
    };
    // The leader sets `install` once it has sent everything. If bytes are missing even so, the reply tells it where to
    // continue.
    if !chunk.install || download.received < download.bytes {
        let received = incoming.download.insert(download).write_chunk(store, chunk.offset, bytes).await;
        return reply(received.map(ChunkResponse::Bytes));
    }
    install(server, incoming, chunk, download, path).await
}

/// Verifies the complete `download` at `path`, and passes it to openraft.
async fn install(
    server: &RpcState,
    incoming: &mut Incoming,
    chunk: ChunkHeader,
    download: IncomingSnapshot,
    path: PathBuf,
) -> Reply {
    let store = &server.auth.store;
    let (snapshot_file, state) = download.check(store, &server.auth.identity.group_id).await.map_err(|reason| {
        tracing::error!("rejected a snapshot from the leader: {reason}");
        (StatusCode::UNPROCESSABLE_ENTITY, reason)
    })?;
    let meta = snapshot_file.header.meta.clone();
    let content = SnapshotContent { state, received: Some(ReceivedSnapshot { snapshot_file, path }) };
    let installed = server.core.install_full_snapshot(chunk.vote.into(), Snapshot { meta, snapshot: content }).await;
    let vote = installed.map(|response| protocol::Vote::from(response.vote));
    // Remember the result, so that the leader gets it again if this reply is lost.
    incoming.installed = vote.as_ref().ok().map(|vote| (chunk, *vote));
    reply(vote.map(|vote| ChunkResponse::Installed { vote }))
}
