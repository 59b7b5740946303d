//! Monitors the nodes from the leader. It records failovers, lasting replica migrations and address changes, and only
//! reports other drift.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterName, Drift, FindingCode, NodeId, RolloutState, ShardId, Topology, Version};
use slotkeeper_driver::drift;
use slotkeeper_driver::nodes::{Depth, Survey};
use tracing::{info, warn};

use super::address;
use super::status::{ClusterStatus, LoadSample, PollChange, StatusTracker};
use crate::controller::events::DriftCounts;
use crate::controller::expected::{expected_changes_between, is_planned_outage, is_progressing};
use crate::controller::healing::checkup::Checkup;
use crate::controller::{Caller, Cluster, ControlError, Controller, Failover, Observer, Op, ReplicaMigration};
use crate::raft::off_thread;

/// While nothing changes, the leader reads the nodes' views once in `nodes / NODES_PER_SKIPPED_POLL` polls, because
/// their total size grows quadratically.
const NODES_PER_SKIPPED_POLL: usize = 8;
const POLLS_PER_SURVEY_MAX: usize = 15;

/// Identifies a drift item across surveys, even if its message changes.
type DriftKey = (FindingCode, Option<ShardId>, Option<NodeId>);

/// Tracks one cluster across polls. A survey is a poll that also reads every node's view of the cluster.
#[derive(Debug, Default)]
struct ClusterTracker {
    /// How many surveys this leader has made in its current Raft term.
    surveys: u64,
    /// The drift found by the last survey. Drift is reported only if the next survey finds it too, because it may just
    /// be gossip delay.
    last: BTreeSet<DriftKey>,
    /// The drift that two consecutive surveys found and that has been logged, with its latest message.
    reported: BTreeMap<DriftKey, String>,
    /// The topology version for which the last two surveys agreed and left the leader nothing to do.
    settled: Option<Version>,
    polls_since_survey: usize,
    statuses: StatusTracker,
    /// What the last survey has found for the healer.
    checkup: Option<Arc<Checkup>>,
}

impl ClusterTracker {
    fn drift_counts(&self) -> BTreeMap<FindingCode, u64> {
        let mut counts = BTreeMap::new();
        for (kind, ..) in self.reported.keys() {
            *counts.entry(*kind).or_default() += 1;
        }
        counts
    }
}

/// What this member has observed in each cluster as the leader.
#[derive(Debug, Default)]
pub struct Observed(Mutex<BTreeMap<ClusterName, ClusterTracker>>);

impl Observed {
    /// Returns the node statuses of a cluster, and the drift that two consecutive surveys have found.
    #[must_use]
    pub fn status(&self, cluster: &ClusterName) -> ClusterStatus {
        let unpolled = || StatusTracker::default().status(BTreeMap::new());
        self.0.lock().get(cluster).map_or_else(unpolled, |tracker| tracker.statuses.status(tracker.drift_counts()))
    }

    pub(super) fn history(&self, cluster: &ClusterName, node: Option<&NodeId>) -> Vec<LoadSample> {
        self.0.lock().get(cluster).map(|tracker| tracker.statuses.history(node)).unwrap_or_default()
    }

    /// Returns what the last survey has found, or `None` if this leader has made none.
    pub(in crate::controller) fn checkup(&self, cluster: &ClusterName) -> Option<Arc<Checkup>> {
        self.0.lock().get(cluster)?.checkup.clone()
    }

    /// Counts a poll, and returns whether it may leave out the views.
    fn begin_poll(&self, cluster: &Cluster) -> bool {
        let mut observed = self.0.lock();
        let tracker = observed.entry(cluster.name.clone()).or_default();
        tracker.polls_since_survey += 1;
        let polls_per_survey = (cluster.nodes.len() / NODES_PER_SKIPPED_POLL).min(POLLS_PER_SURVEY_MAX);
        let is_settled = tracker.settled.is_some_and(|version| version == cluster.version() || is_progressing(cluster));
        is_settled && tracker.polls_since_survey < polls_per_survey
    }

    /// Discards what is known about every cluster for which `keep` returns false.
    pub fn retain(&self, keep: impl Fn(&ClusterName) -> bool) {
        self.0.lock().retain(|cluster, _| keep(cluster));
    }

    /// Logs drift that has become persistent or has been resolved.
    fn record_drift(&self, polled: &Cluster, drift: &[Drift], checkup: Checkup) {
        let cluster = &polled.name;
        let key = |drift: &Drift| (drift.code(), drift.shard.clone(), drift.node.clone());
        let mut observed = self.0.lock();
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
            if observed.reported.insert(key(drift), drift.to_string()).is_none() {
                let kind = drift.code();
                warn!(%cluster, kind = kind.as_str(), detail = drift.to_string(), hint = %drift.remedy, "topology drift detected");
            }
        }
        let needs_leader =
            drift.iter().any(|drift| matches!(drift.code(), FindingCode::Failover | FindingCode::StaleAddress));
        // Some node always lags behind the moves of a rollout.
        let is_expected = |key: &DriftKey| key.0 == FindingCode::Disagreement && is_progressing(polled);
        let is_unchanged = observed.last.symmetric_difference(&current).all(is_expected);
        observed.settled = (observed.surveys > 0 && is_unchanged && !needs_leader).then(|| polled.version());
        observed.polls_since_survey = 0;
        observed.last = current;
        observed.surveys += 1;
        observed.checkup = Some(Arc::new(checkup));
    }
}

