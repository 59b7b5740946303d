//! Fails over from dead nodes that have no failover of their own, such as caches. The leader submits two commands:
//!
//! - `Op::Eject` proposes a plan that marks unhealthy nodes as lost, and has other nodes serve their slots. It also
//!   sets `ejected` in their health records, which means that they should return to service once they recover.
//! - `Op::Readmit` proposes the plan for that return.
//!
//! The policy's `healing` mode says how far this goes. With `report`, both commands are rejected. With `propose`, each
//! plan waits for a person. With `automatic`, the plan is approved with its proposal, and the queue starts it in the
//! same log entry, so a leader change cannot leave a failover half done.

use std::sync::Arc;

use slotkeeper_core::domain::{HealingMode, HealthStatus, NodeId, NodeState, PlanId, Rejection};

use super::{Context, Outcome, change, propose, review};
use crate::state::{AuditEvent, Change, Cluster, Edit, PlanRecord, Proposal};

/// Proposes the plan that marks `nodes` as lost.
///
/// `nodes` has the failed primaries, and those of their replicas that are not known to be healthy, so that the plan
/// does not promote them. `proposal` is `None` if no slots need a new owner. If `nodes` is empty, this only withdraws
/// the leader's open proposal.
pub(super) fn eject(
    cluster: &mut Cluster,
    context: &Context<'_>,
    nodes: &[NodeId],
    proposal: Option<&Proposal>,
) -> Result<Outcome, Rejection> {
    check_status(cluster, nodes, |status| status != HealthStatus::Healthy)?;
    // A replica's health may be unknown, but each primary must still be unhealthy. Its address may have been corrected
    // after the probe, which resets its health to unknown.
    let primaries: Vec<_> = nodes.iter().filter_map(|id| Some(cluster.shard_of(id)?.value.primary.clone())).collect();
    check_status(cluster, &primaries, |status| status == HealthStatus::Unhealthy)?;
    // The refusal can have been committed after the leader made this plan.
    if let Some(primary) = primaries.iter().find(|primary| cluster.is_ejection_declined(primary)) {
        return Err(Rejection::conflict(format!("a person has declined the ejection of {primary}")));
    }
    if cluster.is_failover_suspended() {
        return Err(Rejection::conflict("failover is suspended: too many nodes are down at once".to_owned()));
    }
    // This is decided now, because the steps below change the states of the nodes.
    let later_returns = decide_later_returns(cluster, nodes);

    // The new proposal replaces the leader's earlier one.
    let mut outcome = withdraw_failover(cluster, context)?;
    if let Some(proposal) = proposal {
        outcome.append(propose::submit(cluster, context, proposal)?);
    } else if !nodes.is_empty() {
        // The nodes serve no slots, so marking them as lost needs no action.
        let changes: Vec<_> = nodes.iter().map(|node| Change::DrainNode { node: node.clone(), lost: true }).collect();
        outcome.append(change::change(cluster, context, &changes)?);
    }

    for (id, returns) in &later_returns {
        if let (Some(node), Some(health)) = (cluster.nodes.get(id), cluster.health.get_mut(id)) {
            // A node of the plan is not lost yet. `mark_ejected` sets this for it when the plan starts.
            health.ejected = *returns && node.value.state == NodeState::Lost;
        }
    }
    Ok(outcome)
}

/// Lists the nodes that an ejection of `nodes` affects, each with whether it should return to service once it recovers.
fn decide_later_returns(cluster: &Cluster, nodes: &[NodeId]) -> Vec<(NodeId, bool)> {
    let mut returns = Vec::new();
    for id in nodes {
        match cluster.nodes[id].value.state {
            NodeState::Active => returns.push((id.clone(), true)),
            // Someone is taking this node out of service, and its recovery must not undo that.
            NodeState::Draining => returns.push((id.clone(), false)),
            NodeState::Lost => {}
        }
    }
    // The ejection can cancel a plan of the leader that was returning other nodes. They must get another chance.
    let running = cluster.list_rollouts().filter(|record| record.plan.author.is_system());
    for edit in running.chain(cluster.open_failover()).flat_map(|record| record.edits.iter()) {
        if let Edit::SetState { node, from: NodeState::Lost, .. } = edit {
            returns.push((node.clone(), true));
        }
    }
    returns
}

/// Withdraws the open failover, if there is one. The plans of users stay open.
fn withdraw_failover(cluster: &mut Cluster, context: &Context<'_>) -> Result<Outcome, Rejection> {
    let mut outcome = Outcome::default();
    if let Some(open) = cluster.open_failover().map(|open| open.plan.id.clone()) {
        outcome.audit.push(AuditEvent::PlanPreempted { plan: open.clone() });
        outcome.append(review::end(cluster, context, &open, review::Decision::Withdrawn)?);
    }
    Ok(outcome)
}

