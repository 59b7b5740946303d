//! [`Peer`], which sends openraft's own messages to one member. `network` calls it.
//!
//! Around each `AppendEntries` request it makes the checks that openraft lacks: see [`Peer::before_append`] and
//! [`Peer::after_append`].

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::AppendEntriesRequest;
use serde::de::DeserializeOwned;
use slotkeeper_core::domain::MemberId;
use tokio::time::Instant;

use super::auth::PeerRejection;
use super::client::{PeerClient, PeerError};
use super::log_reversion::AppendAttempt;
use super::transport::Lane;
use crate::raft::config::replication_timeout;
use crate::raft::leader::requests::unconfirmed_ms;
use crate::raft::protocol::AppendResponse;
use crate::raft::status::millis;
use crate::raft::types::Types;

/// A client for one peer and one traffic class (`Lane`).
pub(crate) struct Peer {
    pub(super) lane: Lane,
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
    /// heartbeat during a `HeartbeatPause`.
    pub(super) fn before_append(&self, batch: &AppendEntriesRequest<Types>) -> Result<AppendAttempt, RPCError<Types>> {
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
    pub(super) async fn after_append(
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
pub(super) fn append_timeout(batch: &AppendEntriesRequest<Types>, bytes: usize, budget: Duration) -> Duration {
    if batch.entries.is_empty() { budget } else { budget.max(replication_timeout(bytes)) }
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
