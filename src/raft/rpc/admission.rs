//! Decides whether a peer's request may be served, in two steps:
//!
//! 1. The middleware [`authenticate`] checks the group ID and the signature, and later signs the response.
//! 2. The handler calls [`RpcState::admit`], which checks that the sender has not been removed and still uses its
//!    original data directory. A member on an emptied or copied one has forgotten votes or log entries.

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State as Shared};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use openraft::async_runtime::watch::WatchReceiver;
use slotkeeper_core::domain::MemberId;

use super::{Reply, RpcState, status_code};
use crate::raft::config::ENTRIES_MAX_BYTES;
use crate::raft::feature_level::LEVEL_HEADER;
use crate::raft::peer::auth::{FOREIGN, OTHER_STORE, OnRestart, PeerRejection, REMOVED};
use crate::raft::peer::signature::{Scope, signature_of};
use crate::raft::status;

/// Verifies the request's signature on every route, then adds this member's identity and signature to the response.
/// The body is read only if the headers are authentic, and an unauthenticated client never receives a signature.
pub(super) async fn authenticate(Shared(server): Shared<RpcState>, request: Request, next: Next) -> Reply {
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
        return Err((status_code(FOREIGN), "the request body does not match its signature".to_owned()));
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

impl RpcState {
    /// Verifies the sender of a request and returns its member ID. Accepts an ID that is missing from the local
    /// membership, because the sender may be a leader that joined while this member was down.
    pub(crate) async fn admit(&self, target: MemberId, headers: &HeaderMap) -> Result<MemberId, (StatusCode, String)> {
        self.check_target(target)?;
        let member = match self.auth.check(headers, OnRestart::Reject).await {
            Err(PeerRejection::Unverified(member)) => self.verify_restart(member, headers).await,
            checked => checked,
        };
        let member = member.map_err(|rejection| reject(&rejection))?;
        if self.was_removed(member) {
            return Err((status_code(REMOVED), format!("member {member} was removed from the group")));
        }
        Ok(member)
    }

    /// Like [`Self::admit`], but on the leader it also rejects a sender that is not in the Raft membership. Only the
    /// leader can be sure that its membership list is up to date.
    pub(super) async fn admit_member(&self, target: MemberId, headers: &HeaderMap) -> Result<(), (StatusCode, String)> {
        let member = self.admit(target, headers).await?;
        let is_leader = status::is_leader(&self.core.metrics().borrow_watched());
        if is_leader && self.address_of(member).is_none() {
            return Err((status_code(FOREIGN), format!("member {member} does not belong to the group")));
        }
        Ok(())
    }

    /// Rejects a request that is meant for another member, which may once have had this address.
    pub(super) fn check_target(&self, target: MemberId) -> Result<(), (StatusCode, String)> {
        let own = self.auth.identity.member_id;
        if target == own {
            return Ok(());
        }
        Err((StatusCode::MISDIRECTED_REQUEST, format!("this is member {own}, not {target}")))
    }

    /// Accepts a request from a restarted member only if the process at the member's registered address has the same
    /// identity as the sender. This keeps a process on a copied data directory from replacing the original.
    async fn verify_restart(&self, member: MemberId, headers: &HeaderMap) -> Result<MemberId, PeerRejection> {
        // This member knows no address at which it could check the sender, so it trusts the request as it would trust a
        // response.
        let Some(address) = self.address_of(member) else {
            return self.auth.check(headers, OnRestart::Accept).await;
        };
        if let Err(error) = self.peers.identify((member, &address)).await {
            tracing::info!("cannot verify member {member} at {address}: {error}");
            return Err(PeerRejection::Unverified(member));
        }
        // The record now describes the process at the registered address. A sender that still differs from it is a
        // copy.
        match self.auth.check(headers, OnRestart::Reject).await {
            Err(PeerRejection::Unverified(member)) => Err(PeerRejection::StaleStore(member)),
            checked => checked,
        }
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

/// Chooses the status of a rejection. `OTHER_STORE` makes the sender stop for good, whereas it retries after 503.
fn reject(rejection: &PeerRejection) -> (StatusCode, String) {
    let code = match rejection {
        PeerRejection::Unauthenticated(_) => FOREIGN,
        PeerRejection::OtherStore(_) | PeerRejection::StaleStore(_) => OTHER_STORE,
        PeerRejection::Unverified(_) | PeerRejection::Store(_) => 503,
    };
    (status_code(code), rejection.to_string())
}