/// Proposes the plan that reactivates the recovered `nodes` of a failover, and gives them slots again.
pub(super) fn readmit(
    cluster: &mut Cluster,
    context: &Context<'_>,
    nodes: &[NodeId],
    proposal: &Proposal,
) -> Result<Outcome, Rejection> {
    check_status(cluster, nodes, |status| status == HealthStatus::Healthy)?;
    if !cluster.is_idle() || !nodes.iter().all(|node| cluster.health[node].ejected) {
        return Err(Rejection::conflict("another request changed the cluster".to_owned()));
    }
    let mut outcome = Outcome::default();
    if proposal.derivation.has_flushed_nodes {
        outcome.audit.extend(nodes.iter().map(|node| AuditEvent::NodeFlushed { node: node.clone() }));
    }
    outcome.append(propose::submit(cluster, context, proposal)?);
    // The leader proposes a return only once. Otherwise it would repeat a plan that a person has rejected.
    for node in nodes {
        cluster.health.get_mut(node).expect("the node is healthy").ejected = false;
    }
    Ok(outcome)
}

/// Checks that failover is enabled, and that `nodes` still have the health for which the leader has made its decision.
fn check_status(cluster: &Cluster, nodes: &[NodeId], is_expected: fn(HealthStatus) -> bool) -> Result<(), Rejection> {
    if !cluster.policy.health.is_enabled() || cluster.policy.healing == HealingMode::Report {
        return Err(Rejection::conflict(format!("failover is disabled in cluster {}", cluster.name)));
    }
    match nodes.iter().find(|node| !cluster.nodes.contains_key(*node) || !is_expected(cluster.health_status(node))) {
        Some(node) => Err(Rejection::conflict(format!("the health of node {node} has changed"))),
        None => Ok(()),
    }
}

impl Cluster {
    /// Whether failover is enabled but suspended because too many nodes are down (see `exceeds_ejection_limit`). The
    /// leader may itself be cut off then, and would eject nodes that are healthy.
    #[must_use]
    pub fn is_failover_suspended(&self) -> bool {
        self.policy.health.is_enabled()
            && self.policy.healing != HealingMode::Report
            && self.exceeds_ejection_limit(|_| false)
    }

    /// Whether so many nodes are down at the same time that failover must be suspended. A node is down if it is
    /// unhealthy, or if `is_failing` returns true for it. A node that passes its probes again is not.
    ///
    /// Nodes that are already out of service are not counted, so that failures one after another do not add up.
    #[must_use]
    pub fn exceeds_ejection_limit(&self, is_failing: impl Fn(&NodeId) -> bool) -> bool {
        let mut total = 0_usize;
        let mut down = 0_usize;
        for (shard, slots) in self.shards.values().zip(self.table.counts()) {
            for id in shard.value.nodes() {
                let state = self.nodes[id].value.state;
                let is_unhealthy = self.health_status(id) == HealthStatus::Unhealthy;
                let serves_slots = shard.value.primary == *id && slots > 0;
                let is_out_of_service = !serves_slots && (state != NodeState::Active || is_unhealthy);
                if is_out_of_service {
                    continue;
                }
                total += 1;
                if is_unhealthy || is_failing(id) {
                    down += 1;
                }
            }
        }
        let are_all_down = down > 0 && down == total;
        // A single failure never counts against the percentage, or a small cluster could not fail over at all.
        let exceeds_percent = down > 1 && down * 100 > total * usize::from(self.policy.health.max_ejected_percent);
        are_all_down || exceeds_percent
    }

    /// Returns the open plan with which the leader proposes a failover or a return. There is at most one.
    #[must_use]
    pub fn open_failover(&self) -> Option<&Arc<PlanRecord>> {
        self.open_plans().find(|open| open.plan.author.is_system())
    }

    /// Whether the cluster has neither a rollout nor an open failover.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.has_rollout() && self.open_failover().is_none()
    }

    /// Called when plan `id` starts. If it is a failover, sets `ejected` on the nodes that it marks as lost, so that
    /// the leader returns them to service once they recover.
    pub(super) fn mark_ejected(&mut self, id: &PlanId) {
        let record = &self.plans[id];
        if !record.plan.author.is_system() {
            return;
        }
        for edit in record.edits.iter() {
            if let Edit::SetState { node, from: NodeState::Active, to: NodeState::Lost } = edit
                && let Some(health) = self.health.get_mut(node)
            {
                health.ejected = true;
            }
        }
    }
}
