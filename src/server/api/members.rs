//! Handlers for the Raft group: the status of this member, and changes of the membership.
//!
//! A new member joins in steps: an admin adds it and receives a join token, the new process calls `join` with that
//! token and becomes a learner, and it is promoted to a voter once it has caught up.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Deserializer};
use slotkeeper_core::domain::{ClusterName, Instant, MemberId, Preparation, Rejection, Remedy, is_peer_address};
use slotkeeper_core::wire::{
    JoinResponse, MemberAdded, MemberRequest, MemberView, Page, PeerView, ReasonRequest, RemedyView, StatusView, Text,
    Timestamp,
};
use tokio::time::timeout;
use utoipa::IntoParams;

use super::WriteHeaders;
use crate::controller::{Membership, Removal};
use crate::server::error::ApiError;
use crate::server::extract::body::{Json as Body, MaybeJson, NoBody};
use crate::server::extract::query::{PathParams, Query, parse_plain_number};
use crate::server::extract::scope::CallerScope;
use crate::server::extract::write::WriteRequest;
use crate::server::{App, Shared, views};

/// How long the status waits for the leader's list of members.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// The status warns of a member that has not replied to the leader for this long.
const MEMBER_SILENCE_MAX_MS: u64 = 3000;
/// The status warns of a certificate this long before it expires, like the alert `SlotkeeperCertificateExpiring`.
const CERTIFICATE_NOTICE_MS: u64 = 14 * 24 * 3600 * 1000;

/// Show this member's status.
#[utoipa::path(get, path = "/v1/status", tag = "members",
    responses((status = 200, description = "The status of the responding member.", body = StatusView)))]
pub async fn status(
    State(app): State<Shared>,
    CallerScope(scope): CallerScope,
    _: Query,
) -> Result<Json<StatusView>, ApiError> {
    let status = app.controller.status();
    let leader = status.leader;
    // The hash of the replicated state, and the log index at which it was taken. Members must agree on it.
    let (state_hash_index, state_hash) = app.controller.storage().state_hash_off_thread().await;
    let clusters = app.controller.clusters_in(&scope);
    let names: Vec<ClusterName> = clusters.iter().map(|cluster| cluster.name.clone()).collect();
    // The observer polls the Redis nodes of each cluster. `statuses` has its latest results.
    let (statuses, mut warnings) = tokio::join!(app.controller.observer().statuses(&names), list_silent_members(&app));
    let mut advice = Vec::new();
    if !warnings.is_empty() {
        advice.push(Preparation::StartMember);
    }
    for (id, divergence) in app.controller.member_admin().list_diverged() {
        warnings.push(divergence.describe(id));
        if divergence.is_minority && !advice.contains(&Preparation::ReplaceMember) {
            advice.push(Preparation::ReplaceMember);
        }
    }
    let expiring = list_expiring_certificates(&app);
    if !expiring.is_empty() {
        advice.push(Preparation::RenewCertificates);
    }
    warnings.extend(expiring);
    Ok(Json(StatusView {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        member_id: status.id,
        members: views::known_members(&status),
        group_id: status.group_id,
        leader,
        role: status.role.to_owned(),
        term: status.term,
        committed: status.committed,
        applied: status.applied,
        state_hash,
        state_hash_index,
        stale_ms: status.stale_ms,
        ready: app.controller.ready().is_ok() && leader.is_some(),
        // The number of clients whose long poll waits for a new topology.
        waiting: app.controller.publisher().waiting() as u64,
        clusters: views::count(clusters.len()),
        // For each observed cluster, a summary of how its Redis nodes differ from the recorded topology.
        nodes: clusters
            .iter()
            .filter_map(|cluster| views::drift_summary(cluster, statuses.get(&cluster.name)?))
            .collect(),
        warnings,
        remedies: advice.into_iter().map(|advice| RemedyView::without_choices(&Remedy::Suggest(advice))).collect(),
    }))
}

