//! Reports the nodes that reply but are not healthy, unless drift already explains that.

use std::collections::BTreeSet;

use slotkeeper_cluster_nodes::FlagHealth;
use slotkeeper_core::domain::{
    Condition, Drift, Finding, FindingCode, Node, NodeId, NodeState, Remedy, Slot, SlotSet, Topology, Until,
};

use super::addresses::describe_invalid_host;
use super::roles::may_follow_another_shard;
use super::{ExpectedChanges, is_node_absent, new_drift};
use crate::nodes::Survey;

/// Returns an item for each node that replies but is not healthy, unless `found` explains that. A replica that is only
/// synchronizing needs nothing, and is left out.
#[must_use]
pub fn unhealthy_nodes(
    topology: &Topology,
    survey: &Survey,
    expected_changes: &ExpectedChanges,
    found: &[Drift],
) -> Vec<Drift> {
    let absent = list_nodes_with(found, is_node_absent);
    let mut changing_role = list_nodes_with(found, is_role_change);
    changing_role.extend(&expected_changes.roles);

    let mut unhealthy = Vec::new();
    for shard in &topology.shards {
        for node in shard.nodes().filter(|node| node.state != NodeState::Lost && !absent.contains(&node.id)) {
            let Some(report) = survey.report(&node.id) else { continue };
            let describe = |detail, remedy| Drift {
                node: Some(node.id.clone()),
                shard: Some(shard.id.clone()),
                remedy,
                ..new_drift(Finding::Unhealthy { node: node.to_string(), detail })
            };
            if let Some(detail) = report.own_entry().and_then(describe_invalid_host) {
                unhealthy.push(describe(detail, Remedy::UseReachableAddress));
            }
            let Some(diagnosis) = &report.facts.diagnosis else { continue };
            let is_explained = match diagnosis.condition {
                Condition::Synchronizing => true,
                Condition::ReplicationDown => {
                    let follows_another_shard =
                        report.facts.is_linked_replica() && may_follow_another_shard(topology, shard, node);
                    absent.contains(&shard.primary.id) || changing_role.contains(&node.id) || follows_another_shard
                }
                _ => false,
            };
            if !is_explained {
                unhealthy.push(describe(diagnosis.detail.clone(), choose_remedy(found, &node.id, diagnosis.condition)));
            }
        }
    }
    unhealthy.sort_by_cached_key(|drift| drift.node.as_ref().map(|node| survey.nodes[node].condition()));
    if found.is_empty() && unhealthy.is_empty() {
        unhealthy.extend(misinformed_replicas(topology, survey));
    }
    unhealthy
}

/// Returns the nodes that have drift of a matching kind.
fn list_nodes_with(found: &[Drift], is_match: fn(FindingCode) -> bool) -> BTreeSet<&NodeId> {
    found.iter().filter(|drift| is_match(drift.code())).filter_map(|drift| drift.node.as_ref()).collect()
}

const fn is_role_change(kind: FindingCode) -> bool {
    matches!(kind, FindingCode::ReplicaElsewhere | FindingCode::MissingNode | FindingCode::Failover)
}

fn choose_remedy(found: &[Drift], node: &NodeId, condition: Condition) -> Remedy {
    match found.iter().find(|drift| drift.node.as_ref() == Some(node)) {
        // The usual advice for a wrong identity is to look at the drift. That is known here, so give its remedy.
        Some(drift) if condition == Condition::WrongIdentity => drift.remedy.clone(),
        _ => Remedy::Treat(condition),
    }
}

/// Finds replicas that answer `CLUSTERDOWN` because they flag a running slot owner as failed, or know no owner for a
/// slot. Such a replica serves no reads, but does not keep a plan from running.
fn misinformed_replicas(topology: &Topology, survey: &Survey) -> Vec<Drift> {
    let mut found = Vec::new();
    for shard in &topology.shards {
        for node in shard.replicas.iter().filter(|node| node.state != NodeState::Lost) {
            let Some(finding) = explain_down_replica(survey, node) else { continue };
            found.push(Drift {
                node: Some(node.id.clone()),
                shard: Some(shard.id.clone()),
                remedy: Remedy::Wait(Until::Gossip),
                ..new_drift(finding)
            });
        }
    }
    found
}

/// Returns why the replica `node` regards the cluster as down, if it does and its `CLUSTER NODES` output shows why.
fn explain_down_replica(survey: &Survey, node: &Node) -> Option<Finding> {
    let report = survey.report(&node.id).filter(|report| report.facts.serves == Some(false))?;
    let replica = node.to_string();
    if let Some(owner) = report.slot_owners().find(|entry| entry.health == FlagHealth::Failed) {
        return Some(Finding::OwnerFlaggedFailed { replica, owner: survey.nodes.get(&owner.id)?.address.to_string() });
    }
    let unknown: SlotSet = Slot::all().filter(|slot| report.owner(*slot).is_none()).collect();
    if unknown.is_empty() { None } else { Some(Finding::OwnerUnknownToReplica { replica, slots: unknown.ranges() }) }
}
