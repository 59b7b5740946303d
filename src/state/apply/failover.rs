//! Health checks: recording each node's health, ejecting dead nodes (marking them as lost) and
//! returning recovered nodes to service. See `docs/decisions/0020-caches.md`.

use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionKind, ActionState, Address, HealingMode, HealthStatus, NodeId, NodeState, Plan, PlanId, PlanState, ProbeKind,
    Rejection, SharedMap,
};

use super::{Context, Outcome, active, change, propose, review, rollout, turns};
use crate::state::{Approval, AuditEvent, Change, Cluster, Edit, HealthReport, NodeHealth, PlanRecord};

/// After a node has been healthy for this many milliseconds, its earlier outages no longer count as flapping.
const STABLE_MS: u64 = 600_000;

impl Cluster {
    /// Returns the node's last recorded health.
    #[must_use]
    pub fn health_status(&self, node: &NodeId) -> HealthStatus {
        self.health.get(node).map_or(HealthStatus::Unknown, |health| health.status)
    }

    /// Whether so many nodes are down at the same time that failover must be suspended. A node is down if it is lost or
    /// unhealthy, or if `is_failing` returns true for it.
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
                if !serves_slots && (state != NodeState::Active || is_unhealthy) {
                    continue;
                }
                total += 1;
                down += usize::from(state == NodeState::Lost || is_unhealthy || is_failing(id));
            }
        }
        down > 0 && down == total
            || down > 1 && down * 100 > total * usize::from(self.policy.health.max_ejected_percent)
    }

    /// Whether the leader checks and changes the replication of the nodes, which it does only for Redis caches.
    #[must_use]
    pub fn manages_replication(&self) -> bool {
        self.policy.health.probe == ProbeKind::Redis
            && self.policy.healing != HealingMode::Report
            && self.driver.capabilities().caches_values
    }

    /// Whether failover is enabled but suspended because too many nodes are down (see `exceeds_ejection_limit`).
    #[must_use]
    pub fn is_failover_suspended(&self) -> bool {
        self.policy.health.is_enabled()
            && self.policy.healing != HealingMode::Report
            && self.exceeds_ejection_limit(|_| false)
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

    /// If plan `id` is a failover, has the leader return its nodes to service once they recover.
    pub(super) fn mark_ejected(&mut self, id: &PlanId) {
        let record = &self.plans[id];
        for edit in record.edits.iter().filter(|_| record.plan.author.is_system()) {
            if let Edit::SetState { node, from: NodeState::Active, to: NodeState::Lost } = edit
                && let Some(health) = self.health.get_mut(node)
            {
                health.ejected = true;
            }
        }
    }

    /// Removes health records that no longer apply, for example because the kind of probe has changed.
    pub(super) fn prune_health(&mut self, before: &Self) {
        if self.policy.health.probe != before.policy.health.probe {
            self.health = SharedMap::new();
        }
        if self.health.is_empty() {
            return;
        }
        for (id, old, new) in before.nodes.differences(&self.nodes, Arc::ptr_eq) {
            // Only an active replica's link is checked, so the health of a returning one says nothing about its link.
            let returns = old
                .zip(new)
                .is_some_and(|(old, new)| old.value.state != NodeState::Active && new.value.state == NodeState::Active);
            let is_replica = self.shard_of(id).is_some_and(|shard| shard.value.primary != *id);
            let is_outdated = returns && is_replica && self.manages_replication();
            match (old, new, self.health.get_mut(id).filter(|_| !is_outdated)) {
                (Some(old), Some(new), Some(health)) if Address::from(&old.value) == Address::from(&new.value) => {
                    health.ejected &= new.value.state == NodeState::Lost;
                }
                _ => _ = self.health.remove(id),
            }
        }
    }
}

/// Records changes in node health. Skips nodes that were removed or changed their address after they were probed.
pub(super) fn report_health(
    cluster: &mut Cluster,
    context: &Context<'_>,
    reports: &[HealthReport],
) -> Result<Outcome, Rejection> {
    let mut outcome = Outcome::default();
    for HealthReport { node, address, status, error } in reports.iter().cloned() {
        let old = cluster.health.get(&node);
        let is_current = cluster.nodes.at(&address.host, address.port) == Some(&node);
        if !cluster.policy.health.is_enabled() || !is_current || old.is_some_and(|old| old.status == status) {
            continue;
        }
        let recent =
            old.filter(|old| old.status != HealthStatus::Healthy || context.now.since_ms(old.since) < STABLE_MS);
        let outages = recent.map_or(0, |old| old.outages).saturating_add(u8::from(status == HealthStatus::Unhealthy));
        let ejected = old.is_some_and(|old| old.ejected);
        let run_id = old.and_then(|old| old.run_id.clone());
        let health = NodeHealth { status, since: context.now, error: error.clone(), outages, ejected, run_id };
        cluster.health.insert(node.clone(), health);
        outcome.audit.push(AuditEvent::NodeHealthChanged { node, status, error });
    }
    // Movers may have given up on a node that is back.
    let has_recovery = !outcome.audit.is_empty() && reports.iter().any(|report| report.status == HealthStatus::Healthy);
    if let Some(plan) = cluster.active.clone().filter(|_| has_recovery && cluster.driver.capabilities().external_movers)
    {
        outcome.append(rollout::retry(cluster, context, &plan)?);
    }
    Ok(outcome)
}

