//! Proposes the plans that take dead nodes out of service, and that bring them back. The nodes are cache servers, or
//! processes of the user's own service that own slots. Redis Cluster has its own failover.
//!
//! The Raft leader runs this after each round of health probes. It first reactivates the memcached replicas that have
//! recovered, which needs no plan. It then takes at most one of these steps:
//!
//! - To *eject* a dead primary is to set its state to *lost* (declared dead), with `Change::DrainNode`. The plan,
//!   called a *failover*, promotes a healthy replica, or gives the slots to other shards.
//! - To *readmit* an ejected primary that is healthy again is to set its state back to active, with
//!   `Change::UndrainNode`. The plan, called a *return*, gives it slots again.
//! - To *withdraw* a failover is to close its plan, because the nodes have recovered before anyone approved it.
//!
//! A *rollout* is the execution of a plan.
//!
//! The cluster's setting `healing` says who approves the plans: a person with `propose`, and the state machine with
//! `automatic` (see `state::apply::failover`). With `report`, the leader proposes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{Goal, HealingMode, HealthStatus, NodeId, NodeState, Plan, Shard, ShardState};
use slotkeeper_driver::health::contains_server;
use tracing::warn;

use super::HealthChecker;
use crate::controller::planning::draft::draft;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Caller, Change, Cluster, ControlError, Op};
use crate::state::{Edit, UndoLog};

