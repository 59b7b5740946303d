//! [`Raft`], through which the rest of the process uses its Raft member. The controller submits commands and reads the
//! replicated state with it.
//!
//! Every member offers every operation. One that needs the leader runs locally on the leader, and is forwarded over the
//! peer API on a follower. While there is no leader, it is retried until its deadline. A command that may have reached
//! the leader is never retried, because it could then be applied twice.
//!
//! In this module, *core* is the handle of the openraft library, and its *metrics* are openraft's view of the term, the
//! leader and the members.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use parking_lot::Mutex;
use slotkeeper_core::domain::MemberId;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use super::clocks::OwnClock;
use super::config::RETRY_DELAY;
use super::leader::call::{LeaderCallHandler, LeaderCallResult};
use super::leader::membership::{
    self, ATTEMPT_TIMEOUT, CHANGE_RETRY_DELAY, CHANGE_TIMEOUT, ChangeLock, ChangeOutcome, GroupChange, GroupError,
    LeaderTerm, OwnAddress, TRANSFER_TIMEOUT, apply_change, current_leader_term,
};
use super::leader::read_index::ReadIndexBatcher;
use super::leader::requests::{self, ReadIndex, SubmitOutcome};
use super::lifecycle::{Bootstrap, initialize_group, run_handshakes, watch_removal};
use super::peer::auth::PeerAuthenticator;
use super::peer::client::{PeerClient, PeerError};
use super::rpc::RpcState;
use super::state_machine::{AppliedState, Core};
use super::status::{LeaderContact, MemberStatus, list, members, millis, successors};
use super::store::Store;
use super::types::{Freshness, SharedCommand, Types};
use super::{COMMAND_MAX_BYTES, Committed, FatalHook, LeaderCallFn, LeaderStatus, RaftError, Status};
use crate::state::{Applied, AuditRecord, Command, State};

/// Time allowed for finding a leader and getting its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of one read index request. It is shorter than [`REQUEST_TIMEOUT`], so that a read can be retried on a new
/// leader.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// A member of the group. Cheap to clone.
#[derive(Clone)]
pub struct Raft {
    pub(crate) inner: Arc<Inner>,
}

/// The parts of a running member. Most of them are shared with the handlers in `rpc`.
pub(crate) struct Inner {
    pub(crate) core: Core,
    pub(crate) store: Store,
    pub(crate) applied_state: Arc<AppliedState>,
    pub(crate) peers: PeerClient,
    auth: Arc<PeerAuthenticator>,
    /// When this member last heard from a leader.
    contact: Arc<LeaderContact>,
    pub(crate) change_lock: ChangeLock,
    pub(crate) leader_calls: LeaderCallHandler,
    pub(crate) clock: OwnClock,
    /// The term in which this member leads. It is cleared as soon as a leadership transfer starts.
    leader_term: LeaderTerm,
    /// Whether this member has caught up with a leader since startup.
    recovered: watch::Sender<bool>,
    /// One batcher of read index requests for each [`Freshness`] variant, indexed by its discriminant.
    read_batchers: [Arc<ReadIndexBatcher>; 2],
    /// Set by `shutdown`, so that `watch_core` does not report the end of openraft as a fatal error.
    stopping: AtomicBool,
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
    /// Commits a command, forwarding it to the leader if necessary, and waits until it is applied locally.
    ///
    /// # Errors
    /// Returns [`RaftError`] if the command was not committed or its outcome is unknown. A state machine
    /// [`Rejection`](slotkeeper_core::domain::Rejection) is returned in [`Committed::applied`].
    pub async fn submit(&self, command: Command) -> Result<Committed, RaftError> {
        let request = SharedCommand::new(command);
        let bytes = request.bytes();
        if bytes > COMMAND_MAX_BYTES {
            return Err(RaftError::TooLarge { bytes });
        }
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            match self.submit_once(&request, deadline).await? {
                SubmitOutcome::Committed { index, applied } => return self.committed(&request, index, *applied).await,
                SubmitOutcome::Unknown => return Err(RaftError::Timeout),
                SubmitOutcome::UnsupportedLevel { needs, group } => {
                    return Err(RaftError::UnsupportedLevel { needs, group });
                }
                SubmitOutcome::NotLeader => self.wait_before_retry(deadline).await?,
            }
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
        let request = SharedCommand::new(command);
        // A member's *level* is the newest command version that it can apply. During a rolling upgrade, `write` refuses
        // a command that some member could not apply.
        let levels = &self.inner.peers.levels;
        match requests::write(&self.inner.core, levels, Some(term), request.clone(), REQUEST_TIMEOUT).await {
            SubmitOutcome::Committed { index, applied } => self.committed(&request, index, *applied).await,
            SubmitOutcome::NotLeader => Err(RaftError::NoLeader),
            SubmitOutcome::Unknown => Err(RaftError::Timeout),
            SubmitOutcome::UnsupportedLevel { needs, group } => Err(RaftError::UnsupportedLevel { needs, group }),
        }
    }

