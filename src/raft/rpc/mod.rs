//! The server side of the peer API, over which the members of a Raft group talk to each other. `peer::client` is the
//! other side.
//!
//! The routes carry Raft's own messages, requests that a follower forwards to the leader, and small queries such as
//! `clock`. The path names the member that the request is meant for. Each handler first lets `admission` check the
//! sender.

mod admission;
mod snapshot;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, State as Shared};
use axum::http::{Extensions, HeaderMap, StatusCode, Uri};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use openraft::async_runtime::watch::WatchReceiver;
use serde::Serialize;
use serde::de::DeserializeOwned;
use slotkeeper_core::domain::MemberId;

use super::clocks::OwnClock;
use super::config::ENTRIES_MAX_BYTES;
use super::contact::LeaderContact;
use super::leader::call::LeaderCallHandler;
use super::leader::change::{ATTEMPT_TIMEOUT, ChangeLock, GroupChange, apply_change};
use super::leader::requests;
use super::peer::auth::PeerAuthenticator;
use super::peer::client::PeerClient;
use super::peer::incoming::IncomingSlot;
use super::peer::snapshot::CHUNK_REQUEST_MAX_BYTES;
use super::protocol::{
    self, AppendResponse, OTHER_VERSION, TransferRequest, TransferResponse, VoteRequest, VoteResponse,
};
use super::request::parse_message;
use super::state_hashes::hash_own_states;
use super::state_machine::{AppliedState, Core};
use super::types::{Freshness, Vote};
use super::{COMMAND_MAX_BYTES, feature_level, status};

/// Body size limit for requests that carry no log entries, commands or snapshot chunks.
const SMALL_MAX_BYTES: usize = 64 << 10;
/// How long the leader works on a write or a read that a follower has forwarded.
const FORWARDED_TIMEOUT: Duration = Duration::from_secs(2);

/// State shared by the handlers.
#[derive(Clone)]
pub(crate) struct RpcState {
    /// The handle of the openraft library.
    pub(super) core: Core,
    /// Verifies signatures, and remembers the identity of each peer's store.
    pub(crate) auth: Arc<PeerAuthenticator>,
    /// Called with the extensions of each request whose signature is valid. The listener uses it to mark the connection
    /// as one that it must not close to make room for new ones.
    pub(crate) on_authenticated: fn(&Extensions),
    /// When this member last heard from a leader, and how far that leader had committed.
    pub(crate) contact: Arc<LeaderContact>,
    pub(crate) peers: PeerClient,
    pub(super) applied_state: Arc<AppliedState>,
    /// Lets one change of the members run at a time.
    pub(super) change_lock: ChangeLock,
    /// Handles the forwarded requests that must run on the leader, but are not commands for the Raft log.
    pub(super) leader_calls: LeaderCallHandler,
    pub(crate) clock: OwnClock,
}

/// The response of a handler, or the status and the text of an error.
pub(crate) type Reply = Result<Response, (StatusCode, String)>;

/// The routes of the peer listener.
pub(crate) fn router(server: RpcState) -> Router {
    let at = |route| protocol::path("{target}", route);
    let limit = |bytes| DefaultBodyLimit::max(bytes);
    Router::new()
        .route(&at("append"), post(append).layer(limit(ENTRIES_MAX_BYTES)))
        .route(&at("hello"), post(hello).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("clock"), post(clock).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("applied"), post(applied).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("state-hashes"), post(state_hashes).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("vote"), post(vote).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("pre-vote"), post(pre_vote).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("transfer-leader"), post(transfer_leader).layer(limit(SMALL_MAX_BYTES)))
        .route(
            &at("snapshot"),
            post(snapshot::receive).layer((limit(CHUNK_REQUEST_MAX_BYTES), Extension(IncomingSlot::default()))),
        )
        .route(&at("submit"), post(submit).layer(limit(COMMAND_MAX_BYTES)))
        .route(&at("read-index"), post(read_index).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("identity"), post(identity).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("members"), post(members).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("leader-call"), post(leader_call).layer(limit(COMMAND_MAX_BYTES)))
        .route(&at("change-group"), post(change_group).layer(limit(SMALL_MAX_BYTES)))
        .fallback(unknown_route)
        .layer(from_fn_with_state(server.clone(), admission::authenticate))
        .with_state(server)
}

/// Rejects a request that matches no route, which includes every request of another protocol version.
async fn unknown_route(uri: Uri) -> (StatusCode, String) {
    match protocol::version_mismatch(uri.path()) {
        Some(reason) => (status_code(OTHER_VERSION), reason),
        None => (StatusCode::NOT_FOUND, format!("unknown peer route {}", uri.path())),
    }
}

/// Handles `AppendEntries`, including heartbeats. Refuses a command whose version this release cannot apply.
async fn append(
    Shared(server): Shared<RpcState>,
    Path(target): Path<MemberId>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    server.admit(target, &headers).await?;
    let batch = feature_level::read_entries(&body, server.peers.levels.own()).map_err(|reason| {
        tracing::error!("rejected log entries: {reason}");
        (StatusCode::BAD_REQUEST, reason)
    })?;
    let committed = batch.leader_commit.map_or(0, |id| id.index);
    let last = batch.last_log_id();
    let response = server.core.append_entries(batch).await.map(|result| AppendResponse::from_raft(&result, last));
    let response = response.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
    // A message from a deposed leader says nothing about how current this member is.
    if !matches!(response, AppendResponse::HigherVote { .. }) {
        server.contact.record(committed, server.applied_state.index());
    }
    Ok(json(response))
}