/// Returns a warning for each member that has stopped replying to the leader. Only the leader knows that, so the list
/// is empty if there is none or it does not answer in time.
async fn list_silent_members(app: &App) -> Vec<String> {
    let mut warnings = Vec::new();
    if app.controller.status().leader.is_none() {
        return warnings;
    }
    let members = timeout(LEADER_TIMEOUT, app.controller.member_admin().list()).await.unwrap_or_default();
    // `matched` is the last log index that the leader has replicated to a member. In a list from another member,
    // every member would wrongly look silent.
    let is_from_leader = members.iter().any(|member| member.matched.is_some());
    if !is_from_leader {
        return warnings;
    }
    // An invited member has a join token but has not joined yet, so the leader does not contact it.
    for member in members.iter().filter(|member| !member.leader && member.standing != Membership::Invited) {
        let duration = match member.last_contact_ms {
            Some(silent_ms) if silent_ms < MEMBER_SILENCE_MAX_MS => continue,
            Some(silent_ms) => format!("for {} s", silent_ms / 1000),
            None => "since its election".to_owned(),
        };
        warnings.push(format!("member {} at {} has not replied to the leader {duration}", member.id, member.address));
    }
    warnings
}

/// Describes each certificate of this member that expires soon.
fn list_expiring_certificates(app: &App) -> Vec<String> {
    let (api, peer) = (app.config.api_tls.as_ref(), app.config.peer_tls.as_ref());
    let certificates = [
        ("API", api.map(|tls| tls.expires_at())),
        ("peer", peer.map(|tls| tls.expires_at())),
        ("peer CA", peer.and_then(|tls| tls.ca_expires_at())),
    ];
    let now = app.controller.now();
    let mut warnings = Vec::new();
    for (name, expires_at_s) in certificates {
        let Some(expires_at_s) = expires_at_s else { continue };
        let expires_at = Instant(u64::try_from(expires_at_s).unwrap_or(0).saturating_mul(1000));
        if expires_at.since_ms(now) < CERTIFICATE_NOTICE_MS {
            let verb = if expires_at <= now { "expired" } else { "expires" };
            warnings.push(format!("the {name} certificate of this member {verb} at {}", Timestamp::from(expires_at)));
        }
    }
    warnings
}

/// Path parameters of a member.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct MemberPath {
    /// Member ID.
    #[param(value_type = u64, inline, minimum = 1)]
    #[serde(deserialize_with = "member")]
    pub member: MemberId,
}

/// Parses a member ID without a sign or leading zeros.
fn member<'de, D: Deserializer<'de>>(deserializer: D) -> Result<MemberId, D::Error> {
    let text = String::deserialize(deserializer)?;
    let number = parse_plain_number(&text);
    number.ok_or_else(|| serde::de::Error::custom(format!("member: {text:?} is not a valid member ID")))
}

/// Query parameters for removing a member.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct MemberRemovalQuery {
    /// Start the removal even if a quorum of the remaining members is unreachable. The removal completes when a quorum
    /// is available; until then, writes may fail.
    #[serde(default)]
    pub force: bool,
    /// Reason to record in the audit log.
    #[param(value_type = Option<String>, max_length = 1024)]
    pub reason: Option<Text>,
}

type Members = Result<Json<Page<MemberView>>, ApiError>;

async fn members(app: &App) -> Members {
    let members = app.controller.member_admin().list().await;
    Ok(Json(Page { items: members.into_iter().map(views::member).collect(), next: None }))
}

/// List members and their replication progress.
#[utoipa::path(get, path = "/v1/members", tag = "members",
    responses((status = 200, description = "Members, sorted by ID.", body = Page<MemberView>)))]
pub async fn list_members(State(app): State<Shared>, _: Query) -> Members {
    members(&app).await
}

/// Add a member.
///
/// Allocates a member ID and a join token. The new member becomes part of the Raft group only when it calls
/// `POST /v1/join` with that token.
#[utoipa::path(post, path = "/v1/members", tag = "members", params(WriteHeaders), request_body = MemberRequest,
    responses((status = 201, description = "The member's ID and join token.", body = MemberAdded)))]
pub async fn add_member(
    State(app): State<Shared>,
    input: WriteRequest<Body<MemberRequest>>,
) -> Result<Response, ApiError> {
    let Body(add) = &input.body;
    check_address(&add.peer_address)?;
    let caller = input.caller(add.reason.as_ref());
    let invitation = app.controller.member_admin().add(&caller, &add.peer_address).await?;
    let body = MemberAdded {
        member_id: invitation.member,
        group_id: app.controller.status().group_id,
        token: invitation.token,
        expires_at: invitation.expires_at.into(),
    };
    Ok((StatusCode::CREATED, Json(body)).into_response())
}

