//! Begins a maintenance: moves the primaries away from its nodes, and then permits the operator to stop them.
//!
//! If one of the nodes is a primary, that takes three steps. The first stores a plan of switchovers, the second waits
//! for it, and the third finds no primary and grants the maintenance.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{ClusterName, Maintenance, MaintenanceState, MaintenanceTarget, NodeId};
use slotkeeper_driver::nodes::Depth;
use slotkeeper_planner::{Refusal, Roles};

use super::{MaintenanceCall, STEPS_MAX, cache, has_started, is_cache, is_restoring, keeps_changing, refuse};
use crate::controller::planning::inputs::Observations;
use crate::controller::redis::hold::take_hold;
use crate::controller::request::proposal::is_concurrent_change;
use crate::controller::{Caller, Cluster, ControlError, Controller, PlanRecord, Switchover};
use crate::state::MaintenanceStep;

/// The permission to stop the nodes of a maintenance.
#[derive(Clone, Debug)]
pub struct StopPermit {
    /// The cluster, which has the maintenance.
    pub cluster: Arc<Cluster>,
    /// The maintenance.
    pub maintenance: Maintenance,
    /// The run IDs of its servers, with an empty string for a server that did not reply. A caller can pass them back in
    /// `EndOptions::run_ids`, to make the end wait until each server has restarted.
    pub run_ids: Vec<String>,
}

/// Moves the primaries away from the nodes of `target`, and grants the maintenance once they may be stopped. A
/// repeated request checks the nodes again. After `duration_ms`, the maintenance is overdue. Requests with the same
/// `roll` share one approval.
///
/// # Errors
/// Returns `Rejection::MaintenancePending` while the switchovers await approval or run, and while another rollout
/// stops. Returns `Rejection::MaintenanceRefused` if stopping the nodes is not safe.
pub async fn begin_maintenance(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
    target: &MaintenanceTarget,
    duration_ms: Option<u64>,
    roll: Option<&str>,
) -> Result<StopPermit, ControlError> {
    let request = MaintenanceCall::new(controller, caller, cluster, target, roll);
    for _ in 0..STEPS_MAX {
        match request.step_to_begin(duration_ms).await {
            Ok(Some(permit)) => return Ok(permit),
            Ok(None) => {}
            // Each step reads the cluster afresh, so an outdated one is simply repeated.
            Err(error) if is_concurrent_change(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Err(keeps_changing())
}

impl MaintenanceCall<'_> {
    /// Takes the next step towards the grant. Returns `None` if another step must follow.
    async fn step_to_begin(&self, duration_ms: Option<u64>) -> Result<Option<StopPermit>, ControlError> {
        let cluster = self.read_cluster().await?;
        if !is_cache(&cluster) {
            // Only a cache or a Redis cluster can have a maintenance.
            self.controller.nodes().require_inspector(&cluster)?;
        }
        let nodes = cluster.select_maintenance_nodes(&self.key)?;
        if let Some(record) = self.find_plan_to_finish_before_grant(&cluster) {
            self.await_plan(&cluster, record).await?;
            return Ok(None);
        }

        // Take the hold before the nodes are read, so that no other slotkeeper changes them after the check.
        let hold = take_hold(self.controller, &cluster, None).await;
        let _hold = hold.map_err(|holder| refuse(Refusal { shard: None, reason: holder.to_string() }))?;
        let (switchover, observations) = if is_cache(&cluster) {
            (Switchover::Shards(cache::evacuate(&cluster, &nodes)?), None)
        } else {
            let observations = self.controller.nodes().observe_nodes(&cluster, Depth::Keys).await?;
            (evacuate_redis(&cluster, &nodes, &observations)?, Some(observations))
        };
        let proposal = self.plan_switchover(&cluster.at_interruption(), switchover, "begin", observations.as_ref())?;
        let needs_switchovers = proposal.is_some();
        self.submit(MaintenanceStep::Begin { base: cluster.version(), duration_ms, proposal }).await?;
        if needs_switchovers {
            return Ok(None);
        }
        self.issue_permit(&nodes, observations.as_ref()).await
    }

    /// Returns the plan of an earlier step, if the grant depends on it.
    fn find_plan_to_finish_before_grant<'c>(&self, cluster: &'c Cluster) -> Option<&'c Arc<PlanRecord>> {
        let record = self.find_usable_plan(cluster)?;
        // The caller has asked to end the maintenance, and now begins it again. The plan of that end would return the
        // primaries to the nodes, so it is dropped unless it has started.
        let is_plan_of_end = cluster.maintenance_of(&self.key).is_some_and(is_restoring);
        if is_plan_of_end && !has_started(record) { None } else { Some(record) }
    }

    /// Returns the permit after the grant has been committed, or `None` if another step must follow.
    async fn issue_permit(
        &self,
        nodes: &BTreeSet<NodeId>,
        observations: Option<&Observations>,
    ) -> Result<Option<StopPermit>, ControlError> {
        let cluster = self.read_cluster().await?;
        if cluster.must_yield() {
            // A rollout has yet to stop for this maintenance. The nodes were checked while it moved slots, so the next
            // step checks them again.
            self.wait_until_rollout_yields().await?;
            return Ok(None);
        }
        let run_ids = list_run_ids(&cluster, nodes, observations);
        // A concurrent request may have ended the maintenance since the commit. The next step then begins it again.
        let maintenance = cluster.maintenance_of(&self.key).cloned();
        let granted = maintenance.filter(|maintenance| maintenance.state == MaintenanceState::Granted);
        Ok(granted.map(|maintenance| StopPermit { cluster, maintenance, run_ids }))
    }
}

/// Returns the switchovers that take the primaries off `nodes`, and that promote no reserved node. Fails if the nodes
/// cannot be stopped safely.
fn evacuate_redis(
    cluster: &Cluster,
    nodes: &BTreeSet<NodeId>,
    observations: &Observations,
) -> Result<Switchover, ControlError> {
    let reserved = &cluster.reserved_nodes() | nodes;
    let roles = Roles { topology: &cluster.topology(), facts: Some(&observations.facts), reserved: &reserved };
    let promotions = roles.evacuate(nodes).map_err(refuse)?;
    Ok(Switchover::of(&promotions))
}

/// Returns the run ID of each of `nodes`, or an empty string if it is unknown. A cache has no `observations`, because
/// the leader's probes record its run IDs.
fn list_run_ids(cluster: &Cluster, nodes: &BTreeSet<NodeId>, observations: Option<&Observations>) -> Vec<String> {
    let mut run_ids = Vec::new();
    for node in nodes {
        let run_id = match observations {
            Some(observations) => observations.facts.nodes.get(node).and_then(|facts| facts.run_id.as_deref()),
            None => cluster.run_id(node),
        };
        run_ids.push(run_id.unwrap_or_default().to_owned());
    }
    run_ids
}
