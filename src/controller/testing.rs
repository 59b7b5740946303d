//! An in-memory substitute for a Raft group with one member, for tests and benchmarks.
//!
//! [`InMemoryGroup`] implements the controller's interface to Raft with the real state machine, but without a disk or a
//! network. A test can also make it simulate what a real group does: lose its leader, commit a concurrent write first,
//! or lag behind.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterId, MemberId, Slot};
use tokio::sync::watch;

use super::consensus::Group;
use crate::raft::{
    Backup, ClockFn, CommitLatency, Committed, Freshness, GroupChange, GroupError, LeaderCallFn, LeaderStatus,
    MemberStatus, RaftError, SharedCommand, StateHashes, Status, VoterClocks,
};
use crate::state::{AuditRecord, COMMAND_VERSION, Command, State};

/// A group that applies commands immediately and persists nothing. Clones share the same state.
#[derive(Clone)]
pub struct InMemoryGroup {
    inner: Arc<Inner>,
}

struct Inner {
    machine: Mutex<Machine>,
    applied: watch::Sender<u64>,
    leading: watch::Sender<Option<u64>>,
    recovered: AtomicBool,
    stale_ms: AtomicU64,
    commit_ms: AtomicU64,
    leader_call_handler: OnceLock<LeaderCallFn>,
    clock: OnceLock<ClockFn>,
}

#[derive(Default)]
struct Machine {
    state: State,
    audit: Vec<AuditRecord>,
    log: Vec<Command>,
    /// Commands to apply just before the next submitted one.
    ahead: Vec<Command>,
    /// Committed commands that are applied when this member catches up.
    behind: Vec<Command>,
}

impl Machine {
    fn catch_up(&mut self) -> u64 {
        for behind in std::mem::take(&mut self.behind) {
            self.apply(behind);
        }
        self.log.len() as u64
    }

    fn apply(&mut self, command: Command) -> Committed {
        let applied = self.state.apply(&command);
        self.audit.extend(applied.audit.clone());
        self.log.push(command);
        Committed { index: self.log.len() as u64, applied }
    }
}

impl Default for InMemoryGroup {
    fn default() -> Self {
        Self::new()
    }
}

impl InMemoryGroup {
    /// Creates an empty group whose member is the leader in term 1.
    #[must_use]
    pub fn new() -> Self {
        let (applied, leading) = (watch::Sender::new(0), watch::Sender::new(Some(1)));
        let (recovered, stale_ms) = (AtomicBool::new(true), AtomicU64::new(0));
        Self {
            inner: Arc::new(Inner {
                machine: Mutex::default(),
                applied,
                leading,
                recovered,
                stale_ms,
                commit_ms: AtomicU64::new(0),
                leader_call_handler: OnceLock::new(),
                clock: OnceLock::new(),
            }),
        }
    }

    /// Makes the member the leader in the given term. `None` makes it a follower that has no leader.
    pub fn set_leading(&self, term: Option<u64>) {
        self.inner.leading.send_replace(term);
    }

    /// Sets whether the member has caught up since it started.
    pub fn set_recovered(&self, recovered: bool) {
        self.inner.recovered.store(recovered, Ordering::Relaxed);
    }

    /// Sets the time since the member's last contact with a quorum.
    pub fn set_stale_ms(&self, stale_ms: u64) {
        self.inner.stale_ms.store(stale_ms, Ordering::Relaxed);
    }

    /// Makes each commit take this long, so that other tasks run between a decision and its log entry.
    pub fn set_commit_ms(&self, commit_ms: u64) {
        self.inner.commit_ms.store(commit_ms, Ordering::Relaxed);
    }

    /// Simulates a concurrent write by applying `command` just before the next submitted command.
    pub fn inject_before_next(&self, command: Command) {
        self.inner.machine.lock().ahead.push(command);
    }

    /// Simulates replication lag by committing `command` without applying it until the member catches up.
    pub fn commit_without_applying(&self, command: Command) {
        self.inner.machine.lock().behind.push(command);
    }

    /// Returns all applied commands.
    #[must_use]
    pub fn log(&self) -> Vec<Command> {
        self.inner.machine.lock().log.clone()
    }
}

