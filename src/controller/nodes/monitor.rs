//! Monitors the nodes from the leader. Failovers and address changes are committed; other drift is only reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use slotkeeper_core::domain::{ClusterName, Drift, DriftKind, HealthStatus, NodeId, ShardId};
use slotkeeper_driver::drift;
use slotkeeper_driver::nodes::Depth;
use tracing::{info, warn};

use super::{address, survey};
use crate::controller::events::DriftCounts;
use crate::controller::{Caller, ControlError, Controller, Failover, Op};
use crate::raft::off_thread;

/// Identifies a drift item across surveys, even if its message changes.
type DriftKey = (DriftKind, Option<ShardId>, Option<NodeId>);

/// Tracks one cluster's drift across surveys. A survey is one round of queries to all of the cluster's nodes.
#[derive(Debug, Default)]
struct DriftTracker {
    /// How many times this leader has queried the cluster's nodes in its current Raft term.
    surveys: u64,
    /// The drift found by the last survey. Drift is reported only if the next survey finds it too, because it may just
    /// be gossip delay.
    last: BTreeSet<DriftKey>,
    /// The drift that two consecutive surveys found and that has been logged, with its latest message.
    reported: BTreeMap<DriftKey, String>,
    /// Whether each node replied to the last survey.
    health: Vec<(NodeId, bool)>,
}

/// The drift that the leader last observed in each cluster.
#[derive(Debug, Default)]
pub struct ObservedDrift(Mutex<BTreeMap<ClusterName, DriftTracker>>);

