//! Records the health of nodes that have no failover of their own, such as caches, and fails over from the dead ones.
//! The leader probes them, and submits `Op::ReportHealth` when one has become healthy or unhealthy.
//!
//! A node's health is only the result of its probes. Its ejection is a separate decision, for which the leader submits
//! two commands:
//!
//! - `Op::Eject` proposes the plan that marks failed or stopping nodes as lost.
//! - `Op::Readmit` proposes the plan that returns them to service.

use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionKind, Address, HealingMode, HealthStatus, Instant, Node, NodeId, NodeState, PlanId, PlanState, ProbeKind,
    Rejection, SharedMap, Shortfall, ShortfallCode,
};

use super::{Context, Outcome, change, propose, review, rollout};
use crate::state::{AuditEvent, Change, Cluster, Edit, FailedProbe, HealthReport, NodeHealth, PlanRecord, Proposal};

/// After a node has been healthy for this many milliseconds, its earlier outages no longer count as flapping.
const STABLE_MS: u64 = 600_000;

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
        // A node that keeps failing must pass its probes for longer before it counts as healthy again.
        let mut outages = old.map_or(0, |old| count_recent_outages(old, context.now));
        let continues_outage = old.is_some_and(|old| old.status.is_in_outage());
        if status == HealthStatus::Unhealthy && !continues_outage {
            outages = outages.saturating_add(1);
        }
        // A person's refusal to eject the node lasts until the node is healthy. An inconclusive probe does not end it.
        let is_declined = status != HealthStatus::Healthy && cluster.is_ejection_declined(&node);
        let mut health = NodeHealth { outages, is_declined, ..first_record(status, error.clone(), context.now) };
        if let Some(old) = old {
            health.ejected = old.ejected;
            health.has_unreviewed_share = old.has_unreviewed_share;
            health.has_stopped = old.has_stopped && (status != HealthStatus::Healthy || cluster.is_lost(&node));
            health.run_id.clone_from(&old.run_id);
        }
        cluster.health.insert(node.clone(), health);
        outcome.audit.push(AuditEvent::NodeHealthChanged { node, status, error });
    }
    // With the `manual` driver (`external_movers`), the user's own programs execute the actions. Some may have failed
    // because a node was down, so they are retried when any node is back.
    let has_recovery = !outcome.audit.is_empty() && reports.iter().any(|report| report.status == HealthStatus::Healthy);
    if has_recovery
        && cluster.driver.capabilities().external_movers
        && let Some(plan) = cluster.active.clone()
    {
        outcome.append(rollout::retry(cluster, context, &plan)?);
    }
    Ok(outcome)
}

/// Records the workers that plan `id` has added as healthy. The controller has probed them just before the start, and
/// has ejected those that failed.
pub(super) fn record_new_workers(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) {
    if !cluster.policy.health.is_enabled() {
        return;
    }
    let edits = Arc::clone(&cluster.plans[id].edits);
    for edit in edits.iter() {
        if let Edit::AddNode { node, .. } = edit
            && !cluster.health.contains_key(node)
        {
            cluster.health.insert(node.clone(), first_record(HealthStatus::Healthy, None, context.now));
        }
    }
}

/// Notes that `node`, which has just been marked as lost, returns to service once it is healthy. If it has no health
/// yet, records its failed probe.
pub(super) fn note_ejection(cluster: &mut Cluster, node: &NodeId, probe: &FailedProbe) {
    if !cluster.policy.health.is_enabled() {
        return;
    }
    let known = cluster.health.get(node).cloned();
    let health = known.unwrap_or_else(|| first_record(HealthStatus::Unhealthy, Some(probe.error.clone()), probe.at));
    cluster.health.insert(node.clone(), NodeHealth { ejected: true, ..health });
}

pub(super) const fn first_record(status: HealthStatus, error: Option<String>, since: Instant) -> NodeHealth {
    NodeHealth {
        status,
        since,
        error,
        outages: 0,
        ejected: false,
        is_declined: false,
        has_unreviewed_share: false,
        has_stopped: false,
        run_id: None,
    }
}

/// Marks the lost nodes whose share depends on the changes in the undo log, if these have had fewer `approvals` than
/// the policy requires. Such changes move few slots or none, but the automatic return of the node could move them all.
pub(super) fn note_unreviewed_shares(cluster: &mut Cluster, approvals: usize) {
    if approvals >= usize::from(cluster.policy.approvals) {
        return;
    }
    let mut affected = Vec::new();
    for id in cluster.health.keys() {
        if cluster.is_lost(id) && cluster.changes_share_of(id) {
            affected.push(id.clone());
        }
    }
    for id in &affected {
        cluster.health.get_mut(id).expect("the node has a health record").has_unreviewed_share = true;
    }
}

