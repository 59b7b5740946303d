//! Prepares the topologies that clients fetch, and wakes the clients that wait for a new one.
//!
//! A *topology* is a cluster's slot table with the addresses of its nodes. Its version consists of an *epoch*, which
//! rises with each change, and a *generation*, which rises with each restore from a backup.
//!
//! Thousands of clients can ask for the same version. After each change, the controller therefore calls
//! [`Publisher::publish`], which serializes and compresses the topology once into a [`Snapshot`]. The server answers
//! requests from that, and its long polls wait in [`Publisher::wait_newer`]. A client that has a recent version can get
//! a *delta* with only the changes.
//!
//! Serialization runs outside the Raft state machine, so it does not delay applying entries.

mod changes;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, VARY};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::{ClusterName, Epoch, Topology, Version};
use slotkeeper_core::wire;
use tokio::sync::watch;
use tokio::time::timeout;

use self::changes::Changes;

/// One version of a cluster's topology, with its rendered responses.
#[derive(Debug)]
pub struct Snapshot {
    /// The topology that was rendered.
    pub topology: Topology,
    /// The rendered [`wire::TopologyBody`].
    pub full: Rendered,
    /// Which slots and shards have changed in the recent versions. Deltas are built from this.
    changes: Changes,
    /// Cached deltas to this version, keyed by the epoch that the client has. `None` means that the client needs the
    /// full topology.
    deltas: Mutex<BTreeMap<Epoch, Option<Arc<Rendered>>>>,
}

/// A response body and its headers, uncompressed and gzip-encoded.
#[derive(Debug)]
pub struct Rendered {
    /// Uncompressed JSON.
    pub json: Bytes,
    /// Gzip-encoded JSON.
    pub json_gzip: Bytes,
    /// Strong entity tag of `json`, with its quotes.
    pub etag: String,
    /// Strong entity tag of `json_gzip`, with its quotes.
    pub etag_gzip: String,
    /// Response headers for `json`, including [`PLACEHOLDER_HEADERS`].
    pub headers: HeaderMap,
    /// Response headers for `json_gzip`.
    pub headers_gzip: HeaderMap,
    version: Version,
    /// The result of [`Self::event`], built on first use.
    event: OnceLock<Bytes>,
}

/// Maximum cached deltas per snapshot. Polling clients are usually only a few epochs behind.
const DELTAS_MAX: usize = 64;

/// Headers whose values the server sets for each response. The pre-rendered header map includes them with empty values,
/// so that each response's copy of the map does not have to grow.
pub const PLACEHOLDER_HEADERS: [HeaderName; 4] = [ROLE, LEADER, STALE_MS, HeaderName::from_static("x-request-id")];

/// The responding member's Raft role.
pub const ROLE: HeaderName = HeaderName::from_static("slotkeeper-role");
/// The leader's member ID.
pub const LEADER: HeaderName = HeaderName::from_static("slotkeeper-leader");
/// The staleness of the responding member's state, in milliseconds.
pub const STALE_MS: HeaderName = HeaderName::from_static("slotkeeper-stale-ms");
const CLUSTER: HeaderName = HeaderName::from_static("slotkeeper-cluster");
const GENERATION: HeaderName = HeaderName::from_static("slotkeeper-generation");
const EPOCH: HeaderName = HeaderName::from_static("slotkeeper-epoch");

impl Snapshot {
    /// Renders a topology without a change history.
    #[must_use]
    pub fn render(topology: Topology) -> Self {
        Self::with_changes(topology, Changes::default())
    }

    /// Renders the next topology. Also renders the delta from `self` to it, which pending long polls will request.
    fn render_next(&self, topology: Topology) -> Self {
        let changes = self.changes.with_publication(&self.topology, &topology);
        let next = Self::with_changes(topology, changes);
        _ = next.since(self.topology.version);
        next
    }

    fn with_changes(topology: Topology, changes: Changes) -> Self {
        let full = Rendered::new(&topology, to_json(&wire::TopologyBody::from(&topology)));
        Self { topology, full, changes, deltas: Mutex::default() }
    }

    /// Returns the rendered [`wire::TopologyDelta`] from `version`. Returns `None` if the version is unknown, the delta
    /// is not smaller than the full topology, or the cache is full. The client then needs [`Self::full`].
    #[must_use]
    pub fn since(&self, version: Version) -> Option<Arc<Rendered>> {
        if version.generation != self.topology.version.generation {
            return None;
        }
        let mut deltas = self.deltas.lock();
        if let Some(known) = deltas.get(&version.epoch) {
            return known.clone();
        }
        if deltas.len() == DELTAS_MAX {
            return None;
        }
        let delta = self.render_delta(version);
        deltas.insert(version.epoch, delta.clone());
        delta
    }

