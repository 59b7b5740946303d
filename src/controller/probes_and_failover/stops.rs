//! Takes the slots from a worker that says that it is stopping.
//!
//! The worker has asked for that itself, and would otherwise exit with its slots. Neither the setting `healing` nor the
//! limit on simultaneous failovers therefore applies.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Address, HealthStatus, Node, NodeId, NodeState, Rejection};
use slotkeeper_driver::health::ProbeError;

use super::failover::failover_caller;
use super::{HealthChecker, ProbedNode};
use crate::controller::{Caller, Cluster, ControlError, NodeQueries, Op};
use crate::state::VERSION_18;

impl NodeQueries<'_> {
    /// Probes the worker `id` now, and records it if the worker is stopping. Only the worker's reply counts, so anyone
    /// may ask for this.
    ///
    /// # Errors
    /// Fails if the cluster has no such worker, or the group is unavailable.
    pub async fn probe_for_stop(self, cluster: &Cluster, id: &NodeId) -> Result<(), ControlError> {
        let address = Address::from(&cluster.nodes.get(id).ok_or_else(|| Rejection::not_found("node", id))?.value);
        let Some(prober) = self.find_prober(cluster).filter(|_| cluster.hands_slots_over()) else {
            let name = &cluster.name;
            let reason = format!("cannot probe {address}: cluster {name} needs the driver none and an HTTP probe");
            return Err(Rejection::conflict(reason).into());
        };
        let reply = prober.probe_worker(&cluster.policy.health, &address, &cluster.id, cluster.version()).await;
        if reply.result == Err(ProbeError::Stopping) && !cluster.is_stopping(id) {
            let op = Op::ReportStopping { cluster: cluster.name.clone(), workers: vec![address] };
            self.controller.submit(&Caller::system("health-check"), op).await?;
        }
        Ok(())
    }
}

impl HealthChecker {
    /// Records the workers that have said in a round of probes that they are stopping. `probed` is the cluster at the
    /// start of that round.
    pub(super) async fn record_stops(&self, probed: &Cluster, results: &mut [ProbedNode]) -> Result<(), ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        let mut workers = Vec::new();
        for (node, result) in results {
            if !cluster.is_stopping(&node.id) {
                workers.extend((*result == Err(ProbeError::Stopping)).then(|| Address::from(&*node)));
            } else if !probed.is_stopping(&node.id) {
                // A reply from just before the stop would return the worker to service.
                *result = Err(ProbeError::Stopping);
            }
        }
        // In a partly upgraded group, the worker's failed probes take its slots away.
        if workers.is_empty() || self.controller.inner.group.feature_level() < VERSION_18 {
            return Ok(());
        }
        self.submit(&Caller::system("health-check"), Op::ReportStopping { cluster: self.cluster.clone(), workers })
            .await
    }

    /// Returns the stopping primaries that are still in service, unless no worker could take their slots.
    pub(super) fn list_stopping(&self, cluster: &Cluster) -> BTreeSet<NodeId> {
        let is_in_service = |id: &NodeId| cluster.serves_slots(id) || !cluster.is_drained(id);
        let mut stopping = BTreeSet::new();
        for (id, health) in &cluster.health {
            if health.has_stopped && cluster.is_stopping(id) && cluster.is_primary(id) && is_in_service(id) {
                stopping.insert(id.clone());
            }
        }
        let can_inherit = |node: &Node| {
            let is_healthy = cluster.health_status(&node.id) == HealthStatus::Healthy;
            is_healthy && node.state == NodeState::Active && self.tracker.failures(node) == 0
        };
        if !stopping.is_empty() && !cluster.nodes.values().any(|node| can_inherit(&node.value)) {
            stopping.clear();
        }
        stopping
    }

    /// Gives the slots of the `stopping` workers to the others.
    pub(super) async fn eject_stopping(&mut self, stopping: &BTreeSet<NodeId>) -> Result<(), ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        let caller = failover_caller("stop of", &cluster, stopping.iter());
        self.submit(&caller, self.plan_ejection(&caller, &cluster, stopping)?).await?;
        // That has withdrawn the failover that was waiting for a person, so it must be proposed again.
        if let Some(withdrawn) = cluster.open_failover() {
            self.proposed_failovers.retain(|node| !withdrawn.changes_node(node));
        }
        Ok(())
    }
}
