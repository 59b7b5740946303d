//! Reports failovers, and nodes whose role differs from the recorded one.

use slotkeeper_cluster_nodes::LineRole;
use slotkeeper_core::domain::{Drift, Finding, Node, NodeState, Remedy, Topology, TopologyShard, WrongRole};

use super::failover::{ObservedFailover, find_failover, is_second_primary};
use super::index::SurveyIndex;
use super::node_repairs::{can_reattach, is_taken_for_primary};
use super::{ExpectedChanges, new_drift, remedies};

/// Returns the changes of roles that no rollout is making on purpose.
pub(super) fn find(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    let mut found = Vec::new();
    for shard in &index.topology.shards {
        let failover = find_failover(index, shard);
        let failover = failover.as_ref();
        if let Some(ObservedFailover { from, to, .. }) =
            failover.filter(|failover| !expected_changes.promotes(failover))
        {
            let finding = Finding::Failover { shard: shard.id.clone(), from: index.name(from), to: index.name(to) };
            found.push(Drift { node: Some(to.clone()), shard: Some(shard.id.clone()), ..new_drift(finding) });
        }
        for node in shard.nodes().filter(|node| !expected_changes.roles.contains(&node.id)) {
            let Some(role) = find_wrong_role(index, expected_changes, shard, failover, node) else { continue };
            let finding = Finding::WrongRole { node: index.name(&node.id), shard: shard.id.clone(), role };
            found.push(Drift {
                node: Some(node.id.clone()),
                shard: Some(shard.id.clone()),
                remedy: choose_remedy(index, expected_changes, shard, failover, node),
                ..new_drift(finding)
            });
        }
    }
    found
}

/// Returns what is wrong with the role that `node` reports. `failover` is the confirmed failover of its shard.
fn find_wrong_role(
    index: &SurveyIndex<'_>,
    expected_changes: &ExpectedChanges,
    shard: &TopologyShard,
    failover: Option<&ObservedFailover>,
    node: &Node,
) -> Option<WrongRole> {
    let followed = match index.role(&node.id)? {
        LineRole::ReplicaOf(followed) => followed,
        LineRole::Master if !should_be_primary(shard, failover, node) => return Some(WrongRole::Promoted),
        _ => return None,
    };
    // If the followed primary is down, even a node of an emptied shard matters: it may have the last copy of the keys.
    if may_follow_another_shard(index.topology, shard, node) && !index.is_unreachable_owner(followed) {
        return None;
    }
    if index.shard_of(followed) != Some(&shard.id) {
        return Some(WrongRole::FollowsOtherShard(index.name(followed)));
    }
    if node.id == shard.primary.id && failover.is_none() {
        return Some(WrongRole::Demoted);
    }
    if is_taken_for_primary(index.survey, &node.id) {
        return Some(WrongRole::TakenForPrimary);
    }
    // The remaining faults are reported only if a repair can fix them.
    if !can_reattach(index, shard, &node.id) {
        None
    } else if *followed == shard.primary.id {
        Some(WrongRole::FollowsOldAddress(index.name(followed)))
    } else if expected_changes.roles.contains(followed) {
        None
    } else {
        Some(WrongRole::FollowsReplica(index.name(followed)))
    }
}

/// Whether `node` is the recorded primary or, after a confirmed failover, the promoted replica.
fn should_be_primary(shard: &TopologyShard, failover: Option<&ObservedFailover>, node: &Node) -> bool {
    let primary = failover.map_or(&shard.primary.id, |failover| &failover.to);
    node.id == *primary
}

/// Returns whether the shard of `node` was emptied on purpose. By default, its servers then follow other primaries.
pub(super) fn may_follow_another_shard(topology: &Topology, shard: &TopologyShard, node: &Node) -> bool {
    (node.state == NodeState::Draining || shard.weight.get() == 0) && topology.table.count_of(&shard.id) == 0
}

/// Returns the remedy for a node with a wrong role.
fn choose_remedy(
    index: &SurveyIndex<'_>,
    expected_changes: &ExpectedChanges,
    shard: &TopologyShard,
    failover: Option<&ObservedFailover>,
    node: &Node,
) -> Remedy {
    if can_reattach(index, shard, &node.id) {
        return Remedy::Repair;
    }
    if let Some(LineRole::ReplicaOf(followed)) = index.role(&node.id)
        && index.is_unreachable_owner(followed)
    {
        // The node may have the last copy of that owner's keys. An import keeps it where it is.
        return remedies::import(index);
    }
    let is_shard_empty = index.topology.table.count_of(&shard.id) == 0;
    let is_leaving_replica = node.state != NodeState::Active && !should_be_primary(shard, failover, node);
    if (is_shard_empty || is_leaving_replica) && !index.claims.has(&node.id) {
        return remedies::remove(index, &node.id);
    }
    if is_second_primary(index, &shard.id, &node.id, expected_changes) {
        // The repair merges the slots of the two primaries.
        return Remedy::Repair;
    }
    // The import accepts the node's present role.
    remedies::import(index)
}
