//! The client side of the peer API, over which the members of a Raft group exchange JSON over HTTP. `rpc` is the other
//! side.
//!
//! [`PeerClient`] can call any member. [`Peer`] binds it to one member, for openraft's own messages (see `network`). A
//! call takes these steps:
//!
//! 1. The client signs the request and sends it.
//! 2. It checks that the intended member has signed the response.
//! 3. It acts on an error status. A peer can answer that this member was removed, or that its *store* (its data
//!    directory) is not the original one. This member then stops.
//! 4. It checks in turn that the peer still uses its original store (see `identity`).
//!
//! Steps 3 and 4 keep Raft safe from a member that has forgotten its votes or its log, or that runs twice. A store gets
//! a random ID when it is created, and records another random ID at each start of the process. Every message has these
//! IDs in its headers, and `auth` compares them with those that the sender reported before. An emptied directory has a
//! new store ID, and an old copy lacks the later starts.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Bytes;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Collected, Limited};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::AppendEntriesRequest;
use reqwest::Body;
use serde::Serialize;
use serde::de::DeserializeOwned;
use slotkeeper_core::domain::MemberId;
use tokio::time::{Instant, timeout};

use super::auth::{FOREIGN, OTHER_STORE, Origin, PeerAuthenticator, PeerRejection, REMOVED, sender_of};
use super::heartbeat_pause::HeartbeatPause;
use super::log_reversion::{AckTracker, AppendAttempt};
use super::outgoing::OutgoingSnapshots;
use super::signature::{Scope, signature_of};
use super::transport::{Lane, PeerTransport, TransportError, chain};
use crate::raft::config::replication_timeout;
use crate::raft::feature_level::{FeatureLevels, LEVEL_HEADER};
use crate::raft::leader::requests::unconfirmed_ms;
use crate::raft::protocol::{self, AppendResponse, OTHER_VERSION};
use crate::raft::status::millis;
use crate::raft::types::{Metrics, Types};

/// Time limit for asking which process runs at an address.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// Size limit for the body of an unauthenticated response. The body is used only in a log message.
const UNAUTHENTICATED_MAX_BYTES: usize = 1 << 10;

/// Why a peer request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    /// Nothing was sent.
    #[error("{0}")]
    Connect(TransportError),
    /// The peer rejected the request without executing it.
    #[error("rejected ({status}): {reason}")]
    Refused { status: u16, reason: String },
    /// The request may have been executed.
    #[error("no response: {0}")]
    Unknown(String),
    /// The response could not be authenticated as the target member's. Whoever answered may still relay the request to
    /// that member, so the outcome is unknown.
    #[error("{0}")]
    Unauthenticated(String),
}

/// Sends authenticated requests to other members.
#[derive(Clone)]
pub(crate) struct PeerClient {
    /// Signs messages, and remembers the identity of each peer's store.
    pub(crate) auth: Arc<PeerAuthenticator>,
    /// The last log entry that each follower has acknowledged.
    acknowledged: Arc<AckTracker>,
    /// The highest version of the Raft commands that this member and each peer can apply. The versions differ during a
    /// rolling upgrade.
    pub(crate) levels: Arc<FeatureLevels>,
    transport: Arc<dyn PeerTransport>,
    /// The snapshots being sent, and the log entries that are about to be deleted.
    pub(crate) outgoing: Arc<OutgoingSnapshots>,
    heartbeat_pause: HeartbeatPause,
    /// openraft's view of the term and the members. Set once Raft has started.
    pub(crate) metrics: Arc<OnceLock<Metrics>>,
}

impl PeerClient {
    pub(crate) fn new(
        auth: Arc<PeerAuthenticator>,
        levels: Arc<FeatureLevels>,
        transport: Arc<dyn PeerTransport>,
        heartbeat_pause: HeartbeatPause,
    ) -> Self {
        let acknowledged = Arc::default();
        let outgoing = Arc::default();
        let metrics = Arc::default();
        Self { auth, acknowledged, levels, transport, outgoing, heartbeat_pause, metrics }
    }

    /// Exchanges identities with a peer. The request is empty, because the headers of every message carry the identity.
    /// Here and below, `to` is the ID and the address of a member.
    pub(crate) async fn handshake(&self, to: (MemberId, &str)) -> Result<(), PeerError> {
        self.call(Lane::Forwards, to, "hello", b"null".to_vec(), Duration::from_secs(1)).await
    }

    /// Fetches and records the identity of the process at a member's address.
    ///
    /// Unlike in a handshake, the peer does not check this member's store in return. Two restarted members can
    /// therefore identify each other without calling back in a loop.
    pub(crate) async fn identify(&self, to: (MemberId, &str)) -> Result<(), PeerError> {
        self.call(Lane::Forwards, to, "identity", b"null".to_vec(), IDENTIFY_TIMEOUT).await
    }

