//! The operations of [`Raft`] that need the leader. Each runs locally on the leader, and is forwarded over the peer API
//! on a follower.
//!
//! While there is no leader, an operation is retried until its deadline. A command that may have reached the leader is
//! never retried, because it could then be applied twice.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use slotkeeper_core::domain::MemberId;
use tokio::time::{Instant, sleep, timeout_at};

use super::config::RETRY_DELAY;
use super::handle::{Inner, Raft};
use super::leader::call::LeaderCallResult;
use super::leader::change::{
    ATTEMPT_TIMEOUT, CHANGE_RETRY_DELAY, CHANGE_TIMEOUT, ChangeOutcome, GroupChange, GroupError, apply_change,
};
use super::leader::requests::{self, ReadIndex, SubmitOutcome};
use super::peer::client::PeerError;
use super::status::{MemberStatus, list, members};
use super::types::{Freshness, SharedCommand};
use super::{Committed, RaftError};
use crate::state::{Applied, Command};

/// Time allowed for finding a leader and getting its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of one read index request. It is shorter than [`REQUEST_TIMEOUT`], so that a read can be retried on a new
/// leader.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// Where the leader is, as far as this member knows.
enum Leader {
    Local,
    Remote { id: MemberId, address: String },
    Unknown,
}

impl Raft {
    /// Commits a command, forwarding it to the leader if necessary, and waits until it is applied locally.
    ///
    /// # Errors
    /// Returns [`RaftError`] if the command was not committed or its outcome is unknown. A state machine
    /// [`Rejection`](slotkeeper_core::domain::Rejection) is returned in [`Committed::applied`].
    pub async fn submit(&self, command: Command) -> Result<Committed, RaftError> {
        let request = SharedCommand::encode(&command)?;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            match self.submit_once(&request, deadline).await? {
                SubmitOutcome::Committed { index, applied } => {
                    return self.wait_for_own_write(&request, index, *applied).await;
                }
                SubmitOutcome::Unknown => return Err(RaftError::Timeout),
                SubmitOutcome::UnsupportedLevel { needs, group } => {
                    return Err(RaftError::UnsupportedLevel { needs, group });
                }
                SubmitOutcome::NotLeader => self.wait_before_retry(deadline).await?,
            }
        }
    }

    /// Submits a command to the member that is currently known as the leader.
    async fn submit_once(&self, request: &SharedCommand, deadline: Instant) -> Result<SubmitOutcome, RaftError> {
        let time_limit = deadline - Instant::now();
        match self.find_leader()? {
            Leader::Local => {
                Ok(requests::write(&self.inner.core, &self.inner.peers.levels, None, request.clone(), time_limit).await)
            }
            Leader::Remote { id, address } => {
                // A large command gets extra time for its transfer.
                let time_limit = request.scale_timeout(time_limit);
                match self.inner.peers.forward((id, &address), "submit", request, time_limit).await {
                    Ok(response) => Ok(response),
                    // The command was not executed, so the caller can safely try again.
                    Err(PeerError::Connect(_) | PeerError::Refused { .. }) => Ok(SubmitOutcome::NotLeader),
                    Err(PeerError::Unknown(reason) | PeerError::Unauthenticated(reason)) => {
                        tracing::warn!("failed to forward a command to leader {id}: {reason}");
                        Ok(SubmitOutcome::Unknown)
                    }
                }
            }
            Leader::Unknown => Ok(SubmitOutcome::NotLeader),
        }
    }

    /// Commits a command only if this member is the leader in `term`. It is never forwarded, because a former leader's
    /// decisions may be outdated.
    ///
    /// # Errors
    /// Returns [`RaftError::NoLeader`] if this member is not the leader in `term`; otherwise see [`Self::submit`].
    pub async fn submit_in(&self, term: u64, command: Command) -> Result<Committed, RaftError> {
        if self.inner.leader_term.term() != Some(term) {
            return Err(RaftError::NoLeader);
        }
        let request = SharedCommand::encode(&command)?;
        let levels = &self.inner.peers.levels;
        match requests::write(&self.inner.core, levels, Some(term), request.clone(), REQUEST_TIMEOUT).await {
            SubmitOutcome::Committed { index, applied } => self.wait_for_own_write(&request, index, *applied).await,
            SubmitOutcome::NotLeader => Err(RaftError::NoLeader),
            SubmitOutcome::Unknown => Err(RaftError::Timeout),
            SubmitOutcome::UnsupportedLevel { needs, group } => Err(RaftError::UnsupportedLevel { needs, group }),
        }
    }

    /// Waits for the entry to be applied locally, so that the client can read its own write from this member.
    async fn wait_for_own_write(
        &self,
        request: &SharedCommand,
        index: u64,
        applied: Applied,
    ) -> Result<Committed, RaftError> {
        let deadline = Instant::now() + request.scale_timeout(REQUEST_TIMEOUT);
        let caught_up = timeout_at(deadline, self.wait_applied(index)).await;
        caught_up.map(|()| Committed { index, applied }).map_err(|_| RaftError::Timeout)
    }

    /// Returns when this member has applied everything that was committed before the call (read index).
    ///
    /// # Errors
    /// [`RaftError`] when no leader confirms within 2 s.
    pub async fn linearize(&self) -> Result<(), RaftError> {
        self.catch_up(Freshness::ReadIndex).await
    }

    /// Like [`Self::linearize`], but `freshness` chooses whether the leader asks a quorum or relies on its lease.
    ///
    /// # Errors
    /// [`RaftError`] when no leader confirms within 2 s.
    pub async fn catch_up(&self, freshness: Freshness) -> Result<(), RaftError> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut recovered = self.inner.recovered.subscribe();
        let index = loop {
            match timeout_at(deadline, self.read_index(freshness)).await.map_err(|_| RaftError::NoLeader)?? {
                ReadIndex::From(index) => break index,
                ReadIndex::NotLeader => self.wait_before_retry(deadline).await?,
            }
        };
        let caught_up = async {
            self.wait_applied(index).await;
            // A member that has restarted also serves no read until it has caught up with a leader once.
            let _ = recovered.wait_for(|&recovered| recovered).await;
        };
        timeout_at(deadline, caught_up).await.map_err(|_| RaftError::NoLeader)
    }

    /// Returns a read index from the leader. Concurrent callers share one request, but never one sent before their
    /// call, because its index could miss a recent write.
    async fn read_index(&self, freshness: Freshness) -> Result<ReadIndex, RaftError> {
        let raft = self.clone();
        let fetch = move || {
            let raft = raft.clone();
            async move { raft.read_index_once(freshness).await }
        };
        self.inner.read_batchers[freshness as usize].next(fetch).await
    }

    /// Asks the current leader for the read index.
    async fn read_index_once(&self, freshness: Freshness) -> Result<ReadIndex, RaftError> {
        match self.find_leader()? {
            Leader::Local => Ok(requests::read_index(&self.inner.core, freshness, READ_INDEX_TIMEOUT).await),
            Leader::Remote { id, address } => {
                let response =
                    self.inner.peers.forward((id, &address), "read-index", &freshness, READ_INDEX_TIMEOUT).await;
                // A read changes nothing, so it can be retried after any failure.
                Ok(response.unwrap_or(ReadIndex::NotLeader))
            }
            Leader::Unknown => Ok(ReadIndex::NotLeader),
        }
    }

    /// Passes `request` to the handler registered on the leader and returns its response. `time_limit` applies only if
    /// the leader is another member.
    ///
    /// # Errors
    /// Returns [`RaftError::NoLeader`] if no leader completed it, or [`RaftError::Timeout`] if the outcome is unknown.
    pub async fn call_leader(&self, request: String, time_limit: Duration) -> Result<String, RaftError> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let result = match self.find_leader()? {
                Leader::Local => self.inner.leader_calls.run(request.clone()).await,
                Leader::Remote { id, address } => {
                    match self.inner.peers.forward((id, &address), "leader-call", &request, time_limit).await {
                        Ok(result) => result,
                        Err(PeerError::Connect(_) | PeerError::Refused { .. }) => LeaderCallResult::NotLeader,
                        Err(PeerError::Unknown(reason) | PeerError::Unauthenticated(reason)) => {
                            tracing::warn!("call to leader {id} failed: {reason}");
                            return Err(RaftError::Timeout);
                        }
                    }
                }
                Leader::Unknown => LeaderCallResult::NotLeader,
            };
            match result {
                LeaderCallResult::Done(response) => return Ok(response),
                LeaderCallResult::NotLeader => self.wait_before_retry(deadline).await?,
            }
        }
    }

    /// Applies a membership change on the leader, retrying for up to 8 s.
    ///
    /// # Errors
    /// Returns [`GroupError`] if the change is rejected, pending or timed out.
    pub async fn change_group(&self, change: GroupChange) -> Result<(), GroupError> {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let time_limit = ATTEMPT_TIMEOUT.min(deadline - Instant::now());
            let error = match self.change_group_once(&change, time_limit).await? {
                ChangeOutcome::Done => return Ok(()),
                ChangeOutcome::NotFound => return Err(GroupError::NotFound(change.member())),
                ChangeOutcome::Refused(reason) => return Err(GroupError::Refused(reason)),
                ChangeOutcome::Pending(reason) => return Err(GroupError::Pending(reason)),
                ChangeOutcome::NotLeader => RaftError::NoLeader,
                ChangeOutcome::Retry(reason) => {
                    tracing::info!("retrying {change:?}: {reason}");
                    RaftError::Timeout
                }
            };
            if Instant::now() + CHANGE_RETRY_DELAY >= deadline {
                return Err(error.into());
            }
            sleep(CHANGE_RETRY_DELAY).await;
        }
    }

    async fn change_group_once(&self, change: &GroupChange, time_limit: Duration) -> Result<ChangeOutcome, RaftError> {
        let Inner { core, peers, change_lock, .. } = &*self.inner;
        let (leader, address) = match self.find_leader()? {
            Leader::Local => return Ok(apply_change(core, peers, change_lock, change, time_limit).await),
            Leader::Remote { id, address } => (id, address),
            Leader::Unknown => return Ok(ChangeOutcome::NotLeader),
        };
        // Wait longer than the leader's own timeout, so that its response arrives even if the change times out.
        let wait = time_limit + Duration::from_millis(500);
        Ok(match peers.forward((leader, &address), "change-group", change, wait).await {
            Ok(outcome) => outcome,
            Err(PeerError::Connect(_) | PeerError::Refused { .. }) => ChangeOutcome::NotLeader,
            // Unlike a command, a change of the group is safe to repeat.
            Err(PeerError::Unknown(reason) | PeerError::Unauthenticated(reason)) => ChangeOutcome::Retry(reason),
        })
    }

    /// Lists the members in ID order, with their replication progress as the leader sees it. Uses this member's own
    /// view if no leader responds.
    pub async fn group_members(&self) -> Vec<MemberStatus> {
        let local = list(&self.metrics());
        match self.find_leader() {
            Ok(Leader::Remote { id, address }) => {
                let time_limit = Duration::from_secs(1);
                self.inner.peers.forward((id, &address), "members", &(), time_limit).await.unwrap_or(local)
            }
            _ => local,
        }
    }

    fn find_leader(&self) -> Result<Leader, RaftError> {
        // Borrow instead of cloning the metrics, because this runs on every write.
        let metrics = self.inner.core.metrics();
        let metrics = metrics.borrow_watched();
        if let Err(error) = &metrics.running_state {
            return Err(RaftError::Fatal(error.to_string()));
        }
        let found = metrics.current_leader.and_then(|leader| members(&metrics).find(|(id, _)| *id == leader));
        Ok(match found {
            Some((id, _)) if id == self.id() => Leader::Local,
            Some((id, node)) => Leader::Remote { id, address: node.addr.clone() },
            None => Leader::Unknown,
        })
    }

    /// Sleeps before the next attempt, or fails if that attempt would begin after `deadline`.
    async fn wait_before_retry(&self, deadline: Instant) -> Result<(), RaftError> {
        if Instant::now() + RETRY_DELAY >= deadline {
            return Err(RaftError::NoLeader);
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    async fn wait_applied(&self, index: u64) {
        // The wait cannot fail, because the channel's sender lives as long as this handle.
        let _ = self.applied().wait_for(|&applied| applied >= index).await;
    }
}
