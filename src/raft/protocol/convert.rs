//! Converts the messages of `protocol` to and from openraft's types. `peer::network` converts what openraft sends, and
//! `rpc` what it receives. The JSON on the wire thus stays the same when a new release of openraft changes its types.

use std::collections::BTreeMap;

use openraft::raft::{self, AppendError, AppendResult, TransferLeaderError};
use openraft::{BasicNode, EntryPayload};
use slotkeeper_core::domain::MemberId;

use super::{
    AppendRequest, AppendResponse, Entry, LogId, Membership, Payload, SnapshotMeta, TransferRequest, TransferResponse,
    Vote, VoteRequest, VoteResponse,
};
use crate::raft::types::{self, Types};

type RaftMembership = openraft::Membership<MemberId, BasicNode>;

impl From<types::LogId> for LogId {
    fn from(id: types::LogId) -> Self {
        Self { term: id.leader_id.term, index: id.index }
    }
}

impl From<LogId> for types::LogId {
    fn from(id: LogId) -> Self {
        Self::new_term_index(id.term, id.index)
    }
}

impl From<types::Vote> for Vote {
    fn from(vote: types::Vote) -> Self {
        Self { term: vote.leader_id.term, member: vote.leader_id.voted_for, committed: vote.committed }
    }
}

impl From<Vote> for types::Vote {
    fn from(vote: Vote) -> Self {
        Self { committed: vote.committed, ..Self::new(vote.term, vote.member) }
    }
}

impl From<&RaftMembership> for Membership {
    fn from(membership: &RaftMembership) -> Self {
        let addresses = membership.nodes().map(|(id, node)| (*id, node.addr.clone())).collect();
        Self { configs: membership.get_joint_config().clone(), addresses }
    }
}

impl TryFrom<Membership> for RaftMembership {
    type Error = String;

    fn try_from(membership: Membership) -> Result<Self, String> {
        let nodes: BTreeMap<_, _> =
            membership.addresses.into_iter().map(|(id, addr)| (id, BasicNode { addr })).collect();
        Self::new(membership.configs, nodes).map_err(|error| format!("invalid membership: {error}"))
    }
}

impl From<&types::Entry> for Entry {
    fn from(entry: &types::Entry) -> Self {
        let payload = match &entry.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(request) => Payload::Command(request.clone()),
            EntryPayload::Membership(membership) => Payload::Membership(membership.into()),
        };
        Self { log_id: entry.log_id.into(), payload }
    }
}

impl Entry {
    /// Fails if the entry holds an invalid membership.
    pub(super) fn into_raft(self) -> Result<types::Entry, String> {
        let payload = match self.payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Command(request) => EntryPayload::Normal(request),
            Payload::Membership(membership) => EntryPayload::Membership(membership.try_into()?),
        };
        Ok(types::Entry { log_id: self.log_id.into(), payload })
    }
}

impl From<raft::VoteRequest<Types>> for VoteRequest {
    fn from(request: raft::VoteRequest<Types>) -> Self {
        let raft::VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        let leadership_transfer = leadership_transfer_from.is_some();
        Self { vote: vote.into(), last_log_id: last_log_id.map(Into::into), leadership_transfer }
    }
}

impl VoteRequest {
    /// Converts the request for a recipient whose vote is `own`.
    ///
    /// A follower that has recently heard from its leader refuses to vote, unless that leader has asked for the
    /// election in order to transfer its leadership. openraft checks this by comparing the asking leader's vote with
    /// `own`, but the wire has only a flag. The asking leader has the term before the request's, and a term has one
    /// leader. So if the recipient follows a leader (`committed`) in that term, `own` is the asking leader's vote.
    pub(crate) fn into_raft(self, own: types::Vote) -> raft::VoteRequest<Types> {
        let follows_previous_term = own.committed && self.vote.term.checked_sub(1) == Some(own.leader_id.term);
        raft::VoteRequest {
            vote: self.vote.into(),
            last_log_id: self.last_log_id.map(Into::into),
            leadership_transfer_from: (self.leadership_transfer && follows_previous_term).then_some(own),
        }
    }
}

impl From<raft::VoteResponse<Types>> for VoteResponse {
    fn from(response: raft::VoteResponse<Types>) -> Self {
        let raft::VoteResponse { vote, vote_granted, last_log_id } = response;
        Self { vote: vote.into(), granted: vote_granted, last_log_id: last_log_id.map(Into::into) }
    }
}