    /// Verifies that member `id` is running at the new `address`.
    ///
    /// If the member also appears to be running at its old address, `known`, both addresses must lead to the same
    /// process. This keeps a process on a copied data directory from replacing the member. A rejection from the new
    /// address fails the check but does not stop this member.
    ///
    /// `recently_active` says whether the member has answered this leader in the last moments. The member can also be
    /// this leader itself.
    pub(crate) async fn verify_address(
        &self,
        id: MemberId,
        known: &str,
        address: &str,
        recently_active: bool,
    ) -> Result<(), String> {
        let is_self = id == self.auth.identity.member_id;
        let at_old_address = if is_self {
            true
        } else {
            match self.identify((id, known)).await {
                Ok(()) => true,
                // A timeout may mean that the process is only paused, so assume that it still runs if it was recently
                // active. A failed connection means that it is gone.
                Err(PeerError::Unknown(_)) => recently_active,
                Err(_) => false,
            }
        };
        // `origin` serves here only to select how strict the last check is. Suppose that the new address reports the
        // right store, but a start of the process that this member has not seen yet:
        //
        // - If the old process still runs, the new one must be a copy. `Origin::Request` reports it as `Unverified`.
        // - Otherwise the member has restarted at the new address. `Origin::Response` accepts and records that.
        let origin = if at_old_address { Origin::Request } else { Origin::Response };
        // Skip steps 3 and 4 of `call`. An operator may have typed any address, so a rejection must have no effect.
        let request = self.request(Lane::Forwards, (id, address), "identity", b"null".to_vec());
        let response = timeout(IDENTIFY_TIMEOUT, request).await.unwrap_or_else(|_| Err(timed_out(IDENTIFY_TIMEOUT)));
        let response = response.map_err(|error| error.to_string())?;
        if response.status() != StatusCode::OK {
            return Err(format!("the identity request failed with status {}", response.status().as_u16()));
        }
        if is_self {
            // This member keeps no record of itself, so compare the response with its own identity headers.
            let is_own = self.auth.is_own(response.headers());
            return if is_own { Ok(()) } else { Err("the address belongs to another process".to_owned()) };
        }
        match self.auth.check(response.headers(), origin).await {
            Ok(_) => Ok(()),
            Err(PeerRejection::Unverified(_)) => Err(format!("the original process is still running at {known}")),
            Err(rejection) => Err(rejection.to_string()),
        }
    }

    /// Sends a request that is not a Raft message, such as a command for the leader, and returns the response.
    pub(crate) async fn forward<Q: Serialize, A: DeserializeOwned>(
        &self,
        to: (MemberId, &str),
        route: &str,
        request: &Q,
        time_limit: Duration,
    ) -> Result<A, PeerError> {
        let body = serde_json::to_vec(request).map_err(|error| PeerError::Unknown(error.to_string()))?;
        self.call(Lane::Forwards, to, route, body, time_limit).await
    }

    /// Takes the four steps in this file's header within `time_limit`, and parses the response. `lane` selects the
    /// connections to use, so that large messages do not delay heartbeats.
    async fn call<A: DeserializeOwned>(
        &self,
        lane: Lane,
        to: (MemberId, &str),
        route: &str,
        body: Vec<u8>,
        time_limit: Duration,
    ) -> Result<A, PeerError> {
        let exchange = async {
            let response = self.request(lane, to, route, body).await?;
            let body = self.check_response(to.0, response).await?;
            serde_json::from_slice(&body).map_err(|error| PeerError::Unknown(chain(&error)))
        };
        timeout(time_limit, exchange).await.map_err(|_| timed_out(time_limit))?
    }

