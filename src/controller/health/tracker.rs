//! Derives node health from consecutive probe results. Performs no I/O.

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
    /// Number of consecutive probe rounds in which the failing nodes did not exceed `max_ejected_percent`.
    rounds_within_limit: u8,
}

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
            let streak = match (&result, previous.get(&address).copied()) {
                (Err(ProbeError::Inconclusive(_)), _) => None,
                (Ok(()), passing @ Some(Streak::Passing { .. })) => passing,
                (Ok(()), _) => Some(Streak::Passing { since_ms: now_ms }),
                (Err(_), Some(Streak::Failing { probes })) => {
                    Some(Streak::Failing { probes: probes.saturating_add(1) })
                }
                (Err(_), _) => Some(Streak::Failing { probes: 1 }),
            };
            self.streaks.extend(streak.map(|streak| (address.clone(), streak)));
            let doublings = recorded.and_then(|health| health.outages.checked_sub(1));
            let recovery_ms = doublings.map_or(0, |doublings| policy.recovery_ms << doublings.min(DOUBLINGS_MAX));
            let status = match streak {
                None => HealthStatus::Unknown,
                Some(Streak::Passing { since_ms }) if now_ms >= since_ms + recovery_ms => HealthStatus::Healthy,
                Some(Streak::Failing { probes }) if probes >= policy.failures => HealthStatus::Unhealthy,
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
        let has_failed =
            |node: &&Node| self.failures(node).min(self.rounds_within_limit) >= cluster.policy.health.failures;
        cluster.nodes.values().map(|node| &node.value).filter(has_failed).map(|node| node.id.clone()).collect()
    }

    /// Returns the node's number of consecutive failed probes.
    pub fn failures(&self, node: &Node) -> u8 {
        if let Some(Streak::Failing { probes }) = self.streaks.get(&Address::from(node)) { *probes } else { 0 }
    }
}