impl Group for InMemoryGroup {
    fn submit(&self, command: Command) -> BoxFuture<'_, Result<Committed, RaftError>> {
        Box::pin(async move {
            SharedCommand::encode(&command)?;
            let commit_ms = self.inner.commit_ms.load(Ordering::Relaxed);
            if commit_ms > 0 {
                tokio::time::sleep(Duration::from_millis(commit_ms)).await;
            }
            if self.inner.leading.borrow().is_none() {
                return Err(RaftError::NoLeader);
            }
            let committed = {
                let mut machine = self.inner.machine.lock();
                machine.catch_up();
                for ahead in std::mem::take(&mut machine.ahead) {
                    machine.apply(ahead);
                }
                machine.apply(command)
            };
            self.inner.applied.send_replace(committed.index);
            Ok(committed)
        })
    }

    fn submit_in(&self, term: u64, command: Command) -> BoxFuture<'_, Result<Committed, RaftError>> {
        if *self.inner.leading.borrow() == Some(term) {
            return self.submit(command);
        }
        Box::pin(std::future::ready(Err(RaftError::NoLeader)))
    }

    fn read(&self, reader: &mut dyn FnMut(&State)) {
        reader(&self.inner.machine.lock().state);
    }

    fn change_group(&self, change: GroupChange) -> BoxFuture<'_, Result<(), GroupError>> {
        let reason = format!("the in-memory group does not support membership changes: {change:?}");
        Box::pin(std::future::ready(Err(GroupError::Refused(reason))))
    }

    fn set_leader_call_handler(&self, handler: LeaderCallFn) {
        drop(self.inner.leader_call_handler.set(handler));
    }

    fn call_leader(&self, request: String, _: Duration) -> BoxFuture<'_, Result<String, RaftError>> {
        Box::pin(async move {
            let handler = self.inner.leader_call_handler.get().ok_or(RaftError::NoLeader)?;
            handler(request).await.ok_or(RaftError::NoLeader)
        })
    }

    fn members(&self) -> BoxFuture<'_, Vec<MemberStatus>> {
        let leader = self.inner.leading.borrow().is_some();
        let address = "127.0.0.1:1".to_owned();
        let member =
            MemberStatus { id: 1, address, voter: true, leader, matched: None, lag: None, last_contact_ms: None };
        Box::pin(std::future::ready(vec![member]))
    }

    fn set_clock(&self, clock: ClockFn) {
        drop(self.inner.clock.set(clock));
    }

    fn voter_clocks(&self) -> BoxFuture<'_, VoterClocks> {
        let readings = self.inner.clock.get().map(|clock| clock()).into_iter().collect();
        Box::pin(std::future::ready(VoterClocks { voters: 1, readings }))
    }

    fn hand_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn catch_up(&self, _: Freshness) -> BoxFuture<'_, Result<(), RaftError>> {
        let is_leader = self.inner.leading.borrow().is_some();
        if is_leader {
            let caught_up = self.inner.machine.lock().catch_up();
            self.inner.applied.send_if_modified(|applied| {
                let lagged = *applied < caught_up;
                *applied = caught_up.max(*applied);
                lagged
            });
        }
        Box::pin(std::future::ready(if is_leader { Ok(()) } else { Err(RaftError::NoLeader) }))
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applied.subscribe()
    }

    fn leading(&self) -> watch::Receiver<Option<u64>> {
        self.inner.leading.subscribe()
    }

    fn standing(&self) -> LeaderStatus {
        let is_leader = self.inner.leading.borrow().is_some();
        let stale_ms = is_leader.then(|| self.inner.stale_ms.load(Ordering::Relaxed));
        LeaderStatus {
            leader: is_leader.then_some(1),
            role: if is_leader { "leader" } else { "follower" },
            stale_ms,
            silent_ms: stale_ms,
            recovered: self.inner.recovered.load(Ordering::Relaxed),
        }
    }

    fn status(&self) -> Status {
        let term = *self.inner.leading.borrow();
        let LeaderStatus { leader, role, stale_ms, silent_ms, recovered } = self.standing();
        let applied = *self.inner.applied.borrow();
        Status {
            id: 1,
            group_id: "local".to_owned(),
            leader,
            role,
            term: term.unwrap_or(0),
            committed: applied,
            applied,
            members: vec![(1, "127.0.0.1:1".to_owned())],
            voters: [1].into(),
            stale_ms,
            silent_ms,
            recovered,
            commit_times: CommitLatency::default(),
        }
    }

    fn audit(&self, after: u64, limit: usize) -> BoxFuture<'_, Result<Vec<AuditRecord>, RaftError>> {
        let found =
            self.inner.machine.lock().audit.iter().filter(|record| record.seq > after).take(limit).cloned().collect();
        Box::pin(std::future::ready(Ok(found)))
    }

    fn moves(
        &self,
        cluster: ClusterId,
        slot: Slot,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<AuditRecord>, RaftError>> {
        let machine = self.inner.machine.lock();
        let mut found = Vec::new();
        for record in machine.audit.iter().rev() {
            if found.len() < limit && record.is_in_history(&cluster, slot, &found) {
                found.push(record.clone());
            }
        }
        Box::pin(std::future::ready(Ok(found)))
    }

    fn state_hash(&self) -> (u64, String) {
        let machine = self.inner.machine.lock();
        (machine.log.len() as u64, machine.state.hash())
    }

    fn collect_state_hashes(&self) -> BoxFuture<'_, BTreeMap<MemberId, StateHashes>> {
        Box::pin(std::future::ready(BTreeMap::new()))
    }

    fn feature_level(&self) -> u16 {
        COMMAND_VERSION
    }

    fn take_snapshot(&self) -> BoxFuture<'_, Result<u64, RaftError>> {
        Box::pin(std::future::ready(Ok(self.inner.machine.lock().log.len() as u64)))
    }

    fn backup(&self) -> BoxFuture<'_, Result<Backup, RaftError>> {
        let machine = self.inner.machine.lock();
        let backup = Backup::of_state(machine.log.len() as u64, &machine.state, &machine.audit);
        Box::pin(std::future::ready(backup.map_err(|error| RaftError::Fatal(error.to_string()))))
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}