    /// Sends a signed request. Returns the response only if `target` signed it for this request.
    async fn request(
        &self,
        lane: Lane,
        (target, address): (MemberId, &str),
        route: &str,
        body: Vec<u8>,
    ) -> Result<Response<Bytes>, PeerError> {
        let path = protocol::path(target, route);
        let mut headers = self.auth.headers();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(LEVEL_HEADER, HeaderValue::from(self.levels.own()));
        self.auth.signer.sign(Scope::Request { path: &path }, &mut headers, &body);
        let signature = signature_of(&headers).to_vec();
        let mut request = Request::post(format!("http://{address}{path}"))
            .body(Body::from(body))
            .map_err(|error| PeerError::Unknown(error.to_string()))?;
        *request.headers_mut() = headers;
        let response = self.transport.send(lane, request).await.map_err(|error| match error {
            TransportError::Connect(_) => PeerError::Connect(error),
            TransportError::Broken(reason) => PeerError::Unknown(reason),
        })?;

        let (head, body) = response.into_parts();
        // The response's signature covers that of the request, so it cannot be the replay of an earlier response.
        let scope = Scope::Response { request: &signature, status: head.status };
        if self.auth.authenticate(scope, &head.headers).is_err() {
            let status = head.status.as_u16();
            if status == FOREIGN {
                // A member with another secret or group ID cannot sign its rejection, but operators need the reason.
                // Anyone could have sent this text, so it is limited in size and only logged.
                let body = Limited::new(body, UNAUTHENTICATED_MAX_BYTES).collect().await;
                let body = body.map(Collected::to_bytes).unwrap_or_default();
                let reason = String::from_utf8_lossy(&body).replace(char::is_control, " ");
                tracing::error!("the server at the address of member {target} rejected this member: {reason}");
            }
            let reason = format!("the server is not a member of this group (status {status})");
            return Err(PeerError::Unauthenticated(reason));
        }
        if sender_of(&head.headers) != Some(target) {
            return Err(PeerError::Unauthenticated("the address belongs to another member".to_owned()));
        }
        // The verified headers contain the digest of the body.
        let body = body.collect().await.map_err(|error| PeerError::Unknown(chain(&error)))?.to_bytes();
        if !self.auth.signer.verify_body(&head.headers, &body) {
            return Err(PeerError::Unauthenticated("the response body does not match its signature".to_owned()));
        }
        Ok(Response::from_parts(head, body))
    }

    /// Returns the body of a successful response, if its sender uses the store that this member has recorded for it.
    ///
    /// Also notes which command versions the sender supports. An error response can stop this member.
    async fn check_response(&self, target: MemberId, response: Response<Bytes>) -> Result<Bytes, PeerError> {
        let (head, body) = response.into_parts();
        if head.status != StatusCode::OK {
            let reason = String::from_utf8_lossy(&body).into_owned();
            let status = head.status.as_u16();
            // The peer says that this member's store is not the original, which normally stops this member for good.
            // But the peer may be the one with the wrong store, for example if it still runs on the disk of an earlier
            // group with the same addresses. So if the peer's own store is not the one that this member knows, the
            // rejection is ignored until a majority of the members has sent one.
            if status == OTHER_STORE
                && self.auth.should_ignore_rejection(target, &head.headers, self.group_size()).await
            {
                tracing::error!(
                    "member {target} rejected this member's data directory: {reason}; ignoring the rejection because \
                     the directory of member {target} is replaced or outdated; check that it uses the correct disk"
                );
                return Err(PeerError::Refused { status, reason });
            }
            return Err(self.on_rejected(target, status, reason).await);
        }
        self.verify_responder(target, &head.headers).await?;
        self.levels.record(target, &head.headers);
        Ok(body)
    }

    /// The group size, or 0 if unknown.
    fn group_size(&self) -> usize {
        self.metrics.get().map_or(0, |metrics| metrics.borrow_watched().membership_config.nodes().count())
    }

    /// Checks the store identity in a response from `target`.
    async fn verify_responder(&self, target: MemberId, headers: &HeaderMap) -> Result<(), PeerError> {
        let Err(rejection) = self.auth.check(headers, Origin::Response).await else { return Ok(()) };
        tracing::error!("rejected a response from member {target}: {rejection}");
        Err(PeerError::Unknown(rejection.to_string()))
    }

    /// Handles an error response that `target` has signed.
    ///
    /// - `FOREIGN` (not a member of the group) and `OTHER_VERSION` (another peer protocol) are only logged.
    /// - `OTHER_STORE` (a replaced or outdated store) and `REMOVED` are recorded on disk, and stop this member for
    ///   good.
    pub(crate) async fn on_rejected(&self, target: MemberId, status: u16, reason: String) -> PeerError {
        match status {
            FOREIGN | OTHER_VERSION => tracing::error!("member {target} rejected this member: {reason}"),
            OTHER_STORE => self.auth.on_rejected(target, &reason).await,
            REMOVED => self.auth.on_removed(&reason).await,
            _ => {}
        }
        match status {
            // A peer sends these before it executes a request. After any other status, it may have executed it.
            400..500 => PeerError::Refused { status, reason },
            _ => PeerError::Unknown(format!("status {status}: {reason}")),
        }
    }
}

/// A client for one peer and one traffic class (`Lane`).
pub(crate) struct Peer {
    pub(crate) lane: Lane,
    pub(crate) peers: PeerClient,
    pub(crate) target: MemberId,
    address: String,
    /// When openraft created this client. For heartbeats, that is when this member began to lead the peer.
    created: Instant,
}

impl Peer {
    pub(crate) fn new(lane: Lane, peers: &PeerClient, target: MemberId, node: &openraft::BasicNode) -> Self {
        Self { lane, peers: peers.clone(), target, address: node.addr.clone(), created: Instant::now() }
    }

