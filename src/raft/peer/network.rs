//! Implements openraft's network traits, through which it sends Raft messages to other members.
//!
//! Each method converts openraft's request to a message of `protocol`, chooses a timeout, and sends the message with
//! `sender`. Entries, heartbeats and snapshots each use their own connections, called *lanes*, so that a large message
//! does not delay a heartbeat.

use std::future::Future;
use std::time::Duration;

use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use serde::Serialize;
use slotkeeper_core::domain::MemberId;

use super::client::PeerClient;
use super::sender::{Peer, append_timeout};
use super::snapshot;
use super::transport::Lane;
use crate::raft::protocol;
use crate::raft::state_machine::{Snapshot, SnapshotContent};
use crate::raft::types::{Types, Vote};

/// Timeout of a vote request. It is long enough for a voter with a slow disk to sync its vote. A vote that arrives
/// after its term has ended is harmless.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Multiplies the heartbeat timeout that openraft suggests, by default from 75 ms to 225 ms. A slow reply is still
/// useful, because it renews the leader lease of 600 ms. But heartbeats are sent one at a time, so the timeout must
/// also leave time to repeat a lost one. With this factor, two attempts (450 ms) fit into one lease.
const HEARTBEAT_TIMEOUT_FACTOR: u32 = 3;

impl RaftNetworkFactory<Types> for PeerClient {
    type Network = Peer;

    async fn new_client(&mut self, target: MemberId, node: &openraft::BasicNode) -> Peer {
        Peer::new(Lane::Entries, self, target, node)
    }

    async fn new_heartbeat_client(&mut self, target: MemberId, node: &openraft::BasicNode) -> Peer {
        Peer::new(Lane::Heartbeats, self, target, node)
    }

    async fn new_snapshot_client(&mut self, target: MemberId, node: &openraft::BasicNode) -> Peer {
        Peer::new(Lane::Snapshots, self, target, node)
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = SnapshotContent;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let attempt = self.before_append(&request)?;
        let body = encode(&protocol::AppendRequest::from(&request))?;
        let time_limit = append_timeout(&request, body.len(), HEARTBEAT_TIMEOUT_FACTOR * option.soft_ttl());
        let response = self.send("append", body, time_limit).await?;
        self.after_append(&attempt, response).await?;
        Ok(response.into_raft(attempt.previous, attempt.last).map_err(|error| NetworkError::new(&error))?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let body = encode(&protocol::VoteRequest::from(request))?;
        self.send::<protocol::VoteResponse>("vote", body, VOTE_TIMEOUT).await.map(Into::into)
    }

    // This override is required: openraft's default implementation treats every pre-vote as granted.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        // Every election timeout leads to a pre-vote first, so waiting here lets an election on slow disks finish
        // before this member starts another.
        self.peers.auth.store.election_backoff.wait().await;
        let body = encode(&protocol::VoteRequest::from(request))?;
        self.send::<protocol::VoteResponse>("pre-vote", body, option.soft_ttl()).await.map(Into::into)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        snapshot::send(self, vote, snapshot, cancel).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let body = encode(&protocol::TransferRequest::from(request))?;
        self.send::<protocol::TransferResponse>("transfer-leader", body, option.soft_ttl()).await.map(Into::into)
    }
}

fn encode(message: &impl Serialize) -> Result<Vec<u8>, NetworkError<Types>> {
    serde_json::to_vec(message).map_err(|error| NetworkError::new(&error))
}
