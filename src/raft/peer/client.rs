//! The client side of the peer API, over which the members of a Raft group exchange JSON over HTTP. `rpc` is the other
//! side.
//!
//! A call takes these steps:
//!
//! 1. The client signs the request and sends it.
//! 2. It checks that the intended member has signed the response.
//! 3. It acts on an error status. A peer can answer that this member was removed, or that its store is not the original
//!    one. This member then stops.
//! 4. It checks that the peer still uses its original store (see `auth`).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Bytes;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Collected, Limited};
use openraft::async_runtime::watch::WatchReceiver;
use reqwest::Body;
use serde::Serialize;
use serde::de::DeserializeOwned;
use slotkeeper_core::domain::MemberId;
use tokio::time::timeout;

use super::auth::{FOREIGN, OTHER_STORE, OnRestart, PeerAuthenticator, REMOVED, sender_of};
use super::heartbeat_pause::HeartbeatPause;
use super::log_reversion::AckTracker;
use super::outgoing::OutgoingSnapshots;
use super::signature::{Scope, signature_of};
use super::transport::{Lane, PeerTransport, TransportError, chain};
use crate::raft::feature_level::{FeatureLevels, LEVEL_HEADER};
use crate::raft::protocol::{self, OTHER_VERSION};
use crate::raft::types::Metrics;

/// Time limit for asking which process runs at an address.
pub(super) const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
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
    pub(super) acknowledged: Arc<AckTracker>,
    /// The highest version of the Raft commands that this member and each peer can apply. The versions differ during a
    /// rolling upgrade.
    pub(crate) levels: Arc<FeatureLevels>,
    transport: Arc<dyn PeerTransport>,
    /// The snapshots being sent, and the log entries that are about to be deleted.
    pub(crate) outgoing: Arc<OutgoingSnapshots>,
    pub(super) heartbeat_pause: HeartbeatPause,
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
    pub(super) async fn call<A: DeserializeOwned>(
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
    pub(super) async fn request(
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
                log_unsigned_rejection(target, body).await;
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
            // The peer may be the one with the wrong store, for example if it still runs on the disk of an earlier
            // group with the same addresses.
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
        let Err(rejection) = self.auth.check(headers, OnRestart::Accept).await else { return Ok(()) };
        tracing::error!("rejected a response from member {target}: {rejection}");
        Err(PeerError::Unknown(rejection.to_string()))
    }

    /// Handles an error response that `target` has signed.
    ///
    /// - `FOREIGN` (not a member of the group) and `OTHER_VERSION` (another peer protocol) are only logged.
    /// - `OTHER_STORE` (a replaced or outdated store) and `REMOVED` are recorded on disk, and stop this member for
    ///   good.
    pub(super) async fn on_rejected(&self, target: MemberId, status: u16, reason: String) -> PeerError {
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

/// Logs why the server at the address of `target` has rejected this member. A member with another secret or group ID
/// cannot sign its rejection, but operators need the reason. Anyone could have sent this text, so its size is limited.
async fn log_unsigned_rejection(target: MemberId, body: Body) {
    let body = Limited::new(body, UNAUTHENTICATED_MAX_BYTES).collect().await;
    let body = body.map(Collected::to_bytes).unwrap_or_default();
    let reason = String::from_utf8_lossy(&body).replace(char::is_control, " ");
    tracing::error!("the server at the address of member {target} rejected this member: {reason}");
}

pub(super) fn timed_out(time_limit: Duration) -> PeerError {
    PeerError::Unknown(format!("timed out after {} ms", time_limit.as_millis()))
}