async fn vote(
    Shared(server): Shared<RpcState>,
    Path(target): Path<MemberId>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    server.admit(target, &headers).await?;
    let request: VoteRequest = parse(&body)?;
    reply(server.core.vote(request.into_raft(server.vote())).await.map(VoteResponse::from))
}

async fn pre_vote(
    Shared(server): Shared<RpcState>,
    Path(target): Path<MemberId>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    server.admit(target, &headers).await?;
    let request: VoteRequest = parse(&body)?;
    reply(server.core.pre_vote(request.into_raft(server.vote())).await.map(VoteResponse::from))
}

async fn transfer_leader(
    Shared(server): Shared<RpcState>,
    Path(target): Path<MemberId>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    server.admit(target, &headers).await?;
    let request: TransferRequest = parse(&body)?;
    reply(server.core.handle_transfer_leader(request.into()).await.map(TransferResponse::from))
}

/// Commits a command that a follower has forwarded.
async fn submit(
    Shared(server): Shared<RpcState>,
    Path(target): Path<MemberId>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    server.admit_member(target, &headers).await?;
    let levels = &server.peers.levels;
    let written = match parse(&body) {
        Ok(command) => requests::write(&server.core, levels, None, command, FORWARDED_TIMEOUT).await,
        // An upgraded follower can forward an operation that this member does not know. If the command's version is
        // above this member's level, report that instead of the parse error.
        Err(error) => {
            let needs = match feature_level::read_command_version(&body) {
                Some(needs) if needs > levels.own() => needs,
                _ => return Err(error),
            };
            requests::SubmitOutcome::UnsupportedLevel { needs, group: levels.group_level(&server.core) }
        }
    };
    Ok(json(written))
}

/// Replies with the log index that a follower must apply before it serves a linearizable read.
async fn read_index(
    Shared(server): Shared<RpcState>,
    Path(target): Path<MemberId>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    server.admit_member(target, &headers).await?;
    // `Freshness` says how the leader confirms that it still leads: by asking a majority, or by its lease.
    let freshness: Option<Freshness> = parse(&body)?;
    let index = requests::read_index(&server.core, freshness.unwrap_or_default(), FORWARDED_TIMEOUT).await;
    Ok(json(index))
}

/// Runs a forwarded request that only the leader can serve, and that is not a command for the Raft log.
async fn leader_call(
    Shared(server): Shared<RpcState>,
    Path(target): Path<MemberId>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    server.admit_member(target, &headers).await?;
    let result = server.leader_calls.run(parse(&body)?).await;
    Ok(json(result))
}

async fn members(Shared(server): Shared<RpcState>, Path(target): Path<MemberId>, headers: HeaderMap) -> Reply {
    server.admit_member(target, &headers).await?;
    let metrics = server.core.metrics().borrow_watched().clone();
    Ok(json(status::list(&metrics)))
}

/// Applies a change to the Raft group, such as one of its membership, that another member has forwarded.
async fn change_group(
    Shared(server): Shared<RpcState>,
    Path(target): Path<MemberId>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    server.admit_member(target, &headers).await?;
    let change: GroupChange = parse(&body)?;
    let outcome = apply_change(&server.core, &server.peers, &server.change_lock, &change, ATTEMPT_TIMEOUT).await;
    Ok(json(outcome))
}

/// Replies with an empty result, to which `authenticate` adds this member's identity headers. This handler skips
/// `admit`, which verifies a restarted sender by calling this same route on it. Two restarted members would otherwise
/// call each other in a loop.
async fn identity(Shared(server): Shared<RpcState>, Path(target): Path<MemberId>) -> Reply {
    server.check_target(target)?;
    Ok(json(()))
}

/// Replies with an empty result, so that both sides learn each other's identity headers. Unlike `identity`, it checks
/// the sender.
async fn hello(Shared(server): Shared<RpcState>, Path(target): Path<MemberId>, headers: HeaderMap) -> Reply {
    server.admit(target, &headers).await?;
    Ok(json(()))
}

/// Replies with this member's wall clock in Unix milliseconds, or with `null` while it starts.
async fn clock(Shared(server): Shared<RpcState>, Path(target): Path<MemberId>, headers: HeaderMap) -> Reply {
    server.admit(target, &headers).await?;
    Ok(json(server.clock.get().map(|clock| clock())))
}

/// Replies with the index of the last entry that this member has applied.
async fn applied(Shared(server): Shared<RpcState>, Path(target): Path<MemberId>, headers: HeaderMap) -> Reply {
    server.admit(target, &headers).await?;
    Ok(json(server.applied_state.index()))
}

async fn state_hashes(Shared(server): Shared<RpcState>, Path(target): Path<MemberId>, headers: HeaderMap) -> Reply {
    server.admit(target, &headers).await?;
    Ok(json(hash_own_states(&server.applied_state).await))
}

impl RpcState {
    fn vote(&self) -> Vote {
        self.core.metrics().borrow_watched().vote
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, (StatusCode, String)> {
    parse_message(body).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))
}

fn json(body: impl Serialize) -> Response {
    axum::Json(body).into_response()
}

/// Replies with the value as JSON, or with the error and status 503.
fn reply<T: Serialize, E: std::fmt::Display>(response: Result<T, E>) -> Reply {
    let response = response.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
    Ok(json(response))
}

fn status_code(code: u16) -> StatusCode {
    StatusCode::from_u16(code).expect("peer rejection codes are valid HTTP status codes")
}
