//! Holds the topology by which a `TopologyCache` routes keys, and decides whether another one may replace it.
//!
//! Only a newer version replaces the cached one, because a lagging controller can return an old table.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterId, Topology, Version};
use tokio::sync::watch;

use crate::{ClientError, Routes};

/// The cached topology. Reads are lock-free; the `accepted` mutex serializes updates.
#[derive(Debug)]
pub(super) struct CurrentTopology {
    /// The cached topology with its lookup tables. `None` until the first one is stored.
    routes: ArcSwapOption<Routes>,
    /// The cluster ID that the application passed to `TopologyCache::accept`. A topology with this ID may replace a
    /// cached topology that has a different ID.
    accepted: Mutex<Option<ClusterId>>,
    /// The topology loaded from disk. It may be outdated, so it is used for routing only if no controller responds
    /// (`fall_back_to_saved`), or if the first response is even older (`offer`).
    saved: Mutex<Option<Topology>>,
    /// Announces the version of each stored topology.
    versions: watch::Sender<Option<Version>>,
}

impl CurrentTopology {
    pub(super) fn new(saved: Option<Topology>) -> Self {
        Self {
            routes: ArcSwapOption::empty(),
            accepted: Mutex::new(None),
            saved: Mutex::new(saved),
            versions: watch::Sender::new(None),
        }
    }

    pub(super) fn routes(&self) -> Option<Arc<Routes>> {
        self.routes.load_full()
    }

    /// Calls `read` with the cached routes, if there are any. Unlike `routes`, this does not clone the `Arc`.
    #[inline]
    pub(super) fn with<R>(&self, read: impl FnOnce(&Routes) -> Option<R>) -> Option<R> {
        self.routes.load().as_deref().and_then(read)
    }

    pub(super) fn watch(&self) -> watch::Receiver<Option<Version>> {
        self.versions.subscribe()
    }

    /// Lets later offers switch to the cluster with this ID. The cached topology stays until then.
    pub(super) fn accept(&self, cluster: &ClusterId) {
        *self.accepted.lock() = Some(cluster.clone());
    }

    /// Stores `topology` if it is newer than the cached one.
    pub(super) fn offer(&self, topology: Topology) -> Result<OfferOutcome, CacheError> {
        let accepted = self.accepted.lock();
        if let Some(cached) = self.routes() {
            let is_same_cluster = *cached.cluster_id() == topology.cluster_id;
            let is_accepted_cluster = accepted.as_ref() == Some(&topology.cluster_id);
            if !is_same_cluster && !is_accepted_cluster {
                return Err(CacheError::OtherCluster {
                    cached: cached.cluster_id().clone(),
                    offered: topology.cluster_id,
                });
            }
            // This also applies to an accepted cluster ID. A version begins with the time at which the cluster was
            // created or last restored, so a recreated cluster has a higher version than the one it replaces.
            if topology.version <= cached.version() {
                return Ok(OfferOutcome::Ignored { cached: cached.version(), offered: topology.version });
            }
        }
        // The saved topology exists only until the first one is stored. If the first controller to reply lags behind
        // the file, use the file, so that a restart does not take the application back to an older table.
        let newer_saved = self
            .take_saved()
            .filter(|saved| saved.cluster_id == topology.cluster_id && saved.version > topology.version);
        self.store(newer_saved.unwrap_or(topology));
        Ok(OfferOutcome::Stored)
    }

    /// Starts routing with the topology that was loaded from disk, unless a controller has already supplied one.
    pub(super) fn fall_back_to_saved(&self) {
        // Exclude a concurrent `offer`, whose newer topology this one could otherwise overwrite.
        let _update = self.accepted.lock();
        if let Some(saved) = self.take_saved() {
            tracing::warn!(version = %saved.version, "no controller supplied a topology; using the topology file");
            self.store(saved);
        }
    }

    fn take_saved(&self) -> Option<Topology> {
        self.saved.lock().take()
    }

    /// Replaces the cached topology and notifies the watchers. The caller must hold the lock of `accepted`.
    fn store(&self, topology: Topology) {
        let version = topology.version;
        self.routes.store(Some(Arc::new(Routes::new(topology))));
        self.versions.send_replace(Some(version));
    }
}

/// The result of [`CurrentTopology::offer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OfferOutcome {
    /// The topology was stored.
    Stored,
    /// The offered topology was not newer than the cached one.
    Ignored { cached: Version, offered: Version },
}

/// An error from updating the topology cache.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CacheError {
    /// The request failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cluster ID changed: the cluster was recreated, or the endpoint belongs to another group. Call
    /// [`crate::TopologyCache::accept`] to switch to the new cluster.
    #[error("cluster ID changed from {cached} to {offered}; keeping the cached topology")]
    OtherCluster {
        /// ID of the cached cluster.
        cached: ClusterId,
        /// Cluster ID in the response.
        offered: ClusterId,
    },
    /// [`crate::TopologyCache::accept`] got no topology of the accepted cluster that is newer than the cached one.
    #[error("the controller has no newer topology of cluster {accepted}; keeping the cached topology")]
    NotSwitched {
        /// The accepted cluster ID.
        accepted: ClusterId,
    },
    /// A long poll returned a topology that is not newer than the cached one.
    #[error("{endpoint} returned version {offered}, which is not newer than {cached}")]
    NotNewer {
        /// Endpoint that responded.
        endpoint: String,
        /// Cached version.
        cached: Version,
        /// Version in the response.
        offered: Version,
    },
}
