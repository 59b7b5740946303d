//! Ends the overlaps of a cache server that has failed after slots have left it.
//!
//! A server that only stalls keeps its values, and no write succeeds without deleting its key there. Its overlap
//! therefore goes on. That costs the writes to its former slots, so the wait is limited. A server that restarts is
//! empty, or has loaded a snapshot with values that clients have deleted since.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Address, HealthStatus, Instant, Node};
use tracing::warn;

use super::{BATCH_SIZE, HealthChecker};
use crate::controller::{Caller, Cluster, ControlError, Op};

/// An overlap ends when its previous owner has been unhealthy for this long.
pub const STALL_MS_MAX: u64 = 30_000;

impl HealthChecker {
    pub(super) async fn check_previous_owners(&mut self) -> Result<(), ControlError> {
        let now = self.controller.now();
        let cluster = self.controller.cluster(&self.cluster)?;
        if !cluster.driver.capabilities().caches_values {
            return Ok(());
        }
        let began_after = self.overlaps_listed_at.max(find_earliest_overlap(&cluster, now));
        self.overlaps_listed_at = now;
        let mut owners = BTreeMap::new();
        for moving in cluster.published_moves() {
            let since = self.previous_owners.get(&moving.from).copied().unwrap_or(began_after);
            owners.insert(moving.from, since);
        }
        self.previous_owners = owners;

        let mut checks = Vec::new();
        for (shard, since) in &self.previous_owners {
            let node = &cluster.nodes[&cluster.shards[shard].value.primary].value;
            let failure = self.find_failure(&cluster, node, *since);
            checks.push(async move { (shard, node, failure.await) });
        }
        let results: Vec<_> = stream::iter(checks).buffer_unordered(BATCH_SIZE).collect().await;
        for (shard, node, failure) in results {
            let Some(reason) = failure else { continue };
            warn!(cluster = %self.cluster, address = %node, reason, "ending the overlap with a previous owner");
            let op = Op::EndOverlaps { cluster: self.cluster.clone(), shard: shard.clone() };
            self.submit(&Caller::system("health-check"), op).await?;
        }
        Ok(())
    }

    /// Returns why clients must stop using `node`, whose overlap has begun after `since`.
    async fn find_failure(&self, cluster: &Cluster, node: &Node, since: Instant) -> Option<&'static str> {
        let policy = &cluster.policy.health;
        let health = cluster.health.get(&node.id)?;
        if health.status == HealthStatus::Unhealthy {
            if self.controller.now().since_ms(health.since) >= STALL_MS_MAX {
                return Some("the server has failed its probes for too long");
            }
            // This ends the overlap before a new process can serve a snapshot.
            return self.prober.refuses_connections(policy, node).await.then_some("the server has stopped");
        }
        // The question would only delay the next round.
        if self.tracker.failures(node) > 0 {
            return None;
        }
        let has_restarted = match self.prober.find_access(policy, node).await {
            Ok(access) => {
                let period = Duration::from_millis(self.controller.now().since_ms(since));
                access.has_restarted(&Address::from(node), period).await.ok()
            }
            Err(_) => None,
        };
        match has_restarted {
            Some(true) => Some("the server has restarted"),
            None if health.status == HealthStatus::Recovering => Some("the server may have restarted"),
            Some(false) | None => None,
        }
    }
}

/// Returns the earliest time at which one of the present overlaps can have begun. A new leader must also notice the
/// restarts before its election.
fn find_earliest_overlap(cluster: &Cluster, now: Instant) -> Instant {
    let mut earliest = now;
    for record in cluster.plans.values() {
        let Some(rollout) = &record.rollout else { continue };
        let is_over = rollout.ended_at.is_some_and(|end| now.since_ms(end) > record.plan.limits.overlap_ms);
        if !is_over {
            earliest = earliest.min(rollout.started_at);
        }
    }
    earliest
}
