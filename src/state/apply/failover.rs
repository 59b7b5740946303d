//! Fails over from dead nodes that have no failover of their own, such as caches. The leader submits two commands:
//!
//! - `Op::Eject` proposes a plan that marks unhealthy nodes as lost, and has other nodes serve their slots. It also
//!   sets `ejected` in their health records, which means that they should return to service once they recover.
//! - `Op::Readmit` proposes the plan for that return.
//!
//! The policy's `healing` mode says how far this goes. With `report`, both commands are rejected. With `propose`, each
//! plan waits for a person. With `automatic`, the same command can also approve and start the plan. A failover then
//! takes a single log entry, so a leader change cannot leave it half done.

use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionKind, ActionState, HealingMode, HealthStatus, NodeId, NodeState, Plan, PlanId, PlanState, Rejection,
};

use super::{Context, Outcome, active, change, propose, review, rollout, turns};
use crate::state::{Approval, AuditEvent, Change, Cluster, Edit, PlanRecord};

/// Proposes `plan`, which marks `nodes` as lost. With automatic failover, also approves the plan and runs it.
///
/// `nodes` has the failed primaries, and those of their replicas that are not known to be healthy, so that the plan
/// does not promote them. `plan` is `None` if no slots need a new owner. If `nodes` is empty, this only withdraws the
/// leader's open proposal.
pub(super) fn eject(
    cluster: &mut Cluster,
    context: &Context<'_>,
    nodes: &[NodeId],
    plan: Option<&Arc<Plan>>,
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
    if !nodes.is_empty() {
        let changes: Vec<_> = nodes.iter().map(|node| Change::DrainNode { node: node.clone(), lost: true }).collect();
        outcome.append(match plan {
            Some(plan) => propose::propose_own(cluster, context, changes, plan)?,
            // The nodes serve no slots, so marking them as lost needs no action.
            None => change::change(cluster, context, &changes)?,
        });
    }
    if let Some(plan) = plan
        && cluster.policy.healing == HealingMode::Automatic
    {
        outcome.append(fail_over_at_once(cluster, context, plan)?);
    }
    for (id, returns) in &later_returns {
        if let (Some(node), Some(health)) = (cluster.nodes.get(id), cluster.health.get_mut(id)) {
            // If the plan still awaits a reviewer, the node is not lost yet. `mark_ejected` then sets this when the
            // plan starts.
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

/// Approves the plan of an ejection, and runs it within this command if no rollout is in its way. Otherwise the leader
/// starts it later. That happens if the active rollout has just moved one of its slots.
fn fail_over_at_once(cluster: &mut Cluster, context: &Context<'_>, plan: &Plan) -> Result<Outcome, Rejection> {
    let id = &plan.id;
    let mut outcome = approve(cluster, context, id)?;
    // The plan is urgent and now approved, so `take_turns` interrupts an active rollout.
    let turns = turns::take_turns(cluster, context)?;
    outcome.audit.extend(turns.audit);
    outcome.events.extend(turns.events);
    let record = cluster.record(id)?;
    // Another rollout is still active, or has changed what the plan relies on. The leader starts or refreshes the plan
    // later.
    if cluster.ensure_turn(record).is_err() || !cluster.stale_reasons(record).is_empty() {
        return Ok(outcome);
    }
    outcome.append(rollout::open_rollout(cluster, context, id)?);
    // A failover only changes the slot table and the primaries, so that step has completed all its actions. The plan
    // can have others too, because it also empties the shards that were already draining. Automatic failover may not
    // approve those, so it aborts the rollout. An abort keeps the completed actions.
    let done = active::active_rollout(cluster, id, "complete")?.in_state(&[ActionState::Done]).count();
    outcome.append(if done == plan.body.actions.len() {
        rollout::complete(cluster, context, id)?
    } else {
        rollout::abort_at_once(cluster, context)?
    });
    Ok(outcome)
}

/// Approves a plan on behalf of the setting `healing`, and queues it.
fn approve(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
    let record = cluster.record_mut(id)?;
    review::check_acks(&record.plan, &record.acks)?;
    record.approvals.push(Approval { by: context.by.principal.clone(), at: context.now, digest: record.digest });
    record.state = PlanState::Approved;
    record.start_by = Some(context.by.clone());
    Ok(review::plan_outcome(cluster, id, vec![AuditEvent::LeaderApproved]))
}

/// Proposes `plan`, which reactivates the recovered nodes of a failover and gives them slots again. With
/// automatic failover, also starts the plan if the nodes cannot serve old values and no other shard receives slots.
///
/// `flushed` says that the leader has deleted all values on the nodes.
pub(super) fn readmit(
    cluster: &mut Cluster,
    context: &Context<'_>,
    nodes: &[NodeId],
    plan: &Arc<Plan>,
    flushed: bool,
) -> Result<Outcome, Rejection> {
    check_status(cluster, nodes, |status| status == HealthStatus::Healthy)?;
    if !cluster.is_idle() || !nodes.iter().all(|node| cluster.health[node].ejected) {
        return Err(Rejection::conflict("another request changed the cluster".to_owned()));
    }
    let mut outcome = Outcome::default();
    if flushed {
        outcome.audit.extend(nodes.iter().map(|node| AuditEvent::NodeFlushed { node: node.clone() }));
    }
    let changes: Vec<_> = nodes.iter().map(|node| Change::UndrainNode { node: node.clone() }).collect();
    outcome.append(propose::propose_own(cluster, context, changes, plan)?);
    // The leader proposes a return only once. Otherwise it would repeat a plan that a person has rejected.
    for node in nodes {
        cluster.health.get_mut(node).expect("the node is healthy").ejected = false;
    }
    if cluster.policy.healing == HealingMode::Automatic && is_harmless_return(cluster, nodes, plan, flushed) {
        outcome.append(approve(cluster, context, &plan.id)?);
        outcome.append(rollout::start(cluster, context, &plan.id)?);
    }
    Ok(outcome)
}

/// Returns whether `plan` takes no risk, and does nothing but give `nodes` their work back.
fn is_harmless_return(cluster: &Cluster, nodes: &[NodeId], plan: &Plan, flushed: bool) -> bool {
    // Cache clients normally prefix keys with a number that changes with the slot's owner, so they never find the
    // values from before the outage. `can_revive_values` is true if the cluster has turned that off. `needs_ack` marks
    // a warning that a person must accept.
    let may_serve_old_values = cluster.can_revive_values() && !flushed;
    if may_serve_old_values || plan.checks.iter().any(|check| check.needs_ack) {
        return false;
    }
    if cluster.policy.approvals > 0 && nodes.iter().any(|node| cluster.health[node].has_unreviewed_share) {
        return false;
    }
    plan.body.actions.iter().all(|action| match &action.kind {
        ActionKind::Join { node, .. } => nodes.contains(node),
        kind => kind.target().is_some_and(|to| nodes.contains(&cluster.shards[to].value.primary)),
    })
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
