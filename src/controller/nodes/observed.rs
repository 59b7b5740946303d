//! Keeps what the leader's polls have found, in its memory, and decides how much the next poll must read.
//!
//! A cheap poll reads only the status of each node. A *survey* also reads its view of the cluster from `CLUSTER NODES`,
//! which is what shows drift.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterName, Drift, FindingCode, Instant, NodeId, ShardId, Topology, Version};
use slotkeeper_driver::nodes::Survey;
use tracing::{info, warn};

use super::status::{ClusterStatus, PollChange, StatusTracker, TimedLoad};
use crate::controller::events::DriftCounts;
use crate::controller::expected::is_progressing;
use crate::controller::healing::checkup::Checkup;
use crate::controller::{Cluster, Controller};

/// While nothing changes, only one in `nodes / NODES_PER_SKIPPED_POLL` polls is a survey, because the total size of the
/// views grows quadratically. That is every poll below 16 nodes, and every tenth poll with 80 nodes.
const NODES_PER_SKIPPED_POLL: usize = 8;
/// Even in a large and quiet cluster, at least one in this many polls is a survey.
const POLLS_PER_SURVEY_MAX: usize = 15;
/// Drift counts as lasting once this many consecutive surveys have found it.
const SURVEYS_TO_CONFIRM: u64 = 2;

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
    pub(super) fn begin_poll(&self, cluster: &Cluster) -> bool {
        let mut observed = self.0.lock();
        let tracker = observed.entry(cluster.name.clone()).or_default();
        tracker.polls_since_survey += 1;
        let polls_per_survey = (cluster.nodes.len() / NODES_PER_SKIPPED_POLL).min(POLLS_PER_SURVEY_MAX);
        // A new topology version calls for a survey. The exception is a rollout (the execution of a plan) that runs
        // without an obstacle: it makes new versions all the time, and checks the views itself.
        let is_quiet =
            tracker.quiet_version.is_some_and(|version| version == cluster.version() || is_progressing(cluster));
        is_quiet && tracker.polls_since_survey < polls_per_survey
    }

    /// Discards what is known about every cluster for which `keep` returns false.
    pub fn retain(&self, keep: impl Fn(&ClusterName) -> bool) {
        self.0.lock().retain(|cluster, _| keep(cluster));
    }

    /// Stores the result of a survey of `polled`, and decides whether the next polls may leave out the views.
    pub(super) fn record_survey(&self, polled: &Cluster, drift: &[Drift], checkup: Checkup) {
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
        let is_quiet = tracker.surveys > 0 && is_unchanged && !needs_leader;

        tracker.quiet_version = if is_quiet { Some(polled.version()) } else { None };
        tracker.polls_since_survey = 0;
        tracker.last_drift = current;
        tracker.surveys += 1;
        tracker.checkup = Some(Arc::new(checkup));
    }

    /// Stores each node's status, and returns the most significant change since the last poll.
    pub(super) fn record_statuses(
        &self,
        current: &Cluster,
        topology: &Topology,
        poll: &Survey,
        now: Instant,
    ) -> PollChange {
        self.0.lock().entry(current.name.clone()).or_default().statuses.record(current, topology, poll, now)
    }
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
    /// The topology version of the last survey, if the cluster was *quiet*: that survey found the same drift as the one
    /// before, and no failover or new address to record. While it is `None`, every poll is a survey.
    quiet_version: Option<Version>,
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

/// Identifies a drift item across surveys, even if its message changes.
type DriftKey = (FindingCode, Option<ShardId>, Option<NodeId>);

fn drift_key(drift: &Drift) -> DriftKey {
    (drift.code(), drift.shard.clone(), drift.node.clone())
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
