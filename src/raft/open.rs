//! Starts a Raft member. The process calls [`Raft::open`] once, which takes these steps:
//!
//! 1. It opens and verifies the member's store.
//! 2. It checks that the store belongs to the configured member and group, or gives a new store its identity.
//! 3. It records this start in the store, so that the peers can tell the store from an older copy.
//! 4. It starts openraft and the background tasks.

use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use openraft::storage::RaftLogStorage as _;
use slotkeeper_core::domain::MemberId;

use super::config::MemberConfig;
use super::feature_level::FeatureLevels;
use super::handle::Inner;
use super::identity::{BootHistory, StoreIdentity};
use super::leader::call::LeaderCallHandler;
use super::leader::change::ChangeLock;
use super::peer::auth::PeerAuthenticator;
use super::peer::client::PeerClient;
use super::peer::heartbeat_pause::HeartbeatPause;
use super::peer::transport::{Http, PeerTransport};
use super::runtime::random_id;
use super::state_machine::{AppliedState, Core, StateMachine};
use super::store::{DATABASE, Store, StoredData, marker};
use super::types::{SnapshotMeta, Vote};
use super::{OpenError, Raft, compaction, rpc};
use crate::state::State;

impl Raft {
    /// Opens the store and starts the member without waiting for a leader. The caller must serve the returned router at
    /// the peer address. Members can start in any order.
    ///
    /// # Errors
    /// Returns [`OpenError`] if the configuration or store is unusable.
    pub async fn open(config: MemberConfig) -> Result<(Self, Router), OpenError> {
        let id = config.member_id()?;
        let core_config = Arc::new(config.openraft_config()?);
        let dir = config.data_dir.clone();
        let hook = config.on_fatal.clone();
        let (store, loaded) = tokio::task::spawn_blocking(move || Store::open(&dir, hook))
            .await
            .map_err(|error| OpenError::Start(error.to_string()))??;
        let marker_dir = Some(config.data_dir.clone());
        let store_handle = store.clone();
        let transport = Arc::new(Http::new(config.tls.as_ref()));
        let started = Box::pin(Self::with_store(config, id, core_config, store, loaded, transport, marker_dir)).await;
        // Unlock the directory before returning, so that the caller can open it again.
        if started.is_err() {
            store_handle.close().await;
        }
        started
    }

    /// Like [`Self::open`], on a simulated disk and network. `data_dir` is unused.
    ///
    /// # Errors
    /// Returns [`OpenError`] if the configuration or store is unusable.
    #[cfg(feature = "test-util")]
    pub async fn open_simulated(
        config: MemberConfig,
        disk: super::Disk,
        transport: Arc<dyn PeerTransport>,
    ) -> Result<(Self, Router), OpenError> {
        let id = config.member_id()?;
        let core_config = Arc::new(config.openraft_config()?);
        let (store, loaded) = Store::simulated(disk, config.on_fatal.clone())?;
        Box::pin(Self::with_store(config, id, core_config, store, loaded, transport, None)).await
    }

