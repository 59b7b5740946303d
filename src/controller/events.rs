//! Subscriptions to the changes of clusters, plans, rollouts and drift, which the API streams to its clients.
//!
//! Only the Raft leader knows the drift, so each member with subscribers polls the leader for it. Everything else comes
//! from the member's own copy of the replicated state.
//!
//! A subscription compares the current state with the state that it last reported. It has no queue, so a slow
//! subscriber skips intermediate states instead of using memory. The audit log has the complete history.
//!
//! Two pieces work together. [`leader_drift_loop`] runs once per member, and keeps a copy of the leader's drift counts
//! in a watch channel. Each call of [`subscribe`] creates a stream that wakes when that copy or the replicated state
//! changes, and then emits the differences as [`ClusterEvent`]s.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use slotkeeper_core::domain::{ClusterName, FindingCode, Version};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Cluster, Controller, Group, PlanRecord};

/// Minimum time between two checks for changes by the same subscription. A rollout commits many entries per second, and
/// those within this time become one event.
const COALESCE_INTERVAL: Duration = Duration::from_millis(100);
/// How often a member with subscribers asks the leader for its drift counts.
const DRIFT_POLL_INTERVAL: Duration = Duration::from_secs(1);
const DRIFT_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The request that a member sends to the leader to get the [`DriftCounts`] as JSON.
pub(super) const DRIFT_CALL: &str = "drift";

/// For each cluster, the number of lasting drift items of each kind. If a cluster is missing from the map, its drift is
/// unknown.
pub(super) type DriftCounts = BTreeMap<ClusterName, BTreeMap<FindingCode, u64>>;

/// The new state of one part of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterEvent {
    /// The cluster that changed.
    pub cluster: ClusterName,
    /// What changed.
    pub kind: EventKind,
}

/// The subject of a [`ClusterEvent`].
#[derive(Clone, Debug)]
pub enum EventKind {
    /// The topology, driver, policy or node health changed. Holds the present version of the topology, which need not
    /// be a new one. `None` means that the cluster was deleted.
    Cluster(Option<Version>),
    /// A plan was proposed, received an approval or changed its state.
    Plan(Arc<PlanRecord>),
    /// The state or progress of the plan's rollout changed.
    Rollout(Arc<PlanRecord>),
    /// The cluster's drift changed. Holds the new number of drift items of each kind.
    Drift(BTreeMap<FindingCode, u64>),
}

/// What one subscriber has been sent so far, and the channels that signal further changes.
struct Subscription {
    controller: Controller,
    /// The index of the last Raft entry that this member has applied. It only serves to wake the stream.
    applied: watch::Receiver<u64>,
    /// This member's copy of the leader's drift counts.
    drift: watch::Receiver<DriftCounts>,
    /// The clusters as of the last report.
    reported_clusters: BTreeMap<ClusterName, Arc<Cluster>>,
    /// The last counts that were reported for each cluster. They stay while its drift is unknown.
    reported_drift: DriftCounts,
}

/// Streams the current state, then its changes. The current state consists of each cluster with its drift, its
/// unfinished plans and its newest plan. The stream ends when this member stops.
pub fn subscribe(controller: &Controller) -> impl Stream<Item = ClusterEvent> + Send + use<> {
    let mut subscription = Subscription {
        controller: controller.clone(),
        applied: controller.applied(),
        drift: controller.inner.leader_drift.subscribe(),
        reported_clusters: BTreeMap::new(),
        reported_drift: BTreeMap::new(),
    };
    // Nothing has been reported yet, so the first differences are the whole current state.
    let initial = subscription.take_changes();
    // Each step waits for a change, and yields a list of events, which can be empty. A closed channel means that this
    // member has stopped, and `?` then ends the stream.
    let changes = stream::unfold(subscription, |mut subscription| async move {
        sleep(COALESCE_INTERVAL).await;
        tokio::select! {
            changed = subscription.applied.changed() => changed.ok()?,
            changed = subscription.drift.changed() => changed.ok()?,
        }
        Some((stream::iter(subscription.take_changes()), subscription))
    });
    stream::iter(initial).chain(changes.flatten())
}

