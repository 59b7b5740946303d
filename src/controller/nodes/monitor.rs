//! Polls the nodes of a Redis cluster from the Raft leader, to notice what changes without slotkeeper.
//!
//! *Drift* is a difference between what the nodes report and the recorded topology, such as a slot with another owner.
//! A background task on the leader calls [`Observer::observe`] periodically, which takes these steps:
//!
//! 1. If the cluster has been quiet, make a cheap *poll* of each node's status, and stop if nothing has changed.
//! 2. Otherwise, make a *survey*, which also reads each node's *view* of the cluster from `CLUSTER NODES`.
//! 3. Compare the survey with the topology, and log the drift that lasts. Keep the list of all faults as a `Checkup`,
//!    from which the module `healing` proposes repair plans.
//! 4. Commit what Redis has changed by itself: failovers, lasting moves of replicas to other shards, and new addresses.
//!
//! All other drift is only reported, and ending it needs a repair plan. The results stay in the leader's memory, in
//! [`Observed`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterName, Drift, FindingCode, NodeId, ShardId, Topology, Version};
use slotkeeper_driver::drift;
use slotkeeper_driver::nodes::{Depth, Survey};
use tracing::{info, warn};

use super::address;
use super::status::{ClusterStatus, PollChange, StatusTracker, TimedLoad};
use crate::controller::events::DriftCounts;
use crate::controller::expected::{expected_changes_between, is_planned_outage, is_progressing};
use crate::controller::healing::checkup::Checkup;
use crate::controller::{Caller, Cluster, ControlError, Controller, Failover, Observer, Op, ReplicaMigration};
use crate::raft::off_thread;

/// While nothing changes, only one in `nodes / NODES_PER_SKIPPED_POLL` polls is a survey, because the total size of the
/// views grows quadratically. That is every poll below 16 nodes, and every tenth poll with 80 nodes.
const NODES_PER_SKIPPED_POLL: usize = 8;
/// Even in a large and quiet cluster, at least one in this many polls is a survey.
const POLLS_PER_SURVEY_MAX: usize = 15;
/// Drift counts as lasting once this many consecutive surveys have found it.
const SURVEYS_TO_CONFIRM: u64 = 2;

/// Identifies a drift item across surveys, even if its message changes.
type DriftKey = (FindingCode, Option<ShardId>, Option<NodeId>);

fn drift_key(drift: &Drift) -> DriftKey {
    (drift.code(), drift.shard.clone(), drift.node.clone())
}

/// Tracks one cluster across polls. A survey is a poll that also reads every node's view of the cluster.
#[derive(Debug, Default)]
struct ClusterTracker {
    /// How many surveys this leader has made in its current Raft term.
    surveys: u64,
    /// The drift found by the last survey. Drift is reported only if the next survey finds it too, because it may just
    /// be gossip delay.
    last_drift: BTreeSet<DriftKey>,
    /// The drift that two consecutive surveys found and that has been logged, with its latest message.
    reported: BTreeMap<DriftKey, String>,
    /// Set if the cluster is quiet: the last two surveys have found the same drift, and no failover or new address to
    /// record. It holds the topology version of the last survey. While it is `None`, every poll is a survey.
    settled: Option<Version>,
    polls_since_survey: usize,
    statuses: StatusTracker,
    /// The faults that the last survey has found, for the module `healing`.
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

    /// Logs the drift that has ended, and the drift that a second survey has now confirmed. `current` has the keys of
    /// `drift`.
    fn log_drift_changes(&mut self, cluster: &ClusterName, drift: &[Drift], current: &BTreeSet<DriftKey>) {
        self.reported.retain(|key, message| {
            let persists = current.contains(key);
            if !persists {
                info!(%cluster, kind = key.0.as_str(), was = message, "topology drift resolved");
            }
            persists
        });
        for item in drift {
            let key = drift_key(item);
            if !self.last_drift.contains(&key) {
                continue;
            }
            let is_new = self.reported.insert(key, item.to_string()).is_none();
            if is_new {
                let kind = item.code();
                warn!(%cluster, kind = kind.as_str(), detail = item.to_string(), hint = %item.remedy, "topology drift detected");
            }
        }
    }
}