/// Proposes `plan`, which marks unhealthy nodes as lost. With automatic failover, also approves the plan and runs it.
pub(super) fn eject(
    cluster: &mut Cluster,
    context: &Context<'_>,
    nodes: &[NodeId],
    plan: Option<&Arc<Plan>>,
) -> Result<Outcome, Rejection> {
    check_status(cluster, nodes, |status| status != HealthStatus::Healthy)?;
    // Require the primary of each affected shard to still be unhealthy. Its address may have been corrected after the
    // probe, which resets its health to unknown.
    let primaries: Vec<_> = nodes.iter().filter_map(|id| Some(cluster.shard_of(id)?.value.primary.clone())).collect();
    check_status(cluster, &primaries, |status| status == HealthStatus::Unhealthy)?;
    if cluster.is_failover_suspended() {
        return Err(Rejection::conflict("failover is suspended: too many nodes are down at once".to_owned()));
    }
    // `ejected` tells which nodes return to service once they recover. It excludes nodes that a rollout was
    // draining. If this failover cancels a plan that was returning nodes to service, it includes those nodes too.
    let is_active = |id: &NodeId| cluster.nodes[id].value.state == NodeState::Active;
    let mut ejected: Vec<_> = nodes.iter().map(|id| (id.clone(), is_active(id))).collect();
    ejected.retain(|(id, _)| cluster.nodes[id].value.state != NodeState::Lost);
    let running = cluster.list_rollouts().filter(|record| record.plan.author.is_system());
    for edit in running.chain(cluster.open_failover()).flat_map(|record| record.edits.iter()) {
        if let Edit::SetState { node, from: NodeState::Lost, .. } = edit {
            ejected.push((node.clone(), true));
        }
    }

    let mut outcome = withdraw_failover(cluster, context)?;
    if !nodes.is_empty() {
        let changes: Vec<_> = nodes.iter().map(|node| Change::DrainNode { node: node.clone(), lost: true }).collect();
        outcome.append(match plan {
            Some(plan) => propose::propose_own(cluster, context, changes, plan)?,
            None => change::change(cluster, context, &changes)?,
        });
    }
    if let Some(plan) = plan.filter(|_| cluster.policy.healing == HealingMode::Automatic) {
        outcome.append(fail_over_at_once(cluster, context, plan)?);
    }
    for (id, returns) in &ejected {
        if let (Some(node), Some(health)) = (cluster.nodes.get(id), cluster.health.get_mut(id)) {
            health.ejected = *returns && node.value.state == NodeState::Lost;
        }
    }
    Ok(outcome)
}

/// Proposes `plan`, which reactivates the recovered nodes of a failover and gives them slots again. With
/// automatic failover, also starts the plan if the nodes cannot serve old values and no other shard receives slots.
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
    // A return that is rejected must not be proposed again.
    for node in nodes {
        cluster.health.get_mut(node).expect("the node is healthy").ejected = false;
    }
    let only_returns = plan.body.actions.iter().all(|action| match &action.kind {
        ActionKind::Join { node, .. } => nodes.contains(node),
        kind => kind.target().is_some_and(|to| nodes.contains(&cluster.shards[to].value.primary)),
    });
    let is_safe = (flushed || !cluster.can_revive_values()) && plan.checks.iter().all(|check| !check.needs_ack);
    if is_safe && only_returns && cluster.policy.healing == HealingMode::Automatic {
        outcome.append(approve(cluster, context, &plan.id)?);
        outcome.append(rollout::start(cluster, context, &plan.id)?);
    }
    Ok(outcome)
}

fn check_status(cluster: &Cluster, nodes: &[NodeId], is_expected: fn(HealthStatus) -> bool) -> Result<(), Rejection> {
    if !cluster.policy.health.is_enabled() || cluster.policy.healing == HealingMode::Report {
        return Err(Rejection::conflict(format!("failover is disabled in cluster {}", cluster.name)));
    }
    match nodes.iter().find(|node| !cluster.nodes.contains_key(*node) || !is_expected(cluster.health_status(node))) {
        Some(node) => Err(Rejection::conflict(format!("the health of node {node} has changed"))),
        None => Ok(()),
    }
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

/// Approves a plan on behalf of the setting `healing`, and queues it.
fn approve(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
    let record = cluster.record_mut(id)?;
    review::check_acks(&record.plan, &record.acks)?;
    record.approvals.push(Approval { by: context.by.principal.clone(), at: context.now, digest: record.digest });
    record.state = PlanState::Approved;
    record.start_by = Some(context.by.clone());
    Ok(review::plan_outcome(cluster, id, vec![AuditEvent::LeaderApproved]))
}

/// Approves the plan of an ejection, and runs it within this command if it can have its turn. Otherwise it stays
/// queued like any urgent plan. That happens if the active rollout has just moved one of its slots.
fn fail_over_at_once(cluster: &mut Cluster, context: &Context<'_>, plan: &Plan) -> Result<Outcome, Rejection> {
    let id = &plan.id;
    let mut outcome = approve(cluster, context, id)?;
    let turns = turns::take_turns(cluster, context)?;
    outcome.audit.extend(turns.audit);
    outcome.events.extend(turns.events);
    let record = cluster.record(id)?;
    if cluster.ensure_turn(record).is_err() || !cluster.stale_reasons(record).is_empty() {
        return Ok(outcome);
    }
    outcome.append(rollout::start(cluster, context, id)?);
    // The start has completed all failover actions. Any other action belongs to an earlier drain, which automatic
    // failover may not approve.
    let done = active::active_rollout(cluster, id, "complete")?.in_state(&[ActionState::Done]).count();
    outcome.append(if done == plan.body.actions.len() {
        rollout::complete(cluster, context, id)?
    } else {
        rollout::abort_at_once(cluster, context)?
    });
    Ok(outcome)
}