    fn render_delta(&self, base: Version) -> Option<Arc<Rendered>> {
        let (slots, shards) = self.changes.since(base)?;
        let json = to_json(&wire::TopologyDelta::new(base.epoch, &self.topology, &slots, &shards));
        if json.len() >= self.full.json.len() {
            return None;
        }
        Some(Arc::new(Rendered::new(&self.topology, json)))
    }
}

impl Rendered {
    fn new(topology: &Topology, json: Vec<u8>) -> Self {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        let json_gzip = encoder.write_all(&json).and_then(|()| encoder.finish()).expect("writing to a Vec cannot fail");
        let etag = entity_tag(&json);
        let etag_gzip = entity_tag(&json_gzip);
        let headers = headers(topology, &etag, &json);
        let mut headers_gzip = self::headers(topology, &etag_gzip, &json_gzip);
        headers_gzip.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        let (json, json_gzip) = (json.into(), json_gzip.into());
        Self {
            json,
            json_gzip,
            etag,
            etag_gzip,
            headers,
            headers_gzip,
            version: topology.version,
            event: OnceLock::new(),
        }
    }

    /// Returns the body as a server-sent event, which all streams share.
    #[must_use]
    pub fn event(&self) -> Bytes {
        let encode = || {
            let head = format!("event: topology\nid: {}\ndata: ", self.version);
            [head.as_bytes(), &self.json, b"\n\n"].concat().into()
        };
        self.event.get_or_init(encode).clone()
    }
}

fn to_json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("a topology serializes to JSON because all of its map keys are strings")
}

fn headers(topology: &Topology, etag: &str, body: &[u8]) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(16);
    let text = |value: &str| HeaderValue::from_str(value).expect("cluster IDs and entity tags are ASCII");
    headers.insert(CONTENT_LENGTH, body.len().into());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(ETAG, text(etag));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(VARY, HeaderValue::from_static("accept, accept-encoding"));
    headers.insert(CLUSTER, text(topology.cluster_id.as_str()));
    headers.insert(GENERATION, topology.version.generation.0.into());
    headers.insert(EPOCH, topology.version.epoch.0.into());
    headers.extend(PLACEHOLDER_HEADERS.map(|name| (name, HeaderValue::from_static(""))));
    headers
}

/// Derives a strong entity tag from the content, so that it is stable across members and restarts.
fn entity_tag(bytes: &[u8]) -> String {
    let hash = Sha256::digest(bytes);
    let prefix = u128::from_be_bytes(*hash.first_chunk().expect("a SHA-256 hash is longer than 16 bytes"));
    format!("\"{prefix:032x}\"")
}

/// The newest snapshot of every cluster. Cheap to clone.
#[derive(Clone, Default)]
pub struct Publisher {
    inner: Arc<Inner>,
}

/// A watch channel with the newest snapshot of each cluster. Dropping a sender wakes that cluster's long polls.
type Channels = BTreeMap<ClusterName, watch::Sender<Arc<Snapshot>>>;

struct Inner {
    channels: RwLock<Channels>,
    /// Notified when a cluster gets its channel. Wakes the requests that wait for a cluster's first publication.
    created: watch::Sender<u64>,
    /// The number of pending `wait_newer` calls.
    waiting: AtomicUsize,
}

impl Default for Inner {
    fn default() -> Self {
        Self { channels: RwLock::default(), created: watch::Sender::new(0), waiting: AtomicUsize::new(0) }
    }
}

impl Publisher {
    /// Returns the newest snapshot, or `None` if the cluster is not published.
    #[must_use]
    pub fn newest(&self, cluster: &ClusterName) -> Option<Arc<Snapshot>> {
        self.with_channels(|channels| channels.get(cluster).map(|channel| channel.borrow().clone()))
    }

    /// Waits up to `wait` for a version newer than `than`. Returns `None` on timeout or if the cluster is deleted.
    pub async fn wait_newer(&self, cluster: &ClusterName, than: Version, wait: Duration) -> Option<Arc<Snapshot>> {
        let _waiting = WaiterGuard::enter(&self.inner.waiting);
        timeout(wait, async {
            let mut channel = self.subscribe(cluster).await;
            let found = channel.wait_for(|snapshot| snapshot.topology.version > than).await;
            found.ok().map(|snapshot| Arc::clone(&snapshot))
        })
        .await
        .ok()
        .flatten()
    }

    /// Renders and publishes `topology` if it is newer than the current snapshot.
    pub fn publish(&self, cluster: &ClusterName, topology: Topology) {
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
    }

    /// Returns the number of pending [`Self::wait_newer`] calls.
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
