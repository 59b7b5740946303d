//! Ends the overlaps of a cache server that has failed after slots have left it.
//!
//! A server that only stalls keeps its values, and no write succeeds without deleting its key there. Its overlap
//! therefore goes on. That costs the writes to its former slots, so the wait is limited. A server that restarts is
//! empty, or has loaded a snapshot with values that clients have deleted since. The record of its new run ID ends its
//! overlaps, without this module.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{HealthStatus, Node};
use tracing::warn;

use super::{BATCH_SIZE, HealthChecker};
use crate::controller::{Caller, Cluster, ControlError, Op};

/// An overlap ends when its previous owner has been unhealthy for this long.
pub const STALL_MS_MAX: u64 = 30_000;

impl HealthChecker {
    pub(super) async fn check_previous_owners(&self) -> Result<(), ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        if !cluster.driver.capabilities().caches_values {
            return Ok(());
        }
        let owners: BTreeSet<_> = cluster.published_moves().into_iter().map(|moving| moving.from).collect();
        let mut checks = Vec::new();
        for shard in &owners {
            let node = &cluster.nodes[&cluster.shards[shard].value.primary].value;
            let failure = self.find_failure(&cluster, node);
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

    /// Returns why clients must stop using the previous owner `node`.
    async fn find_failure(&self, cluster: &Cluster, node: &Node) -> Option<&'static str> {
        let policy = &cluster.policy.health;
        let health = cluster.health.get(&node.id)?;
        if health.status == HealthStatus::Unhealthy {
            if self.controller.now().since_ms(health.since) >= STALL_MS_MAX {
                return Some("the server has failed its probes for too long");
            }
            // This ends the overlap before a new process can serve a snapshot.
            return self.prober.refuses_connections(policy, node).await.then_some("the server has stopped");
        }
        let may_have_restarted = health.status == HealthStatus::Recovering && cluster.run_id(&node.id).is_none();
        may_have_restarted.then_some("the server may have restarted")
    }
}
