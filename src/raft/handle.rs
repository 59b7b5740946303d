//! [`Raft`], through which the rest of the process uses its Raft member.
//!
//! This file has the operations that a member answers by itself. Those that need the leader are in `forwarding`.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterId, MemberId, Slot};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::clocks::OwnClock;
use super::contact::LeaderContact;
use super::leader::call::LeaderCallHandler;
use super::leader::change::{ChangeLock, ChangeOutcome, GroupChange, apply_change};
use super::leader::read_index::ReadIndexBatcher;
use super::leader::requests;
use super::leader::term::{LeaderTerm, start_transfer};
use super::leader::transfer::TRANSFER_TIMEOUT;
use super::peer::auth::PeerAuthenticator;
use super::peer::client::PeerClient;
use super::rpc::RpcState;
use super::state_machine::{AppliedState, Core};
use super::status::{members, millis, successors};
use super::store::Store;
use super::types::Types;
use super::{LeaderCallFn, LeaderStatus, RaftError, Status};
use crate::state::{AuditRecord, State};

/// A member of the group. Cheap to clone.
#[derive(Clone)]
pub struct Raft {
    pub(crate) inner: Arc<Inner>,
}

/// The parts of a running member. Most of them are shared with the handlers in `rpc`.
pub(crate) struct Inner {
    /// The handle of the openraft library.
    pub(super) core: Core,
    pub(crate) store: Store,
    pub(super) applied_state: Arc<AppliedState>,
    pub(crate) peers: PeerClient,
    pub(super) auth: Arc<PeerAuthenticator>,
    /// When this member last heard from a leader.
    contact: Arc<LeaderContact>,
    pub(super) change_lock: ChangeLock,
    pub(super) leader_calls: LeaderCallHandler,
    pub(crate) clock: OwnClock,
    /// The term in which this member leads. It is cleared as soon as a leadership transfer starts.
    pub(super) leader_term: LeaderTerm,
    /// Whether this member has caught up with a leader since startup.
    pub(super) recovered: watch::Sender<bool>,
    /// One batcher of read index requests for each `Freshness` variant, indexed by its discriminant.
    pub(super) read_batchers: [Arc<ReadIndexBatcher>; 2],
    /// Set by `shutdown`, so that `watch_core` does not report the end of openraft as a fatal error.
    pub(super) stopping: AtomicBool,
    /// The background tasks, which `shutdown` aborts.
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Inner {
    pub(crate) fn new(store: Store, rpc_state: RpcState) -> Self {
        Self {
            leader_term: rpc_state.core.extension(),
            core: rpc_state.core,
            change_lock: rpc_state.change_lock,
            leader_calls: rpc_state.leader_calls,
            clock: rpc_state.clock,
            store,
            applied_state: rpc_state.applied_state,
            peers: rpc_state.peers,
            auth: rpc_state.auth,
            contact: rpc_state.contact,
            recovered: watch::Sender::new(false),
            read_batchers: Default::default(),
            stopping: AtomicBool::new(false),
            tasks: Mutex::default(),
        }
    }
}

impl Raft {
    /// Reads the applied state. The closure blocks the state machine, so keep it short.
    pub fn read<R>(&self, reader: impl FnOnce(&State) -> R) -> R {
        self.inner.applied_state.read(|state, _| reader(state))
    }

    /// Watches the index of the last applied entry.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applied_state.applied()
    }

    /// Watches the term in which this member is the leader; `None` while it is not.
    #[must_use]
    pub fn leading(&self) -> watch::Receiver<Option<u64>> {
        self.inner.leader_term.watch()
    }

    /// Watches whether this member has caught up with a leader's commit index since startup.
    #[must_use]
    pub fn recovered(&self) -> watch::Receiver<bool> {
        self.inner.recovered.subscribe()
    }

    /// Returns this member's view of the group.
    #[must_use]
    pub fn status(&self) -> Status {
        let metrics = self.metrics();
        let LeaderStatus { leader, role, stale_ms, silent_ms, recovered } = self.leader_status_from(&metrics);
        let identity = &self.inner.auth.identity;
        Status {
            id: identity.member_id,
            group_id: identity.group_id.clone(),
            leader,
            role,
            term: metrics.current_term,
            committed: metrics.local_committed.map_or(0, |id| id.index),
            applied: self.inner.applied_state.read(|_, index| index),
            members: members(&metrics).map(|(id, node)| (id, node.addr.clone())).collect(),
            voters: metrics.membership_config.voter_ids().collect(),
            stale_ms,
            silent_ms,
            recovered,
            commit_times: self.inner.store.commit_times(),
        }
    }

    /// Returns the part of the status that is cheap enough to read on every request.
    #[must_use]
    pub fn leader_status(&self) -> LeaderStatus {
        self.leader_status_from(&self.inner.core.metrics().borrow_watched())
    }

