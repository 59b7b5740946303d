//! The server side of the peer API, over which the members of a Raft group talk to each other. `peer::client` is the
//! other side.
//!
//! The routes carry Raft's own messages, requests that a follower forwards to the leader, and small queries such as
//! `clock`. The path names the member that the request is meant for. A request passes three steps:
//!
//! 1. The middleware [`authenticate`] checks the group ID and the signature, and later signs the response.
//! 2. The handler calls [`RpcState::admit`], which checks that the sender has not been removed and still uses its
//!    original data directory. A member on an emptied or copied one has forgotten votes or log entries. The *identity
//!    headers* of each message describe that directory.
//! 3. The handler parses the body and passes it to openraft, which is called `core` here, or to the module `leader`.
//!
//! Members of two releases share a group during an upgrade. Each command in the log therefore has a version, and a
//! member's *level* is the highest version that it can apply. Every response tells the peer this member's level.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{DefaultBodyLimit, Path, Request, State as Shared};
use axum::http::{Extensions, HeaderMap, HeaderValue, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use openraft::async_runtime::watch::WatchReceiver;
use serde::Serialize;
use serde::de::DeserializeOwned;
use slotkeeper_core::domain::MemberId;

use super::COMMAND_MAX_BYTES;
use super::clocks::OwnClock;
use super::config::ENTRIES_MAX_BYTES;
use super::feature_level::{self, LEVEL_HEADER};
use super::leader::call::LeaderCallHandler;
use super::leader::membership::{self, ChangeLock, GroupChange};
use super::leader::requests;
use super::peer::auth::{FOREIGN, OTHER_STORE, Origin, PeerAuthenticator, PeerRejection, REMOVED};
use super::peer::client::PeerClient;
use super::peer::signature::{Scope, signature_of};
use super::peer::snapshot::{CHUNK_REQUEST_MAX_BYTES, Incoming, IncomingSlot, IncomingSnapshot, SNAPSHOT_MAX_BYTES};
use super::protocol::{
    self, AppendResponse, ChunkHeader, ChunkResponse, OTHER_VERSION, TransferRequest, TransferResponse, VoteRequest,
    VoteResponse,
};
use super::request::parse_message;
use super::state_machine::{AppliedState, Core, ReceivedSnapshot, Snapshot, SnapshotContent};
use super::status::{self, LeaderContact};
use super::types::{Freshness, Vote};

/// Body size limit for requests that carry no log entries, commands or snapshot chunks.
const SMALL_MAX_BYTES: usize = 64 << 10;
/// How long the leader works on a write or a read that a follower has forwarded.
const FORWARDED_TIMEOUT: Duration = Duration::from_secs(2);

/// State shared by the handlers.
#[derive(Clone)]
pub(crate) struct RpcState {
    pub(crate) core: Core,
    /// Verifies signatures, and remembers the identity of each peer's data directory, its *store*.
    pub(crate) auth: Arc<PeerAuthenticator>,
    /// Called with the extensions of each request whose signature is valid. The listener uses it to mark the connection
    /// as one that it must not close to make room for new ones.
    pub(crate) on_authenticated: fn(&Extensions),
    /// When this member last heard from a leader, and how far that leader had committed.
    pub(crate) contact: Arc<LeaderContact>,
    pub(crate) peers: PeerClient,
    pub(crate) applied_state: Arc<AppliedState>,
    /// Lets one change of the members run at a time.
    pub(crate) change_lock: ChangeLock,
    /// Handles the forwarded requests that must run on the leader, but are not commands for the Raft log.
    pub(crate) leader_calls: LeaderCallHandler,
    pub(crate) clock: OwnClock,
}

/// The routes of the peer listener.
pub(crate) fn router(server: RpcState) -> Router {
    let at = |route| protocol::path("{target}", route);
    let limit = |bytes| DefaultBodyLimit::max(bytes);
    // The snapshot route has an `IncomingSlot`, a mutex around the one snapshot that is being received.
    Router::new()
        .route(&at("append"), post(append).layer(limit(ENTRIES_MAX_BYTES)))
        .route(&at("hello"), post(hello).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("clock"), post(clock).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("applied"), post(applied).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("vote"), post(vote).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("pre-vote"), post(pre_vote).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("transfer-leader"), post(transfer_leader).layer(limit(SMALL_MAX_BYTES)))
        .route(
            &at("snapshot"),
            post(snapshot).layer((limit(CHUNK_REQUEST_MAX_BYTES), Extension(IncomingSlot::default()))),
        )
        .route(&at("submit"), post(submit).layer(limit(COMMAND_MAX_BYTES)))
        .route(&at("read-index"), post(read_index).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("identity"), post(identity).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("members"), post(members).layer(limit(SMALL_MAX_BYTES)))
        .route(&at("leader-call"), post(leader_call).layer(limit(COMMAND_MAX_BYTES)))
        .route(&at("change-group"), post(change_group).layer(limit(SMALL_MAX_BYTES)))
        .fallback(unknown_route)
        .layer(from_fn_with_state(server.clone(), authenticate))
        .with_state(server)
}

/// Verifies the request's signature on every route, then adds this member's identity and signature to the response.
/// The body is read only if the headers are authentic, and an unauthenticated client never receives a signature.
async fn authenticate(Shared(server): Shared<RpcState>, request: Request, next: Next) -> Reply {
    let (head, body) = request.into_parts();
    let scope = Scope::Request { path: head.uri.path() };
    server.auth.authenticate(scope, &head.headers).map_err(|rejection| {
        tracing::warn!(target: "slotkeeper::auth", reason = rejection.to_string(), "rejected a peer request");
        reject(&rejection)
    })?;
    (server.on_authenticated)(&head.extensions);
    // `ENTRIES_MAX_BYTES` is the largest body limit of any route. Report every read error as "too large": the only
    // other cause is a broken connection, which cannot receive the response.
    let body = to_bytes(body, ENTRIES_MAX_BYTES).await;
    let body = body.map_err(|error| (StatusCode::PAYLOAD_TOO_LARGE, error.to_string()))?;
    if !server.auth.signer.verify_body(&head.headers, &body) {
        return Err((status(FOREIGN), "the request body does not match its signature".to_owned()));
    }
    let signature = signature_of(&head.headers).to_vec();

    let (mut head, body) = next.run(Request::from_parts(head, Body::from(body))).await.into_parts();
    let body = to_bytes(body, usize::MAX).await;
    let body = body.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    head.headers.extend(server.auth.headers());
    head.headers.insert(LEVEL_HEADER, HeaderValue::from(server.peers.levels.own()));
    server.auth.signer.sign(Scope::Response { request: &signature, status: head.status }, &mut head.headers, &body);
    Ok(Response::from_parts(head, Body::from(body)))
}

/// The response of a handler, or the status and the text of an error.
pub(crate) type Reply = Result<Response, (StatusCode, String)>;

impl RpcState {
    /// Verifies the sender of a request and returns its member ID. Accepts an ID that is missing from the local
    /// membership, because the sender may be a leader that joined while this member was down.
    pub(crate) async fn admit(&self, target: MemberId, headers: &HeaderMap) -> Result<MemberId, (StatusCode, String)> {
        self.check_target(target)?;
        // `Unverified` means that the sender has restarted since its last message. A copy of its store that runs
        // elsewhere would look the same, so `identify` asks the address at which the member is registered.
        let member = match self.auth.check(headers, Origin::Request).await {
            Err(PeerRejection::Unverified(member)) => self.identify(member, headers).await,
            checked => checked,
        };
        let member = member.map_err(|rejection| reject(&rejection))?;
        if self.was_removed(member) {
            return Err((status(REMOVED), format!("member {member} was removed from the group")));
        }
        Ok(member)
    }

    /// Like [`Self::admit`], but on the leader it also rejects a sender that is not in the Raft membership. Only the
    /// leader can be sure that its membership list is up to date.
    async fn admit_member(&self, target: MemberId, headers: &HeaderMap) -> Result<(), (StatusCode, String)> {
        let member = self.admit(target, headers).await?;
        let is_leader = status::is_leader(&self.core.metrics().borrow_watched());
        if is_leader && self.address_of(member).is_none() {
            return Err((status(FOREIGN), format!("member {member} does not belong to the group")));
        }
        Ok(())
    }

    /// Rejects a request that is meant for another member, which may once have had this address.
    fn check_target(&self, target: MemberId) -> Result<(), (StatusCode, String)> {
        let own = self.auth.identity.member_id;
        if target == own {
            return Ok(());
        }
        Err((StatusCode::MISDIRECTED_REQUEST, format!("this is member {own}, not {target}")))
    }

    /// Accepts a request from a restarted member only if the process at the member's registered address has the same
    /// identity as the sender. This keeps a process on a copied data directory from replacing the original.
    async fn identify(&self, member: MemberId, headers: &HeaderMap) -> Result<MemberId, PeerRejection> {
        // This member knows no address at which it could check the sender, so it trusts the request as it would trust a
        // response.
        let Some(address) = self.address_of(member) else {
            return self.auth.check(headers, Origin::Response).await;
        };
        if let Err(error) = self.peers.identify((member, &address)).await {
            tracing::info!("cannot verify member {member} at {address}: {error}");
            return Err(PeerRejection::Unverified(member));
        }
        // The record now describes the process at the registered address. A sender that still differs from it is a
        // copy.
        match self.auth.check(headers, Origin::Request).await {
            Err(PeerRejection::Unverified(member)) => Err(PeerRejection::StaleStore(member)),
            checked => checked,
        }
    }

    fn vote(&self) -> Vote {
        self.core.metrics().borrow_watched().vote
    }

    fn address_of(&self, member: MemberId) -> Option<String> {
        let metrics = self.core.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.get_node(&member).map(|node| node.addr.clone())
    }

    /// Whether the removal of `member` from the group is committed. Checks the membership in openraft's metrics first,
    /// so that requests from current members do not take the state lock.
    fn was_removed(&self, member: MemberId) -> bool {
        let is_current = status::is_member(&self.core.metrics().borrow_watched(), member);
        !is_current && self.applied_state.read(|state, _| state.members.removed.contains(&member))
    }
}

fn json(body: impl Serialize) -> Response {
    axum::Json(body).into_response()
}

/// Replies with the value as JSON, or with the error and status 503.
fn reply<T: Serialize, E: std::fmt::Display>(response: Result<T, E>) -> Reply {
    let response = response.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
    Ok(json(response))
}

/// Chooses the status of a rejection. `OTHER_STORE` makes the sender stop for good, whereas it retries after 503.
fn reject(rejection: &PeerRejection) -> (StatusCode, String) {
    let code = match rejection {
        PeerRejection::Unauthenticated(_) => FOREIGN,
        PeerRejection::OtherStore(_) | PeerRejection::StaleStore(_) => OTHER_STORE,
        PeerRejection::Unverified(_) | PeerRejection::Store(_) => 503,
    };
    (status(code), rejection.to_string())
}

fn status(code: u16) -> StatusCode {
    StatusCode::from_u16(code).expect("peer rejection codes are valid HTTP status codes")
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, (StatusCode, String)> {
    parse_message(body).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))
}

/// Rejects a request that matches no route, which includes every request of another protocol version.
async fn unknown_route(uri: Uri) -> (StatusCode, String) {
    match protocol::version_mismatch(uri.path()) {
        Some(reason) => (status(OTHER_VERSION), reason),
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
    let outcome = membership::apply_change(
        &server.core,
        &server.peers,
        &server.change_lock,
        &change,
        membership::ATTEMPT_TIMEOUT,
    )
    .await;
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

/// Receives one chunk of a snapshot. The body is a line of JSON, followed by the bytes of the chunk.
async fn snapshot(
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
