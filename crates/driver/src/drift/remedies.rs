//! Chooses the remedies that depend on the whole cluster or on more than one finding.
//!
//! A *remedy* tells the operator what to do about one item of drift. The main ones are:
//!
//! - *Repair*: run a plan that makes the servers match the recorded topology.
//! - *Import*: record the servers' present layout as the topology.
//! - *Give up*: declare that the nodes that are down will not return.
//!
//! Each check in `drift` picks a remedy for its own finding, and [`order`] then corrects them all together.

use slotkeeper_core::domain::{Address, Condition, Drift, FindingCode, NodeId, NodeState, Remedy, SlotSet, Until};

use super::index::SurveyIndex;
use super::{ExpectedChanges, find_replaced_nodes};

/// Returns the remedy for a kind of drift if nothing else is known.
pub(super) const fn choose_default(kind: FindingCode) -> Remedy {
    match kind {
        FindingCode::ClusterDown | FindingCode::MarkedFailed | FindingCode::UnknownNode => Remedy::Wait(Until::Gossip),
        FindingCode::Failover => Remedy::Wait(Until::Recorded),
        FindingCode::StrayKeys => Remedy::CollectKeys,
        FindingCode::Unreachable | FindingCode::UnhealthyNode => Remedy::Treat(Condition::Unknown),
        _ => Remedy::Repair,
    }
}

/// Returns an import from the primary that knows the most nodes.
pub(super) fn import(index: &SurveyIndex<'_>) -> Remedy {
    let seed = index.readings.iter().max_by_key(|(id, reading)| (index.claims.has(id), reading.node_count()));
    seed.map_or(Remedy::Wait(Until::Gossip), |(id, _)| Remedy::Import(index.members[id].1.clone()))
}

/// Returns a repair, unless it could not read the keys of one of `slots`.
pub(super) fn choose_for_slots(index: &SurveyIndex<'_>, unrepairable: &SlotSet, slots: &SlotSet) -> Remedy {
    if slots.iter().any(|slot| unrepairable.contains(slot)) { import(index) } else { Remedy::Repair }
}

/// Returns the remedy for a node that is down. [`order`] adds the other such nodes.
pub(super) fn give_up(address: &Address, may_have_moved: bool) -> Remedy {
    Remedy::GiveUp { nodes: vec![address.clone()], may_have_moved, may_have_successor: false }
}

/// Replaces each remedy that cannot succeed yet with the one that must come first. The topology must show where the
/// data is before a node is given up, and no repair runs while a primary is down.
pub(super) fn order(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges, found: &mut [Drift]) {
    let down = list_down_nodes(expected_changes, found);
    let lacks_primary = index.topology.shards.iter().any(|shard| down.contains(&&shard.primary.id));
    let are_replicas = down.iter().all(|node| is_needed_replica(index, node));
    let required_import = find_required_import(found, lacks_primary);
    let have_others_moved = found.iter().any(|drift| drift.code() == FindingCode::StaleAddress);

    let mut addresses: Vec<Address> = down.iter().map(|node| index.survey.nodes[*node].address.clone()).collect();
    addresses.sort();
    let has_replaced_node = addresses.iter().any(Address::is_placeholder)
        || find_replaced_nodes(index.survey).iter().any(|node| index.shard_of(node).is_none());
    // A node that another has replaced is marked as lost already, and no command can name it by its address.
    addresses.retain(|address| !address.is_former());

    for Drift { remedy, .. } in found {
        let changes_servers = remedy.is_repair() || matches!(remedy, Remedy::GiveUp { .. });
        if changes_servers && let Some(import) = &required_import {
            remedy.clone_from(import);
            continue;
        }
        let may_have_moved = match remedy {
            Remedy::GiveUp { may_have_moved, .. } => *may_have_moved || have_others_moved,
            _ if remedy.is_repair() && lacks_primary => have_others_moved,
            _ => continue,
        };
        // Each such remedy names all nodes that are down, so that the operator can give them up in one plan.
        let nodes = addresses.clone();
        let are_certainly_dead = !may_have_moved && !has_replaced_node;
        *remedy = if are_certainly_dead && are_replicas && !nodes.is_empty() {
            // To only remove a dead replica would end the finding, and leave its shard with one copy less.
            Remedy::Replace(nodes)
        } else {
            Remedy::GiveUp { nodes, may_have_moved, may_have_successor: has_replaced_node }
        };
    }
}

/// Returns the nodes that `found` advises to give up, except those that are stopped for maintenance.
fn list_down_nodes<'a>(expected_changes: &ExpectedChanges, found: &'a [Drift]) -> Vec<&'a NodeId> {
    let mut down = Vec::new();
    for drift in found {
        if let (Remedy::GiveUp { .. }, Some(node)) = (&drift.remedy, &drift.node)
            && !expected_changes.stopped.contains(node)
        {
            down.push(node);
        }
    }
    down
}

/// Returns the first import that is advised because the topology is wrong about where data is.
fn find_required_import(found: &[Drift], lacks_primary: bool) -> Option<Remedy> {
    for drift in found {
        let misplaces_data = drift.code().affects_ownership()
            || drift.code() == FindingCode::StrayKeys
            || drift.code() == FindingCode::ReplicaElsewhere && lacks_primary;
        if misplaces_data && matches!(drift.remedy, Remedy::Import(_)) {
            return Some(drift.remedy.clone());
        }
    }
    None
}

/// Returns whether `node` is an active replica of a shard that has slots.
fn is_needed_replica(index: &SurveyIndex<'_>, node: &NodeId) -> bool {
    let mut owners = index.topology.shards.iter().filter(|shard| index.topology.table.count_of(&shard.id) > 0);
    owners.any(|shard| shard.replicas.iter().any(|replica| replica.id == *node && replica.state == NodeState::Active))
}