impl From<VoteResponse> for raft::VoteResponse<Types> {
    fn from(response: VoteResponse) -> Self {
        let VoteResponse { vote, granted, last_log_id } = response;
        Self { vote: vote.into(), vote_granted: granted, last_log_id: last_log_id.map(Into::into) }
    }
}

impl From<&raft::AppendEntriesRequest<Types>> for AppendRequest {
    fn from(request: &raft::AppendEntriesRequest<Types>) -> Self {
        Self {
            vote: request.vote.into(),
            prev_log_id: request.prev_log_id.map(Into::into),
            entries: request.entries.iter().map(Into::into).collect(),
            leader_commit: request.leader_commit.map(Into::into),
        }
    }
}

impl TryFrom<AppendRequest> for raft::AppendEntriesRequest<Types> {
    type Error = String;

    fn try_from(request: AppendRequest) -> Result<Self, String> {
        Ok(Self {
            vote: request.vote.into(),
            prev_log_id: request.prev_log_id.map(Into::into),
            entries: request.entries.into_iter().map(Entry::into_raft).collect::<Result<_, _>>()?,
            leader_commit: request.leader_commit.map(Into::into),
        })
    }
}

/// A follower reported a conflict with the start of the log, which every log has.
#[derive(Debug, thiserror::Error)]
#[error("the follower reported a conflict for a request without a previous entry")]
pub(crate) struct InvalidConflict;

impl AppendResponse {
    /// Converts the result of a request that ends at `last`.
    pub(crate) fn from_raft(result: &AppendResult<Types>, last: Option<types::LogId>) -> Self {
        match *result {
            Ok(matched) if matched == last => Self::Success,
            Ok(matched) => Self::PartialSuccess { matched: matched.map(Into::into) },
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote { vote: vote.into() },
        }
    }

    /// Converts the response to a request for the entries after `previous`, up to `last`.
    pub(crate) fn into_raft(
        self,
        previous: Option<types::LogId>,
        last: Option<types::LogId>,
    ) -> Result<AppendResult<Types>, InvalidConflict> {
        Ok(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess { matched } => Ok(matched.map(Into::into)),
            Self::Conflict => Err(AppendError::Conflict { log_id: previous.ok_or(InvalidConflict)?, hint: None }),
            Self::HigherVote { vote } => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

impl From<raft::TransferLeaderRequest<Types>> for TransferRequest {
    fn from(request: raft::TransferLeaderRequest<Types>) -> Self {
        let last_log_id = request.last_log_id().copied().map(Into::into);
        Self { vote: (*request.from_leader()).into(), to: *request.to_node_id(), last_log_id }
    }
}

impl From<TransferRequest> for raft::TransferLeaderRequest<Types> {
    fn from(request: TransferRequest) -> Self {
        Self::new(request.vote.into(), request.to, request.last_log_id.map(Into::into))
    }
}

impl From<raft::TransferLeaderResponse<Types>> for TransferResponse {
    fn from(response: raft::TransferLeaderResponse<Types>) -> Self {
        match response {
            Ok(()) => Self::Accepted,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                Self::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                Self::LogNotFlushed { expected: expected.map(Into::into), actual: actual.map(Into::into) }
            }
        }
    }
}

impl From<TransferResponse> for raft::TransferLeaderResponse<Types> {
    fn from(response: TransferResponse) -> Self {
        match response {
            TransferResponse::Accepted => Ok(()),
            TransferResponse::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() })
            }
            TransferResponse::LogNotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            }),
        }
    }
}

/// Encodes openraft's snapshot metadata as [`SnapshotMeta`], for `#[serde(with)]`.
pub(crate) mod snapshot_meta {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::{SnapshotMeta, types};

    pub(crate) fn serialize<S: Serializer>(meta: &types::SnapshotMeta, serializer: S) -> Result<S::Ok, S::Error> {
        let meta = SnapshotMeta {
            last_log_id: meta.last_log_id.map(Into::into),
            membership_log_id: meta.last_membership.log_id().map(Into::into),
            membership: meta.last_membership.membership().into(),
        };
        meta.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<types::SnapshotMeta, D::Error> {
        let meta = SnapshotMeta::deserialize(deserializer)?;
        let membership = meta.membership.try_into().map_err(D::Error::custom)?;
        let last_membership = types::StoredMembership::new(meta.membership_log_id.map(Into::into), membership);
        Ok(types::SnapshotMeta { last_log_id: meta.last_log_id.map(Into::into), last_membership })
    }
}