impl<'a> Observer<'a> {
    /// Returns what this member has observed as the leader.
    #[must_use]
    pub const fn observed(self) -> &'a Observed {
        self.observed
    }

    /// Polls all nodes of a cluster once, logs any drift, and commits the failovers and address changes that it
    /// finds. Commits succeed only while this member is the leader in `term`.
    ///
    /// # Errors
    /// Fails if a change cannot be committed because the group is unavailable.
    pub async fn observe(self, term: u64, cluster: &ClusterName) -> Result<(), ControlError> {
        let Ok(before) = self.controller.cluster(cluster) else { return Ok(()) };
        let polled = before.topology();
        let Some(inspector) = self.controller.nodes().inspector(before.driver).filter(|_| !polled.shards.is_empty())
        else {
            // Clear drift from before the cluster was emptied or changed its driver.
            self.observed.retain(|known| known != cluster);
            return Ok(());
        };
        if self.observed.begin_poll(&before) {
            let poll = inspector.nodes().survey(&polled, Depth::Status).await;
            let expected = if is_progressing(&before) { PollChange::View } else { PollChange::Nothing };
            if self.record_statuses(cluster, &polled, &poll) <= expected {
                return Ok(());
            }
        }
        let survey = inspector.nodes().survey(&polled, Depth::Views).await;
        self.record_statuses(cluster, &polled, &survey);
        let Ok(after) = self.controller.cluster(cluster) else { return Ok(()) };
        let topology = after.topology();
        let expected_changes = expected_changes_between(&before, &after);
        let current = Arc::clone(&after);
        let compared = off_thread(move || {
            let mut drift = drift::drift(&topology, &survey, &expected_changes);
            let mut unhealthy = drift::unhealthy_nodes(&topology, &survey, &expected_changes, &drift);
            drift.retain(|drift| !is_planned_outage(&current, drift));
            unhealthy.retain(|drift| !is_planned_outage(&current, drift));
            let checkup = Checkup::of_survey(&current, &topology, &survey, &[drift.clone(), unhealthy].concat());
            let failovers = drift::failovers(&topology, &survey, &expected_changes);
            let migrations = drift::replica_migrations(&topology, &survey, &expected_changes);
            (drift, checkup, failovers, migrations, survey)
        });
        // `off_thread` fails only if its task is cancelled at shutdown, so the error can be ignored.
        let Ok((drift, checkup, failovers, migrations, survey)) = compared.await else { return Ok(()) };
        self.observed.record_drift(&before, &drift, checkup);
        self.record_failovers(term, cluster, failovers).await?;
        self.record_migrations(term, cluster, migrations).await?;
        if drift.iter().any(|drift| drift.code() == FindingCode::StaleAddress)
            && let Err(error) =
                address::reconnect_during_rollout(self.controller, term, &inspector, &after, &survey).await
        {
            warn!(%cluster, %error, "could not reconnect the nodes; retrying");
        }
        address::follow_addresses(self.controller, term, inspector.nodes(), &before, survey).await
    }

    /// Commits each failover separately. One may be rejected because it conflicts with a running rollout action, and
    /// that must not delay the others.
    async fn record_failovers(
        self,
        term: u64,
        cluster: &ClusterName,
        failovers: Vec<drift::Failover>,
    ) -> Result<(), ControlError> {
        for drift::Failover { shard, from, to } in failovers {
            let failover = Failover { shard: shard.clone(), from: from.clone(), to: to.clone() };
            match self.submit(term, Op::Observe { cluster: cluster.clone(), failovers: vec![failover] }).await {
                Ok(()) => info!(%cluster, %shard, %from, %to, "recorded failover"),
                Err(ControlError::Rejected(reason)) => {
                    warn!(%cluster, %shard, %reason, "could not record failover; retrying");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn record_migrations(
        self,
        term: u64,
        cluster: &ClusterName,
        found: Vec<drift::ReplicaMigration>,
    ) -> Result<(), ControlError> {
        if found.is_empty() {
            return Ok(());
        }
        let mut migrations = Vec::new();
        for drift::ReplicaMigration { node, from, to } in found {
            migrations.push(ReplicaMigration { node, from, to });
        }
        let replicas = migrations.len();
        match self.submit(term, Op::ObserveMigrations { cluster: cluster.clone(), migrations }).await {
            Ok(()) => info!(%cluster, replicas, "recorded replica migration"),
            Err(ControlError::Rejected(reason)) => {
                warn!(%cluster, %reason, "could not record replica migration; retrying");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn submit(self, term: u64, op: Op) -> Result<(), ControlError> {
        let op = Op::InTerm { term, what: Box::new(op) };
        self.controller.submit_in(term, &Caller::system("observer"), op).await.map(drop)
    }

    fn record_statuses(self, cluster: &ClusterName, topology: &Topology, poll: &Survey) -> PollChange {
        let now = self.controller.now();
        let Ok(current) = self.controller.cluster(cluster) else { return PollChange::Nothing };
        self.observed.0.lock().entry(cluster.clone()).or_default().statuses.record(&current, topology, poll, now)
    }
}

/// Counts the lasting drift of every cluster. Omits clusters that this leader has not surveyed twice yet, so that a
/// leader change does not look like the end of their drift.
pub(super) fn drift_counts(controller: &Controller) -> DriftCounts {
    let mut clusters = controller.clusters();
    let is_empty = |cluster: &Cluster| cluster.nodes.len() == cluster.unjoined.len();
    clusters.retain(|cluster| controller.nodes().inspector(cluster.driver).is_none() || is_empty(cluster));
    let mut counts: DriftCounts = clusters.iter().map(|cluster| (cluster.name.clone(), BTreeMap::new())).collect();
    let observed = controller.observer().observed().0.lock();
    let surveyed = observed.iter().filter(|(_, tracker)| tracker.surveys >= 2);
    counts.extend(surveyed.map(|(cluster, tracker)| (cluster.clone(), tracker.drift_counts())));
    counts
}
