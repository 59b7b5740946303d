//! Plans the failover and the return of the nodes of a `manual` cluster. No slot changes its shard.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{FailoverMode, Goal, HealthStatus, NodeId, NodeState, ShardState};

use super::{HealthChecker, failover_caller};
use crate::controller::{Change, Cluster, ControlError, Op};

impl HealthChecker {
    pub(super) async fn tend_service(
        &mut self,
        cluster: &Cluster,
        failed: &BTreeSet<NodeId>,
    ) -> Result<(), ControlError> {
        let is_up = |id: &NodeId| {
            cluster.health_status(id) == HealthStatus::Healthy && self.tracker.failures(&cluster.nodes[id].value) == 0
        };
        let (mut replicas, mut promoting, mut returning) = (Vec::new(), Vec::new(), Vec::new());
        for shard in cluster.shards.values().map(|shard| &shard.value) {
            let copies = || shard.nodes().filter(|id| cluster.may_hold_data(id));
            if failed.contains(&shard.primary) && copies().any(is_up) {
                promoting.extend(shard.nodes().filter(|id| failed.contains(*id) && cluster.has_joined(id)).cloned());
            } else if is_up(&shard.primary) && cluster.may_hold_data(&shard.primary) {
                let is_counted = |id: &&NodeId| cluster.nodes[*id].value.state != NodeState::Lost;
                replicas.extend(shard.replicas.iter().filter(is_counted).filter(|id| failed.contains(*id)).cloned());
                let can_return = |id: &&NodeId| is_up(id) && cluster.health[*id].ejected;
                let candidates = shard.replicas.iter().filter(|_| shard.state == ShardState::Active);
                returning.extend(candidates.filter(can_return).cloned());
            }
        }
        let is_new = |id: &NodeId| {
            cluster.policy.health.failover == FailoverMode::Automatic
                || !self.proposed.contains(id) && cluster.open_failover().is_none_or(|open| !open.changes_node(id))
        };
        // A lost replica needs no review, so it must not wait for that of a promotion.
        if !replicas.is_empty() {
            self.give_up(cluster, replicas).await
        } else if promoting.iter().any(is_new) {
            self.give_up(cluster, promoting).await
        } else if cluster.is_idle() && !returning.is_empty() {
            self.rejoin(cluster, returning).await
        } else {
            self.withdraw_if_recovered(cluster).await
        }
    }

    async fn give_up(&mut self, cluster: &Cluster, nodes: Vec<NodeId>) -> Result<(), ControlError> {
        let caller = failover_caller("failover of", cluster, nodes.iter());
        let changes: Vec<_> = nodes.iter().map(|node| Change::DrainNode { node: node.clone(), lost: true }).collect();
        let plan = self.plan(&caller, &cluster.with_changes(&changes)?, &changes, None)?;
        self.submit(&caller, Op::Eject { cluster: self.cluster.clone(), plan, nodes: nodes.clone() }).await?;
        self.proposed.extend(nodes);
        Ok(())
    }

    async fn rejoin(&self, cluster: &Cluster, nodes: Vec<NodeId>) -> Result<(), ControlError> {
        let caller = failover_caller("return of", cluster, nodes.iter());
        let changes: Vec<_> = nodes.iter().map(|node| Change::UndrainNode { node: node.clone() }).collect();
        let goal = Some(Goal::Budget { max_moves: 0 });
        let Some(plan) = self.plan(&caller, &cluster.with_changes(&changes)?, &changes, goal)? else { return Ok(()) };
        self.submit(&caller, Op::Readmit { cluster: self.cluster.clone(), nodes, plan, flushed: false }).await
    }
}
