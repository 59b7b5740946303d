//! [`TopologyCache`]: an application's copy of a cluster's slot table and node addresses, kept up to date in the
//! background.
//!
//! Lookups never block, and they keep using the cached topology while the controllers are unreachable. The cached
//! version never decreases. `poller` fetches the changes, `survey` compares the first response with the other
//! members, `current` holds the newest topology, and `disk` saves it.

mod poller;
mod rotation;
mod current;
mod disk;
mod survey;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use current::CacheError;
use current::CurrentTopology;
use slotkeeper_core::domain::{Address, ClusterId, ClusterName, Node, Version};
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::{Client, ClientError, ClusterClient, PollResponse, Routes};

/// Minimum interval between refresh requests.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// The newest topology of one cluster. Cheap to clone; the background task ends with the last clone.
#[derive(Clone, Debug)]
pub struct TopologyCache {
    shared: Arc<Shared>,
    _task: Arc<AbortOnDrop>,
}

impl TopologyCache {
    /// Starts polling in the background. Use [`TopologyCache::ready`] to wait for the first topology.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn start(client: &Client, cluster: &ClusterName, options: CacheOptions) -> Self {
        let shared = Arc::new(Shared {
            cluster: client.cluster(cluster),
            endpoints: client.endpoints().to_vec(),
            current: CurrentTopology::new(options.file.as_deref().and_then(disk::load)),
            status: parking_lot::Mutex::default(),
            wait: options.wait,
            fresh_confirmed_at: parking_lot::Mutex::default(),
            refresh: Mutex::default(),
            has_surveyed: Mutex::new(false),
            unanswered: watch::Sender::default(),
            confirmation_wanted: Notify::new(),
            controller_found: Notify::new(),
        });
        let save = disk::save_updates(Arc::clone(&shared), options.file.clone());
        let confirm = poller::confirm_on_request(Arc::clone(&shared));
        let ask_again = survey::ask_again(Arc::clone(&shared));
        let poll = poller::run(Arc::clone(&shared), options);
        let task = tokio::spawn(futures::future::join4(poll, confirm, ask_again, save));
        Self { shared, _task: Arc::new(AbortOnDrop(task.abort_handle())) }
    }

    /// Returns the cached topology as a lookup table from keys to nodes, or `None` before the first one arrives.
    #[inline]
    #[must_use]
    pub fn routes(&self) -> Option<Arc<Routes>> {
        self.shared.current.routes()
    }

    /// Returns the primary for `key`, or `None` if its slot is unassigned or no topology is cached.
    #[inline]
    #[must_use]
    pub fn route(&self, key: &[u8]) -> Option<Arc<Node>> {
        self.shared.current.with(|routes| routes.route(key).cloned())
    }

    /// Returns the cached version.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.shared.current.with(|routes| Some(routes.version()))
    }

    /// Subscribes to version changes. A slow receiver may skip versions.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Option<Version>> {
        self.shared.current.watch()
    }

    /// Waits up to `limit` for the first topology, then falls back to [`CacheOptions::file`]. A member that hangs
    /// delays the first topology by 1 s, because the cache asks all members whether they have a newer one.
    ///
    /// # Errors
    /// Returns the last poll error, or a timeout if there was none.
    pub async fn ready(&self, limit: Duration) -> Result<Arc<Routes>, CacheError> {
        let mut versions = self.watch();
        if tokio::time::timeout(limit, versions.wait_for(Option::is_some)).await.is_err() {
            self.shared.current.fall_back_to_saved();
        }
        match self.routes() {
            Some(routes) => Ok(routes),
            None => Err(self.status().error.unwrap_or_else(|| {
                let endpoint = self.shared.endpoints.join(", ");
                CacheError::Client(ClientError::Timeout { endpoint, after: limit, last_problem: None })
            })),
        }
    }

    /// Returns the cache's health.
    #[must_use]
    pub fn status(&self) -> CacheStatus {
        let version = self.version();
        CacheStatus { version, ..self.shared.status.lock().clone() }
    }

    /// Returns the interval at which a controller confirms an unchanged topology.
    pub(crate) fn heartbeat_interval(&self) -> Duration {
        self.shared.wait
    }

    /// Returns whether an up-to-date member has confirmed the cached topology within `age_max`.
    pub(crate) fn is_current(&self, age_max: Duration) -> bool {
        self.shared.fresh_confirmed_at.lock().is_some_and(|at| at.elapsed() < age_max)
    }

    /// Asks the controllers to confirm the cached topology now, in the background, even if the poller is backing off.
    pub(crate) fn request_confirmation(&self) {
        self.shared.confirmation_wanted.notify_waiters();
    }

    /// Fetches a topology that has every committed change.
    pub(crate) async fn catch_up(&self) -> Result<(), CacheError> {
        let (source, topology) = self.shared.cluster.fetch_linearizable().await?;
        self.shared.receive(&source, PollResponse::Newer(Box::new(topology))).await.map(drop)
    }

    /// Asks a controller to probe `worker` now.
    pub(crate) async fn request_probe(&self, worker: &Address) -> Result<(), ClientError> {
        self.shared.cluster.probe_worker(worker).await
    }

    /// Fetches the topology now, for example after a `MOVED` reply.
    ///
    /// Concurrent calls share requests, and at most one request is sent every 200 ms. If the cached version increases
    /// while a call waits to send its request, the call returns that version. Otherwise, it returns the result of a
    /// request that started after the call did.
    ///
    /// # Errors
    /// Returns [`CacheError`] if the update fails. The cached topology is kept.
    pub async fn refresh(&self) -> Result<Version, CacheError> {
        let called = Instant::now();
        let version_at_call = self.version();
        let mut last = self.shared.refresh.lock().await;
        // The poller or another caller may have stored a newer version while this call waited for the lock.
        if let Some(newer) = self.version().filter(|version| Some(*version) > version_at_call) {
            return Ok(newer);
        }
        if let Some(done) = last.as_ref() {
            // A request that began after this call has seen whatever change made the caller ask, so share its result.
            // On a coarse clock, a request with the same timestamp may have started before this call.
            if done.started > called {
                return done.outcome.clone();
            }
            tokio::time::sleep_until(done.started + REFRESH_INTERVAL).await;
        }
        let started = Instant::now();
        let outcome = self.fetch_and_store().await;
        *last = Some(LastRefresh { started, outcome: outcome.clone() });
        outcome
    }

    /// Asks a controller for a newer topology. Returns the version that the cache holds afterwards.
    async fn fetch_and_store(&self) -> Result<Version, CacheError> {
        let cached = self.routes();
        let (source, response) = self.shared.cluster.fetch_newer(cached.as_deref().map(Routes::topology)).await?;
        self.shared.receive(&source, response).await?;
        // A controller reports that it has nothing newer only if a topology is cached, so there is a version.
        Ok(self.version().unwrap_or_default())
    }

    /// Allows switching to the cluster ID reported by [`CacheError::OtherCluster`], then refreshes.
    ///
    /// A cluster that is deleted and created again under the same name gets a new ID. The cache then keeps the old
    /// topology and reports that error.
    ///
    /// The cache does not switch automatically, because a recreated cluster may not have assigned its slots yet.
    ///
    /// # Errors
    /// Returns [`CacheError`] if the refresh fails, or brings no newer topology of that cluster, as from a lagging
    /// controller. The ID stays accepted, so a later background poll can still switch to the new cluster.
    pub async fn accept(&self, cluster: &ClusterId) -> Result<Version, CacheError> {
        self.shared.current.accept(cluster);
        let version = self.refresh().await?;
        if self.shared.current.routes().is_some_and(|routes| routes.cluster_id() == cluster) {
            Ok(version)
        } else {
            Err(CacheError::NotSwitched { accepted: cluster.clone() })
        }
    }
}