/// Polls the leader for its drift counts while this member has subscribers, because drift is not replicated.
pub(super) async fn leader_drift_loop(group: &dyn Group, sender: &watch::Sender<DriftCounts>) {
    loop {
        sleep(DRIFT_POLL_INTERVAL).await;
        // Without subscribers, clear the copy, so that the next subscriber does not start with outdated counts.
        let counts = if sender.receiver_count() > 0 { read_leader_drift(group).await } else { DriftCounts::new() };
        sender.send_if_modified(|known| {
            let has_changed = *known != counts;
            *known = counts;
            has_changed
        });
    }
}

/// Asks the leader for its drift counts. If it does not reply, returns an empty map, which means that all drift is
/// unknown.
pub(super) async fn read_leader_drift(group: &dyn Group) -> DriftCounts {
    let response = group.call_leader(DRIFT_CALL.to_owned(), DRIFT_CALL_TIMEOUT).await;
    response.ok().and_then(|response| serde_json::from_str(&response).ok()).unwrap_or_default()
}

impl Subscription {
    /// Returns an event for everything that differs from the last report, and notes it as reported.
    fn take_changes(&mut self) -> Vec<ClusterEvent> {
        let clusters = self.controller.read(|state| state.clusters.clone());
        let drift = self.drift.borrow_and_update();
        let mut events = Vec::new();
        // First, the clusters that have been deleted.
        for name in self.reported_clusters.keys().filter(|name| !clusters.contains_key(*name)) {
            self.reported_drift.remove(name);
            events.push(ClusterEvent { cluster: name.clone(), kind: EventKind::Cluster(None) });
        }
        for (name, cluster) in &clusters {
            let mut kinds = cluster_changes(self.reported_clusters.get(name), cluster);
            // Unknown drift is not reported, so that a leader change does not look like the end of the drift.
            if let Some(counts) = drift.get(name)
                && self.reported_drift.get(name) != Some(counts)
            {
                self.reported_drift.insert(name.clone(), counts.clone());
                kinds.push(EventKind::Drift(counts.clone()));
            }
            events.extend(kinds.into_iter().map(|kind| ClusterEvent { cluster: name.clone(), kind }));
        }
        self.reported_clusters = clusters;
        events
    }
}

/// Returns the events that lead from `before` to `after`. `before` is `None` if the cluster has not been reported yet.
fn cluster_changes(before: Option<&Arc<Cluster>>, after: &Arc<Cluster>) -> Vec<EventKind> {
    let mut kinds = Vec::new();
    // The state machine changes a cluster or a plan record by replacing it with a copy (`Arc::make_mut`). The same
    // pointer therefore means the same content.
    if before.is_some_and(|before| Arc::ptr_eq(before, after)) {
        return kinds;
    }
    // The version rises with the topology, and the revision with the driver and the policy. A cluster that has not been
    // reported yet counts as changed.
    let has_cluster_changed = before.is_none_or(|before| {
        before.version() != after.version() || before.revision != after.revision || before.health != after.health
    });
    if has_cluster_changed {
        kinds.push(EventKind::Cluster(Some(after.version())));
    }

    let mut records: Vec<_> = after.plans.values().collect();
    if before.is_none() {
        // The first report leaves out the plans that have ended, except for the newest one. `sequence` numbers the
        // plans of a cluster from 0, and `plans_proposed` is the number of the next one.
        records.retain(|record| !record.state().is_final() || record.sequence + 1 == after.plans_proposed);
    }
    records.sort_by_key(|record| record.sequence);
    for record in records {
        let old = before.and_then(|before| before.plans.get(&record.plan.id));
        if old.is_some_and(|old| Arc::ptr_eq(old, record)) {
            continue;
        }
        // The record also changes with each step of its rollout, which is an event of its own.
        let has_plan_changed = match old {
            Some(old) => old.state() != record.state() || old.approvals != record.approvals,
            None => true,
        };
        if has_plan_changed {
            kinds.push(EventKind::Plan(Arc::clone(record)));
        }
        // A rollout shows the state of its plan.
        let has_rollout_changed = old.is_none_or(|old| old.state() != record.state() || old.rollout != record.rollout);
        if record.rollout.is_some() && has_rollout_changed {
            kinds.push(EventKind::Rollout(Arc::clone(record)));
        }
    }
    kinds
}
