//! Proposes the failover of dead primaries, and withdraws it if they recover before it is approved.
//!
//! The failover marks the primaries as lost. Its plan promotes a healthy replica of each, or gives the slots to the
//! other shards.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{HealingMode, HealthStatus, NodeId, NodeState, Shard, ShardState};

use super::{HealthChecker, failover_caller};
use crate::controller::{Caller, Change, Cluster, ControlError, Op, Request};
use crate::state::Edit;

impl HealthChecker {
    /// Returns whether the failed `node` is a reason to propose a failover now.
    pub(super) fn needs_failover(&self, cluster: &Cluster, node: &NodeId) -> bool {
        let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
        if shard.primary != *node {
            return false;
        }
        let has_slots = cluster.table.count_of(&shard.id) > 0;
        if cluster.policy.healing == HealingMode::Automatic {
            // An automatic failover normally runs in the log entry that proposes it. Otherwise the queue starts it.
            let is_queued = cluster.open_failover().is_some_and(|open| open.is_queued() && open.changes_node(node));
            !is_queued && (has_slots || is_awaited_by_rollout(cluster, shard))
        } else {
            // Reviewers are asked only once per outage.
            has_slots && !self.has_proposed_failover(cluster, node)
        }
    }

    fn has_proposed_failover(&self, cluster: &Cluster, node: &NodeId) -> bool {
        self.proposed_failovers.contains(node)
            || cluster.open_failover().is_some_and(|open| open.changes_node(node))
            || cluster.is_lost(node)
    }

    /// Proposes one failover for all primaries among `failed`. It replaces the leader's earlier proposal.
    pub(super) async fn eject(&mut self, cluster: &Cluster, failed: &BTreeSet<NodeId>) -> Result<(), ControlError> {
        let primaries = failed.iter().filter(|id| self.needs_failover(cluster, id));
        let caller = failover_caller("failover of", cluster, primaries);
        let op = self.plan_ejection(&caller, cluster, failed)?;
        self.submit(&caller, op).await?;
        self.proposed_failovers.extend(failed.iter().cloned());
        Ok(())
    }

    fn plan_ejection(&self, caller: &Caller, cluster: &Cluster, failed: &BTreeSet<NodeId>) -> Result<Op, ControlError> {
        // A failover is urgent, so it is planned for the cluster in which a running rollout has stopped.
        let interrupted = cluster.at_interruption();
        let nodes = list_nodes_to_eject(&interrupted, failed);
        let changes: Vec<_> = nodes.iter().map(|node| Change::DrainNode { node: node.clone(), lost: true }).collect();
        let after = interrupted.with_changes(&changes)?;
        // `nodes` is empty if the recorded health still calls the primaries healthy, although this leader's probes
        // fail. The operation then only closes the leader's earlier proposal.
        let proposal = if nodes.is_empty() {
            None
        } else {
            self.plan(caller, Request::failover(nodes.clone()), &after, &changes)?
        };
        Ok(Op::Eject { cluster: self.cluster.clone(), proposal, nodes })
    }

    /// Withdraws a proposed failover whose nodes have all recovered, or a return that another plan has done.
    pub(super) async fn withdraw_if_recovered(&self, cluster: &Cluster) -> Result<(), ControlError> {
        let Some(open) = cluster.open_failover() else {
            return Ok(());
        };
        let has_recovered = |change: &Edit| match change {
            Edit::SetState { node, to: NodeState::Lost, .. } => cluster.health_status(node) == HealthStatus::Healthy,
            Edit::SetState { node, from: NodeState::Lost, .. } => !cluster.is_lost(node),
            _ => false,
        };
        if !open.edits.iter().all(has_recovered) {
            return Ok(());
        }
        let caller = Caller { reason: Some("the nodes have recovered".to_owned()), ..Caller::system("failover") };
        self.submit(&caller, Op::Withdraw { cluster: self.cluster.clone(), plan: open.plan.id.clone() }).await
    }
}

/// Returns whether an unfinished rollout is to give slots to the active `shard`. If the shard is dead, that rollout
/// would keep all later requests waiting.
fn is_awaited_by_rollout(cluster: &Cluster, shard: &Shard) -> bool {
    let mut actions = cluster.list_rollouts().flat_map(|record| &record.plan.body.actions);
    let is_target = actions.any(|action| action.kind.target() == Some(&shard.id));
    is_target && shard.state == ShardState::Active
}

/// Returns the nodes that are not healthy in each shard whose primary has `failed`. That includes replicas, so that the
/// plan does not promote them.
fn list_nodes_to_eject(cluster: &Cluster, failed: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    for shard in cluster.shards.values().map(|shard| &shard.value) {
        if !failed.contains(&shard.primary) {
            continue;
        }
        let is_in_use = shard.state == ShardState::Active || cluster.table.count_of(&shard.id) > 0;
        if is_in_use {
            nodes.extend(shard.nodes().filter(|id| cluster.health_status(id) != HealthStatus::Healthy).cloned());
        }
    }
    nodes
}