/// Options of a [`TopologyCache`].
#[derive(Clone, Debug)]
pub struct CacheOptions {
    /// The duration of a long poll and the interval of heartbeats, at most 55 s. If a controller stays silent for this
    /// time plus 1.5 s, the cache tries another. The timeout of any proxy in between must be longer than this.
    pub wait: Duration,
    /// Whether to shuffle the endpoints periodically, which spreads clients across members. If `false`, endpoints are
    /// tried in the configured order.
    pub spread: bool,
    /// Where to keep a copy of the topology. Use one file per cluster, in an existing directory.
    ///
    /// At startup, the cache uses the topology in this file if every endpoint fails, if [`TopologyCache::ready`] times
    /// out, or if the first topology from a controller is older. It ignores a damaged file and logs a `tracing`
    /// warning.
    pub file: Option<PathBuf>,
}

/// The health of a [`TopologyCache`].
#[derive(Clone, Debug, Default)]
pub struct CacheStatus {
    /// Cached version.
    pub version: Option<Version>,
    /// Most recently polled endpoint.
    pub endpoint: String,
    /// Time of the last successful poll or heartbeat.
    pub confirmed: Option<Instant>,
    /// Number of consecutive failed polls.
    pub failures: u64,
    /// Error of the last poll, or `None` if it succeeded.
    pub error: Option<CacheError>,
}

