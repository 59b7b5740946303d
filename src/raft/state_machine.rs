//! Connects the replicated [`State`] to openraft, which calls [`StateMachine`] to apply committed log entries and to
//! build or install snapshots.
//!
//! The state is only in memory. After a restart, the member rebuilds it from its latest snapshot and its log. The rest
//! of the process reads it through [`AppliedState`]. Applying a command can also produce an audit record, which goes to
//! the store on disk.
//!
//! `State::apply` panics if a command violates an invariant. The member then stops before it acknowledges that command.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, RwLock, RwLockReadGuard};

use futures::{Stream, TryStreamExt};
use openraft::entry::RaftPayload;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::FatalHook;
use super::runtime::run_blocking;
use super::store::Store;
use super::store::snapshot_format::SnapshotFile;
use super::types::{Entry, LogId, Response, SharedCommand, SnapshotMeta, StoredMembership, Types};
use crate::state::{Applied, State};

/// On a cluster with more than this many nodes, even a small command such as an approval can take milliseconds to
/// apply.
const LARGE_CLUSTER_NODES: usize = 1024;

/// The distance between milestones. Members that keep up are rarely this many entries apart.
const MILESTONE_ENTRIES: u64 = 256;

pub(crate) type Snapshot = openraft::alias::SnapshotOf<Types, SnapshotContent>;
/// The handle of the openraft library.
pub(crate) type Core = openraft::Raft<Types, StateMachine>;

/// The state after the last applied log entry. The state machine writes it, and `Raft` handles read it.
pub(crate) struct AppliedState {
    /// This is the standard library's lock, because a panic poisons it. Nobody can then read a state that has violated
    /// an invariant.
    inner: RwLock<Inner>,
    applied_index: watch::Sender<u64>,
    /// The cached result of `state_hash`: the applied log index and the hash of the state at that index.
    hash: Mutex<Option<(u64, String)>>,
    milestone: Mutex<Option<Arc<Milestone>>>,
}

/// An earlier state, which is kept for the comparison in `state_hashes`.
pub(super) struct Milestone {
    index: u64,
    state: State,
    hash: OnceLock<String>,
}

impl Milestone {
    /// Returns the log index and the hash of the state. The first call is slow.
    pub(super) fn hash(&self) -> (u64, String) {
        (self.index, self.hash.get_or_init(|| self.state.hash()).clone())
    }
}

struct Inner {
    state: State,
    last: Option<LogId>,
    membership: StoredMembership,
}

impl AppliedState {
    /// Starts from `snapshot`, or from the empty state.
    pub(crate) fn new(snapshot: Option<&(SnapshotMeta, State)>) -> Self {
        let (meta, state) = snapshot.cloned().unwrap_or_default();
        let applied = meta.last_log_id.map_or(0, |id| id.index);
        let inner = Inner { state, last: meta.last_log_id, membership: meta.last_membership };
        let applied_index = watch::Sender::new(applied);
        Self { inner: RwLock::new(inner), applied_index, hash: Mutex::new(None), milestone: Mutex::new(None) }
    }

    /// Calls `read` with the state and its applied index.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&State, u64) -> R) -> R {
        let inner = self.inner();
        read(&inner.state, inner.last.map_or(0, |id| id.index))
    }

    /// Clones the state. This is cheap because the clone shares each cluster's data with the original.
    pub(crate) fn snapshot(&self) -> (SnapshotMeta, State) {
        let inner = self.inner();
        let meta = SnapshotMeta { last_log_id: inner.last, last_membership: inner.membership.clone() };
        (meta, inner.state.clone())
    }

    /// Returns `(applied index, state hash)`. The hashed state includes at least the entries applied before this call.
    /// Hashing is slow, so concurrent callers share one cached result.
    pub(crate) fn state_hash(&self) -> (u64, String) {
        let min_index = self.index();
        let mut cache = self.hash.lock();
        if let Some(cached) = cache.as_ref().filter(|(index, _)| *index >= min_index) {
            return cached.clone();
        }
        let (state, index) = self.read(|state, index| (state.clone(), index));
        cache.insert((index, state.hash())).clone()
    }

    /// Returns the last milestone that this process has passed.
    pub(super) fn milestone(&self) -> Option<Arc<Milestone>> {
        self.milestone.lock().clone()
    }

    fn keep_milestone(&self) {
        let (state, index) = self.read(|state, index| (state.clone(), index));
        *self.milestone.lock() = Some(Arc::new(Milestone { index, state, hash: OnceLock::new() }));
    }

    /// Index of the last applied entry.
    pub(crate) fn index(&self) -> u64 {
        *self.applied_index.borrow()
    }

    /// Watches the applied index.
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.applied_index.subscribe()
    }

    fn inner(&self) -> RwLockReadGuard<'_, Inner> {
        self.inner.read().expect("state lock poisoned by an invariant violation")
    }

    fn is_slow_to_apply(&self, request: &SharedCommand) -> bool {
        let inner = self.inner();
        let cluster = request.command().op.cluster().and_then(|name| inner.state.clusters.get(name));
        request.is_large() || cluster.is_some_and(|cluster| cluster.nodes.len() > LARGE_CLUSTER_NODES)
    }

    /// Applies one entry. Returns the result if the entry is a command.
    fn apply(&self, entry: &Entry) -> Option<Applied> {
        if let EntryPayload::Normal(request) = &entry.payload
            && self.is_slow_to_apply(request)
        {
            return Some(self.apply_to_copy(entry.log_id, request));
        }
        let mut inner = self.inner.write().expect("state lock poisoned by an invariant violation");
        let applied = match &entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(request) => Some(inner.state.apply(request.command())),
            EntryPayload::Membership(_) => {
                inner.membership = StoredMembership::new(Some(entry.log_id), entry.payload.get_membership()?);
                None
            }
        };
        inner.last = Some(entry.log_id);
        drop(inner);
        self.applied_index.send_replace(entry.log_id.index);
        applied
    }

    /// Applies a slow command to a copy of the state, so that it blocks neither heartbeats nor readers. Replacing the
    /// state afterwards loses no update, because this task is the only writer.
    fn apply_to_copy(&self, log_id: LogId, request: &SharedCommand) -> Applied {
        let (meta, mut state) = self.snapshot();
        let applied = run_blocking(|| state.apply(request.command()));
        self.replace(&SnapshotMeta { last_log_id: Some(log_id), ..meta }, state);
        applied
    }

    fn replace(&self, meta: &SnapshotMeta, state: State) {
        let mut inner = self.inner.write().expect("state lock poisoned by an invariant violation");
        *inner = Inner { state, last: meta.last_log_id, membership: meta.last_membership.clone() };
        drop(inner);
        self.applied_index.send_replace(meta.last_log_id.map_or(0, |id| id.index));
    }
}