/// What this member has observed in each cluster as the leader.
#[derive(Debug, Default)]
pub struct Observed(Mutex<BTreeMap<ClusterName, ClusterTracker>>);

impl Observed {
    /// Returns the node statuses of a cluster, and the drift that two consecutive surveys have found.
    #[must_use]
    pub fn status(&self, cluster: &ClusterName) -> ClusterStatus {
        match self.0.lock().get(cluster) {
            Some(tracker) => tracker.statuses.status(tracker.drift_counts()),
            None => StatusTracker::default().status(BTreeMap::new()),
        }
    }

    pub(super) fn history(&self, cluster: &ClusterName, node: Option<&NodeId>) -> Vec<TimedLoad> {
        self.0.lock().get(cluster).map(|tracker| tracker.statuses.history(node)).unwrap_or_default()
    }

    /// Returns what the last survey has found, or `None` if this leader has made none.
    pub(in crate::controller) fn checkup(&self, cluster: &ClusterName) -> Option<Arc<Checkup>> {
        self.0.lock().get(cluster)?.checkup.clone()
    }

    /// Counts a poll, and returns whether it may read only the statuses and leave out the views.
    fn begin_poll(&self, cluster: &Cluster) -> bool {
        let mut observed = self.0.lock();
        let tracker = observed.entry(cluster.name.clone()).or_default();
        tracker.polls_since_survey += 1;
        let polls_per_survey = (cluster.nodes.len() / NODES_PER_SKIPPED_POLL).min(POLLS_PER_SURVEY_MAX);
        // A new topology version calls for a survey. The exception is a rollout (the execution of a plan) that runs
        // without an obstacle: it makes new versions all the time, and checks the views itself.
        let is_settled = tracker.settled.is_some_and(|version| version == cluster.version() || is_progressing(cluster));
        is_settled && tracker.polls_since_survey < polls_per_survey
    }

    /// Discards what is known about every cluster for which `keep` returns false.
    pub fn retain(&self, keep: impl Fn(&ClusterName) -> bool) {
        self.0.lock().retain(|cluster, _| keep(cluster));
    }

