//! The version and the Raft messages of the peer protocol.
//!
//! These types define the JSON that members exchange, so that an openraft upgrade cannot change it. `convert` maps them
//! to and from openraft's types. See `docs/decisions/0004-versions.md`.

mod convert;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::MemberId;

pub(crate) use self::convert::snapshot_meta;
use super::request::SharedCommand;
use crate::state::BASE_VERSION;

/// HTTP status for a request of another protocol version.
pub(super) const OTHER_VERSION: u16 = 406;

/// Returns the path of `route` on member `target`. It contains the protocol version.
pub(crate) fn path(target: impl Display, route: &str) -> String {
    format!("/raft/v{BASE_VERSION}/{target}/{route}")
}

/// Returns the reason to reject a request for `path`, if the path names another protocol version.
pub(super) fn version_mismatch(path: &str) -> Option<String> {
    let (found, _) = path.strip_prefix("/raft/")?.split_once('/')?;
    (found != format!("v{BASE_VERSION}")).then(|| {
        format!(
            "the request uses peer protocol {found}, but the recipient supports only v{BASE_VERSION}; run the same \
             slotkeeper release on both members"
        )
    })
}

/// Identifies a log entry. A term has at most one leader.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LogId {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// The candidate or leader that a member supports in a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vote {
    term: u64,
    member: MemberId,
    /// Whether a quorum granted the vote, which makes `member` the leader.
    committed: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Membership {
    /// The set of voters, or the old and the new set during a joint consensus.
    configs: Vec<BTreeSet<MemberId>>,
    /// The peer address of each voter and learner.
    addresses: BTreeMap<MemberId, String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    log_id: LogId,
    payload: Payload,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Payload {
    /// The first entry of a leader's term.
    Blank,
    Command(SharedCommand),
    Membership(Membership),
}

/// The request of `vote` and `pre-vote`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether the leader of the term before `vote.term` asked for this election.
    leadership_transfer: bool,
}

/// The response to `vote` and `pre-vote`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteResponse {
    vote: Vote,
    granted: bool,
    last_log_id: Option<LogId>,
}

/// The request of `append`. A heartbeat has no entries.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AppendRequest {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    leader_commit: Option<LogId>,
}

/// The response to `append`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub(crate) enum AppendResponse {
    /// The follower stored all entries.
    Success,
    /// The follower stored the entries up to `matched`.
    PartialSuccess { matched: Option<LogId> },
    /// The follower's log does not contain `prev_log_id`.
    Conflict,
    /// The follower no longer accepts the sender as its leader.
    HigherVote { vote: Vote },
}

/// The request of `transfer-leader`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TransferRequest {
    /// The vote of the current leader.
    vote: Vote,
    to: MemberId,
    /// The entry that `to` must have stored before it starts an election.
    last_log_id: Option<LogId>,
}

/// The response to `transfer-leader`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub(crate) enum TransferResponse {
    Accepted,
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

/// The request of `snapshot` is this JSON line, followed by the bytes of a chunk.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChunkHeader {
    pub(super) vote: Vote,
    /// Checksum of the complete file, which identifies the snapshot.
    pub(crate) sha256: String,
    pub(crate) bytes: u64,
    pub(crate) offset: u64,
    /// Set after all chunks are sent. It asks the receiver to verify and install the snapshot.
    pub(crate) install: bool,
}

/// The response to `snapshot`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ChunkResponse {
    /// Bytes received so far, which is the offset of the next chunk.
    Bytes(u64),
    /// The transfer is complete. The receiver ignored the snapshot if its `vote` is higher than the sender's.
    Installed { vote: Vote },
}

/// The log position and the membership in the header of a snapshot file.
#[derive(Debug, Serialize, Deserialize)]
struct SnapshotMeta {
    last_log_id: Option<LogId>,
    /// The entry that set `membership`.
    membership_log_id: Option<LogId>,
    membership: Membership,
}