    fn leader_status_from(&self, metrics: &RaftMetrics<Types>) -> LeaderStatus {
        // During its leader lease, a leader that a quorum has acknowledged knows that no other can be elected, so its
        // state counts as current. A leadership transfer voids the lease: the new leader may already have committed
        // entries.
        let is_transferred = self.inner.leader_term.is_transferred(metrics.current_term);
        let lease_ms = if is_transferred { 0 } else { self.inner.core.config().election_timeout_max };
        let is_leader = metrics.state == ServerState::Leader;
        // The time since a quorum last acknowledged this leader, or 0 within the lease.
        let unconfirmed = if is_leader { requests::unconfirmed_ms(metrics, lease_ms) } else { None };
        LeaderStatus {
            leader: metrics.current_leader,
            role: match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Candidate => "candidate",
                ServerState::Learner => "learner",
                ServerState::Follower | ServerState::Shutdown => "follower",
            },
            // `unconfirmed` is `None` on a follower, and on a new leader that no quorum has acknowledged yet. In those
            // cases, measure both times from the messages that this member last received from a leader.
            stale_ms: unconfirmed.or_else(|| self.inner.contact.age(self.inner.applied_state.index()).map(millis)),
            silent_ms: unconfirmed.or_else(|| self.inner.contact.silence().map(millis)),
            recovered: *self.inner.recovered.borrow(),
        }
    }

    /// Returns up to `limit` audit records with sequence numbers above `after`, oldest first.
    ///
    /// # Errors
    /// [`RaftError::Fatal`] when the store cannot be read.
    pub async fn audit(&self, after: u64, limit: usize) -> Result<Vec<AuditRecord>, RaftError> {
        self.inner.store.audit(after, limit).await.map_err(|error| RaftError::Fatal(error.to_string()))
    }

    /// Returns the latest `limit` audit records in the history of `slot`, newest first.
    ///
    /// # Errors
    /// Fails like [`Self::audit`].
    pub async fn moves(&self, cluster: ClusterId, slot: Slot, limit: usize) -> Result<Vec<AuditRecord>, RaftError> {
        self.inner.store.moves(cluster, slot, limit).await.map_err(|error| RaftError::Fatal(error.to_string()))
    }

    /// Returns the applied index and the hex SHA-256 of the state. Members at the same index have the same hash.
    ///
    /// # Panics
    /// Panics if the state cannot be serialized, which is a bug.
    #[must_use]
    pub fn state_hash(&self) -> (u64, String) {
        self.inner.applied_state.state_hash()
    }

    /// Returns the highest command version that all members support, as far as this member knows.
    #[must_use]
    pub fn feature_level(&self) -> u16 {
        self.inner.peers.levels.group_level(&self.inner.core)
    }

    /// Starts a leadership transfer. Does nothing if this member is not the leader.
    ///
    /// # Errors
    /// [`RaftError::Fatal`] when raft has stopped.
    pub async fn transfer_leader(&self, to: MemberId) -> Result<(), RaftError> {
        start_transfer(&self.inner.core, to).await.map_err(|error| RaftError::Fatal(error.to_string()))
    }

    /// Stops this member for a planned restart: like [`Self::shutdown`], but first writes a snapshot. The next start
    /// may use another release, which then need not apply any entry again.
    pub async fn stop_with_snapshot(&self) {
        let last_snapshot = self.metrics().snapshot;
        self.stop_core().await;
        let (meta, state) = self.inner.applied_state.snapshot();
        if meta.last_log_id > last_snapshot
            && let Err(error) = self.inner.store.save_snapshot(meta, state).await
        {
            tracing::warn!("failed to write a snapshot at shutdown: {error}");
        }
        self.inner.store.close().await;
    }

    /// Stops Raft, flushes pending writes and closes the store.
    pub async fn shutdown(&self) {
        self.stop_core().await;
        self.inner.store.close().await;
    }

    async fn stop_core(&self) {
        self.inner.stopping.store(true, Ordering::Release);
        for task in self.inner.tasks.lock().drain(..) {
            task.abort();
        }
        self.inner.leader_term.publish(None);
        if let Err(error) = self.inner.core.shutdown().await {
            tracing::warn!("Raft shutdown failed: {error}");
        }
    }

    /// Spawns a task that runs until [`Self::shutdown`].
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.inner.tasks.lock().push(tokio::spawn(task));
    }

    /// Returns a copy of the Raft metrics, because holding a borrow of them blocks the Raft core.
    pub(crate) fn metrics(&self) -> RaftMetrics<Types> {
        self.inner.core.metrics().borrow_watched().clone()
    }

    pub(crate) fn id(&self) -> MemberId {
        self.inner.auth.identity.member_id
    }

    /// Registers the handler for [`Self::call_leader`]. Only the first registration takes effect.
    pub fn set_leader_call_handler(&self, handler: LeaderCallFn) {
        self.inner.leader_calls.set(handler);
    }

    /// Returns the voter set, or both sets during joint consensus.
    #[must_use]
    pub fn voter_sets(&self) -> Vec<BTreeSet<MemberId>> {
        self.metrics().membership_config.membership().get_joint_config().clone()
    }

    /// If this member is the leader, transfers leadership to the most up-to-date reachable voter. Takes at most 1 s.
    pub async fn resign(&self) {
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        for to in successors(&self.metrics()) {
            let change = GroupChange::Transfer { to, or_another: true };
            let left = deadline - Instant::now();
            let outcome =
                apply_change(&self.inner.core, &self.inner.peers, &self.inner.change_lock, &change, left).await;
            tracing::info!("leadership transfer to member {to}: {outcome:?}");
            if outcome == ChangeOutcome::Done {
                return;
            }
        }
    }

    /// Yields the reason once this member learns that it was removed. The process should then shut down.
    #[must_use]
    pub fn removed(&self) -> watch::Receiver<Option<String>> {
        self.inner.peers.auth.removed()
    }
}
