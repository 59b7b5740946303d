//! Starts a Raft member. The process calls [`Raft::open`] once, which takes these steps:
//!
//! 1. It opens and verifies the *store*, which is the member's data directory.
//! 2. It checks that the store belongs to the configured member and group, or gives a new store its identity.
//! 3. It adds a random ID for this start (a *boot*) to the store. A copy of the store lacks the boots that the original
//!    has added since, so the peers can recognize it. Raft would be unsafe with such a member, because it has forgotten
//!    votes and log entries.
//! 4. It starts openraft and the background tasks.
//!
//! A new member finds its group in one of three ways: it is one of `--initial-members`, it joins an existing group, or
//! it forms a group of its own.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use openraft::storage::RaftLogStorage as _;
use openraft::{BasicNode, SnapshotPolicy};
use sha2::{Digest, Sha256};
use slotkeeper_core::domain::{MemberId, hex};

use super::config::MemberConfig;
use super::feature_level::FeatureLevels;
use super::handle::Inner;
use super::identity::StoreIdentity;
use super::leader::call::LeaderCallHandler;
use super::leader::membership::{ChangeLock, OwnAddress};
use super::lifecycle::Bootstrap;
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

impl MemberConfig {
    /// Returns the ID from the join response, from `--member-id`, or from the entry of `--initial-members` that has
    /// this member's peer address. A member that forms its own group defaults to 1.
    fn member_id(&self) -> Result<MemberId, OpenError> {
        if let Some(join) = &self.join {
            return Ok(join.member_id);
        }
        let listed = self.initial_members.iter().find(|(_, address)| **address == self.peer_address);
        let id = match (self.member_id, listed) {
            (Some(id), Some((&listed, _))) if id != listed => {
                let address = &self.peer_address;
                return Err(OpenError::Config(format!(
                    "--member-id is {id}, but --initial-members assigns this member's peer address {address} to \
                     member {listed}; correct --member-id or the peer address"
                )));
            }
            (Some(id), _) => id,
            (None, Some((&listed, _))) => listed,
            (None, None) if self.initial_members.is_empty() => 1,
            (None, None) => {
                let address = &self.peer_address;
                return Err(OpenError::Config(format!(
                    "the peer address {address} is not among the initial members, and no member id is given"
                )));
            }
        };
        if !self.initial_members.is_empty() && !self.initial_members.contains_key(&id) {
            return Err(OpenError::Config(format!("member {id} is not among the initial members")));
        }
        Ok(id)
    }

    /// Collects the membership information needed at startup. A member that joined an existing group gets no initial
    /// members, so that it never initializes a new group.
    fn bootstrap(&self, identity: &StoreIdentity) -> Bootstrap {
        let listed_at_join = self.join.iter().flat_map(|join| &join.members);
        let known = listed_at_join.map(|(id, address)| (*id, BasicNode::new(address))).collect();
        if identity.joined {
            return Bootstrap { members: BTreeMap::new(), known, own_address: None };
        }
        let own_address = OwnAddress { address: self.peer_address.clone(), listed: !self.initial_members.is_empty() };
        Bootstrap { members: self.bootstrap_members(identity.member_id), known, own_address: Some(own_address) }
    }

    /// The members that a new group starts with.
    fn bootstrap_members(&self, id: MemberId) -> BTreeMap<MemberId, BasicNode> {
        if self.initial_members.is_empty() {
            return BTreeMap::from([(id, BasicNode::new(&self.peer_address))]);
        }
        self.initial_members.iter().map(|(&id, address)| (id, BasicNode::new(address))).collect()
    }

    /// Derives the group ID from the member list, so that members agree on it without communicating. Two groups created
    /// from the same list get the same ID. Only the *incarnations* of their stores, which are random IDs from each
    /// store's creation, tell them apart. A standalone member uses a random ID.
    fn new_group_id(&self) -> String {
        if self.initial_members.is_empty() {
            return random_id();
        }
        let list: Vec<String> = self.initial_members.iter().map(|(id, address)| format!("{id}={address}")).collect();
        hex(&Sha256::digest(list.join("\n"))[..16])
    }

    fn openraft_config(&self) -> Result<openraft::Config, OpenError> {
        let tuning = &self.tuning;
        let config = openraft::Config {
            cluster_name: "slotkeeper".to_owned(),
            heartbeat_interval: tuning.heartbeat_ms,
            election_timeout_min: tuning.election_min_ms,
            election_timeout_max: tuning.election_max_ms,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_every),
            // Disable openraft's automatic log purging. The `compaction` module decides when to purge.
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: 2 * tuning.snapshot_every,
            // The most log entries in one `AppendEntries` request.
            max_payload_entries: 512,
            // In milliseconds.
            install_snapshot_timeout: 10_000,
            enable_pre_vote: Some(true),
            // A restarted leader uses a pre-vote like any other member, so that it cannot disrupt its successor.
            enable_leader_restore: Some(false),
            // A leader without a quorum must pause its heartbeats, so that its followers can vote for another. This
            // setting would also pause log entries, which on slow disks ends every term. `HeartbeatPause` does the job
            // instead.
            quorum_loss_probe_interval: None,
            // The delay between attempts to reach a peer doubles up to 500 ms.
            backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
            ..openraft::Config::default()
        };
        config.validate().map_err(|error| OpenError::Config(error.to_string()))
    }
}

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
    /// `marker_dir` is the directory for the *marker*, a small file that names the store and its last start. With it,
    /// the next start can tell a deleted database from a new one. A simulated disk has no marker.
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
        let unwritable = |cause| OpenError::Directory { path: config.data_dir.clone(), cause };
        if vote.is_none() {
            // Save an initial vote now. openraft appends its first entry before it votes, so a crash in between would
            // leave a log without a vote, which startup rejects as corrupt.
            store.persist_vote(Vote::new(0, identity.member_id)).await.map_err(unwritable)?;
        }
        let boots = boots.with_boot(random_id()[..8].to_owned());
        store.save_boots(&boots).await.map_err(unwritable)?;
        if let Some(dir) = &marker_dir {
            marker::write(dir, &identity, &boots)?;
        }

        let id = identity.member_id;
        let bootstrap = config.bootstrap(&identity);
        let applied_state = Arc::new(AppliedState::new(snapshot.as_ref()));
        let on_fatal = config.on_fatal.clone();
        // Peers compare this index with what the member reported before its restart, to detect a rolled-back disk.
        let at_start = last_index(&store, snapshot.as_ref()).await;
        let auth = PeerAuthenticator::new(identity, &boots, at_start, store.clone(), peers, on_fatal);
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

/// The highest index in the log or snapshot.
async fn last_index(store: &Store, snapshot: Option<&(SnapshotMeta, State)>) -> u64 {
    let log = store.clone().get_log_state().await.ok().and_then(|log| log.last_log_id);
    let ends = [log, snapshot.and_then(|(meta, _)| meta.last_log_id)];
    ends.into_iter().flatten().map(|id| id.index).max().unwrap_or(0)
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
