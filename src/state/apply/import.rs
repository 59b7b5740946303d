//! Implements `Change::Import`, which replaces all nodes, shards and slot owners of a cluster in one step. The topology
//! comes from running servers or from a file, and no data moves.
//!
//! The import validates the whole topology, because it bypasses the checks of the single changes. An error can leave
//! `cluster` half changed, so the caller must then discard it.
//!
//! An old `ETag` must never match different content. Every imported item therefore first gets a revision above
//! `Cluster::revision_high`, the highest one used so far. `carry_over_revisions` then corrects those that existed
//! before.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use slotkeeper_core::domain::{
    Node, NodeId, NodeState, Preparation, Rejection, Shard, ShardId, ShardState, SharedMap, SlotTable, Version, plural,
};

use super::ChangeLog;
use super::nodes::{check_port, check_shard_settings, has_active_node};
use crate::state::{AuditEvent, Cluster, Nodes, Shards, Versioned};

/// Sets the cluster's nodes, shards and slot table. The cluster must be empty, or its current version must equal
/// `replaces`. The cluster id does not change, so existing clients accept the new topology.
pub(super) fn import(
    cluster: &mut Cluster,
    nodes: &[Node],
    shards: &[Shard],
    table: &SlotTable,
    replaces: Option<Version>,
    log: &mut ChangeLog,
) -> Result<(), Rejection> {
    check_replaceable(cluster, replaces)?;
    cluster.table = SlotTable::new();
    cluster.revision_high = cluster.highest_revision();
    let old_nodes = take(&mut cluster.nodes);
    let old_shards = take(&mut cluster.shards);
    if shards.is_empty() {
        return Err(Rejection::invalid("shards", &"must not be empty"));
    }
    insert_nodes(cluster, nodes, &old_nodes)?;
    insert_shards(cluster, shards, table)?;
    if !cluster.shards.keys().eq(table.shards()) {
        return Err(Rejection::invalid("table", &"must list the same shards as `shards`"));
    }
    cluster.table = table.clone();
    // Invalidate ETags that were issued before the import.
    cluster.revision += 1;
    carry_over_revisions(cluster, &old_nodes, &old_shards);
    // Every imported node is a member. Take it off the list of removed nodes, whose return would be reported as a
    // fault, and off the list of nodes that still wait for a plan to join them.
    cluster.removed.retain(|removed| !cluster.nodes.contains_key(removed));
    cluster.unjoined = SharedMap::new();
    cluster.key_counts = SharedMap::new();
    let unassigned = table.unassigned_count();
    log.audit.push(AuditEvent::ClusterImported { shards: shards.len(), nodes: nodes.len(), unassigned, replaces });
    Ok(())
}

/// Checks that the present topology, if there is one, may be replaced.
fn check_replaceable(cluster: &Cluster, replaces: Option<Version>) -> Result<(), Rejection> {
    let name = &cluster.name;
    let shards = cluster.shards.len();
    let current = cluster.version();
    if replaces.is_none() && shards > 0 {
        let reason =
            format!("cluster {name} already has {}; adoption requires an empty cluster", plural(shards, "shard"));
        return Err(Rejection::conflict(reason));
    }
    if let Some(version) = replaces
        && version != current
    {
        let reason = format!("cluster {name} is at version {current}, expected {version}; retry the adoption");
        return Err(Rejection::conflict(reason));
    }
    if shards > 0
        && let Some(open) = cluster.plans.values().find(|record| record.state().can_act())
    {
        let plan = &open.plan.id;
        let state = open.state();
        let reason = format!("the table cannot be replaced while plan {plan} is {state}: withdraw it first");
        return Err(Rejection::conflict_until(reason, Preparation::WithdrawPlan(plan.clone())));
    }
    Ok(())
}