impl CacheStatus {
    /// Returns the time since the last successful poll, or `None` before the first one.
    #[must_use]
    pub fn poll_age(&self) -> Option<Duration> {
        self.confirmed.map(|at| at.elapsed())
    }
}

/// The state that the handles share with the background task.
#[derive(Debug)]
struct Shared {
    cluster: ClusterClient,
    endpoints: Vec<String>,
    current: CurrentTopology,
    status: parking_lot::Mutex<CacheStatus>,
    /// See [`CacheOptions::wait`].
    wait: Duration,
    /// When a controller that was in contact with the Raft leader last confirmed the cached topology. A controller that
    /// is cut off can still answer with an outdated topology. That updates `CacheStatus::confirmed`, but not this.
    /// `Worker`, which tells a process which slots it owns, uses this to notice that its slots may be outdated.
    fresh_confirmed_at: parking_lot::Mutex<Option<Instant>>,
    /// The most recent request made by `TopologyCache::refresh`. The lock is held during a request, so that concurrent
    /// callers wait for it.
    refresh: Mutex<Option<LastRefresh>>,
    /// Whether the other members have been asked about the first response.
    has_surveyed: Mutex<bool>,
    /// The endpoints that have not answered the survey.
    unanswered: watch::Sender<Vec<usize>>,
    /// Wakes `poller::confirm_on_request`.
    confirmation_wanted: Notify,
    /// Ends the poller's backoff, because a controller has replied to another request.
    controller_found: Notify,
}

/// A completed refresh.
#[derive(Debug)]
struct LastRefresh {
    started: Instant,
    outcome: Result<Version, CacheError>,
}

#[derive(Debug)]
pub(crate) struct AbortOnDrop(pub AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Default for CacheOptions {
    fn default() -> Self {
        Self { wait: Duration::from_secs(3), spread: true, file: None }
    }
}

impl Shared {
    /// Notes that an up-to-date member has just confirmed the cached topology.
    fn record_fresh_confirmation(&self) {
        *self.fresh_confirmed_at.lock() = Some(Instant::now());
    }

    /// Updates the status that [`TopologyCache::status`] returns.
    fn record_poll(&self, endpoint: &str, outcome: Result<(), CacheError>) {
        let mut status = self.status.lock();
        endpoint.clone_into(&mut status.endpoint);
        match outcome {
            Ok(()) => {
                status.confirmed = Some(Instant::now());
                status.failures = 0;
                status.error = None;
            }
            Err(error) => {
                if status.error.as_ref() != Some(&error) {
                    tracing::warn!(%endpoint, %error, "cannot get the topology");
                }
                status.failures += 1;
                status.error = Some(error);
            }
        }
    }
}