    /// Stores the result of a survey of `polled`, and decides whether the next polls may leave out the views.
    fn record_survey(&self, polled: &Cluster, drift: &[Drift], checkup: Checkup) {
        let mut observed = self.0.lock();
        let tracker = observed.entry(polled.name.clone()).or_default();
        let current: BTreeSet<DriftKey> = drift.iter().map(drift_key).collect();
        tracker.log_drift_changes(&polled.name, drift, &current);

        // The leader ends these kinds of drift itself, and needs the views for that.
        let needs_leader =
            drift.iter().any(|drift| matches!(drift.code(), FindingCode::Failover | FindingCode::StaleAddress));
        // While a rollout moves slots, disagreements about their owners come and go, and do not count as a change.
        let mut differences = tracker.last_drift.symmetric_difference(&current);
        let is_unchanged = differences.all(|(code, ..)| *code == FindingCode::Disagreement && is_progressing(polled));
        let is_settled = tracker.surveys > 0 && is_unchanged && !needs_leader;

        tracker.settled = if is_settled { Some(polled.version()) } else { None };
        tracker.polls_since_survey = 0;
        tracker.last_drift = current;
        tracker.surveys += 1;
        tracker.checkup = Some(Arc::new(checkup));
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
        let inspector = if polled.shards.is_empty() { None } else { self.controller.nodes().inspector(before.driver) };
        let Some(inspector) = inspector else {
            // Clear drift from before the cluster was emptied or changed its driver.
            self.observed.retain(|known| known != cluster);
            return Ok(());
        };
        if self.observed.begin_poll(&before) {
            let poll = inspector.nodes().survey(&polled, Depth::Status).await;
            // A rollout changes the views all the time. Then only a new condition or role of a node calls for a survey.
            let tolerated = if is_progressing(&before) { PollChange::View } else { PollChange::Nothing };
            if self.record_statuses(cluster, &polled, &poll) <= tolerated {
                return Ok(());
            }
        }
        let survey = inspector.nodes().survey(&polled, Depth::Views).await;
        self.record_statuses(cluster, &polled, &survey);

        // A rollout may have changed the topology during the survey, and that must not count as drift.
        let Ok(after) = self.controller.cluster(cluster) else { return Ok(()) };
        let topology = after.topology();
        // These are the slots and nodes that a rollout is changing, or has changed between `before` and `after`.
        let expected_changes = expected_changes_between(&before, &after);
        let current = Arc::clone(&after);
        let compared = off_thread(move || {
            // `drift` has the differences from the topology, and `unhealthy` the nodes that match it but are not well.
            // Neither includes a node that is in maintenance or is being removed.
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
        self.observed.record_survey(&before, &drift, checkup);

        self.record_failovers(term, cluster, failovers).await?;
        self.record_migrations(term, cluster, migrations).await?;
        // A stale address means that some peers still look for a node at an address that it has left. A repair plan
        // normally ends that, but it cannot start during a rollout, so the leader then reconnects the nodes itself.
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
        failovers: Vec<drift::ObservedFailover>,
    ) -> Result<(), ControlError> {
        for drift::ObservedFailover { shard, from, to } in failovers {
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

    /// Commits that Redis has moved replicas to other shards (`cluster-allow-replica-migration`). `found` has only the
    /// moves that no repair can undo: the replica was promoted in its new shard, or replicas have swapped shards.
    async fn record_migrations(
        self,
        term: u64,
        cluster: &ClusterName,
        found: Vec<drift::ObservedMigration>,
    ) -> Result<(), ControlError> {
        if found.is_empty() {
            return Ok(());
        }
        let mut migrations = Vec::new();
        for drift::ObservedMigration { node, from, to } in found {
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

    /// Commits `op`, unless `term` has ended.
    async fn submit(self, term: u64, op: Op) -> Result<(), ControlError> {
        let op = Op::InTerm { term, what: Box::new(op) };
        self.controller.submit_in(term, &Caller::system("observer"), op).await.map(drop)
    }

    /// Stores each node's status from a poll or a survey, and returns the most significant change since the last one.
    fn record_statuses(self, cluster: &ClusterName, topology: &Topology, poll: &Survey) -> PollChange {
        let now = self.controller.now();
        let Ok(current) = self.controller.cluster(cluster) else { return PollChange::Nothing };
        self.observed.0.lock().entry(cluster.clone()).or_default().statuses.record(&current, topology, poll, now)
    }
}

/// Counts the lasting drift of every cluster. Omits clusters that this leader has not surveyed twice yet, so that a
/// leader change does not look like the end of their drift.
pub(super) fn drift_counts(controller: &Controller) -> DriftCounts {
    let mut counts = DriftCounts::new();
    // A cluster that is never surveyed has no drift.
    for cluster in controller.clusters() {
        // `unjoined` nodes are recorded, but join only when their plan runs, so they are not polled.
        let has_joined_nodes = cluster.nodes.len() != cluster.unjoined.len();
        if controller.nodes().inspector(cluster.driver).is_none() || !has_joined_nodes {
            counts.insert(cluster.name.clone(), BTreeMap::new());
        }
    }
    let observed = controller.observer().observed().0.lock();
    let surveyed = observed.iter().filter(|(_, tracker)| tracker.surveys >= SURVEYS_TO_CONFIRM);
    counts.extend(surveyed.map(|(cluster, tracker)| (cluster.clone(), tracker.drift_counts())));
    counts
}
