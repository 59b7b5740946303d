//! Caches drift checks. A check queries every node, and live pages reload several times per second.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::Rest;
use crate::domain::ClusterId;
use crate::html::Health;
use crate::wire::{ClusterView, DriftView};

/// A result of this age starts a new check, and is shown until that check ends.
const REFRESH_AGE: Duration = Duration::from_secs(5);
/// A result of this age is no longer shown.
const MAX_AGE: Duration = Duration::from_secs(30);
/// How long a page waits if there is no result.
const WAIT: Duration = Duration::from_secs(1);

/// The latest result and its time. The channel is open while a check is running.
type Entry = watch::Receiver<Option<(Instant, Health)>>;

#[derive(Default)]
pub struct HealthCache {
    entries: Mutex<HashMap<ClusterId, Entry>>,
    /// Runs one check at a time, so that API clients can still query nodes.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl HealthCache {
    /// The caller must have read `cluster` through `rest`, which proves that the user may see its drift.
    pub async fn get(&self, rest: &Rest, cluster: &ClusterView) -> Health {
        if let Some(health) = &cluster.health {
            return Health::Probed(health.clone());
        }
        if !cluster.driver.capabilities().observes_nodes || cluster.nodes == 0 {
            return Health::Unmonitored;
        }
        let mut entry = self.entry(rest, cluster);
        if recent(&entry, MAX_AGE).is_none() {
            let _ = tokio::time::timeout(WAIT, entry.changed()).await;
        }
        recent(&entry, MAX_AGE).unwrap_or_else(|| Health::Unknown("the nodes are still being checked".to_owned()))
    }

    fn entry(&self, rest: &Rest, cluster: &ClusterView) -> Entry {
        let is_usable = |entry: &Entry, age| entry.has_changed().is_ok() || recent(entry, age).is_some();
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|_, entry| is_usable(entry, MAX_AGE));
        let previous = entries.get(&cluster.id);
        if let Some(entry) = previous.filter(|entry| is_usable(entry, REFRESH_AGE)) {
            return entry.clone();
        }
        let (sender, entry) = watch::channel(previous.and_then(|entry| entry.borrow().clone()));
        entries.insert(cluster.id.clone(), entry.clone());
        let (rest, turn, path) = (rest.clone(), Arc::clone(&self.turn), format!("/v1/clusters/{}/drift", cluster.name));
        tokio::spawn(async move {
            let _turn = turn.lock().await;
            let health = match rest.get::<DriftView>(&path).await {
                Ok(view) => Health::Checked(view.drift.into()),
                Err(problem) => Health::Unknown(problem.detail),
            };
            sender.send_replace(Some((Instant::now(), health)));
        });
        entry
    }
}

fn recent(entry: &Entry, max_age: Duration) -> Option<Health> {
    entry.borrow().clone().filter(|(time, _)| time.elapsed() < max_age).map(|(_, health)| health)
}
