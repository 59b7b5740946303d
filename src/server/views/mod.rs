//! Converts the controller's records to the JSON types of the API.
//!
//! The handlers in `api` call these functions to build their responses. Each function is named after what it shows, and
//! none of them performs I/O.

mod admin;
mod drift;
mod health;
mod nodes;
mod plans;

use std::sync::Arc;

use slotkeeper_core::domain::{
    Address, Condition, Maintenance, MaintenanceKey, MaintenanceState, Moving, NodeId, PlanId, Shard, Slot, SlotRange,
    Version,
};
use slotkeeper_core::wire::{ClusterView, MaintenanceView, MovingBody, NodeAddress, Revision, SlotView};
use slotkeeper_render::addresses::Addresses;

use self::health::cluster_health;
use crate::controller::{Cluster, ClusterStatus, CommandReceipt, Versioned};
use crate::server::findings::Findings;

pub use self::admin::{audit, known_members, member, slot_moves, token};
pub use self::drift::{drift_summary, unhealthy_nodes};
pub use self::nodes::{node, node_with_status, shard_with_status};
pub use self::plans::{Extent, describe_edits, failures, plan, plan_item, plan_path, rollout};

/// Returns the addresses of the cluster's nodes, also those that have not joined yet, and of the others that `plan` has.
pub fn addresses(cluster: &Cluster, plan: Option<&PlanId>) -> Addresses {
    let planned = plan.and_then(|id| cluster.plans.get(id)).map(|record| Addresses::of_stored_plan(&record.plan));
    let present = Addresses::of_topology(&cluster.planned_topology()).with_driver(cluster.driver);
    planned.unwrap_or_default().merge(present)
}

/// `status` is what the leader's polls have found. Only a granted maintenance needs it.
pub fn cluster(cluster: &Cluster, status: Option<&ClusterStatus>) -> ClusterView {
    // An urgent plan can interrupt a rollout, so there can be several. The first is the one that acts now or next.
    let first = cluster.first_rollout();
    let unfinished = cluster.list_rollouts().chain(cluster.list_waiting_plans());
    ClusterView {
        name: cluster.name.clone(),
        id: cluster.id.clone(),
        generation: cluster.generation.0,
        epoch: cluster.epoch.0,
        revision: Revision(cluster.revision),
        created_at: cluster.created_at.into(),
        driver: cluster.driver,
        policy: (&cluster.policy).into(),
        nodes: count(cluster.nodes.len()),
        shards: count(cluster.shards.len()),
        unassigned: count(cluster.table.unassigned_count()),
        active_plan: first.map(|record| record.plan.id.clone()),
        queue: unfinished.map(|record| record.plan.id.clone()).collect(),
        health: cluster.policy.health.is_enabled().then(|| cluster_health(cluster)),
        rollout: first.and_then(|record| plans::rollout_brief(record)),
        problems: list_problems(cluster),
        maintenance: cluster.maintenance.iter().map(|record| maintenance(cluster, record, status)).collect(),
    }
}

/// Returns the faults that have lasted long enough for the leader to announce them.
fn list_problems(cluster: &Cluster) -> Vec<slotkeeper_core::wire::FindingView> {
    if cluster.problems.is_empty() {
        return Vec::new();
    }
    let findings = Findings::new(cluster);
    let mut views = Vec::new();
    for problem in &cluster.problems {
        let mut view = findings.view_check(&problem.finding);
        if let Some(obstacle) = &problem.obstacle {
            view.message = format!("{}; the leader cannot plan a remedy: {obstacle}", view.message);
        }
        views.push(view);
    }
    views
}

/// Builds the view of a maintenance, which reserves nodes so that an operator may stop them once it is granted.
pub fn maintenance(cluster: &Cluster, maintenance: &Maintenance, status: Option<&ClusterStatus>) -> MaintenanceView {
    let Maintenance { key: MaintenanceKey { target, .. }, by, nodes, state, plan, reason, began_at, due_at, .. } =
        maintenance.clone();
    // Since the grant, a failover can have made one of the nodes a primary with slots, or the other copies can have
    // failed. It must then not be stopped, so the maintenance is shown as not granted.
    let is_needed =
        |node| cluster.serves_slots(node) || status.is_some_and(|status| is_last_copy(cluster, node, status));
    let is_grant_outdated = state == MaintenanceState::Granted && nodes.iter().any(is_needed);
    let mut addresses: Vec<Address> = nodes.iter().map(|node| (&cluster.nodes[node].value).into()).collect();
    addresses.sort();
    let state = if is_grant_outdated { MaintenanceState::Requested } else { state };
    MaintenanceView { target, addresses, state, plan, by, reason, began_at: began_at.into(), due_at: due_at.into() }
}

/// Returns whether the shard of `node` owns slots, and the polls have found all its nodes outside a maintenance down.
fn is_last_copy(cluster: &Cluster, node: &NodeId, status: &ClusterStatus) -> bool {
    let Some(shard) = cluster.shard_of(node).map(|shard| &shard.value) else { return false };
    let is_down = |condition: Condition| condition != Condition::Unknown && !condition.is_available();
    let mut others = shard.nodes().filter(|other| !cluster.is_reserved(other));
    cluster.table.count_of(&shard.id) > 0 && others.all(|other| is_down(status.node(other).condition()))
}

/// Returns the version that a write produced, or the current version if nothing was committed.
pub fn version_after(receipt: Option<&CommandReceipt>, cluster: &Cluster) -> Version {
    receipt.and_then(|receipt| receipt.version).unwrap_or_else(|| cluster.version())
}

/// Builds the view of a slot: its shard, that shard's primary, and its move if clients have been notified of one.
pub fn slot(cluster: &Cluster, slot: Slot) -> SlotView {
    let shard = cluster.table.owner(slot).cloned();
    let primary = shard.as_ref().and_then(|id| cluster.shards.get(id)).map(|shard: &Arc<Versioned<Shard>>| {
        let node = cluster.nodes.get(&shard.value.primary).expect("a primary is a node of its cluster");
        NodeAddress::from(&node.value)
    });
    let covers = |moving: &&Moving| SlotRange::contains(moving.range, slot);
    SlotView {
        generation: cluster.generation.0,
        epoch: cluster.epoch.0,
        slot,
        shard,
        primary,
        moving: cluster.published_moves().iter().find(covers).map(MovingBody::from),
    }
}

/// Converts a collection size to `u32`. The state machine limits its collections to far fewer than 2^32 entries.
pub fn count(number: usize) -> u32 {
    u32::try_from(number).expect("the count fits in u32: the state machine limits collection sizes")
}
