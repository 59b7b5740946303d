//! Ends a maintenance: checks that its nodes are back, and gives the former primaries their roles back if the caller
//! asks for that.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    ClusterName, Maintenance, MaintenanceKey, MaintenanceState, MaintenanceTarget, NodeFacts, NodeId, Permission,
    Rejection, ShardId,
};
use slotkeeper_driver::nodes::Depth;
use slotkeeper_planner::Roles;

use super::{MaintenanceCall, STEPS_MAX, cache, has_started, is_cache, is_restoring, keeps_changing};
use crate::controller::planning::inputs::Observations;
use crate::controller::redis::hold::prolong_hold;
use crate::controller::request::proposal::is_concurrent_change;
use crate::controller::{Caller, Cluster, ControlError, Controller, PlanRecord, Switchover};
use crate::state::MaintenanceStep;

/// How a maintenance ends.
#[derive(Clone, Debug, Default)]
pub struct EndOptions {
    /// Whether to make the former primaries primaries again.
    pub restore: bool,
    /// Whether to skip the check of the nodes.
    pub force: bool,
    /// The run IDs of the servers that must restart first.
    pub run_ids: Vec<String>,
    /// The roll that the maintenance belongs to.
    pub roll: Option<String>,
}

/// Ends the caller's maintenance of `target` once its nodes are synchronized. An operator who has none ends that of
/// another principal. Returns whether there was one.
///
/// # Errors
/// Returns [`Rejection::MaintenancePending`] while a node is not synchronized, and while switchovers await approval
/// or run.
pub async fn end_maintenance(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
    target: &MaintenanceTarget,
    options: &EndOptions,
) -> Result<bool, ControlError> {
    let mut request = MaintenanceCall::new(controller, caller, cluster, target, options.roll.as_deref());
    let current = request.read_cluster().await?;
    // A roll begins its next maintenance right after this one, and no other slotkeeper should get in between.
    let _hold = prolong_hold(controller, &current);

    let Some(key) = find_maintenance_to_end(&current, caller, &request.key)? else { return Ok(false) };
    request.key = key;

    for _ in 0..STEPS_MAX {
        let cluster = request.read_cluster().await?;
        let Some(maintenance) = cluster.maintenance_of(&request.key) else { return Ok(true) };
        match request.step_to_end(&cluster, maintenance, options).await {
            Ok(()) => {}
            Err(error) if is_concurrent_change(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Err(keeps_changing())
}

/// Returns the key of the caller's own maintenance, or else of another principal's on the same target if the caller is
/// an operator.
fn find_maintenance_to_end(
    cluster: &Cluster,
    caller: &Caller,
    own_key: &MaintenanceKey,
) -> Result<Option<MaintenanceKey>, ControlError> {
    let on_target = cluster.maintenance.iter().find(|maintenance| maintenance.key.target == own_key.target);
    // The caller may repeat its request with the ID of a node that a rejoin has replaced.
    let is_removed = matches!(&own_key.target, MaintenanceTarget::Node(id) if cluster.removed.contains(id));
    if on_target.is_none() && !is_removed {
        // This fails if the target has no nodes. A mistyped target must not look like a maintenance that has ended.
        cluster.select_maintenance_nodes(own_key)?;
    }
    if cluster.maintenance_of(own_key).is_some() {
        return Ok(Some(own_key.clone()));
    }
    match on_target {
        Some(other) if caller.actor.role.may(Permission::Operate) => Ok(Some(other.key.clone())),
        _ => Ok(None),
    }
}

impl MaintenanceCall<'_> {
    /// Takes the next step towards the end of `maintenance`.
    async fn step_to_end(
        &self,
        cluster: &Cluster,
        maintenance: &Maintenance,
        options: &EndOptions,
    ) -> Result<(), ControlError> {
        if options.force {
            return self.submit(MaintenanceStep::End { proposal: None, forced: true }).await;
        }
        if let Some(record) = self.find_usable_plan(cluster)
            && must_finish_before_end(record, maintenance, options)
        {
            return self.await_plan(cluster, record).await;
        }

        // Nodes that another maintenance reserves need not be back yet.
        let mut after_end = cluster.at_interruption();
        after_end.maintenance.retain(|other| other.key != self.key);
        let still_reserved = after_end.reserved_nodes();
        let nodes = &maintenance.nodes - &still_reserved;

        let observations = if is_cache(cluster) {
            match maintenance.state {
                // The nodes have not been stopped.
                MaintenanceState::Requested => {}
                // A restarted memcached server is empty. After `Refill`, the state is `Restoring`, and the leader
                // copies the shard's values to the server.
                MaintenanceState::Granted => {
                    cache::check_returned(cluster, &nodes, &options.run_ids)?;
                    return self.submit(MaintenanceStep::Refill).await;
                }
                MaintenanceState::Restoring => cache::check_filled(cluster, &nodes)?,
            }
            None
        } else {
            let observations = self.controller.nodes().observe_nodes(cluster, Depth::Full).await?;
            if maintenance.state == MaintenanceState::Granted {
                // A server with a new node ID could never pass the check below, so it rejoins first.
                if let Some(step) = Box::pin(self.plan_rejoin(cluster, &nodes, &observations)).await? {
                    return self.submit(step).await;
                }
                let age_s = self.controller.now().since_ms(maintenance.began_at).div_ceil(1000);
                check_redis_returned(cluster, &nodes, &observations, &options.run_ids, age_s)?;
            }
            Some(observations)
        };

        // Without switchovers there is no plan, and the commit ends the maintenance at once.
        let switchovers =
            if options.restore { list_restorations(cluster, maintenance, &still_reserved) } else { Vec::new() };
        let proposal =
            self.plan_switchover(&after_end, Switchover::Shards(switchovers), "end", observations.as_ref())?;
        self.submit(MaintenanceStep::End { proposal, forced: false }).await
    }
}

/// Returns whether the end depends on `record`, the plan of an earlier step. That plan has the switchovers of the
/// begin, a rejoin, or the switchovers that restore the former primaries.
fn must_finish_before_end(record: &PlanRecord, maintenance: &Maintenance, options: &EndOptions) -> bool {
    let is_rejoin = !record.plan.intent.switchover;
    let is_requested_restoration = options.restore && is_restoring(maintenance);
    has_started(record) || is_rejoin || is_requested_restoration
}

/// Checks that the Redis servers of `nodes` are synchronized, and have restarted since they had `run_ids`. `age_s` is
/// the age of the maintenance.
fn check_redis_returned(
    cluster: &Cluster,
    nodes: &BTreeSet<NodeId>,
    observations: &Observations,
    run_ids: &[String],
    age_s: u64,
) -> Result<(), Rejection> {
    let facts = &observations.facts;
    let roles = Roles { topology: &cluster.topology(), facts: Some(facts), reserved: &BTreeSet::new() };
    for node in nodes.iter().map(|id| &cluster.nodes[id].value) {
        if let Some(reason) = roles.find_unready(node) {
            return Err(Rejection::MaintenancePending { plan: None, reason });
        }
        if facts.nodes.get(&node.id).is_some_and(|facts| is_old_process(facts, run_ids, age_s)) {
            return Err(Rejection::MaintenancePending { plan: None, reason: format!("{node} has not restarted") });
        }
    }
    Ok(())
}

/// Returns whether a server may still be one of the processes that had `run_ids` when the maintenance was granted.
fn is_old_process(facts: &NodeFacts, run_ids: &[String], age_s: u64) -> bool {
    if facts.run_id.as_ref().is_some_and(|run_id| run_ids.contains(run_id)) {
        return true;
    }
    // A server that did not reply at the grant has an empty entry in `run_ids`, and the entries do not say which server
    // that was. Every server must then show its restart by an uptime within the age of the maintenance.
    let has_unread = run_ids.iter().any(String::is_empty);
    has_unread && facts.uptime_s.is_none_or(|uptime_s| uptime_s > age_s)
}

/// Returns the switchovers that give the former primaries their roles back, each as a shard and its new primary.
fn list_restorations(
    cluster: &Cluster,
    maintenance: &Maintenance,
    still_reserved: &BTreeSet<NodeId>,
) -> Vec<(ShardId, Option<NodeId>)> {
    let mut switchovers = Vec::new();
    for node in maintenance.former_primaries.difference(still_reserved) {
        let Some(shard) = cluster.shard_of(node) else { continue };
        // A shard without slots cannot hold an election.
        if cluster.table.count_of(&shard.value.id) > 0 {
            switchovers.push((shard.value.id.clone(), Some(node.clone())));
        }
    }
    switchovers
}