/// Returns the node's earlier outages, or 0 if it has been healthy for `STABLE_MS`.
fn count_recent_outages(health: &NodeHealth, now: Instant) -> u8 {
    let is_stable = health.status == HealthStatus::Healthy && now.since_ms(health.since) >= STABLE_MS;
    if is_stable { 0 } else { health.outages }
}

impl Cluster {
    /// Returns the node's last recorded health.
    #[must_use]
    pub fn health_status(&self, node: &NodeId) -> HealthStatus {
        self.health.get(node).map_or(HealthStatus::Unknown, |health| health.status)
    }

    /// Returns the shortfall of a request that lists a node which is down, or `None` if there is no such node.
    #[must_use]
    pub fn describe_listed_outage(&self, id: &NodeId) -> Option<Shortfall> {
        let mut message = format!("the request lists {}, but that node is down", self.nodes.get(id)?.value);
        if let Some(error) = self.health.get(id).and_then(|health| health.error.as_ref()) {
            message = format!("{message}: {error}");
        }
        Some(ShortfallCode::NodeDown.with(message))
    }

    /// Returns whether a person has refused the ejection of `node` during its present outage.
    #[must_use]
    pub fn is_ejection_declined(&self, node: &NodeId) -> bool {
        self.health.get(node).is_some_and(|health| health.is_declined)
    }

    /// Returns whether the nodes are workers with health checks.
    #[must_use]
    pub fn probes_workers(&self) -> bool {
        self.driver.capabilities().fences_owners && self.policy.health.is_enabled()
    }

    /// Whether the leader checks and changes the replication of the nodes, which it does only for Redis caches.
    #[must_use]
    pub fn manages_replication(&self) -> bool {
        self.policy.health.probe == ProbeKind::Redis
            && self.policy.healing != HealingMode::Report
            && self.driver.capabilities().caches_values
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
            // A new node has a record only if the command that has added it had the result of a probe.
            let Some(old) = old else { continue };
            if let Some(new) = new
                && !self.invalidates_health(&old.value, &new.value)
                && let Some(health) = self.health.get_mut(id)
            {
                // The node has changed, but its record still applies. If it is no longer lost, it needs no return to
                // service.
                let is_lost = new.value.state == NodeState::Lost;
                health.ejected &= is_lost;
                health.has_unreviewed_share &= is_lost;
                health.has_stopped &= is_lost || health.status.is_in_outage();
            } else {
                // The node is removed, or its earlier probes say nothing about it any more.
                self.health.remove(id);
            }
        }
    }

    /// Returns whether the earlier probes of a node say nothing about it after its change from `old` to `new`.
    fn invalidates_health(&self, old: &Node, new: &Node) -> bool {
        if Address::from(old) != Address::from(new) {
            return true;
        }
        // The probe checks the replication link only of active replicas. One that returns to service can therefore have
        // been healthy without following its primary.
        let returns_to_service = old.state != NodeState::Active && new.state == NodeState::Active;
        let is_replica = self.shard_of(&new.id).is_some_and(|shard| shard.value.primary != new.id);
        returns_to_service && is_replica && self.manages_replication()
    }
}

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
    if cluster.is_failover_suspended() && !cluster.have_all_stopped(nodes) {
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
    let is_only_reported = cluster.policy.healing == HealingMode::Report && !cluster.have_all_stopped(nodes);
    if !cluster.policy.health.is_enabled() || is_only_reported {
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
    /// Nodes that are stopping or already out of service are not counted, so that failures one after another do not add
    /// up.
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
                if is_out_of_service || self.is_stopping(id) {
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

    /// Returns the newest plan that has not started, and that would have another node serve the slots of `node`.
    #[must_use]
    fn find_waiting_relief(&self, node: &NodeId) -> Option<&Arc<PlanRecord>> {
        let shard = self.shards.containing(node).filter(|_| self.serves_slots(node))?;
        let relieves = |record: &&Arc<PlanRecord>| {
            let body = &record.plan.body;
            let is_emptied = body.shards.iter().any(|change| change.id == *shard && change.after == 0);
            let mut kinds = body.actions.iter().map(|action| &action.kind);
            is_emptied || kinds.any(|kind| matches!(kind, ActionKind::Promote { from, .. } if from == node))
        };
        self.open_plans().filter(relieves).max_by_key(|record| record.sequence)
    }

    /// Says which waiting plan would end the outage of `node`, if one would.
    #[must_use]
    pub fn describe_waiting_relief(&self, node: &NodeId) -> Option<String> {
        let record = self.find_waiting_relief(node)?;
        let wait = if record.state() == PlanState::Proposed { "waits for its review" } else { "has not started" };
        Some(format!("plan {} would have other nodes serve its slots, but {wait}", record.plan.id))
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