impl ObservedDrift {
    /// Counts the drift items found in at least two consecutive checks of the nodes, by cluster and kind. The result is
    /// empty on followers, because only the leader monitors the nodes.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<(ClusterName, DriftKind), u64> {
        let observed = self.lock();
        let mut counts = BTreeMap::new();
        for (cluster, observed) in &*observed {
            for (kind, ..) in observed.reported.keys() {
                *counts.entry((cluster.clone(), *kind)).or_default() += 1;
            }
        }
        counts
    }

    /// Discards the tracked drift of every cluster for which `keep` returns false.
    pub fn retain(&self, keep: impl Fn(&ClusterName) -> bool) {
        self.lock().retain(|cluster, _| keep(cluster));
    }

    /// Stores node health, and logs drift that has become persistent or has been resolved.
    fn record_survey(&self, cluster: &ClusterName, drift: &[Drift], health: Vec<(NodeId, bool)>) {
        let key = |drift: &Drift| (drift.kind, drift.shard.clone(), drift.node.clone());
        let mut observed = self.lock();
        let observed = observed.entry(cluster.clone()).or_default();
        let current: BTreeSet<DriftKey> = drift.iter().map(key).collect();
        observed.reported.retain(|key, what| {
            let persists = current.contains(key);
            if !persists {
                info!(%cluster, kind = key.0.as_str(), was = what, "topology drift resolved");
            }
            persists
        });
        for drift in drift.iter().filter(|drift| observed.last.contains(&key(drift))) {
            if observed.reported.insert(key(drift), drift.message.clone()).is_none() {
                let kind = drift.kind.as_str();
                let hint = &drift.hint;
                warn!(%cluster, kind, detail = drift.message, %hint, "topology drift detected");
            }
        }
        observed.last = current;
        observed.health = health;
        observed.surveys += 1;
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ClusterName, DriftTracker>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Controller {
    /// Returns the drift that this member has observed as the leader.
    #[must_use]
    pub fn observed(&self) -> &ObservedDrift {
        &self.inner.observed
    }

    /// Queries all nodes of a cluster once, logs any drift, and commits the failovers and address changes that it
    /// finds. Commits succeed only while this member is the leader in `term`.
    ///
    /// # Errors
    /// Fails if a change cannot be committed because the group is unavailable.
    pub async fn observe(&self, term: u64, cluster: &ClusterName) -> Result<(), ControlError> {
        let Ok(before) = self.cluster(cluster) else { return Ok(()) };
        let Some(inspector) = self.inspector(before.driver).filter(|_| !before.shards.is_empty()) else {
            // Clear drift from before the cluster was emptied or changed its driver.
            self.observed().retain(|known| known != cluster);
            return Ok(());
        };
        let survey = inspector.nodes().survey(&before.topology(), Depth::Views).await;
        let Ok(after) = self.cluster(cluster) else { return Ok(()) };
        let topology = after.topology();
        let expected_changes = survey::expected_changes_between(&before, &after);
        let health = survey.nodes.iter().map(|(id, node)| (id.clone(), node.report.is_ok())).collect();
        let compared = off_thread(move || {
            let drift = drift::drift(&topology, &survey, &expected_changes);
            (drift, drift::failovers(&topology, &survey, &expected_changes), survey)
        });
        // `off_thread` fails only if its task is cancelled at shutdown, so the error can be ignored.
        let Ok((drift, failovers, survey)) = compared.await else { return Ok(()) };
        self.observed().record_survey(cluster, &drift, health);
        let failovers: Vec<Failover> = failovers
            .into_iter()
            .map(|failover| Failover { shard: failover.shard, from: failover.from, to: failover.to })
            .collect();
        let caller = Caller::system("observer");
        // Commit each failover separately. One may be rejected because it conflicts with a running rollout action, and
        // that must not delay the others.
        for failover in failovers {
            let op = Op::Observe { cluster: cluster.clone(), failovers: vec![failover.clone()] };
            let Failover { shard, from, to } = failover;
            match self.submit_in(term, &caller, Op::InTerm { term, what: Box::new(op) }).await {
                Ok(_) => info!(%cluster, %shard, %from, %to, "recorded failover"),
                Err(ControlError::Rejected(reason)) => {
                    warn!(%cluster, %shard, %reason, "could not record failover; retrying");
                }
                Err(error) => return Err(error),
            }
        }
        if drift.iter().any(|drift| drift.kind == DriftKind::StaleAddress)
            && let Err(error) = address::reconnect_during_rollout(self, term, &inspector, &after, &survey).await
        {
            warn!(%cluster, %error, "could not reconnect the nodes; retrying");
        }
        address::follow_addresses(self, term, inspector.nodes(), &before, survey).await
    }

    /// Returns each node and whether it is up, according to the last survey or the health checks. The list is empty
    /// unless this member is the leader.
    #[must_use]
    pub fn node_health(&self, cluster: &ClusterName) -> Vec<(NodeId, bool)> {
        if let Ok(cluster) = self.cluster(cluster)
            && !cluster.health.is_empty()
            && self.leading().borrow().is_some()
        {
            let known = cluster.health.iter().filter(|(_, health)| health.status != HealthStatus::Unknown);
            return known.map(|(id, health)| (id.clone(), health.status == HealthStatus::Healthy)).collect();
        }
        let observed = self.observed().lock();
        observed.get(cluster).map(|tracker| tracker.health.clone()).unwrap_or_default()
    }
}

/// Like [`ObservedDrift::counts`], but includes clusters without drift. Omits clusters that this leader has not
/// surveyed twice yet, so that a leader change does not look like the end of their drift.
pub(super) fn drift_counts(controller: &Controller) -> DriftCounts {
    let mut clusters = controller.clusters();
    clusters.retain(|cluster| controller.inspector(cluster.driver).is_none() || cluster.shards.is_empty());
    let mut counts: DriftCounts = clusters.iter().map(|cluster| (cluster.name.clone(), BTreeMap::new())).collect();
    let observed = controller.observed().lock();
    for (cluster, tracker) in observed.iter().filter(|(_, tracker)| tracker.surveys >= 2) {
        let kinds = counts.entry(cluster.clone()).or_default();
        for (kind, ..) in tracker.reported.keys() {
            *kinds.entry(*kind).or_default() += 1;
        }
    }
    counts
}