    /// Reads the applied state. The closure blocks the state machine, so keep it short.
    pub fn read<R>(&self, reader: impl FnOnce(&State) -> R) -> R {
        self.inner.applied_state.read(|state, _| reader(state))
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
        // During its *lease*, a leader that a quorum has acknowledged knows that no other can be elected, so its state
        // counts as current. A leadership transfer voids the lease: the new leader may already have committed entries.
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

    /// Returns the applied index and the hex SHA-256 of the state. Members at the same index have the same hash.
    ///
    /// # Panics
    /// Panics if the state cannot be serialized, which is a bug.
    #[must_use]
    pub fn state_hash(&self) -> (u64, String) {
        self.inner.applied_state.state_hash()
    }

    /// Starts a leadership transfer. Does nothing if this member is not the leader.
    ///
    /// # Errors
    /// [`RaftError::Fatal`] when raft has stopped.
    pub async fn transfer_leader(&self, to: MemberId) -> Result<(), RaftError> {
        membership::start_transfer(&self.inner.core, to).await.map_err(|error| RaftError::Fatal(error.to_string()))
    }

    /// Stops Raft, flushes pending writes and closes the store.
    pub async fn shutdown(&self) {
        self.inner.stopping.store(true, Ordering::Release);
        for task in self.inner.tasks.lock().drain(..) {
            task.abort();
        }
        self.inner.leader_term.publish(None);
        if let Err(error) = self.inner.core.shutdown().await {
            tracing::warn!("Raft shutdown failed: {error}");
        }
        self.inner.store.close().await;
    }

    /// Creates the handle and spawns its background tasks.
    pub(crate) fn start(inner: Inner, bootstrap: Bootstrap, on_fatal: FatalHook) -> Self {
        let raft = Self { inner: Arc::new(inner) };
        // The tasks must not hold a clone of `raft`: the clone would keep `Inner` alive after all callers have dropped
        // their handles.
        let core = raft.inner.core.clone();
        let peers = raft.inner.peers.clone();
        let id = raft.id();
        // Contact the initial members, those of the join response and those in the log. The log's addresses win.
        let mut others = bootstrap.members.clone();
        others.extend(bootstrap.known);
        others.extend(members(&raft.metrics()).map(|(id, node)| (id, node.clone())));
        others.remove(&id);
        raft.spawn(run_handshakes(peers, core.clone(), Arc::clone(&raft.inner.applied_state), others));
        raft.spawn(initialize_group(core.clone(), bootstrap.members));
        raft.spawn(membership::reconcile(core.clone(), raft.inner.change_lock.clone(), bootstrap.own_address.clone()));
        let applied_state = Arc::clone(&raft.inner.applied_state);
        raft.spawn(watch_removal(id, applied_state, core.clone(), Arc::clone(&raft.inner.auth)));
        raft.spawn(watch_core(Arc::downgrade(&raft.inner), core.clone(), on_fatal));
        raft.spawn(report_recovery(core, bootstrap.own_address, raft.inner.recovered.clone()));
        raft
    }

    /// Spawns a task that runs until [`Self::shutdown`].
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.inner.tasks.lock().push(tokio::spawn(task));
    }

