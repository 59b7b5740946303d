//! The bodies that manage the controllers themselves. A new member joins with a token from an invitation.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

#[cfg(feature = "openapi")]
use super::schema;
use super::{Text, Timestamp};
use crate::domain::ClusterName;

/// A member of the Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberView {
    /// Member ID.
    pub id: u64,
    /// `HOST:PORT` for Raft traffic.
    pub peer_address: String,
    /// Whether the responding member considers this member the leader.
    pub leader: bool,
    /// Membership role.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::member_role))]
    pub role: MemberRole,
    /// Highest log index known to be replicated to this member, or `null` if no leader reported it.
    pub matched: Option<u64>,
    /// Number of log entries by which this member is behind the leader.
    pub lag: Option<u64>,
    /// Milliseconds since the member last replied to the leader.
    pub last_contact_ms: Option<u64>,
}

/// A member's role in the Raft configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum MemberRole {
    /// Votes in elections and counts towards the quorum.
    Voter,
    /// Replicates the log but does not vote.
    Learner,
    /// Has a join token but has not joined yet.
    Invited,
}

impl MemberRole {
    /// Returns the serialized name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Invites a new member, or changes a member's peer address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MemberRequest {
    /// `HOST:PORT` for Raft traffic to the member.
    #[cfg_attr(feature = "openapi", schema(max_length = 261, example = "10.0.0.4:7474"))]
    pub peer_address: String,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// An invited member and its join token. The token cannot be retrieved later.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberAdded {
    /// Member ID. IDs are never reused.
    pub member_id: u64,
    /// Raft group ID.
    pub group_id: String,
    /// Join token, to be stored in the new member's `join_token_file`.
    pub token: String,
    /// Expiry time of the token.
    pub expires_at: Timestamp,
}

/// The configuration for a joining member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JoinResponse {
    /// Raft group ID.
    pub group_id: String,
    /// ID of the joining member.
    pub member_id: u64,
    /// Peer address of the joining member.
    pub peer_address: String,
    /// All members of the group.
    pub members: Vec<PeerView>,
}

/// A member's peer address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PeerView {
    /// Member ID.
    pub id: u64,
    /// `HOST:PORT` for Raft traffic.
    pub peer_address: String,
}

/// Implemented by hand so that the join token is never printed.
impl std::fmt::Debug for MemberAdded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemberAdded").field("member_id", &self.member_id).finish_non_exhaustive()
    }
}

/// The status of the responding member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StatusView {
    /// Version of slotkeeper.
    pub version: String,
    /// ID of this member.
    pub member_id: u64,
    /// Raft group ID.
    pub group_id: String,
    /// ID of the leader, or `null` if there was no leader contact in the last 2 s.
    pub leader: Option<u64>,
    /// Raft role: `leader`, `follower`, `candidate` or `learner`.
    pub role: String,
    /// Current term.
    pub term: u64,
    /// Highest log index that this member knows to be committed.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// SHA-256 of the applied state. All members have the same hash at the same index.
    pub state_hash: String,
    /// The Raft log index at which `state_hash` was computed.
    pub state_hash_index: u64,
    /// Milliseconds since this member was last up to date with the leader, or `null` if it never was.
    pub stale_ms: Option<u64>,
    /// Whether the member has caught up since startup and knows a leader, as reported by `/readyz`.
    pub ready: bool,
    /// Number of pending topology long polls.
    pub waiting: u64,
    /// Number of clusters.
    pub clusters: u32,
    /// All members of the group.
    pub members: Vec<MemberView>,
    /// Clusters in which the leader's polls found unhealthy nodes or lasting drift, sorted by name. Empty while this
    /// member cannot reach a leader.
    #[serde(default)]
    pub nodes: Vec<DriftSummary>,
    /// The members that do not reply to the leader, and this member's certificates that expire within 14 days. The
    /// wording may change between versions.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// What the `warnings` advise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<super::RemedyView>,
}

/// A summary of a cluster's drift.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DriftSummary {
    /// The cluster.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub cluster: ClusterName,
    /// Counts the nodes in each condition other than `healthy`, and lists the kinds of drift.
    pub message: String,
    /// Suggested next step for the operator.
    pub hint: String,
}
