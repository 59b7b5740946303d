//! Chooses and orders the joins, promotions, replica moves and removals of a plan.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Address, HealthStatus, NodeId, NodeState, PlanBody, Rejection, Shard, ShardId, ShardState, plural,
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

/// Groups the moves into waves. Skips those that are done or have become impossible since an earlier plan had them.
pub fn order_replica_moves(cluster: &Cluster, mut moves: Vec<(NodeId, ShardId)>) -> Vec<Vec<ActionKind>> {
    moves.retain(|(node, to)| {
        let is_elsewhere = |shard: &Shard| shard.id != *to && shard.primary != *node;
        cluster.shards.contains_key(to) && cluster.shard_of(node).is_some_and(|shard| is_elsewhere(&shard.value))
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
    let is_drained = |node: &&NodeId| cluster.is_drained(node);
    let promoted = body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::Promote { shard, to, .. } => Some((shard, to)),
        _ => None,
    });
    let promoted: BTreeMap<&ShardId, &NodeId> = promoted.collect();
    let mut ordered = BTreeSet::new();
    for node in nodes.iter().filter(is_drained) {
        let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
        let primary = promoted.get(&shard.id).copied().unwrap_or(&shard.primary);
        let slots = body.shards.iter().find(|change| change.id == shard.id).map_or(0, |change| change.after);
        // A repair moves only the slots of lost shards, so it leaves a half-drained shard as it is.
        let is_replaced = Address::from(&cluster.nodes[node].value).is_former() && primary != node;
        if slots > 0 && shard.state == ShardState::Draining && strategy.repairs() && !is_replaced {
            continue;
        }
        if primary != node {
            ordered.insert((false, node));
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
        ordered.extend(shard.nodes().filter(is_drained).map(|member| (member == primary, member)));
    }
    Ok(ordered.into_iter().map(|(_, node)| node.clone()).collect())
}

/// Returns the waves of actions that join the new nodes: the primaries, then the replicas. The first node of a cluster
/// joins alone, so that the others have a peer to meet.
pub fn joins(cluster: &Cluster) -> Vec<Vec<ActionKind>> {
    let mut waves = vec![Vec::new(); 3];
    let mut has_members = cluster.unjoined.len() < cluster.nodes.len();
    for node in cluster.unjoined.keys().filter(|node| will_join(cluster, node)) {
        let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
        let replica_of = (shard.primary != *node).then(|| shard.id.clone());
        let wave = if replica_of.is_some() { 2 } else { usize::from(std::mem::replace(&mut has_members, true)) };
        waves[wave].push(ActionKind::Join { node: node.clone(), replica_of });
    }
    waves
}

/// Returns whether the next plan joins this unjoined node: it is active, an active replica needs it as its primary, or it
/// replaces a node of a draining shard. An interrupted rollout joins its nodes itself.
pub fn will_join(cluster: &Cluster, node: &NodeId) -> bool {
    if cluster.has_rollout() && !cluster.changes_node(node) {
        return false;
    }
    let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
    let leads_active_shard = shard.primary == *node && shard.state == ShardState::Active;
    let continues_drain = shard.state == ShardState::Draining && cluster.continues_drain(&cluster.nodes[node].value);
    rank(cluster, node) == Rank::Active || leads_active_shard || continues_drain
}

/// Returns a promotion for each shard that has a replica in a better state than its primary (active is better than
/// draining, which is better than lost). Among replicas in the same state, one outside maintenance is preferred,
/// then a healthy one, and then the most up-to-date one. A replica that moves to another shard is no candidate.
pub fn promotions(cluster: &Cluster, facts: Option<&Facts>, replica_moves: &[(NodeId, ShardId)]) -> Vec<ActionKind> {
    let shards = cluster.shards.values().map(|shard| &shard.value);
    // An interrupted rollout replaces the primaries that it drains itself.
    let is_concerned =
        |shard: &&Shard| !cluster.has_rollout() || cluster.is_lost(&shard.primary) || cluster.changes_nodes_of(shard);
    shards
        .filter(is_concerned)
        .filter_map(|shard| {
            let is_healthy = |node: &NodeId| cluster.health_status(node) == HealthStatus::Healthy;
            let fitness = |node: &&NodeId| {
                let (is_linked, offset) = sync_status(facts, node);
                // A link to a lost primary seems up only if the replica was cut off before the failure.
                let catches_up = is_linked && rank(cluster, &shard.primary) > Rank::Lost;
                // The offset of a node that is no replica says nothing about the shard's data.
                let copy =
                    facts.and_then(|facts| facts.nodes.get(*node)).map(|node| (node.keys > Some(0), node.is_replica()));
                let is_ready = catches_up && !has_disk_error(facts, node);
                let is_ready = is_ready || cluster.has_all_values(node);
                (rank(cluster, node), !cluster.is_reserved(node), is_healthy(node), is_ready, catches_up, copy, offset)
            };
            // A new replica gets its data from the primary when it joins. A cache needs no data.
            let can_sync = rank(cluster, &shard.primary) > Rank::Lost || !cluster.driver.capabilities().moves_data;
            let returns = |node: &NodeId| facts.is_some_and(|facts| facts.returning.contains(node));
            let will_have_data =
                |node: &&NodeId| cluster.has_joined(node) || returns(node) || can_sync && will_join(cluster, node);
            let stays = |node: &&NodeId| replica_moves.iter().all(|(moved, to)| moved != *node || *to == shard.id);
            let best = shard.replicas.iter().rev().filter(will_have_data).filter(stays).max_by_key(fitness)?;
            (rank(cluster, best) > rank(cluster, &shard.primary)).then(|| ActionKind::Promote {
                shard: shard.id.clone(),
                from: shard.primary.clone(),
                to: best.clone(),
            })
        })
        .collect()
}

/// Promotes the `primaries` that the placement of a list has chosen, in place of other replicas of their shards.
///
/// Does nothing if one of them cannot take over, because the others alone could crowd another host.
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
        // A node that arrives with this plan is synchronized by its own action.
        let arrives = !cluster.has_joined(node) || !shard.replicas.contains(node);
        let (is_linked, _) = sync_status(facts, node);
        let has_source = cluster.may_hold_data(&shard.primary) && !has_disk_error(facts, &shard.primary);
        let is_active = cluster.nodes.get(node).is_some_and(|node| node.value.state == NodeState::Active);
        let is_fit = is_active && !cluster.is_reserved(node) && !has_disk_error(facts, node);
        if !(has_source && is_fit && (arrives || is_linked)) {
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
    use slotkeeper_core::domain::{ClusterName, DriverKind, NodeFacts, ReplicaFacts, ReplicationRole};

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
            assert_eq!(promotions(&drained, Some(&facts), &[])[0].nodes(), [&old, expected]);
        }
    }
}
