//! Chooses and orders the actions of a plan that concern nodes: joins, promotions, replica moves and removals.
//!
//! The `actions` module calls these functions while it builds a plan, with a copy of the cluster that already has the
//! changes which the user has asked for. They return single actions or *waves*: groups of actions that can run
//! concurrently. `facts` is what the servers have just reported, or `None` if they were not queried.
//!
//! A node is *active*, *draining* (on its way out, but still running) or *lost* (given up as dead). *Drained* means
//! draining or lost. A node is *unjoined* if it is on record, but no action has added its server to the cluster yet. It
//! is *reserved* during a maintenance, in which its server may be stopped.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Address, HealthStatus, NodeFacts, NodeId, NodeState, PlanBody, Rejection, Shard, ShardId, ShardState,
    plural,
};
use slotkeeper_planner::{self as planner, Facts};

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
        // The exception is a replica whose address now belongs to another server, which has taken its place. Such a
        // node is on record under a placeholder address (`is_former`).
        let is_half_drained = slots > 0 && shard.state == ShardState::Draining;
        let is_replaced = Address::from(&cluster.nodes[node].value).is_former() && primary != node;
        if strategy.repairs() && is_half_drained && !is_replaced {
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

/// Returns a promotion for each shard that has a replica of a higher [`Rank`] than its primary.
pub fn choose_promotions(
    cluster: &Cluster,
    facts: Option<&Facts>,
    replica_moves: &[(NodeId, ShardId)],
) -> Vec<ActionKind> {
    let mut promotions = Vec::new();
    for shard in cluster.shards.values().map(|shard| &shard.value) {
        // If the plan interrupts a rollout, that rollout replaces the primaries that it drains when it continues.
        if cluster.has_rollout() && !cluster.is_lost(&shard.primary) && !cluster.changes_nodes_of(shard) {
            continue;
        }
        let mut candidates = Vec::new();
        for replica in &shard.replicas {
            let leaves_shard = replica_moves.iter().any(|(moved, target)| moved == replica && *target != shard.id);
            if !leaves_shard && will_have_data(cluster, facts, shard, replica) {
                candidates.push(replica);
            }
        }
        // `max_by_key` returns the last of equal candidates, so the reversal makes the first replica win a tie.
        let best = candidates.into_iter().rev().max_by_key(|replica| rate_candidate(cluster, facts, shard, replica));
        if let Some(best) = best
            && rank(cluster, best) > rank(cluster, &shard.primary)
        {
            promotions.push(ActionKind::Promote {
                shard: shard.id.clone(),
                from: shard.primary.clone(),
                to: best.clone(),
            });
        }
    }
    promotions
}

/// Returns whether `replica` will have the data of its shard by the time that the plan would promote it.
fn will_have_data(cluster: &Cluster, facts: Option<&Facts>, shard: &Shard, replica: &NodeId) -> bool {
    let brings_own_keys = facts.is_some_and(|facts| facts.returning.contains(replica));
    if cluster.has_joined(replica) || brings_own_keys {
        return true;
    }
    // A new replica copies the primary when it joins, which a lost primary does not allow. A cache needs no copy.
    let can_sync = rank(cluster, &shard.primary) > Rank::Lost || !cluster.driver.capabilities().moves_data;
    can_sync && will_join(cluster, replica)
}

/// Rates `replica` as the next primary of `shard`. A greater value is better.
fn rate_candidate(cluster: &Cluster, facts: Option<&Facts>, shard: &Shard, replica: &NodeId) -> impl Ord + use<> {
    let is_outside_maintenance = !cluster.is_reserved(replica);
    let is_healthy = cluster.health_status(replica) == HealthStatus::Healthy;
    let (is_linked, offset) = sync_status(facts, replica);
    // A linked replica will receive the remaining writes, unless the primary is lost. A link to a lost primary seems up
    // only if the replica was cut off before the failure, so it must not count in the replica's favor.
    let catches_up = is_linked && rank(cluster, &shard.primary) > Rank::Lost;
    // `has_all_values` is the counterpart for memcached, which has no replication: the leader has filled the replica.
    let is_ready = (catches_up && !has_disk_error(facts, replica)) || cluster.has_all_values(replica);
    // The offset of a server that is empty or does not run as a replica says nothing about the shard's data, so these
    // two facts count before the offset. Each is `None`, the lowest value, if nothing is known about the server.
    let observed = facts.and_then(|facts| facts.nodes.get(replica));
    let has_keys = observed.map(|node| node.keys.is_some_and(|keys| keys > 0));
    let runs_as_replica = observed.map(NodeFacts::is_replica);

    // The criteria, from the most important to the least.
    (
        rank(cluster, replica),
        is_outside_maintenance,
        is_healthy,
        is_ready,
        catches_up,
        has_keys,
        runs_as_replica,
        offset,
    )
}

/// Adds a promotion for each of `primaries`, in place of any other promotion in the same shard.
///
/// If a user lists servers without grouping them, the planner chooses these primaries to spread them over the hosts.
/// Nothing is added if one of them cannot take over, because the other promotions alone could crowd another host.
pub fn promote_placed(
    promotions: &mut Vec<ActionKind>,
    cluster: &Cluster,
    facts: Option<&Facts>,
    primaries: &[(NodeId, ShardId)],
) {
    let mut placed = BTreeMap::new();
    for (node, id) in primaries {
        let Some(shard) = cluster.shards.get(id).map(|shard| &shard.value) else { return };
        if shard.primary == *node {
            continue;
        }
        // A node that joins or changes its shard in this plan is synchronized by that action.
        let arrives = !cluster.has_joined(node) || !shard.replicas.contains(node);
        let (is_linked, _) = sync_status(facts, node);
        let will_be_in_sync = arrives || is_linked;
        let is_primary_readable = cluster.may_hold_data(&shard.primary) && !has_disk_error(facts, &shard.primary);
        let is_active = cluster.nodes.get(node).is_some_and(|node| node.value.state == NodeState::Active);
        let is_fit = is_active && !cluster.is_reserved(node) && !has_disk_error(facts, node);
        if !is_primary_readable || !is_fit || !will_be_in_sync {
            return;
        }
        placed.insert(id, ActionKind::Promote { shard: id.clone(), from: shard.primary.clone(), to: node.clone() });
    }
    promotions.retain(|kind| !matches!(kind, ActionKind::Promote { shard, .. } if placed.contains_key(shard)));
    promotions.extend(placed.into_values());
}

/// Ranks a node as a candidate for primary.
pub fn rank(cluster: &Cluster, node: &NodeId) -> Rank {
    match cluster.nodes.get(node).map(|node| node.value.state) {
        Some(NodeState::Active) => Rank::Active,
        Some(NodeState::Draining) => Rank::Draining,
        Some(NodeState::Lost) | None => Rank::Lost,
    }
}

/// Returns whether a replica is reachable and connected to its primary, and its replication offset.
fn sync_status(facts: Option<&Facts>, node: &NodeId) -> (bool, u64) {
    let replica = facts.and_then(|facts| facts.nodes.get(node)).filter(|replica| replica.outage().is_none());
    replica.map_or((false, 0), |replica| (replica.is_linked_replica(), replica.offset.unwrap_or(0)))
}

pub fn has_disk_error(facts: Option<&Facts>, node: &NodeId) -> bool {
    facts.and_then(|facts| facts.nodes.get(node)).is_some_and(|node| node.has_disk_error)
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{ClusterName, DriverKind, ReplicaFacts, ReplicationRole};

    use super::*;
    use crate::state::fixture::{command, create, id};
    use crate::state::{Change, State};

    #[test]
    fn lost_primary_is_replaced_by_the_replica_with_the_most_writes() {
        let [old, cut_off, current] = ["a", "b", "c"].map(|digit| id::<NodeId>(&digit.repeat(40)));
        let text = format!(
            "{old} h:1@2 master - 0 0 1 connected 0-16383\n{cut_off} h:3@4 slave {old} 0 0 1 connected\n\
             {current} h:5@6 slave {old} 0 0 1 connected\n"
        );
        let imported = slotkeeper_cluster_nodes::adopt(text.as_bytes(), None).unwrap();
        let import =
            Change::Import { nodes: imported.nodes, shards: imported.shards, table: imported.table, replaces: None };
        let mut state = State::default();
        state.apply(&command(0, create("main", DriverKind::Redis))).outcome.unwrap();
        let cluster = state.clusters[&id::<ClusterName>("main")].with_changes(&[import]).unwrap();
        let replica = |is_linked, offset| NodeFacts {
            role: ReplicationRole::Replica(ReplicaFacts { is_linked, ..ReplicaFacts::default() }),
            offset: Some(offset),
            ..NodeFacts::default()
        };
        let nodes = [(cut_off.clone(), replica(true, 100)), (current.clone(), replica(false, 400))].into();
        let facts = Facts { nodes, ..Facts::default() };
        for (lost, expected) in [(true, &current), (false, &cut_off)] {
            let drained = cluster.with_changes(&[Change::DrainNode { node: old.clone(), lost }]).unwrap();
            assert_eq!(choose_promotions(&drained, Some(&facts), &[])[0].nodes(), [&old, expected]);
        }
    }
}
