//! Handlers for snapshots of the replicated state.
//!
//! One makes the responding member write a Raft snapshot to its disk, so that it can compact its log. The other streams
//! a backup, from which a group can be restored.

use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use slotkeeper_core::wire::SnapshotTaken;

use super::{ReadQuery, WriteHeaders};
use crate::controller::Caller;
use crate::server::Shared;
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::body::NoBody;
use crate::server::extract::query::{Consistency, Read};
use crate::server::extract::write::WriteRequest;

/// Take a snapshot.
///
/// The responding member stores a snapshot of all committed entries, which allows it to compact its log.
#[utoipa::path(post, path = "/v1/snapshots", tag = "snapshots", params(WriteHeaders),
    responses((status = 200, description = "The snapshot was written to the member's disk.", body = SnapshotTaken)))]
pub async fn take_snapshot(
    State(app): State<Shared>,
    input: WriteRequest<NoBody>,
) -> Result<Json<SnapshotTaken>, ApiError> {
    // No Raft command follows that would check the token. So catch up with the leader, and check it here.
    app.controller.tokens().linearize_for(&input.caller(None).actor).await?;
    let index = app.controller.storage().take_snapshot().await?;
    Ok(Json(SnapshotTaken { member_id: app.controller.status().id, index }))
}

/// Download a backup.
///
/// The backup contains the current state, the retained audit log and a checksum. Store it securely, because it includes
/// token hashes.
///
/// The download is recorded in the audit log before the backup is taken. With `consistency=local` and no leader, it is
/// recorded only in this member's process log.
#[utoipa::path(get, path = "/v1/snapshots/latest", tag = "snapshots", params(ReadQuery),
    responses((status = 200, description = "JSON lines, from a format header to a final checksum.",
        body = String, content_type = "application/x-ndjson")))]
pub async fn download_snapshot(
    State(app): State<Shared>,
    Read(query): Read<ReadQuery>,
    Extension(context): Extension<Context>,
) -> Result<Response, ApiError> {
    let actor = context.actor.ok_or_else(|| ApiError::internal("download request has no principal"))?;
    let caller = Caller { actor, reason: None, idempotency: None, precondition: None };
    let must_commit_audit_record = query.consistency != Consistency::Local;
    let backup = app.controller.storage().backup(&caller, must_commit_audit_record).await?;
    let headers = [
        (CONTENT_TYPE, "application/x-ndjson".to_owned()),
        (CONTENT_LENGTH, backup.bytes().to_string()),
        (CONTENT_DISPOSITION, format!("attachment; filename=\"slotkeeper-{}.snapshot\"", backup.index())),
        (CACHE_CONTROL, "no-store".to_owned()),
    ];
    Ok((headers, Body::from_stream(backup.into_stream())).into_response())
}
