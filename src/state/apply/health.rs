//! Records the health of nodes that have no failover of their own, such as caches. The leader probes them, and submits
//! `Op::ReportHealth` when one has become healthy or unhealthy.
//!
//! A node's *health* is only the result of its probes. To *eject* an unhealthy node, which marks it as lost, is a
//! separate decision of the module `failover`.

use std::sync::Arc;

use slotkeeper_core::domain::{
    Address, HealingMode, HealthStatus, Instant, Node, NodeId, NodeState, PlanId, ProbeKind, Rejection, SharedMap,
    Shortfall, ShortfallCode,
};

use super::{Context, Outcome, rollout};
use crate::state::{AuditEvent, Cluster, Edit, FailedProbe, HealthReport, NodeHealth};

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

const fn first_record(status: HealthStatus, error: Option<String>, since: Instant) -> NodeHealth {
    NodeHealth {
        status,
        since,
        error,
        outages: 0,
        ejected: false,
        is_declined: false,
        has_unreviewed_share: false,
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