    /// Whether this leader must not send a heartbeat now.
    ///
    /// A follower refuses to vote for a while after each heartbeat. A leader that has lost its quorum therefore pauses
    /// its heartbeats from time to time, so that the followers which it still reaches can help to elect another leader.
    fn pauses_heartbeats(&self) -> bool {
        let pause = self.peers.heartbeat_pause;
        let metrics = self.peers.metrics.get();
        // The time since a quorum last acknowledged this leader, or 0 while that is recent. It is `None` before the
        // first acknowledgement, and the time then counts from the creation of this client.
        let unconfirmed = metrics.and_then(|metrics| unconfirmed_ms(&metrics.borrow_watched(), pause.lease_ms));
        pause.is_active(unconfirmed.unwrap_or_else(|| millis(self.created.elapsed())))
    }

    /// Notes how much of the log the follower has acknowledged before `batch` is sent, so that `after_append` can tell
    /// whether it has lost entries. Fails if log compaction is purging the batch's entries, or if the batch is a
    /// heartbeat during a [`HeartbeatPause`].
    pub(crate) fn before_append(&self, batch: &AppendEntriesRequest<Types>) -> Result<AppendAttempt, RPCError<Types>> {
        if self.lane == Lane::Heartbeats && self.pauses_heartbeats() {
            return Err(NetworkError::from_string("heartbeats are paused, because the leader has no quorum").into());
        }
        if !batch.entries.is_empty() {
            // openraft does not delete entries while it is sending them. Refuse to send those that compaction wants to
            // delete, or a slow follower would keep the log from shrinking. That follower then gets a snapshot.
            let after = batch.prev_log_id.map_or(0, |id| id.index);
            self.peers.outgoing.check_not_purged(after).map_err(|purged| NetworkError::new(&purged))?;
        }
        Ok(self.peers.acknowledged.begin_append(self.target, batch))
    }

    /// Records a response, and bans a follower that lost acknowledged entries.
    ///
    /// openraft would treat such a loss as a fatal error of the leader. It gets `Unreachable` instead, and never sees
    /// the response. The ban makes this member reject the follower's store from now on.
    pub(crate) async fn after_append(
        &self,
        attempt: &AppendAttempt,
        response: AppendResponse,
    ) -> Result<(), RPCError<Types>> {
        let has_lost_entries = self.peers.acknowledged.detect_reversion(self.target, attempt, response);
        if !has_lost_entries {
            return Ok(());
        }
        let reason = PeerRejection::StaleStore(self.target);
        tracing::error!("{reason}");
        self.peers.auth.ban(self.target).await.map_err(|error| NetworkError::new(&error))?;
        Err(Unreachable::new(&reason).into())
    }

    /// Sends one of openraft's messages, already encoded as JSON, to this peer.
    pub(crate) async fn send<A: DeserializeOwned>(
        &self,
        route: &str,
        body: Vec<u8>,
        time_limit: Duration,
    ) -> Result<A, RPCError<Types>> {
        Ok(self.peers.call(self.lane, (self.target, &self.address), route, body, time_limit).await?)
    }
}

/// openraft backs off after `Unreachable`, and may retry at once after a `NetworkError`.
impl From<PeerError> for RPCError<Types> {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Unknown(_) => NetworkError::new(&error).into(),
            PeerError::Connect(_) | PeerError::Refused { .. } | PeerError::Unauthenticated(_) => {
                Unreachable::new(&error).into()
            }
        }
    }
}

/// Returns the timeout for an `AppendEntries` request whose body has this many `bytes`. `budget` is the timeout of a
/// heartbeat. It is extended for requests with entries, or a large batch would time out on every retry.
pub(crate) fn append_timeout(batch: &AppendEntriesRequest<Types>, bytes: usize, budget: Duration) -> Duration {
    if batch.entries.is_empty() { budget } else { budget.max(replication_timeout(bytes)) }
}

fn timed_out(time_limit: Duration) -> PeerError {
    PeerError::Unknown(format!("timed out after {} ms", time_limit.as_millis()))
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::*;
    use crate::raft::types::{Entry, Vote};

    #[test]
    fn append_timeout_grows_with_batch_size() {
        let vote = Vote::new_committed(1, 1);
        let blank = Entry { log_id: openraft::testing::log_id::<Types>(1, 1, 1), payload: EntryPayload::Blank };
        let batch = |entries| AppendEntriesRequest::<Types> { vote, prev_log_id: None, entries, leader_commit: None };
        let budget = Duration::from_millis(150);
        let time_limit = |entries, bytes| append_timeout(&batch(entries), bytes, budget);
        assert_eq!(time_limit(vec![], 200), budget, "heartbeats keep the default budget");
        assert_eq!(time_limit(vec![blank.clone()], 1 << 10).as_secs(), 2);
        // Sending 512 KiB at the minimum bandwidth takes 8 s, and the follower gets 2 s more to write to disk.
        assert_eq!(time_limit(vec![blank], 512 << 10), Duration::from_secs(10));
    }
}
