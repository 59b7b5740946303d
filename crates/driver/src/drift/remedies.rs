//! Chooses the remedies that depend on the whole cluster or on more than one finding.
//!
//! *Drift* is a difference between what the Redis servers report and the recorded topology. A *remedy* tells the
//! operator what to do about one item of drift (a *finding*). The main ones are:
//!
//! - *Repair*: run a plan that makes the servers match the recorded topology.
//! - *Import*: record the servers' present layout as the topology.
//! - *Give up*: start the nodes that are down, or declare that they will not return, which marks them as *lost*.
//! - *Replace*: start the replicas that are down, or add new servers in their place.
//!
//! Each check in `drift` picks a remedy for its own finding, and [`order`] then corrects them all together.
//!
//! The *topology* is what slotkeeper has recorded. The `index` combines it with a *survey*, which has the reply of each
//! node. Nothing here changes a server: a remedy is only advice.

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

/// Returns an import from the best *seed*, which is the node whose `CLUSTER NODES` the import starts from. That is a
/// node that claims slots if there is one, and among those the one that knows the most nodes. If no member has replied,
/// there is no seed, and the operator can only wait.
pub(super) fn import(index: &SurveyIndex<'_>) -> Remedy {
    let seed = index.readings.iter().max_by_key(|(id, reading)| (index.claims.has(id), reading.node_count()));
    let Some((id, _)) = seed else { return Remedy::Wait(Until::Gossip) };
    let (_, address, _) = &index.members[id];
    Remedy::Import(address.clone())
}

/// Returns a repair, or an import if one of `slots` is `unrepairable`. The keys of such a slot are on a node that is
/// not a recorded primary, so a repair would not find them.
pub(super) fn choose_for_slots(index: &SurveyIndex<'_>, unrepairable: &SlotSet, slots: &SlotSet) -> Remedy {
    if slots.iter().any(|slot| unrepairable.contains(slot)) { import(index) } else { Remedy::Repair }
}

/// Returns the remedy for a node that is down. [`order`] adds the other such nodes.
///
/// `may_have_moved` says that the node may be running at a new address, of which the advice then warns.
pub(super) fn give_up(address: &Address, may_have_moved: bool) -> Remedy {
    Remedy::GiveUp { nodes: vec![address.clone()], may_have_moved, may_have_successor: false }
}

/// Replaces each remedy that cannot succeed yet with the one that must come first. There are three rules:
///
/// 1. If the topology is wrong about where data is, an import comes before every repair and before giving up a node.
///    Those would otherwise act on the wrong owners.
/// 2. No repair runs while a primary is down, so the advice for that primary replaces the repair.
/// 3. The advice for a node that is down names all such nodes, because no plan can remove one without the others.
///
/// Other remedies, such as waiting for gossip, stay as they are.
pub(super) fn order(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges, found: &mut [Drift]) {
    let down = list_down_nodes(expected_changes, found);
    let lacks_primary = index.topology.shards.iter().any(|shard| down.contains(&&shard.primary.id));
    let are_replicas = down.iter().all(|node| is_needed_replica(index, node));
    let required_import = find_required_import(found, lacks_primary);
    // If peers have an outdated address for one running node, the nodes that seem down may have moved too.
    let have_others_moved = found.iter().any(|drift| drift.code() == FindingCode::StaleAddress);

    let mut addresses: Vec<Address> = down.iter().map(|node| index.survey.nodes[*node].address.clone()).collect();
    addresses.sort();
    // A server that loses its `nodes.conf` returns with a new ID, and may still hold the keys of a node that seems
    // down. There are two signs of that: such a node is recorded without a real address (a *placeholder*), or the peers
    // flag an unrecorded ID as `noaddr`, because another ID has replied at its address.
    let has_replaced_node = addresses.iter().any(Address::is_placeholder)
        || find_replaced_nodes(index.survey).iter().any(|node| index.shard_of(node).is_none());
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
        // Only a `GiveUp`, and a repair under rule 2, get past this `match`.
        let may_have_moved = match remedy {
            Remedy::GiveUp { may_have_moved, .. } => *may_have_moved || have_others_moved,
            _ if remedy.is_repair() && lacks_primary => have_others_moved,
            _ => continue,
        };
        // Rule 3.
        let nodes = addresses.clone();
        let are_certainly_dead = !may_have_moved && !has_replaced_node;
        *remedy = if are_certainly_dead && are_replicas && !nodes.is_empty() {
            // Only replicas are down. Giving them up would end the finding, but leave their shards with fewer copies.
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
///
/// That is so if a slot has the wrong owner or is open (`affects_ownership`), or if a node has keys in slots that it
/// does not own. A replica that follows another shard counts only while a primary is down. Other imports, such as that
/// for an unknown node without slots, need not come first.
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
