//! Chooses the remedies that depend on the whole cluster or on more than one finding. They are a repair, an import, and
//! two for nodes that are down:
//!
//! - `GiveUp`: start the nodes, or declare them lost.
//! - `Replace`: start the replicas, or add new servers in their place.
//!
//! Each check picks a remedy for its own finding, and [`put_prerequisites_first`] then corrects them all together.

use slotkeeper_core::domain::{Address, Condition, Drift, FindingCode, NodeId, NodeState, Remedy, SlotSet, Until};

use super::index::SurveyIndex;
use super::{ExpectedChanges, find_replaced_nodes};

/// Returns the remedy for a kind of drift if nothing else is known.
pub(super) const fn choose_default(kind: FindingCode) -> Remedy {
    match kind {
        FindingCode::ClusterDown | FindingCode::MarkedFailed | FindingCode::UnknownNode => Remedy::Wait(Until::Gossip),
        // The leader records a failover by itself.
        FindingCode::Failover => Remedy::Wait(Until::Recorded),
        // A node has keys in slots that it does not own. The repair moves them to their owners.
        FindingCode::StrayKeys => Remedy::CollectKeys,
        // The operator must fix the server, and the cause is not known.
        FindingCode::Unreachable | FindingCode::UnhealthyNode => Remedy::Treat(Condition::Unknown),
        _ => Remedy::Repair,
    }
}

/// Returns an import from the best seed. That is a node that claims slots if there is one, and among those the one that
/// knows the most nodes. If no node of the cluster has replied, there is no seed, and the operator can only wait.
pub(super) fn import(index: &SurveyIndex<'_>) -> Remedy {
    let seed = index.readings.iter().max_by_key(|(id, reading)| (index.claims.has(id), reading.node_count()));
    let Some((id, _)) = seed else { return Remedy::Wait(Until::Gossip) };
    Remedy::Import(index.recorded[id].address.clone())
}

/// Returns a repair, or an import if one of `slots` is `unrepairable`. The keys of such a slot are on a node that is
/// not a recorded primary, so a repair would not find them.
pub(super) fn choose_for_slots(index: &SurveyIndex<'_>, unrepairable: &SlotSet, slots: &SlotSet) -> Remedy {
    if slots.iter().any(|slot| unrepairable.contains(slot)) { import(index) } else { Remedy::Repair }
}

/// Returns the remedy for a node that is down. [`put_prerequisites_first`] adds the other such nodes.
pub(super) fn give_up(address: &Address) -> Remedy {
    Remedy::GiveUp { nodes: vec![address.clone()], may_have_moved: false, may_have_successor: false }
}

/// Like [`give_up`], but warns that the node may be running at a new address.
pub(super) fn give_up_unless_moved(address: &Address) -> Remedy {
    Remedy::GiveUp { nodes: vec![address.clone()], may_have_moved: true, may_have_successor: false }
}

/// Returns the removal of a node. A primary can be removed only after its replicas.
pub(super) fn remove(index: &SurveyIndex<'_>, node: &NodeId) -> Remedy {
    let led = index.topology.shards.iter().filter(|shard| shard.primary.id == *node);
    let replicas = led.flat_map(|shard| &shard.replicas).map(Address::from);
    let mut addresses: Vec<Address> = replicas.chain([index.survey.nodes[node].address.clone()]).collect();
    // No command can name a replaced node. It is marked as lost, so it leaves with its primary, or through a repair.
    addresses.retain(|address| !address.is_former());
    if addresses.is_empty() { Remedy::Repair } else { Remedy::Remove(addresses) }
}

