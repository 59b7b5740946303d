//! Decides whether the nodes of a memcached fleet may be stopped for maintenance, and whether they are back.
//!
//! memcached has no replication, so clients write each value to a shard's primary and to its replicas. A server loses
//! its values when it restarts, so each shard must keep a full copy on another node. Afterwards, the leader fills the
//! restarted server. A maintenance calls, in this order:
//!
//! 1. [`evacuate`], to find the switchovers that take the primaries off the nodes,
//! 2. [`check_returned`], once the operator says that the servers run again,
//! 3. [`check_filled`], before the maintenance ends.
//!
//! `MaintenancePending` tells the caller to try again, and `MaintenanceRefused` that waiting will not help. A *run ID*
//! identifies one process of a server. This module performs no I/O, because the leader's probes and fills keep the
//! replicated state up to date.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{FillState, HealthStatus, NodeId, Rejection, Shard, ShardId};

use crate::controller::Cluster;

/// Returns the switchovers after which `nodes` may be stopped. Each is a shard and its new primary. The new primary is
/// always `Some`; the `Option` only matches the type of a switchover request.
///
/// # Errors
/// Fails unless each of their shards keeps a healthy node outside maintenance that has all values.
pub(super) fn evacuate(
    cluster: &Cluster,
    nodes: &BTreeSet<NodeId>,
) -> Result<Vec<(ShardId, Option<NodeId>)>, Rejection> {
    // A fill needs a health probe that recognizes memcached. It also needs ownership numbers, which plain keys lack: a
    // replica that may have missed writes gets a new number, which hides its outdated values.
    if !cluster.fills_replicas() {
        let reason = "a maintenance in a cache needs memcached with the probe `auto` or `memcached`, and no plain keys";
        return Err(Rejection::MaintenanceRefused { shard: None, reason: reason.to_owned() });
    }
    let mut switchovers = Vec::new();
    for shard in cluster.shards.values().map(|shard| &shard.value) {
        // A shard without slots has no values to keep, and one without any of `nodes` is not affected.
        if cluster.table.count_of(&shard.id) == 0 || !shard.nodes().any(|id| nodes.contains(id)) {
            continue;
        }
        if nodes.contains(&shard.primary) {
            switchovers.push((shard.id.clone(), Some(choose_successor(cluster, shard, nodes)?)));
        } else if cluster.health_status(&shard.primary) != HealthStatus::Healthy {
            return Err(refuse(cluster, shard, "its primary is not healthy"));
        }
        // Without the present run ID on record, nothing would show later that the server has restarted.
        let is_unread =
            |id: &&NodeId| cluster.health_status(id) == HealthStatus::Healthy && cluster.run_id(id).is_none();
        if let Some(unread) = shard.nodes().find(is_unread) {
            return Err(wait_for(cluster, unread, "has not replied as a memcached server yet"));
        }
    }
    Ok(switchovers)
}

/// Returns a replica of `shard` outside `nodes` that has all values, or an error that says why there is none.
fn choose_successor(cluster: &Cluster, shard: &Shard, nodes: &BTreeSet<NodeId>) -> Result<NodeId, Rejection> {
    let mut staying = shard.clone();
    staying.replicas.retain(|id| !nodes.contains(id));
    if let Some(successor) = cluster.find_full_replica(&staying) {
        return Ok(successor.clone());
    }
    if let Some(filling) = staying.replicas.iter().find(|id| cluster.find_fill(id).is_some()) {
        return Err(wait_for(cluster, filling, "is being filled"));
    }
    // No replica is ready or about to be. The first one serves as the example in the message.
    let Some(replica) = staying.replicas.first() else { return Err(refuse(cluster, shard, "it has no other replica")) };
    let problem = if cluster.is_reserved(replica) {
        "is in maintenance"
    } else if cluster.fill_state(replica) == Some(FillState::Partial) {
        "could not be filled"
    } else {
        "is not healthy"
    };
    Err(refuse(cluster, shard, &format!("{} {problem}", cluster.nodes[replica].value)))
}

/// Checks that `nodes` are healthy and have restarted. `run_ids` has the run IDs from before the maintenance, so a node
/// that still has one of them has not restarted. If it is empty, no restart is required.
pub(super) fn check_returned(cluster: &Cluster, nodes: &BTreeSet<NodeId>, run_ids: &[String]) -> Result<(), Rejection> {
    for id in nodes {
        if cluster.health_status(id) != HealthStatus::Healthy {
            return Err(wait_for(cluster, id, "is not healthy"));
        }
        if cluster.run_id(id).is_some_and(|run_id| run_ids.iter().any(|old| old == run_id)) {
            return Err(wait_for(cluster, id, "has not restarted"));
        }
    }
    Ok(())
}

/// Checks that `nodes` have the values of their shards again.
pub(super) fn check_filled(cluster: &Cluster, nodes: &BTreeSet<NodeId>) -> Result<(), Rejection> {
    for id in nodes {
        match cluster.fill_state(id) {
            Some(FillState::Complete) => {}
            Some(FillState::Filling) => return Err(wait_for(cluster, id, "is being filled")),
            Some(FillState::Partial) => {
                let reason = format!(
                    "{} could not be filled, for a reason in the leader's log; restart it, or force the end",
                    cluster.nodes[id].value
                );
                return Err(Rejection::MaintenanceRefused { shard: None, reason });
            }
            // A node has no fill state while it is out of service, so that clients do not write to it. A lost node will
            // not return, so the maintenance does not wait for it.
            None if cluster.is_lost(id) => {}
            None => return Err(wait_for(cluster, id, "is not healthy")),
        }
    }
    Ok(())
}

fn wait_for(cluster: &Cluster, node: &NodeId, state: &str) -> Rejection {
    Rejection::MaintenancePending { plan: None, reason: format!("{} {state}", cluster.nodes[node].value) }
}

fn refuse(cluster: &Cluster, shard: &Shard, why: &str) -> Rejection {
    let primary = &cluster.nodes[&shard.primary].value;
    let reason = format!("the shard of {primary} would have no full copy outside maintenance: {why}");
    Rejection::MaintenanceRefused { shard: Some(shard.id.to_string()), reason }
}