    /// Starts the member on an open store.
    ///
    /// `marker_dir` is the directory for the store's marker. With it, the next start can tell a deleted database from a
    /// new one. A simulated disk has no marker.
    async fn with_store(
        config: MemberConfig,
        id: MemberId,
        core_config: Arc<openraft::Config>,
        store: Store,
        loaded: StoredData,
        transport: Arc<dyn PeerTransport>,
        marker_dir: Option<PathBuf>,
    ) -> Result<(Self, Router), OpenError> {
        let StoredData { identity, boots, rejection, peers, vote, snapshot, .. } = loaded;
        let path = config.data_dir.join(DATABASE);
        // `rejection` is set if the peers have once refused this store, for example as an outdated copy. That is
        // permanent. Otherwise, a supervisor could restart a copied store until they accepted it.
        if let Some(reason) = rejection {
            return Err(OpenError::Refused { path, reason });
        }
        let identity = match identity {
            Some(stored) => check_identity(&config, id, stored)?,
            None => new_identity(&config, id, &store).await?,
        };
        let boots = record_start(&config, &store, &identity, vote, &boots).await?;
        if let Some(dir) = &marker_dir {
            marker::write(dir, &identity, &boots)?;
        }

        let id = identity.member_id;
        let bootstrap = config.bootstrap(&identity);
        let applied_state = Arc::new(AppliedState::new(snapshot.as_ref()));
        let on_fatal = config.on_fatal.clone();
        // Peers compare this index with what the member reported before its restart, to detect a rolled-back disk.
        let index_at_start = last_index(&store, snapshot.as_ref()).await;
        let auth = PeerAuthenticator::new(identity, &boots, index_at_start, store.clone(), peers, on_fatal);
        let auth = Arc::new(auth.with_secret(config.peer_secret.as_deref()));
        // Tracks which commands each member's release can apply, for rolling upgrades.
        let levels = Arc::new(FeatureLevels::new(config.level, Arc::clone(&applied_state)));
        let network = PeerClient::new(Arc::clone(&auth), levels, transport, HeartbeatPause::new(&config.tuning));
        let machine = StateMachine::new(Arc::clone(&applied_state), store.clone(), snapshot, config.on_fatal.clone());
        let core = Core::new(id, core_config, network.clone(), store.clone(), machine)
            .await
            .map_err(|error| OpenError::Start(error.to_string()))?;
        // openraft needs the network in order to start, so the network gets the metrics only now.
        network.metrics.get_or_init(|| core.metrics());
        let rpc_state = rpc::RpcState {
            core: core.clone(),
            auth,
            on_authenticated: config.on_authenticated,
            contact: Arc::default(),
            peers: network.clone(),
            applied_state,
            change_lock: ChangeLock::default(),
            leader_calls: LeaderCallHandler::default(),
            clock: Arc::default(),
        };
        let compaction = compaction::run(core, Arc::clone(&network.outgoing), store.clone(), config.tuning);
        let raft = Self::start(Inner::new(store, rpc_state.clone()), bootstrap, config.on_fatal);
        raft.spawn(compaction);
        Ok((raft, rpc::router(rpc_state)))
    }
}

/// Fails if the configuration names another member or group than the one that owns the store.
fn check_identity(config: &MemberConfig, id: MemberId, stored: StoreIdentity) -> Result<StoreIdentity, OpenError> {
    let other = |stored: String, configured: String| {
        Err(OpenError::OtherIdentity { path: config.data_dir.clone(), stored, configured })
    };
    // Without either flag, `id` is only a default, and the stored ID applies.
    let is_configured = config.member_id.is_some() || !config.initial_members.is_empty();
    if is_configured && stored.member_id != id {
        return other(format!("member {}", stored.member_id), format!("member {id}"));
    }
    let group = config.new_group_id();
    // A group that was restored from a backup has an ID that is not derived from the member list, so that ID cannot be
    // compared.
    if !config.initial_members.is_empty() && !stored.restored && stored.group_id != group {
        return other(format!("group {}", stored.group_id), format!("group {group} (from --initial-members)"));
    }
    Ok(stored)
}

/// Creates and saves the identity of a new store.
async fn new_identity(config: &MemberConfig, id: MemberId, store: &Store) -> Result<StoreIdentity, OpenError> {
    let group_id = config.join.as_ref().map_or_else(|| config.new_group_id(), |join| join.group_id.clone());
    let joined = config.join.is_some();
    if !joined {
        let dir = config.data_dir.display();
        tracing::info!(%dir, group = group_id, "no existing store; bootstrapping a NEW group");
    }
    let identity = StoreIdentity { member_id: id, group_id, incarnation: random_id(), joined, restored: false };
    store
        .save_identity(&identity)
        .await
        .map_err(|cause| OpenError::Directory { path: config.data_dir.clone(), cause })?;
    Ok(identity)
}

/// Adds a random ID for this start to `boots`, and saves and returns the result. Also saves a first vote if the store
/// has none.
async fn record_start(
    config: &MemberConfig,
    store: &Store,
    identity: &StoreIdentity,
    vote: Option<Vote>,
    boots: &BootHistory,
) -> Result<BootHistory, OpenError> {
    let unwritable = |cause| OpenError::Directory { path: config.data_dir.clone(), cause };
    if vote.is_none() {
        // openraft appends its first entry before it votes, so a crash in between would leave a log without a vote,
        // which startup rejects as corrupt.
        store.persist_vote(Vote::new(0, identity.member_id)).await.map_err(unwritable)?;
    }
    let boots = boots.with_boot(random_id()[..8].to_owned());
    store.save_boots(&boots).await.map_err(unwritable)?;
    Ok(boots)
}

/// The highest index in the log or snapshot.
async fn last_index(store: &Store, snapshot: Option<&(SnapshotMeta, State)>) -> u64 {
    let log = store.clone().get_log_state().await.ok().and_then(|log| log.last_log_id);
    let ends = [log, snapshot.and_then(|(meta, _)| meta.last_log_id)];
    ends.into_iter().flatten().map(|id| id.index).max().unwrap_or(0)
}