/// Replaces each remedy that cannot succeed yet with the one that must come first. There are three rules:
///
/// 1. If the topology is wrong about where data is, an import comes before every repair and before giving up a node.
///    Those would otherwise act on the wrong owners.
/// 2. No repair runs while a primary is down, so the advice for that primary replaces the repair.
/// 3. The advice for a node that is down names all such nodes, because no plan can remove one without the others.
///
/// Other remedies, such as waiting for gossip, stay as they are.
pub(super) fn put_prerequisites_first(
    index: &SurveyIndex<'_>,
    expected_changes: &ExpectedChanges,
    found: &mut [Drift],
) {
    let down = list_down_nodes(expected_changes, found);
    let is_primary_down = index.topology.shards.iter().any(|shard| down.contains(&&shard.primary.id));
    let are_only_replicas_down = down.iter().all(|node| is_needed_replica(index, node));
    let required_import = find_required_import(found, is_primary_down);
    // If peers have an outdated address for one running node, the nodes that seem down may have moved too.
    let have_others_moved = found.iter().any(|drift| drift.code() == FindingCode::StaleAddress);

    let mut addresses: Vec<Address> = down.iter().map(|node| index.survey.nodes[*node].address.clone()).collect();
    addresses.sort();
    let may_have_successor = may_have_returned_with_new_id(index, &addresses);
    // Leave out the nodes whose address has gone to their replacement (`is_former`). They are marked as lost already,
    // and no command can name them by an address.
    addresses.retain(|address| !address.is_former());

    for Drift { remedy, .. } in found {
        // Rule 1. `is_repair` covers every remedy that a repair plan carries out, including those for stray keys.
        let changes_servers = remedy.is_repair() || matches!(remedy, Remedy::GiveUp { .. });
        if changes_servers && let Some(import) = &required_import {
            remedy.clone_from(import);
            continue;
        }
        let may_have_moved = match remedy {
            Remedy::GiveUp { may_have_moved, .. } => *may_have_moved || have_others_moved,
            // Rule 2.
            _ if remedy.is_repair() && is_primary_down => have_others_moved,
            _ => continue,
        };
        // Rule 3.
        let nodes = addresses.clone();
        let are_certainly_dead = !may_have_moved && !may_have_successor;
        *remedy = if are_certainly_dead && are_only_replicas_down && !nodes.is_empty() {
            // Only replicas are down. Giving them up would end the finding, but leave their shards with fewer copies.
            Remedy::Replace(nodes)
        } else {
            Remedy::GiveUp { nodes, may_have_moved, may_have_successor }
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
///
/// That is so if a slot has the wrong owner or is open (`affects_ownership`), or if a node has keys in slots that it
/// does not own. A replica that follows another shard counts only while a primary is down. Other imports, such as that
/// for an unknown node without slots, need not come first.
fn find_required_import(found: &[Drift], is_primary_down: bool) -> Option<Remedy> {
    for drift in found {
        let misplaces_data = drift.code().affects_ownership()
            || drift.code() == FindingCode::StrayKeys
            || drift.code() == FindingCode::ReplicaElsewhere && is_primary_down;
        if misplaces_data && matches!(drift.remedy, Remedy::Import(_)) {
            return Some(drift.remedy.clone());
        }
    }
    None
}

/// Whether a server that has lost its `nodes.conf`, and thus has a new ID, may hold the keys of a node that is `down`.
fn may_have_returned_with_new_id(index: &SurveyIndex<'_>, down: &[Address]) -> bool {
    // One sign is a node that is recorded without a real address. The other is an unrecorded ID that the peers flag as
    // `noaddr`, because another ID has replied at its address.
    down.iter().any(Address::is_placeholder)
        || find_replaced_nodes(index.survey).iter().any(|node| !index.is_recorded(node))
}

/// Returns whether `node` is an active replica of a shard that has slots.
fn is_needed_replica(index: &SurveyIndex<'_>, node: &NodeId) -> bool {
    let mut owners = index.topology.shards.iter().filter(|shard| index.topology.table.count_of(&shard.id) > 0);
    owners.any(|shard| shard.replicas.iter().any(|replica| replica.id == *node && replica.state == NodeState::Active))
}
