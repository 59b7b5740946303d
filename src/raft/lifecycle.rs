//! The background tasks that run on every member. [`Raft::start`] spawns them, and `Raft::shutdown` aborts them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use openraft::BasicNode;
use openraft::async_runtime::watch::WatchReceiver;
use slotkeeper_core::domain::MemberId;
use tokio::sync::watch;
use tokio::time::timeout;

use super::FatalHook;
use super::handle::{Inner, Raft};
use super::leader::reconcile::{OwnAddress, must_record_address, reconcile};
use super::leader::term::current_leader_term;
use super::peer::auth::PeerAuthenticator;
use super::peer::handshakes::{HANDSHAKE_INTERVAL, run_handshakes};
use super::state_machine::{AppliedState, Core};
use super::status::{is_member, members};

/// Membership information available at startup.
pub(crate) struct Bootstrap {
    /// Initial members of a new group. Empty if this member joined an existing group.
    pub(crate) members: BTreeMap<MemberId, BasicNode>,
    /// The members that the group has listed in its response to this member's request to join.
    pub(super) listed_at_join: BTreeMap<MemberId, BasicNode>,
    /// The configured peer address. `None` if this member joined an existing group.
    pub(super) own_address: Option<OwnAddress>,
}

impl Raft {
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
        others.extend(bootstrap.listed_at_join);
        others.extend(members(&raft.metrics()).map(|(id, node)| (id, node.clone())));
        others.remove(&id);
        raft.spawn(run_handshakes(peers, core.clone(), Arc::clone(&raft.inner.applied_state), others));
        raft.spawn(initialize_group(core.clone(), bootstrap.members));
        raft.spawn(reconcile(core.clone(), raft.inner.change_lock.clone(), bootstrap.own_address.clone()));
        let applied_state = Arc::clone(&raft.inner.applied_state);
        raft.spawn(watch_removal(id, applied_state, core.clone(), Arc::clone(&raft.inner.auth)));
        raft.spawn(watch_core(Arc::downgrade(&raft.inner), core.clone(), on_fatal));
        raft.spawn(report_recovery(core, bootstrap.own_address, raft.inner.recovered.clone()));
        raft
    }
}

/// Initializes the group if necessary. All initial members write the same first entry, so racing is safe.
/// `bootstrap_members` is empty if this member has joined an existing group.
async fn initialize_group(core: Core, bootstrap_members: BTreeMap<MemberId, BasicNode>) {
    if bootstrap_members.is_empty() {
        return;
    }
    let alone = bootstrap_members.len() == 1;
    match core.is_initialized().await {
        Ok(false) => match core.initialize(bootstrap_members).await {
            Ok(()) => {}
            Err(error) => tracing::info!("group is already initialized: {error}"),
        },
        // The only voter need not wait for an election timeout.
        Ok(true) if alone && core.voter_ids().count() == 1 => {
            if let Err(error) = core.trigger().elect(false).await {
                tracing::warn!("failed to start an election: {error}");
            }
        }
        Ok(true) => {}
        Err(error) => tracing::error!("raft did not start: {error}"),
    }
}

/// Requests shutdown once this member's removal is committed, or the finding that its state is in the minority.
async fn watch_removal(id: MemberId, applied_state: Arc<AppliedState>, core: Core, auth: Arc<PeerAuthenticator>) {
    let mut applied = applied_state.applied();
    loop {
        let divergence = applied_state.read(|state, _| state.members.diverged.get(&id).cloned());
        if let Some(divergence) = divergence
            && divergence.is_minority
        {
            return auth.on_removed(&divergence.describe(id)).await;
        }
        // Two log entries record a removal: a command marks the member in the replicated state, and a membership entry
        // takes it out of Raft. Until both are committed, the group may need its vote.
        let is_marked_removed = applied_state.read(|state, _| state.members.removed.contains(&id));
        if is_marked_removed && !is_member(&core.metrics().borrow_watched(), id) {
            return auth.on_removed(&format!("member {id} was removed from the group")).await;
        }
        // Also recheck on a timer, because the membership in the Raft metrics can update after the last entry is
        // applied. `Ok(Err(_))` means that the channel is closed, so no further entry will be applied.
        if let Ok(Err(_)) = timeout(HANDSHAKE_INTERVAL, applied.changed()).await {
            return;
        }
    }
}

/// Publishes leadership changes and calls `on_fatal` if the Raft core stops unexpectedly.
async fn watch_core(weak: Weak<Inner>, core: Core, on_fatal: FatalHook) {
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

/// Sets `recovered` once this member has caught up with a leader.
async fn report_recovery(core: Core, own_address: Option<OwnAddress>, recovered: watch::Sender<bool>) {
    if core.wait_for_recovery(None).await.is_err() {
        return;
    }
    let mut metrics = core.metrics();
    // Only a member that is alone in its group can wait here, until `reconcile` has written its configured peer address
    // to the Raft membership. Otherwise, a member added right away would be given the outdated address.
    while must_record_address(&metrics.borrow_watched().clone(), own_address.as_ref()) {
        if metrics.changed().await.is_err() {
            return;
        }
    }
    recovered.send_replace(true);
}