    /// Submits a command to the member that is currently known as the leader.
    async fn submit_once(&self, request: &SharedCommand, deadline: Instant) -> Result<SubmitOutcome, RaftError> {
        let time_limit = deadline - Instant::now();
        match self.leader()? {
            Some((id, _)) if id == self.id() => {
                Ok(requests::write(&self.inner.core, &self.inner.peers.levels, None, request.clone(), time_limit).await)
            }
            Some((id, address)) => {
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
            None => Ok(SubmitOutcome::NotLeader),
        }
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

    /// Asks the current leader for the *read index*: the log index that this member must apply before it reads.
    async fn read_index_once(&self, freshness: Freshness) -> Result<ReadIndex, RaftError> {
        match self.leader()? {
            Some((id, _)) if id == self.id() => {
                Ok(requests::read_index(&self.inner.core, freshness, READ_INDEX_TIMEOUT).await)
            }
            Some((id, address)) => {
                let response =
                    self.inner.peers.forward((id, &address), "read-index", &freshness, READ_INDEX_TIMEOUT).await;
                // A read changes nothing, so it can be retried after any failure.
                Ok(response.unwrap_or(ReadIndex::NotLeader))
            }
            None => Ok(ReadIndex::NotLeader),
        }
    }

    /// The leader and its peer address.
    pub(crate) fn leader(&self) -> Result<Option<(MemberId, String)>, RaftError> {
        // Borrow instead of cloning the metrics, because this runs on every write.
        let metrics = self.inner.core.metrics();
        let metrics = metrics.borrow_watched();
        if let Err(error) = &metrics.running_state {
            return Err(RaftError::Fatal(error.to_string()));
        }
        let found = metrics.current_leader.and_then(|leader| members(&metrics).find(|(id, _)| *id == leader));
        Ok(found.map(|(id, node)| (id, node.addr.clone())))
    }

    /// Sleeps before the next attempt, or fails if that attempt would begin after `deadline`.
    pub(crate) async fn wait_before_retry(&self, deadline: Instant) -> Result<(), RaftError> {
        if Instant::now() + RETRY_DELAY >= deadline {
            return Err(RaftError::NoLeader);
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// Waits for the entry to be applied locally, so that the client can read its own write from this member.
    async fn committed(&self, request: &SharedCommand, index: u64, applied: Applied) -> Result<Committed, RaftError> {
        let deadline = Instant::now() + request.scale_timeout(REQUEST_TIMEOUT);
        let caught_up = timeout_at(deadline, self.wait_applied(index)).await;
        caught_up.map(|()| Committed { index, applied }).map_err(|_| RaftError::Timeout)
    }

    async fn wait_applied(&self, index: u64) {
        // The wait cannot fail, because the channel's sender lives as long as this handle.
        let _ = self.applied().wait_for(|&applied| applied >= index).await;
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

    /// Passes `request` to the handler registered on the leader and returns its response. `time_limit` applies only if
    /// the leader is another member.
    ///
    /// # Errors
    /// Returns [`RaftError::NoLeader`] if no leader completed it, or [`RaftError::Timeout`] if the outcome is unknown.
    pub async fn call_leader(&self, request: String, time_limit: Duration) -> Result<String, RaftError> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let result = match self.leader()? {
                Some((id, _)) if id == self.id() => self.inner.leader_calls.run(request.clone()).await,
                Some((id, address)) => {
                    match self.inner.peers.forward((id, &address), "leader-call", &request, time_limit).await {
                        Ok(result) => result,
                        Err(PeerError::Connect(_) | PeerError::Refused { .. }) => LeaderCallResult::NotLeader,
                        Err(PeerError::Unknown(reason) | PeerError::Unauthenticated(reason)) => {
                            tracing::warn!("call to leader {id} failed: {reason}");
                            return Err(RaftError::Timeout);
                        }
                    }
                }
                None => LeaderCallResult::NotLeader,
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
        let Some((leader, address)) = self.leader()? else { return Ok(ChangeOutcome::NotLeader) };
        if leader == self.id() {
            return Ok(apply_change(core, peers, change_lock, change, time_limit).await);
        }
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
        match self.leader() {
            Ok(Some((id, address))) if id != self.id() => {
                let time_limit = Duration::from_secs(1);
                self.inner.peers.forward((id, &address), "members", &(), time_limit).await.unwrap_or(local)
            }
            _ => local,
        }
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

/// Sets `recovered` once this member has caught up with a leader.
async fn report_recovery(core: Core, own_address: Option<OwnAddress>, recovered: watch::Sender<bool>) {
    if core.wait_for_recovery(None).await.is_err() {
        return;
    }
    let mut metrics = core.metrics();
    // Only a member that is alone in its group can wait here, until `reconcile` has written its configured peer address
    // to the Raft membership. Otherwise, a member added right away would be given the outdated address.
    while membership::address_changed(&metrics.borrow_watched().clone(), own_address.as_ref()) {
        if metrics.changed().await.is_err() {
            return;
        }
    }
    recovered.send_replace(true);
}

/// Publishes leadership changes and calls `on_fatal` if the Raft core stops unexpectedly.
async fn watch_core(weak: std::sync::Weak<Inner>, core: Core, on_fatal: FatalHook) {
    let mut metrics = core.metrics();
    let mut last_leader = None;
    loop {
        let (own_leader_term, leader, running) = {
            let now = metrics.borrow_watched();
            let leader = now.current_leader.map(|id| (id, now.current_term));
            (current_leader_term(&now), leader, now.running_state.clone())
        };
        if leader != last_leader
            && let Some((leader, term)) = leader
        {
            let previous = last_leader.replace((leader, term)).map(|(id, _)| id);
            tracing::info!(leader, previous, term, "leader changed");
        }
        let Some(inner) = weak.upgrade() else { return };
        inner.leader_term.publish(own_leader_term);
        if let Err(error) = running {
            inner.leader_term.publish(None);
            if !inner.stopping.load(Ordering::Acquire) {
                on_fatal.call(&error.to_string());
            }
            return;
        }
        drop(inner);
        if metrics.changed().await.is_err() {
            // If the Raft core panics, the only sign is that the metrics channel closes. The process must not keep
            // running without the core.
            if let Some(inner) = weak.upgrade()
                && !inner.stopping.load(Ordering::Acquire)
            {
                inner.leader_term.publish(None);
                on_fatal.call("Raft core exited unexpectedly; see the preceding log lines");
            }
            return;
        }
    }
}
