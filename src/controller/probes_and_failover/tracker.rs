//! Derives the health of nodes from consecutive probe results. Performs no I/O. This is for standalone cache servers
//! and for an application's own worker processes, which do not detect failures among themselves as a Redis Cluster
//! does.
//!
//! The leader's health checker passes in the results of each round of probes. One result changes little, because a
//! single lost packet must not cause a failover:
//!
//! - A node is unhealthy after as many failed probes in a row as the policy's `failures` says.
//! - It is recovering from its next successful probe, and healthy again once it has passed all probes for its recovery
//!   time. That time grows if the node keeps failing.
//! - Its health is unknown after an inconclusive probe, such as one with a wrong password.
//!
//! The tracker also says which nodes may be ejected. It lives in the leader's memory, so a new leader restarts the
//! counts.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Address, HealthStatus, Node, NodeId};
use slotkeeper_driver::health::ProbeError;

use crate::state::{Cluster, HealthReport};

/// A failed node must pass its probes for `recovery_ms` to become healthy again. Each further outage doubles that time,
/// at most this many times.
const DOUBLINGS_MAX: u8 = 5;

/// One leader's recent probe results for a cluster.
#[derive(Default)]
pub(super) struct HealthTracker {
    streaks: BTreeMap<Address, Streak>,
    /// Number of consecutive probe rounds in which the failing nodes did not exceed `max_ejected_percent`. Nodes are
    /// ejected only once this has reached the policy's `failures`.
    rounds_within_limit: u8,
}

/// The latest run of equal probe results of one server.
#[derive(Clone, Copy)]
enum Streak {
    Passing { since_ms: u64 },
    Failing { probes: u8 },
}

impl HealthTracker {
    /// Records one round of probes and returns the status changes to commit. `now_ms` is a monotonic time.
    pub fn record(
        &mut self,
        cluster: &Cluster,
        results: Vec<(Node, Result<(), ProbeError>)>,
        now_ms: u64,
    ) -> Vec<HealthReport> {
        let policy = &cluster.policy.health;
        let previous = std::mem::take(&mut self.streaks);
        let mut reports = Vec::new();
        for (node, result) in results {
            let address = Address::from(&node);
            let recorded = cluster.health.get(&node.id);
            let streak = extend_streak(previous.get(&address).copied(), &result, now_ms);
            if let Some(streak) = streak {
                self.streaks.insert(address.clone(), streak);
            }
            let recovery_ms = recovery_time_ms(policy.recovery_ms, recorded.map_or(0, |health| health.outages));
            let was_unhealthy = cluster.health_status(&node.id) == HealthStatus::Unhealthy;
            let status = match streak {
                None => HealthStatus::Unknown,
                Some(Streak::Passing { since_ms }) if now_ms >= since_ms + recovery_ms => HealthStatus::Healthy,
                Some(Streak::Passing { .. }) if was_unhealthy => HealthStatus::Recovering,
                Some(Streak::Failing { probes }) if probes >= policy.failures => HealthStatus::Unhealthy,
                // The streak is still too short to change the recorded status.
                Some(_) => continue,
            };
            if recorded.is_none_or(|health| health.status != status) {
                let error = result.err().map(|error| error.to_string());
                reports.push(HealthReport { node: node.id, address, status, error });
            }
        }
        // If too many nodes fail at once, the likely cause is a network partition, and no node may be ejected (taken
        // out of service). A partition does not affect all nodes at the same moment, so count a node as failing from
        // its first failed probe. Whenever too many are failing, restart the count of rounds needed for an ejection.
        let exceeded = cluster.exceeds_ejection_limit(|id| self.failures(&cluster.nodes[id].value) > 0);
        self.rounds_within_limit = if exceeded { 0 } else { self.rounds_within_limit.saturating_add(1) };
        reports
    }

    /// Returns the nodes that have failed enough consecutive probes to be taken out of service.
    pub fn failed_nodes(&self, cluster: &Cluster) -> BTreeSet<NodeId> {
        let required = cluster.policy.health.failures;
        if self.rounds_within_limit < required {
            return BTreeSet::new();
        }
        let nodes = cluster.nodes.values().map(|node| &node.value);
        nodes.filter(|node| self.failures(node) >= required).map(|node| node.id.clone()).collect()
    }

    /// Returns the nodes that have failed their last probe.
    pub fn list_failing(&self, cluster: &Cluster) -> BTreeSet<NodeId> {
        let nodes = cluster.nodes.values().map(|node| &node.value);
        nodes.filter(|node| self.failures(node) > 0).map(|node| node.id.clone()).collect()
    }

    /// Returns the node's number of consecutive failed probes.
    pub fn failures(&self, node: &Node) -> u8 {
        if let Some(Streak::Failing { probes }) = self.streaks.get(&Address::from(node)) { *probes } else { 0 }
    }
}

/// Returns the streak after one more probe. An inconclusive probe ends a streak and starts none.
fn extend_streak(previous: Option<Streak>, result: &Result<(), ProbeError>, now_ms: u64) -> Option<Streak> {
    match (result, previous) {
        (Err(ProbeError::Inconclusive(_)), _) => None,
        (Ok(()), Some(Streak::Passing { .. })) => previous,
        (Ok(()), _) => Some(Streak::Passing { since_ms: now_ms }),
        (Err(_), Some(Streak::Failing { probes })) => Some(Streak::Failing { probes: probes.saturating_add(1) }),
        (Err(_), _) => Some(Streak::Failing { probes: 1 }),
    }
}

/// Returns how long a node with this number of recent outages must pass its probes to count as healthy. A node without
/// outages, such as a new one, is healthy after its first successful probe.
fn recovery_time_ms(base_ms: u64, outages: u8) -> u64 {
    if outages == 0 {
        return 0;
    }
    let doublings = (outages - 1).min(DOUBLINGS_MAX);
    base_ms << doublings
}