fn check_address(peer_address: &str) -> Result<(), Rejection> {
    if is_peer_address(peer_address) { Ok(()) } else { Err(Rejection::invalid("peer_address", &"expected HOST:PORT")) }
}

/// Change a member's peer address.
///
/// The member must already be reachable at the new address.
#[utoipa::path(patch, path = "/v1/members/{member}", tag = "members", params(MemberPath, WriteHeaders),
    request_body = MemberRequest,
    responses((status = 200, description = "The members.", body = Page<MemberView>)))]
pub async fn change_member(
    State(app): State<Shared>,
    PathParams(path): PathParams<MemberPath>,
    input: WriteRequest<Body<MemberRequest>>,
) -> Members {
    let Body(change) = &input.body;
    check_address(&change.peer_address)?;
    app.controller
        .member_admin()
        .set_address(&input.caller(change.reason.as_ref()), path.member, &change.peer_address)
        .await?;
    members(&app).await
}

/// Remove a member permanently.
///
/// The member may be down. If it is the leader, leadership is transferred first.
#[utoipa::path(delete, path = "/v1/members/{member}", tag = "members",
    params(MemberPath, MemberRemovalQuery, WriteHeaders),
    responses(
        (status = 200, description = "The remaining members.", body = Page<MemberView>),
        (status = 202, description = "The forced removal is waiting for a quorum.", body = Page<MemberView>),
    ))]
pub async fn remove_member(
    State(app): State<Shared>,
    PathParams(path): PathParams<MemberPath>,
    input: WriteRequest<NoBody, MemberRemovalQuery>,
) -> Result<Response, ApiError> {
    let caller = input.caller(input.query.reason.as_ref());
    let status = match app.controller.member_admin().remove(&caller, path.member, input.query.force).await? {
        Removal::Done => StatusCode::OK,
        Removal::Pending => StatusCode::ACCEPTED,
    };
    Ok((status, members(&app).await?).into_response())
}

/// Promote a caught-up learner to voter.
#[utoipa::path(post, path = "/v1/members/{member}/promote", tag = "members", params(MemberPath, WriteHeaders),
    request_body(content = ReasonRequest, description = "Optional."),
    responses((status = 200, description = "The members.", body = Page<MemberView>)))]
pub async fn promote_member(
    State(app): State<Shared>,
    PathParams(path): PathParams<MemberPath>,
    input: WriteRequest<MaybeJson<ReasonRequest>>,
) -> Members {
    let caller = input.caller(input.body.0.reason.as_ref());
    app.controller.member_admin().promote(&caller, path.member).await?;
    members(&app).await
}

/// Transfer leadership to a voter.
#[utoipa::path(post, path = "/v1/members/{member}/transfer-leadership", tag = "members",
    params(MemberPath, WriteHeaders), request_body(content = ReasonRequest, description = "Optional."),
    responses((status = 200, description = "The members.", body = Page<MemberView>)))]
pub async fn transfer_leadership(
    State(app): State<Shared>,
    PathParams(path): PathParams<MemberPath>,
    input: WriteRequest<MaybeJson<ReasonRequest>>,
) -> Members {
    let caller = input.caller(input.body.0.reason.as_ref());
    app.controller.member_admin().transfer_leadership(&caller, path.member).await?;
    members(&app).await
}

/// Join the group as a learner.
///
/// The join token identifies the member. The request is idempotent.
#[utoipa::path(post, path = "/v1/join", tag = "members", params(WriteHeaders),
    responses((status = 200, description = "The member's identity and its peers.", body = JoinResponse)))]
pub async fn join(State(app): State<Shared>, input: WriteRequest<NoBody>) -> Result<Json<JoinResponse>, ApiError> {
    let joined = app.controller.member_admin().join(&input.caller(None).actor).await?;
    let peer = |(id, peer_address)| PeerView { id, peer_address };
    Ok(Json(JoinResponse {
        group_id: joined.group_id,
        member_id: joined.member,
        peer_address: joined.address,
        members: joined.members.into_iter().map(peer).collect(),
    }))
}
