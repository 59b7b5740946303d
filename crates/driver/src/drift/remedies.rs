//! Chooses the remedies that depend on more than one finding.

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
    let is_down = |drift: &&Drift| matches!(drift.remedy, Remedy::GiveUp { .. });
    let down = found.iter().filter(is_down).filter_map(|drift| drift.node.as_ref());
    let down: Vec<&NodeId> = down.filter(|node| !expected_changes.stopped.contains(node)).collect();
    let lacks_primary = index.topology.shards.iter().any(|shard| down.contains(&&shard.primary.id));
    let mut addresses: Vec<Address> = down.iter().map(|node| index.survey.nodes[*node].address.clone()).collect();
    addresses.sort();
    let misplaces_data = |drift: &&Drift| {
        drift.code().affects_ownership()
            || drift.code() == FindingCode::StrayKeys
            || drift.code() == FindingCode::ReplicaElsewhere && lacks_primary
    };
    let import = found.iter().filter(misplaces_data).find(|drift| matches!(drift.remedy, Remedy::Import(_)));
    let import = import.map(|drift| drift.remedy.clone());
    let have_others_moved = found.iter().any(|drift| drift.code() == FindingCode::StaleAddress);
    let has_replaced_node = addresses.iter().any(Address::is_placeholder)
        || find_replaced_nodes(index.survey).iter().any(|node| index.shard_of(node).is_none());
    // A node that another has replaced is marked as lost already, and no command can name it by its address.
    addresses.retain(|address| !address.is_former());
    let are_replicas = down.iter().all(|node| is_needed_replica(index, node));
    for Drift { remedy, .. } in found {
        if remedy.is_repair() && lacks_primary {
            *remedy = Remedy::GiveUp { nodes: Vec::new(), may_have_moved: false, may_have_successor: false };
        }
        if let Remedy::GiveUp { nodes, may_have_moved, may_have_successor } = remedy {
            *may_have_successor = has_replaced_node;
            *may_have_moved |= have_others_moved;
            nodes.clone_from(&addresses);
        }
        if let Some(import) = import.as_ref().filter(|_| remedy.is_repair() || matches!(remedy, Remedy::GiveUp { .. }))
        {
            remedy.clone_from(import);
        }
        // To only remove a dead replica would end the finding, and leave its shard with one copy less.
        if let Remedy::GiveUp { nodes, may_have_moved: false, may_have_successor: false } = remedy
            && are_replicas
            && !nodes.is_empty()
        {
            *remedy = Remedy::Replace(std::mem::take(nodes));
        }
    }
}

/// Returns whether `node` is an active replica of a shard that has slots.
fn is_needed_replica(index: &SurveyIndex<'_>, node: &NodeId) -> bool {
    let mut owners = index.topology.shards.iter().filter(|shard| index.topology.table.count_of(&shard.id) > 0);
    owners.any(|shard| shard.replicas.iter().any(|replica| replica.id == *node && replica.state == NodeState::Active))
}