impl HealthChecker {
    /// Takes the step that the recorded health of the nodes calls for, if there is one.
    pub(super) async fn fail_over_or_return(&mut self) -> Result<(), ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        if cluster.policy.healing == HealingMode::Report {
            return Ok(());
        }
        // A recovered memcached replica needs no plan. It takes no slots, and clients use a new key prefix for it, so
        // they never read its old values.
        if !cluster.list_recovered_replicas().is_empty() {
            self.submit(&Caller::system("failover"), Op::ReturnReplicas { cluster: self.cluster.clone() }).await?;
        }
        let cluster = self.controller.cluster(&self.cluster)?;
        // `proposed` has the nodes whose failover this leader has proposed in their present outage. Forget those that
        // have recovered, so that their next outage gets a new proposal.
        self.proposed.retain(|node| cluster.health_status(node) == HealthStatus::Unhealthy);
        let mut failed = self.tracker.failed_nodes(&cluster);
        // A person's refusal holds for the whole outage, also after a change of the leader or of the setting `healing`.
        failed.retain(|node| !cluster.is_ejection_declined(node));
        if failed.iter().any(|node| self.needs_failover(&cluster, node)) {
            self.eject(&cluster, &failed).await
        } else if cluster.is_idle() {
            // A return is not urgent, so it waits until there is no rollout and no other proposal of the leader.
            self.readmit(&cluster).await
        } else {
            self.withdraw_if_recovered(&cluster).await
        }
    }

    /// Whether this failed node is a primary to which clients still send requests, or for which a rollout waits. If
    /// failovers need a review, a node whose failover was already proposed is excluded.
    fn needs_failover(&self, cluster: &Cluster, node: &NodeId) -> bool {
        let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
        if shard.primary != *node {
            return false;
        }
        let has_slots = cluster.table.count_of(&shard.id) > 0;
        if cluster.policy.healing == HealingMode::Automatic {
            // `proposed` is not needed here. The state machine normally runs the failover in the log entry that
            // proposes it, so by the next round the node is no longer a primary with slots. If the plan could not
            // start, the next proposal replaces it.
            // A rollout whose target has died before its first move would keep all later requests waiting.
            let mut actions = cluster.list_rollouts().flat_map(|record| &record.plan.body.actions);
            let is_target = actions.any(|action| action.kind.target() == Some(&shard.id));
            return has_slots || (is_target && shard.state == ShardState::Active);
        }
        let is_proposed = self.proposed.contains(node)
            || cluster.open_failover().is_some_and(|open| open.changes_node(node))
            || cluster.nodes[node].value.state == NodeState::Lost;
        has_slots && !is_proposed
    }

    async fn eject(&mut self, cluster: &Cluster, failed: &BTreeSet<NodeId>) -> Result<(), ControlError> {
        let caller =
            failover_caller("failover of", cluster, failed.iter().filter(|id| self.needs_failover(cluster, id)));
        let op = self.plan_ejection(&caller, cluster, failed)?;
        self.submit(&caller, op).await?;
        self.proposed.extend(failed.iter().cloned());
        Ok(())
    }

    /// Builds the operation that marks each failed primary as lost. Its replicas that are not healthy are marked too,
    /// so that the plan does not promote them.
    fn plan_ejection(&self, caller: &Caller, cluster: &Cluster, failed: &BTreeSet<NodeId>) -> Result<Op, ControlError> {
        // An ejection interrupts a running rollout. `base` is the cluster as it will be once that rollout has stopped.
        let base = cluster.at_interruption();
        let mut nodes = Vec::new();
        for shard in base.shards.values().map(|shard| &shard.value) {
            if !failed.contains(&shard.primary) {
                continue;
            }
            let is_in_use = shard.state == ShardState::Active || base.table.count_of(&shard.id) > 0;
            if is_in_use {
                nodes.extend(shard.nodes().filter(|id| base.health_status(id) != HealthStatus::Healthy).cloned());
            }
        }
        let changes: Vec<_> = nodes.iter().map(|node| Change::DrainNode { node: node.clone(), lost: true }).collect();
        // `DrainOnly` hands out the slots of the lost shards, and moves no others.
        let plan = self.plan(caller, &base.with_changes(&changes)?, &changes, Some(Goal::DrainOnly))?;
        // Without a plan, the operation only marks the nodes as lost. `nodes` is empty only if the recorded health
        // still calls the primaries healthy, although this leader's probes fail. The operation then ejects nothing, but
        // like every `Op::Eject`, it closes the leader's earlier proposal. `Op::Withdraw` is for nodes that have
        // recovered.
        let plan = if nodes.is_empty() { None } else { plan };
        Ok(Op::Eject { cluster: self.cluster.clone(), plan, nodes })
    }

    /// Returns whether the primary of `shard` was ejected, has recovered, and may be readmitted.
    fn can_return(&self, cluster: &Cluster, shard: &Shard) -> bool {
        let Some(health) = cluster.health.get(&shard.primary) else { return false };
        if !health.ejected || health.status != HealthStatus::Healthy {
            return false;
        }
        // A Redis shard with replicas does not return by itself, because flushing one node could also empty the nodes
        // that replicate from it. memcached does not replicate, so it has no such risk. The *run ID* is the process ID
        // and start time from memcached's `stats`. It is never recorded for Redis, so a node without one may be Redis.
        if !shard.replicas.is_empty() && cluster.run_id(&shard.primary).is_none() {
            return false;
        }
        // The recorded status changes only after several failed probes, so also require that the last probe passed.
        self.tracker.failures(&cluster.nodes[&shard.primary].value) == 0
    }

    /// Proposes a plan that returns recovered nodes to service. If the policy asks for it, first deletes the values
    /// that they still have from before their outage.
    async fn readmit(&self, cluster: &Cluster) -> Result<(), ControlError> {
        let mut nodes = Vec::new();
        for shard in cluster.shards.values().map(|shard| &shard.value) {
            if self.can_return(cluster, shard) {
                nodes.push(shard.primary.clone());
            }
        }
        if nodes.is_empty() {
            return Ok(());
        }
        let caller = failover_caller("return of", cluster, nodes.iter());
        let changes: Vec<_> = nodes.iter().map(|node| Change::UndrainNode { node: node.clone() }).collect();
        let mut after = cluster.with_changes(&changes)?;
        let Some(mut plan) = self.plan(&caller, &after, &changes, None)? else { return Ok(()) };
        let may_flush = cluster.policy.health.flush_on_return && self.are_exclusive(cluster, &nodes).await;
        // Confirm that the topology is still current. Otherwise, a deposed leader could flush a node that the new
        // leader has already returned to service.
        self.controller.linearize().await?;
        if self.controller.cluster(&self.cluster)?.version() != cluster.version() {
            return Ok(());
        }
        let flushed = may_flush && self.flush(cluster, &nodes).await;
        if flushed {
            // Flushed nodes have no stale values, so plan again without the `stale-cache` warning. The planner warns
            // about each node that was lost before the changes, which it reads from the *undo log*: the record of the
            // values that the changes have replaced. So clear that log in this copy of the cluster.
            after.undo = UndoLog::default();
            plan = self.plan(&caller, &after, &changes, None)?.unwrap_or(plan);
        }
        self.submit(&caller, Op::Readmit { cluster: self.cluster.clone(), nodes, plan, flushed }).await
    }

    /// Returns `true` if no other node, in any cluster, refers to the same server as one of `nodes`. This is checked
    /// before a flush, because a node's address may have been given to another server during its outage.
    async fn are_exclusive(&self, cluster: &Cluster, nodes: &[NodeId]) -> bool {
        let clusters = self.controller.clusters();
        for id in nodes {
            let node = &cluster.nodes[id].value;
            let mut others = Vec::new();
            for owner in &clusters {
                let members = owner.nodes.values().map(|other| &other.value);
                others.extend(members.filter(|other| owner.id != cluster.id || other.id != *id));
                others.extend(owner.list_planned_nodes().map(|(_, planned)| planned));
            }
            let error = match contains_server(&cluster.policy.health, &others, node.host.as_str(), node.port).await {
                Ok(false) => continue,
                Ok(true) => "another node uses the same server".to_owned(),
                Err(error) => error.to_string(),
            };
            warn!(cluster = %self.cluster, node = %id, error, "did not flush node; reusing it needs plan approval");
            return false;
        }
        true
    }

    /// Deletes all values on `nodes`, and returns whether that has succeeded on each.
    async fn flush(&self, cluster: &Cluster, nodes: &[NodeId]) -> bool {
        for node in nodes {
            if let Err(error) = self.prober.flush(&cluster.policy.health, &cluster.nodes[node].value).await {
                warn!(cluster = %self.cluster, %node, %error, "could not flush node; reusing it needs plan approval");
                return false;
            }
        }
        true
    }

    /// Withdraws a proposed failover whose nodes have all recovered.
    async fn withdraw_if_recovered(&self, cluster: &Cluster) -> Result<(), ControlError> {
        let Some(open) = cluster.open_failover() else {
            return Ok(());
        };
        let has_recovered = |change: &Edit| match change {
            Edit::SetState { node, to: NodeState::Lost, .. } => cluster.health_status(node) == HealthStatus::Healthy,
            _ => false,
        };
        if !open.edits.iter().all(has_recovered) {
            return Ok(());
        }
        let caller = Caller { reason: Some("the nodes have recovered".to_owned()), ..Caller::system("failover") };
        self.submit(&caller, Op::Withdraw { cluster: self.cluster.clone(), plan: open.plan.id.clone() }).await
    }

    /// Plans for the cluster `after`, which already has `changes`. Without a `goal`, only the changed shards are
    /// resized. Returns `None` if no action is needed.
    fn plan(
        &self,
        caller: &Caller,
        after: &Cluster,
        changes: &[Change],
        goal: Option<Goal>,
    ) -> Result<Option<Arc<Plan>>, ControlError> {
        let mut task = Task::new(goal.map_or(Strategy::Resize, Strategy::Rebalance), changes.to_vec());
        task.reason = caller.reason.clone().unwrap_or_default();
        let now = self.controller.now();
        let random = &|| self.controller.random().bits();
        Ok(draft(after, &task, caller, now, random, None)?.plan.map(Arc::new))
    }
}

/// Returns a caller with a reason such as `failover of 10.0.0.1:11211 and 2 more`.
fn failover_caller<'a>(prefix: &str, cluster: &Cluster, mut nodes: impl Iterator<Item = &'a NodeId>) -> Caller {
    let reason = nodes.next().map(|first| match nodes.count() {
        0 => format!("{prefix} {}", cluster.nodes[first].value),
        more => format!("{prefix} {} and {more} more", cluster.nodes[first].value),
    });
    Caller { reason, ..Caller::system("failover") }
}
