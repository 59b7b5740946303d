//! Caches the results of drift checks for the console's pages.
//!
//! A drift check compares the Redis servers of a cluster with its recorded topology. It queries every node, which is
//! too expensive for pages that refresh themselves several times per second. `HealthCache::get` therefore returns the
//! last result, and starts a new check in the background when that has become old.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use slotkeeper_core::domain::ClusterId;
use slotkeeper_core::wire::{ClusterView, DriftView};
use slotkeeper_render::html::ClusterCheck;
use tokio::sync::watch;

use super::Rest;

/// A request starts a new check if the cached result is older than this. The old result is shown in the meantime.
const REFRESH_AGE: Duration = Duration::from_secs(5);
/// A cached result that is older than this is no longer shown.
const MAX_AGE: Duration = Duration::from_secs(30);
/// A request waits for the new result if the cached one is older than this. An open page would have refreshed it by
/// then, so the user has probably just arrived, and should not first see an outdated result.
const WAIT_AGE: Duration = Duration::from_secs(8);
/// How long a page request waits for the running check.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A cluster's latest drift check result and when it was obtained.
type Entry = watch::Receiver<Option<(Instant, ClusterCheck)>>;

#[derive(Default)]
pub struct HealthCache {
    entries: Mutex<HashMap<ClusterId, Entry>>,
    /// Limits the console to one drift check at a time. The server allows only a few concurrent node queries, and the
    /// console must leave room for API clients.
    check_lock: Arc<tokio::sync::Mutex<()>>,
}

impl HealthCache {
    /// Returns the health of the cluster's nodes. Cached results are shared by all users without a permission check, so
    /// the caller must have fetched `cluster` with this user's API client, `rest`.
    pub async fn get(&self, rest: &Rest, cluster: &ClusterView) -> ClusterCheck {
        // A cluster with health probes has its health in the replicated state, and needs no check.
        if let Some(health) = &cluster.health {
            return ClusterCheck::Probed(health.clone());
        }
        // Only the servers of a Redis cluster can be asked for their view of the topology.
        if !cluster.driver.capabilities().observes_nodes || cluster.nodes == 0 {
            return ClusterCheck::Unmonitored;
        }
        let mut entry = self.entry(rest, cluster);
        if recent(&entry, WAIT_AGE).is_none() {
            let _ = tokio::time::timeout(WAIT_TIMEOUT, entry.changed()).await;
        }
        recent(&entry, MAX_AGE).unwrap_or_else(|| ClusterCheck::Unknown("the nodes are still being checked".to_owned()))
    }

    /// Discards the cached result, because the user has just changed the cluster.
    pub fn forget(&self, cluster: &ClusterId) {
        self.entries.lock().remove(cluster);
    }

    /// Returns the cluster's entry. Starts a new check unless one is running or the result is fresh.
    fn entry(&self, rest: &Rest, cluster: &ClusterView) -> Entry {
        let is_usable = |entry: &Entry, age| is_check_running(entry) || recent(entry, age).is_some();
        let mut entries = self.entries.lock();
        entries.retain(|_, entry| is_usable(entry, MAX_AGE));
        let previous = entries.get(&cluster.id);
        if let Some(entry) = previous.filter(|entry| is_usable(entry, REFRESH_AGE)) {
            return entry.clone();
        }
        // The new entry has the previous result until the check has ended.
        let (sender, entry) = watch::channel(previous.and_then(|entry| entry.borrow().clone()));
        entries.insert(cluster.id.clone(), entry.clone());
        let rest = rest.clone();
        let check_lock = Arc::clone(&self.check_lock);
        let path = format!("/v1/clusters/{}/drift", cluster.name);
        tokio::spawn(async move {
            let _guard = check_lock.lock().await;
            let health = match rest.get::<DriftView>(&path).await {
                Ok(view) => ClusterCheck::Checked(view.into()),
                Err(problem) => ClusterCheck::Unknown(problem.detail),
            };
            sender.send_replace(Some((Instant::now(), health)));
        });
        entry
    }
}

/// The check's task holds the sender, and `has_changed` fails only once that is dropped.
fn is_check_running(entry: &Entry) -> bool {
    entry.has_changed().is_ok()
}

/// Returns the entry's result if it is younger than `max_age`.
fn recent(entry: &Entry, max_age: Duration) -> Option<ClusterCheck> {
    entry.borrow().clone().filter(|(time, _)| time.elapsed() < max_age).map(|(_, health)| health)
}