/// Adds `nodes`, whose IDs and addresses must be unique. `old_nodes` are those from before the import.
fn insert_nodes(cluster: &mut Cluster, nodes: &[Node], old_nodes: &Nodes) -> Result<(), Rejection> {
    let mut addresses = BTreeSet::new();
    for node in nodes {
        check_port(&node.id, node.port)?;
        if !addresses.insert((&node.host, node.port)) {
            return Err(Rejection::Exists { what: "address".to_owned(), id: node.to_string() });
        }
        // `announced` is the address that a server gives to clients. The leader reads it from the server, so a value in
        // the import is ignored.
        let mut imported = Node { announced: None, ..node.clone() };
        if let Some(old) = old_nodes.get(&node.id) {
            // Keep publishing the node's previously announced address until the leader reads it from the server again.
            if old_nodes.at(&node.host, node.port) == Some(&node.id) {
                imported.announced.clone_from(&old.value.announced);
            }
            // The import may list a node that is down as `Lost`, which means dead. If it is only stopped for a
            // maintenance, it keeps its state.
            if node.state == NodeState::Lost && cluster.is_reserved(&node.id) {
                imported.state = old.value.state;
            }
        }
        let is_duplicate = cluster.nodes.insert(Versioned::above(cluster.revision_high, imported));
        if is_duplicate {
            return Err(Rejection::Exists { what: "node".to_owned(), id: node.id.to_string() });
        }
    }
    Ok(())
}

/// Adds `shards`, and checks that each node is in exactly one of them.
fn insert_shards(cluster: &mut Cluster, shards: &[Shard], table: &SlotTable) -> Result<(), Rejection> {
    let mut placed: BTreeMap<NodeId, ShardId> = BTreeMap::new();
    for shard in shards {
        let shard = normalize_shard(cluster, shard, table)?;
        for node in shard.nodes() {
            if let Some(other) = placed.insert(node.clone(), shard.id.clone()) {
                let reason = format!("node {node} is in shard {other} and in shard {}", shard.id);
                return Err(Rejection::invalid("shards", &reason));
            }
        }
        let id = shard.id.clone();
        let is_duplicate = cluster.shards.insert(Versioned::above(cluster.revision_high, shard));
        if is_duplicate {
            return Err(Rejection::Exists { what: "shard".to_owned(), id: id.to_string() });
        }
    }
    if let Some(node) = cluster.nodes.keys().find(|id| !placed.contains_key(*id)) {
        return Err(Rejection::invalid("nodes", &format!("node {node} is in no shard")));
    }
    Ok(())
}

/// Gives each node and shard that existed before the import its old revision if it is unchanged, and the next one
/// otherwise. `Versioned::after` returns `None` for an unchanged value.
fn carry_over_revisions(cluster: &mut Cluster, old_nodes: &Nodes, old_shards: &Shards) {
    for old in old_nodes.values() {
        if let Some(current) = cluster.nodes.get(&old.value.id).map(|current| current.value.clone()) {
            let revision = old.revision;
            cluster.nodes.insert(old.after(current.clone()).unwrap_or(Versioned { revision, value: current }));
        }
    }
    for old in old_shards.values() {
        if let Some(current) = cluster.shards.get(&old.value.id).map(|current| current.value.clone()) {
            let revision = old.revision;
            cluster.shards.insert(old.after(current.clone()).unwrap_or(Versioned { revision, value: current }));
        }
    }
}

/// Validates a shard and makes its state consistent with its nodes: it is draining if and only if no node is active. If
/// it is imported as draining, its active nodes in `cluster` become draining too.
fn normalize_shard(cluster: &mut Cluster, shard: &Shard, table: &SlotTable) -> Result<Shard, Rejection> {
    let mut shard = shard.clone();
    shard.replicas.sort();
    check_shard_settings(&shard, table)?;
    for id in shard.nodes() {
        let mut node = cluster.nodes.get(id).ok_or_else(|| Rejection::not_found("node", id))?.value.clone();
        if shard.state == ShardState::Draining && node.state == NodeState::Active {
            node.state = NodeState::Draining;
            cluster.nodes.insert(Versioned::above(cluster.revision_high, node));
        }
    }
    shard.state = if has_active_node(cluster, &shard) { ShardState::Active } else { ShardState::Draining };
    Ok(shard)
}