/// What openraft passes around as the data of a snapshot.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotContent {
    pub(crate) state: State,
    /// Set if the snapshot came from a peer.
    pub(crate) received: Option<ReceivedSnapshot>,
}

/// A verified snapshot from a peer.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedSnapshot {
    pub(super) snapshot_file: Arc<SnapshotFile>,
    /// Path of the received snapshot file, which is already synced to disk.
    pub(crate) path: PathBuf,
}

/// openraft's state machine.
pub(crate) struct StateMachine {
    applied_state: Arc<AppliedState>,
    store: Store,
    /// The latest snapshot, which openraft sends to a follower that needs one.
    current: Arc<Mutex<Option<(SnapshotMeta, State)>>>,
    on_fatal: FatalHook,
}

impl StateMachine {
    pub(crate) fn new(
        applied_state: Arc<AppliedState>,
        store: Store,
        snapshot: Option<(SnapshotMeta, State)>,
        on_fatal: FatalHook,
    ) -> Self {
        Self { applied_state, store, current: Arc::new(Mutex::new(snapshot)), on_fatal }
    }

    pub(crate) fn snapshot(&self) -> (SnapshotMeta, State) {
        self.applied_state.snapshot()
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotContent;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let inner = self.applied_state.inner();
        Ok((inner.last, inner.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let Ok(mut applied) = catch_unwind(AssertUnwindSafe(|| self.applied_state.apply(&entry))) else {
                let reason = format!("applying log entry {} violated a state invariant", entry.log_id.index);
                self.on_fatal.call(&reason);
                return Err(io::Error::other(reason));
            };
            if entry.log_id.index.is_multiple_of(MILESTONE_ENTRIES) {
                self.applied_state.keep_milestone();
            }
            // Queue the audit record before responding, so that a client that reads the audit log next finds its own
            // command.
            self.store.add_audit(applied.as_mut().and_then(|applied| applied.audit.take()))?;
            if let Some(responder) = responder {
                responder.send(Response(applied));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let (meta, state) = self.applied_state.snapshot();
        SnapshotBuilder { store: self.store.clone(), meta, state, current: Arc::clone(&self.current) }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, content: SnapshotContent) -> io::Result<()> {
        let SnapshotContent { state, received } = content;
        match received {
            Some(ReceivedSnapshot { snapshot_file, path }) => self.store.adopt_snapshot(snapshot_file, path).await?,
            None => self.store.save_snapshot(meta.clone(), state.clone()).await?,
        }
        self.applied_state.replace(meta, state.clone());
        *self.current.lock() = Some((meta.clone(), state));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let current = self.current.lock().clone();
        Ok(current.map(|(meta, state)| Snapshot { meta, snapshot: SnapshotContent { state, received: None } }))
    }
}

/// Writes a snapshot while the state machine keeps applying entries.
pub(crate) struct SnapshotBuilder {
    store: Store,
    meta: SnapshotMeta,
    state: State,
    current: Arc<Mutex<Option<(SnapshotMeta, State)>>>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotContent;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = self.meta.clone();
        let state = self.state.clone();
        self.store.save_snapshot(meta.clone(), state.clone()).await?;
        {
            let mut current = self.current.lock();
            // A newer snapshot from the leader may have been installed meanwhile.
            if current.as_ref().is_none_or(|(latest, _)| latest.last_log_id <= meta.last_log_id) {
                *current = Some((meta.clone(), state.clone()));
            }
        }
        Ok(Snapshot { meta, snapshot: SnapshotContent { state, received: None } })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_callers_share_a_state_hash() {
        let applied_state = AppliedState::new(None);
        let (index, hash) = applied_state.state_hash();
        assert_eq!((index, hash.len()), (0, 64));
        // Simulate another caller hashing a later state first.
        *applied_state.hash.lock() = Some((7, "later".to_owned()));
        assert_eq!(applied_state.state_hash(), (7, "later".to_owned()));
        applied_state.applied_index.send_replace(8);
        assert_eq!(applied_state.state_hash(), (0, hash), "an outdated hash is recomputed");
    }
}
