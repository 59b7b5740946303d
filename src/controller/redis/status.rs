//! Keeps the status and the recent load of each Redis node, for the API, the console and the metrics.
//!
//! A node's status is its condition, such as healthy or unreachable, with figures such as its memory use. It changes
//! with every poll, so it is not replicated through Raft:
//!
//! - On the leader, `poll` passes the result of each poll to a [`StatusTracker`], which keeps it in memory, with one
//!   hour of load samples.
//! - Any member gets the statuses through [`Observer`], which sends a [`StatusQuery`] to the leader. [`respond`]
//!   answers it there.
//!
//! A new leader starts without statuses and without history.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    self, Address, ClusterName, Condition, Diagnosis, FindingCode, LoadFigures, NodeId, NodeStatus, ServerFigures,
    Topology,
};
use slotkeeper_driver::nodes::{NodeSurvey, Survey};
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use crate::controller::redis::expected_drift::is_leaving;
use crate::controller::{Cluster, Controller, Observer};

/// How long a read waits for the leader before it reports the statuses as unknown.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
const SAMPLE_INTERVAL_MS: u64 = 10_000;
const HISTORY_MS: u64 = 3_600_000;

/// The load at one time.
pub type TimedLoad = (domain::Instant, LoadFigures);

/// What the leader's polls have found in one cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The status of each node that has been polled.
    pub nodes: BTreeMap<NodeId, NodeStatus>,
    /// The number of drift items, by kind. Counts only those that were found twice in a row.
    pub drift: BTreeMap<FindingCode, u64>,
    /// Whether the leader has replied.
    has_leader: bool,
}

impl ClusterStatus {
    /// Returns the status of a node, which is unknown if it has not been polled.
    #[must_use]
    pub fn node(&self, id: &NodeId) -> NodeStatus {
        let reason = if self.has_leader { "the leader has not polled the node yet" } else { "no leader has replied" };
        self.nodes
            .get(id)
            .cloned()
            .unwrap_or_else(|| NodeStatus { diagnosis: Some(Condition::Unknown.because(reason)), server: None })
    }
}

/// A request for what the leader keeps in memory.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::controller) enum StatusQuery {
    Statuses(Vec<ClusterName>),
    History(ClusterName, Option<NodeId>),
}

/// The most significant difference between two polls. The module `poll` decides by it whether to read `CLUSTER NODES`
/// from every node, which is expensive. The variants are ordered from the least to the most significant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::controller) enum PollChange {
    Nothing,
    /// A node's view of the cluster has changed: an epoch, or its count of slots or peers.
    View,
    /// The condition or the role of a node.
    Node,
}

/// The statuses of one cluster's nodes.
#[derive(Debug, Default)]
pub(in crate::controller) struct StatusTracker {
    nodes: BTreeMap<NodeId, TrackedNode>,
    history: History,
}

#[derive(Debug, Default)]
struct TrackedNode {
    status: NodeStatus,
    /// When the figures in `status` were read.
    read_at: Option<Instant>,
    /// A hash that changes with most changes of the node's view of the cluster. It is 0 if the node did not reply.
    cluster_hash: u64,
    /// The primary that the node replicates from.
    upstream: Option<Address>,
    history: History,
}

#[derive(Debug, Default)]
struct History(VecDeque<TimedLoad>);

impl History {
    /// Adds a sample if one is due, and drops those that are too old.
    fn record(&mut self, now: domain::Instant, load: Option<LoadFigures>) {
        // The time moves back when a wrong clock is corrected.
        while self.0.back().is_some_and(|newest| newest.0 > now) {
            self.0.pop_back();
        }
        while self.0.front().is_some_and(|oldest| now.since_ms(oldest.0) > HISTORY_MS) {
            self.0.pop_front();
        }
        let is_due = self.0.back().is_none_or(|newest| now.since_ms(newest.0) >= SAMPLE_INTERVAL_MS);
        if is_due && let Some(load) = load {
            self.0.push_back((now, load));
        }
    }
}

impl TrackedNode {
    /// Stores the node's reply to a poll, and returns how it differs from the previous one.
    fn record(&mut self, polled: &NodeSurvey, now: domain::Instant) -> PollChange {
        let previous_condition = self.status.condition();
        let previous_upstream = self.upstream.take();
        let previous_hash = self.cluster_hash;

        let facts = polled.report.as_ref().ok().map(|report| &report.facts);
        self.status.diagnosis = polled.diagnosis();
        self.cluster_hash = facts.map_or(0, |facts| facts.cluster_hash);
        self.upstream = facts.and_then(|facts| facts.replica()?.upstream.clone());
        // A node that has reported no figures keeps its last ones, which are shown with their age.
        if let Some(facts) = facts.filter(|facts| !facts.version.is_empty()) {
            self.status.server = Some(facts.into());
            self.read_at = Some(Instant::now());
        }
        self.history.record(now, self.status.current_load());

        if self.status.condition() != previous_condition || self.upstream != previous_upstream {
            PollChange::Node
        } else if self.cluster_hash != previous_hash {
            PollChange::View
        } else {
            PollChange::Nothing
        }
    }

    fn current_status(&self) -> NodeStatus {
        let age_ms = self.read_at.and_then(|at| u64::try_from(at.elapsed().as_millis()).ok()).unwrap_or(u64::MAX);
        let server = self.status.server.clone().map(|server| ServerFigures { age_ms, ..server });
        NodeStatus { diagnosis: self.status.diagnosis.clone(), server }
    }
}

