//! Decides after each round of probes whether the leader ejects dead primaries, or readmits recovered ones.
//!
//! Both are plans. The cluster's setting `healing` says who approves them: a person with `propose`, and the state
//! machine with `automatic` (see `state::apply::approval`). With `report`, the leader proposes nothing. The `stops` of
//! workers, and their returns, need no approval under any setting.
//!
//! A failover marks the primaries as lost. Its plan promotes a healthy replica of each, or gives the slots to the other
//! shards. The leader withdraws it if the primaries recover before it is approved.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{HealingMode, HealthStatus, NodeId, NodeState, Shard, ShardState};
use slotkeeper_driver::health::contains_server;
use tracing::warn;

use super::HealthChecker;
use crate::controller::planning::draft::draft;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Caller, Change, Cluster, ControlError, Op, Proposal, Request, RequestKind};
use crate::state::{Edit, UndoLog};

impl HealthChecker {
    /// Takes the step that the health of the nodes calls for, if there is one.
    pub(super) async fn eject_or_readmit(&mut self) -> Result<(), ControlError> {
        let stopping = self.list_stopping(&*self.controller.cluster(&self.cluster)?);
        let stops = if stopping.is_empty() { Ok(()) } else { self.eject_stopping(&stopping).await };
        stops.and(self.heal().await)
    }

    async fn heal(&mut self) -> Result<(), ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        let only_reports = cluster.policy.healing == HealingMode::Report;
        if only_reports && !cluster.hands_slots_over() {
            return Ok(());
        }
        // A recovered replica needs no plan, because it takes no slots. The clients of a memcached server use a new key
        // prefix for it, so they never read its old values.
        if !cluster.list_recovered_replicas(self.controller.inner.group.feature_level()).is_empty() {
            self.submit(&Caller::system("failover"), Op::ReturnReplicas { cluster: self.cluster.clone() }).await?;
        }

        let cluster = self.controller.cluster(&self.cluster)?;
        if only_reports {
            return if cluster.is_idle() { self.readmit(&cluster).await } else { Ok(()) };
        }
        // The next outage of a node that has recovered gets a new proposal.
        self.proposed_failovers.retain(|node| cluster.health_status(node).is_in_outage());
        let mut failed = self.tracker.failed_nodes(&cluster);
        // If a person has rejected a node's failover, that holds for the whole outage.
        failed.retain(|node| !cluster.is_ejection_declined(node) && !cluster.is_stopping(node));

        if failed.iter().any(|node| self.needs_failover(&cluster, node)) {
            self.eject(&cluster, &failed).await
        } else if cluster.is_idle() {
            // This is not urgent, so it waits until there is no rollout and no other proposal of the leader.
            self.readmit(&cluster).await
        } else {
            self.withdraw_if_recovered(&cluster).await
        }
    }

    /// Plans `request` for the cluster `after`, which already has `changes`. Returns `None` if no action is needed.
    fn plan(
        &self,
        caller: &Caller,
        request: Request,
        after: &Cluster,
        changes: &[Change],
    ) -> Result<Option<Proposal>, ControlError> {
        let strategy = match request.kind {
            RequestKind::Rebalance { goal, .. } => Strategy::Rebalance(goal),
            _ => Strategy::Resize,
        };
        let mut task = Task::new(strategy, changes.to_vec());
        task.difference.failing = self.tracker.list_failing(after);
        task.reason = caller.reason.clone().unwrap_or_default();
        let now = self.controller.now();
        let random = &|| self.controller.random().bits();
        let plan = draft(after, &task, caller, now, random, None)?.plan;
        Ok(plan.map(|plan| Proposal::queued(request, changes.to_vec(), plan)))
    }
}

/// Returns a caller with a reason such as `failover of 10.0.0.1:11211 and 2 more`.
pub(super) fn failover_caller<'a>(
    prefix: &str,
    cluster: &Cluster,
    mut nodes: impl Iterator<Item = &'a NodeId>,
) -> Caller {
    let reason = nodes.next().map(|first| match nodes.count() {
        0 => format!("{prefix} {}", cluster.nodes[first].value),
        more => format!("{prefix} {} and {more} more", cluster.nodes[first].value),
    });
    Caller { reason, ..Caller::system("failover") }
}

