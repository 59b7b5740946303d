//! Prepares the topologies that clients fetch, and wakes the clients that wait for a new one.
//!
//! Thousands of clients can ask for the same version. After each change, the controller therefore calls
//! [`Publisher::publish`], which serializes and compresses the topology once into a [`Snapshot`]. The server answers
//! requests from that, and as the [`Audience`] passes it on to the clients that wait. A client that has a recent version
//! can get a delta.
//!
//! Serialization runs outside the Raft state machine, so it does not delay applying entries.

mod changes;
mod rendered;
mod snapshot;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use slotkeeper_core::domain::{ClusterName, Topology, Version};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

pub use self::rendered::{LEADER, PLACEHOLDER_HEADERS, ROLE, Rendered, STALE_MS};
pub use self::snapshot::Snapshot;

/// The clients of one server.
pub trait Audience: Send + Sync {
    /// Called after the cluster has got a new snapshot or was deleted. May take as long as it needs to serve the clients.
    fn notify(&self, cluster: &ClusterName);
}

/// The newest snapshot of every cluster. Cheap to clone.
#[derive(Clone, Default)]
pub struct Publisher {
    inner: Arc<Inner>,
}

/// A watch channel with the newest snapshot of each cluster. Dropping a sender ends the waits for that cluster.
type Channels = BTreeMap<ClusterName, watch::Sender<Arc<Snapshot>>>;

#[derive(Default)]
struct Inner {
    channels: RwLock<Channels>,
    /// Notified when a cluster gets its channel. Wakes the requests that wait for a cluster's first publication.
    created: watch::Sender<u64>,
    /// The number of requests that wait for a newer version.
    waiting: AtomicUsize,
    audiences: RwLock<Vec<Weak<dyn Audience>>>,
}

impl Publisher {
    /// Returns the newest snapshot, or `None` if the cluster is not published.
    #[must_use]
    pub fn newest(&self, cluster: &ClusterName) -> Option<Arc<Snapshot>> {
        self.with_channels(|channels| channels.get(cluster).map(|channel| channel.borrow().clone()))
    }

    /// Waits up to `wait` for a version newer than `than`. Returns `None` on timeout or if the cluster is deleted.
    pub async fn wait_newer(&self, cluster: &ClusterName, than: Version, wait: Duration) -> Option<Arc<Snapshot>> {
        let _waiting = self.count_as_waiting();
        timeout(wait, async {
            let mut channel = self.subscribe(cluster).await;
            let found = channel.wait_for(|snapshot| snapshot.topology.version > than).await;
            found.ok().map(|snapshot| Arc::clone(&snapshot))
        })
        .await
        .ok()
        .flatten()
    }

    /// Counts a request in [`Self::waiting`] until the result is dropped.
    #[must_use]
    pub fn count_as_waiting(&self) -> impl Drop + Send + '_ {
        WaiterGuard::enter(&self.inner.waiting)
    }

    /// Notifies `audience` of each change for as long as it exists.
    pub fn add_audience(&self, audience: Weak<dyn Audience>) {
        self.inner.audiences.write().push(audience);
    }

    /// Renders and publishes `topology` if it is newer than the current snapshot. Returns how long it then took to notify
    /// the audiences.
    #[allow(clippy::must_use_candidate, reason = "publishing is the purpose of the call")]
    pub fn publish(&self, cluster: &ClusterName, topology: Topology) -> Duration {
        self.store(cluster, topology);
        let stored_at = Instant::now();
        self.notify(cluster);
        stored_at.elapsed()
    }

    fn notify(&self, cluster: &ClusterName) {
        let audiences: Vec<_> = self.inner.audiences.read().iter().filter_map(Weak::upgrade).collect();
        for audience in audiences {
            audience.notify(cluster);
        }
    }

    fn store(&self, cluster: &ClusterName, topology: Topology) {
        let newest = self.newest(cluster);
        if newest.as_ref().is_some_and(|newest| newest.topology.version >= topology.version) {
            return;
        }
        let snapshot = Arc::new(match newest {
            Some(newest) => newest.render_next(topology),
            None => Snapshot::render(topology),
        });
        if let Some(channel) = self.inner.channels.read().get(cluster) {
            swap_if_newer(channel, &snapshot);
            return;
        }
        let mut channels = self.inner.channels.write();
        // A concurrent call may have created the channel since the read lock was released.
        let channel = channels.entry(cluster.clone()).or_insert_with(|| watch::Sender::new(Arc::clone(&snapshot)));
        swap_if_newer(channel, &snapshot);
        drop(channels);
        self.inner.created.send_modify(|created| *created += 1);
    }

    /// Removes a deleted cluster and wakes its waiters.
    pub fn forget(&self, cluster: &ClusterName) {
        self.inner.channels.write().remove(cluster);
        self.notify(cluster);
    }

    /// Returns the number of requests that wait for a newer version.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.inner.waiting.load(Ordering::Relaxed)
    }

    /// Returns a cluster's published version.
    #[must_use]
    pub fn version(&self, cluster: &ClusterName) -> Option<Version> {
        self.with_channels(|channels| channels.get(cluster).map(|channel| channel.borrow().topology.version))
    }

    /// Returns the sorted names of the published clusters.
    #[must_use]
    pub fn published(&self) -> Vec<ClusterName> {
        self.with_channels(|channels| channels.keys().cloned().collect())
    }

    /// Waits until the cluster has a channel and subscribes to it.
    async fn subscribe(&self, cluster: &ClusterName) -> watch::Receiver<Arc<Snapshot>> {
        let mut created = self.inner.created.subscribe();
        loop {
            // Mark the notifications as seen before the lookup, so that a channel created after it ends the wait.
            created.borrow_and_update();
            if let Some(channel) = self.with_channels(|channels| channels.get(cluster).map(watch::Sender::subscribe)) {
                return channel;
            }
            created.changed().await.expect("the publisher holds the sender");
        }
    }

    fn with_channels<R>(&self, read: impl FnOnce(&Channels) -> R) -> R {
        read(&self.inner.channels.read())
    }
}

/// Publishes `snapshot` and wakes the waiting clients, unless a concurrent call has published a later version.
fn swap_if_newer(channel: &watch::Sender<Arc<Snapshot>>, snapshot: &Arc<Snapshot>) {
    channel.send_if_modified(|published| {
        let newer = snapshot.topology.version > published.topology.version;
        if newer {
            *published = Arc::clone(snapshot);
        }
        newer
    });
}

/// Counts one waiting request for as long as the guard lives, so that a cancelled request is also subtracted.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn enter(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
