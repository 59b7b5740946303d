//! Chooses the replicas that a plan promotes: in place of a draining or lost primary, or to spread the primaries over
//! the hosts.
//!
//! `cluster` already has the changes of the request. `facts` is what the servers have just reported, or `None` if they
//! were not queried.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionKind, HealthStatus, NodeFacts, NodeId, NodeState, Shard, ShardId};
use slotkeeper_planner::Facts;

use super::roles::{Rank, rank, will_join};
use crate::controller::Cluster;

/// Returns a promotion for each shard that has a replica of a higher [`Rank`] than its primary. Of equally
/// ranked replicas, one that is `failing` its probe is the last choice.
pub fn choose_promotions(
    cluster: &Cluster,
    facts: Option<&Facts>,
    replica_moves: &[(NodeId, ShardId)],
    failing: &BTreeSet<NodeId>,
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
        let best = candidates.into_iter().rev().max_by_key(|replica| {
            (rank(cluster, replica), !failing.contains(*replica), rate_candidate(cluster, facts, shard, replica))
        });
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

/// Rates `replica` as the next primary of `shard`, among replicas of the same rank. A greater value is better.
fn rate_candidate(cluster: &Cluster, facts: Option<&Facts>, shard: &Shard, replica: &NodeId) -> impl Ord + use<> {
    let is_outside_maintenance = !cluster.is_reserved(replica);
    let is_healthy = cluster.health_status(replica) == HealthStatus::Healthy;
    let offset = find_running(facts, replica).and_then(|node| node.offset).unwrap_or(0);
    // A linked replica will receive the remaining writes, unless the primary is lost. A link to a lost primary seems up
    // only if the replica was cut off before the failure, so it must not count in the replica's favor.
    let catches_up = is_linked(facts, replica) && rank(cluster, &shard.primary) > Rank::Lost;
    // `has_all_values` is the counterpart for memcached, which has no replication: the leader has filled the replica.
    let is_ready = (catches_up && !has_disk_error(facts, replica)) || cluster.has_all_values(replica);
    // The offset of a server that is empty or does not run as a replica says nothing about the shard's data, so these
    // two facts count before the offset. Each is `None`, the lowest value, if nothing is known about the server.
    let observed = facts.and_then(|facts| facts.nodes.get(replica));
    let has_keys = observed.map(|node| node.keys.is_some_and(|keys| keys > 0));
    let runs_as_replica = observed.map(NodeFacts::is_replica);

    // The criteria, from the most important to the least.
    (is_outside_maintenance, is_healthy, is_ready, catches_up, has_keys, runs_as_replica, offset)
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
        let will_be_in_sync = arrives || is_linked(facts, node);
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

/// Returns the facts of a node, unless it is down.
fn find_running<'f>(facts: Option<&'f Facts>, node: &NodeId) -> Option<&'f NodeFacts> {
    facts?.nodes.get(node).filter(|node| node.outage().is_none())
}

/// Returns whether a replica is running and connected to its primary.
fn is_linked(facts: Option<&Facts>, replica: &NodeId) -> bool {
    find_running(facts, replica).is_some_and(NodeFacts::is_linked_replica)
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
            assert_eq!(choose_promotions(&drained, Some(&facts), &[], &[].into())[0].nodes(), [&old, expected]);
        }
    }
}