impl HealthChecker {
    /// Returns whether the failed `node` is a reason to propose a failover now.
    fn needs_failover(&self, cluster: &Cluster, node: &NodeId) -> bool {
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
    async fn eject(&mut self, cluster: &Cluster, failed: &BTreeSet<NodeId>) -> Result<(), ControlError> {
        let primaries = failed.iter().filter(|id| self.needs_failover(cluster, id));
        let caller = failover_caller("failover of", cluster, primaries);
        let op = self.plan_ejection(&caller, cluster, failed)?;
        self.submit(&caller, op).await?;
        self.proposed_failovers.extend(failed.iter().cloned());
        Ok(())
    }

    pub(super) fn plan_ejection(
        &self,
        caller: &Caller,
        cluster: &Cluster,
        failed: &BTreeSet<NodeId>,
    ) -> Result<Op, ControlError> {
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
    async fn withdraw_if_recovered(&self, cluster: &Cluster) -> Result<(), ControlError> {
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

impl HealthChecker {
    /// Proposes the plan that gives slots again to the primaries that have recovered from a failover.
    ///
    /// Such a server can still have cached values from before its outage, which may be stale by now. With the policy
    /// `flush_on_return`, the leader deletes them first. Otherwise the plan warns of them.
    async fn readmit(&self, cluster: &Cluster) -> Result<(), ControlError> {
        let nodes = self.list_recovered_primaries(cluster);
        if nodes.is_empty() {
            return Ok(());
        }
        let caller = failover_caller("return of", cluster, nodes.iter());
        let changes: Vec<_> = nodes.iter().map(|node| Change::UndrainNode { node: node.clone() }).collect();
        let mut after = cluster.with_changes(&changes)?;
        let request = Request::readmission(nodes.clone());
        let Some(mut proposal) = self.plan(&caller, request.clone(), &after, &changes)? else { return Ok(()) };

        let may_flush = cluster.policy.health.flush_on_return && self.are_exclusive(cluster, &nodes).await;
        // Confirm that the topology is still current. Otherwise, a deposed leader could flush a node that the new
        // leader has already returned to service.
        self.controller.linearize().await?;
        if self.controller.cluster(&self.cluster)?.version() != cluster.version() {
            return Ok(());
        }
        if may_flush && self.flush(cluster, &nodes).await {
            // Flushed nodes have no stale values, so plan again without the warning.
            forget_that_nodes_were_lost(&mut after);
            proposal = self.plan(&caller, request, &after, &changes)?.unwrap_or(proposal);
            Arc::make_mut(&mut proposal.derivation).has_flushed_nodes = true;
        }
        self.submit(&caller, Op::Readmit { cluster: self.cluster.clone(), nodes, proposal }).await
    }

    fn list_recovered_primaries(&self, cluster: &Cluster) -> Vec<NodeId> {
        let shards = cluster.shards.values().map(|shard| &shard.value);
        let recovered = shards.filter(|shard| self.can_readmit(cluster, shard)).map(|shard| shard.primary.clone());
        // The return of a worker that had only stopped needs no person, so it must not share a plan that does.
        let (restarted, failed): (Vec<_>, Vec<_>) = recovered.partition(|node| cluster.has_stopped(node));
        match cluster.policy.healing {
            HealingMode::Automatic => [restarted, failed].concat(),
            HealingMode::Propose if restarted.is_empty() => failed,
            HealingMode::Propose | HealingMode::Report => restarted,
        }
    }

    fn can_readmit(&self, cluster: &Cluster, shard: &Shard) -> bool {
        let Some(health) = cluster.health.get(&shard.primary) else { return false };
        let has_recovered_from_failover = health.ejected && health.status == HealthStatus::Healthy;
        if !has_recovered_from_failover {
            return false;
        }
        // Flushing a Redis server could also empty its replicas. memcached does not replicate.
        if !shard.replicas.is_empty() && may_be_redis(cluster, &shard.primary) {
            return false;
        }
        // The recorded status changes only after several failed probes, so also require that the last probe passed.
        self.tracker.failures(&cluster.nodes[&shard.primary].value) == 0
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
}

fn may_be_redis(cluster: &Cluster, node: &NodeId) -> bool {
    cluster.driver.capabilities().caches_values && !cluster.is_memcached(node)
}

/// Keeps the check `stale-cache` from warning. That check reads the former states of the nodes from the undo log.
fn forget_that_nodes_were_lost(cluster: &mut Cluster) {
    cluster.undo = UndoLog::default();
}