impl StatusTracker {
    /// Stores the result of a poll and logs each new condition. `topology` is the one that was polled, and `current` is
    /// the cluster's state now, from which a node may have been removed meanwhile.
    pub fn record(
        &mut self,
        current: &Cluster,
        topology: &Topology,
        survey: &Survey,
        now: domain::Instant,
    ) -> PollChange {
        self.nodes.retain(|id, _| survey.nodes.contains_key(id));
        let mut change = PollChange::Nothing;
        let cluster = &current.name;
        for (id, polled) in &survey.nodes {
            // Skip a node that is being removed: a removal resets and pauses the server, which says nothing about its
            // health. Also skip a node whose address another server has taken, for which `is_former` is true.
            if !current.nodes.contains_key(id) || is_leaving(current, id) || polled.address.is_former() {
                continue;
            }
            let node = self.nodes.entry(id.clone()).or_default();
            let previous = node.status.condition();
            change = change.max(node.record(polled, now));
            if node.status.condition() == previous {
                continue;
            }
            match &node.status.diagnosis {
                None => info!(%cluster, node = %polled.address, was = previous.as_str(), "node is healthy again"),
                Some(Diagnosis { condition, detail }) => {
                    let condition = condition.as_str();
                    warn!(%cluster, node = %polled.address, condition, detail, "node is not healthy");
                }
            }
        }
        self.history.record(now, self.total_load(topology));
        change
    }

    /// Returns the load of all shards, or `None` if that of a shard with slots is unknown.
    fn total_load(&self, topology: &Topology) -> Option<LoadFigures> {
        let mut loads = Vec::new();
        for shard in &topology.shards {
            let status = |id: &NodeId| Some(&self.nodes.get(id)?.status);
            let replicas = shard.replicas.iter().filter_map(|node| status(&node.id));
            match status(&shard.primary.id).and_then(|primary| primary.shard_load(replicas)) {
                Some(load) => loads.push(load),
                None if topology.table.count_of(&shard.id) == 0 => {}
                None => return None,
            }
        }
        LoadFigures::total(loads)
    }

    pub fn status(&self, drift: BTreeMap<FindingCode, u64>) -> ClusterStatus {
        let nodes = self.nodes.iter().map(|(id, node)| (id.clone(), node.current_status())).collect();
        ClusterStatus { nodes, drift, has_leader: true }
    }

    /// Returns the samples of a node, or of the whole cluster.
    pub fn history(&self, node: Option<&NodeId>) -> Vec<TimedLoad> {
        let history = match node {
            Some(id) => self.nodes.get(id).map(|node| &node.history),
            None => Some(&self.history),
        };
        history.into_iter().flat_map(|history| history.0.iter().copied()).collect()
    }
}

impl Observer<'_> {
    /// Returns what the leader's polls have found in each of `clusters` whose driver queries nodes. Without a leader,
    /// every status is unknown.
    pub async fn statuses(self, clusters: &[ClusterName]) -> BTreeMap<ClusterName, ClusterStatus> {
        let is_polled =
            |name: &&ClusterName| self.controller.cluster(name).is_ok_and(|c| c.driver.capabilities().observes_nodes);
        let names: Vec<ClusterName> = clusters.iter().filter(is_polled).cloned().collect();
        if names.is_empty() {
            return BTreeMap::new();
        }
        let statuses: Vec<ClusterStatus> = self.ask_leader(&StatusQuery::Statuses(names.clone())).await;
        // Without a reply the list is empty, and every cluster gets the default, in which each status is unknown.
        names.into_iter().zip(statuses.into_iter().chain(std::iter::repeat_with(ClusterStatus::default))).collect()
    }

    /// Like [`Self::statuses`], for one cluster. Returns `None` if its driver does not query nodes.
    pub async fn cluster_status(self, cluster: &ClusterName) -> Option<ClusterStatus> {
        self.statuses(std::slice::from_ref(cluster)).await.into_values().next()
    }

    /// Returns the load of a node, or of the whole cluster, during the last hour of the leader's term.
    pub async fn load_history(self, cluster: &ClusterName, node: Option<NodeId>) -> Vec<TimedLoad> {
        self.ask_leader(&StatusQuery::History(cluster.clone(), node)).await
    }

    /// Returns the leader's response, or an empty list if there is none.
    async fn ask_leader<T: DeserializeOwned>(self, query: &StatusQuery) -> Vec<T> {
        if self.controller.standing().leader.is_none() {
            return Vec::new();
        }
        let request = serde_json::to_string(query).expect("a status query is serializable");
        let response = timeout(LEADER_TIMEOUT, self.controller.group().call_leader(request, LEADER_TIMEOUT)).await;
        response.ok().and_then(|response| serde_json::from_str(&response.ok()?).ok()).unwrap_or_default()
    }
}

/// Returns the leader's JSON response to `query`.
pub(super) fn respond(controller: &Controller, query: &StatusQuery) -> Option<String> {
    let observed = controller.observer().observed();
    match query {
        StatusQuery::Statuses(names) => {
            serde_json::to_string(&names.iter().map(|name| observed.status(name)).collect::<Vec<_>>()).ok()
        }
        StatusQuery::History(cluster, node) => serde_json::to_string(&observed.history(cluster, node.as_ref())).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_one_hour_at_ten_second_intervals() {
        let mut history = History::default();
        for second in 0..=7_200 {
            history
                .record(domain::Instant(second * 1000), Some(LoadFigures { keys: second, ..LoadFigures::default() }));
        }
        let kept: Vec<u64> = history.0.iter().map(|(_, load)| load.keys).collect();
        assert_eq!(kept, (3_600..=7_200).step_by(10).collect::<Vec<_>>());
        history.record(domain::Instant(20_000_000), None);
        assert!(history.0.is_empty(), "samples expire during an outage too");
    }
}
