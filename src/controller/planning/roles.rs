//! Orders the actions of a plan that join, move and remove nodes.
//!
//! `cluster` already has the changes of the request. Its `unjoined` nodes are on record, but still need an action that
//! joins them. Here, *drained* means draining or lost.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Address, NodeId, NodeState, PlanBody, Rejection, Shard, ShardId, ShardState, plural,
};
use slotkeeper_planner as planner;

use super::task::Strategy;
use crate::controller::Cluster;

/// How well a node's state suits a primary, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    Lost,
    Draining,
    Active,
}

/// Groups the moves of replicas to other shards into waves. Each move is a node and its new shard.
pub fn order_replica_moves(cluster: &Cluster, mut moves: Vec<(NodeId, ShardId)>) -> Vec<Vec<ActionKind>> {
    // Skip the moves that are done or have become impossible, for example because the node is a primary now.
    moves.retain(|(node, target)| {
        let Some(current) = cluster.shard_of(node).map(|shard| &shard.value) else { return false };
        cluster.shards.contains_key(target) && current.id != *target && current.primary != *node
    });
    if moves.is_empty() {
        return Vec::new();
    }
    let shards: Vec<&Shard> = cluster.shards.values().map(|shard| &shard.value).collect();
    let is_active = |node: &NodeId| rank(cluster, node) == Rank::Active;
    planner::order_replica_moves(&shards, is_active, |shard| is_active(&shard.primary), moves)
}

/// Returns those of `nodes` that are drained, in the order in which they can leave after the actions of `body`:
/// replicas first. The replicas of a primary leave with it.
///
/// # Errors
/// Fails if one of them still serves slots after `body`.
pub fn order_removals(
    cluster: &Cluster,
    body: &PlanBody,
    nodes: &[NodeId],
    strategy: &Strategy,
) -> Result<Vec<NodeId>, Rejection> {
    let mut new_primaries = BTreeMap::new();
    for action in &body.actions {
        if let ActionKind::Promote { shard, to, .. } = &action.kind {
            new_primaries.insert(shard, to);
        }
    }
    let mut replicas = BTreeSet::new();
    let mut primaries = BTreeSet::new();
    for node in nodes.iter().filter(|node| cluster.is_drained(node)) {
        let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
        // The primary and the slot count of the shard once the actions have run.
        let primary = new_primaries.get(&shard.id).copied().unwrap_or(&shard.primary);
        let slots = body.shards.iter().find(|change| change.id == shard.id).map_or(0, |change| change.after);

        // A repair moves only the slots of lost shards, so a half-drained shard keeps its slots and needs its nodes.
        // The exceptions are a lost replica, and one whose address now belongs to another server, which has taken its
        // place. Such a node is on record under a placeholder address (`is_former`).
        let is_half_drained = slots > 0 && shard.state == ShardState::Draining;
        let is_replaced = Address::from(&cluster.nodes[node].value).is_former() && primary != node;
        let is_dead_replica = cluster.is_lost(node) && primary != node;
        if strategy.repairs() && is_half_drained && !is_replaced && !is_dead_replica {
            continue;
        }
        if primary != node {
            replicas.insert(node);
            continue;
        }
        if slots > 0 {
            return Err(Rejection::conflict(format!(
                "cannot remove {}: it would keep {}, because they are pinned or the goal limits the moves; to drain it \
                 in part, set the option `keep`",
                cluster.nodes[node].value,
                plural(slots as usize, "slot")
            )));
        }
        primaries.insert(node);
        replicas.extend(shard.nodes().filter(|member| *member != primary && cluster.is_drained(member)));
    }
    Ok(replicas.into_iter().chain(primaries).cloned().collect())
}

/// Returns the waves of actions that join the new nodes: the primaries, then the replicas. The first node of a cluster
/// joins alone, so that the others have a peer to meet.
pub fn order_joins(cluster: &Cluster) -> Vec<Vec<ActionKind>> {
    let mut founder = Vec::new();
    let mut primaries = Vec::new();
    let mut replicas = Vec::new();
    let is_new_cluster = cluster.unjoined.len() >= cluster.nodes.len();
    for node in cluster.unjoined.keys().filter(|node| will_join(cluster, node)) {
        let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
        if shard.primary != *node {
            replicas.push(ActionKind::Join { node: node.clone(), replica_of: Some(shard.id.clone()) });
            continue;
        }
        let wave = if is_new_cluster && founder.is_empty() { &mut founder } else { &mut primaries };
        wave.push(ActionKind::Join { node: node.clone(), replica_of: None });
    }
    vec![founder, primaries, replicas]
}

/// Returns whether the next plan joins this unjoined node. It does if the node is active, if an active replica needs it
/// as its primary, or if it replaces a node of a draining shard.
pub fn will_join(cluster: &Cluster, node: &NodeId) -> bool {
    // If the plan interrupts a rollout, that rollout joins its own nodes when it continues.
    if cluster.has_rollout() && !cluster.changes_node(node) {
        return false;
    }
    let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
    let leads_active_shard = shard.primary == *node && shard.state == ShardState::Active;
    // A repair replaces a reset server of a draining shard with a node that is draining too. That node must still join,
    // so that the shard's remaining slots keep all their copies.
    let continues_drain = shard.state == ShardState::Draining && cluster.continues_drain(&cluster.nodes[node].value);
    rank(cluster, node) == Rank::Active || leads_active_shard || continues_drain
}

/// Ranks a node as a candidate for primary.
pub fn rank(cluster: &Cluster, node: &NodeId) -> Rank {
    match cluster.nodes.get(node).map(|node| node.value.state) {
        Some(NodeState::Active) => Rank::Active,
        Some(NodeState::Draining) => Rank::Draining,
        Some(NodeState::Lost) | None => Rank::Lost,
    }
}
