//! Asks the Redis servers whether the slot repairs of a plan can run. Such a repair sends all keys of a slot to its
//! owner with `MIGRATE`.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionKind, Condition, Drift, FindingCode, NodeRepair, PlanBody, Route, ShardId, Slot};
use slotkeeper_driver::NodeAdmin;
use slotkeeper_planner::Facts;

use crate::controller::Cluster;

/// Stores in `facts` why the slot repairs of `body` would fail. `reachable` has the shards whose primary has replied.
pub(super) async fn probe_repairs(
    nodes: &dyn NodeAdmin,
    cluster: &Cluster,
    body: &PlanBody,
    reachable: &BTreeSet<ShardId>,
    facts: &mut Facts,
) {
    let mut repairs = BTreeMap::new();
    for action in &body.actions {
        if let ActionKind::RepairSlot { slot, owner } = &action.kind {
            repairs.insert(*slot, owner.clone());
        }
    }
    if !repairs.is_empty() {
        let routes = find_repair_routes(cluster, body, &repairs, &facts.drift);
        facts.repair_errors = nodes.check_repair(&cluster.topology(), reachable, &routes).await;
    }
    if !facts.repair_errors.is_empty() {
        correct_errors_of_min_replicas(cluster, body, facts);
    }
}

/// Returns the routes on which a repair moves keys. `repairs` has the shard that should own each repaired slot. The
/// keys go there from each other primary that claims the slot or has it open, according to `drift`.
fn find_repair_routes(
    cluster: &Cluster,
    body: &PlanBody,
    repairs: &BTreeMap<Slot, ShardId>,
    drift: &[Drift],
) -> BTreeSet<Route> {
    let mut routes = BTreeSet::new();
    // A disagreement is only a node's wrong opinion of who owns a slot, so that node has no keys to give.
    for item in drift.iter().filter(|item| item.code() != FindingCode::Disagreement) {
        let mut shards = cluster.shards.values().map(|shard| &shard.value);
        let Some(source) = shards.find(|shard| item.node.as_ref() == Some(&shard.primary)) else { continue };
        let collects_keys = body.node_repairs().any(|repair| repair == (NodeRepair::CollectKeys, &source.primary));
        for slot in item.slots.iter() {
            let Some(owner) = repairs.get(&slot).filter(|owner| **owner != source.id) else { continue };
            // If only this node has the slot open, no move was under way. Any keys that it has there are *stray keys*,
            // in a slot that it does not own. They move only if the plan has a `CollectKeys` repair, which sends them
            // to the owner.
            let has_only_stray_keys = item.code() == FindingCode::OpenSlot && !involves_other_node(drift, item, slot);
            if collects_keys || !has_only_stray_keys {
                routes.insert((source.id.clone(), owner.clone()));
            }
        }
    }
    routes
}

/// Returns whether another node than that of `item` is also wrong about `slot`, for example by having it open too.
fn involves_other_node(drift: &[Drift], item: &Drift, slot: Slot) -> bool {
    drift.iter().any(|other| other.node != item.node && other.code().affects_ownership() && other.slots.contains(slot))
}

/// Corrects `facts.repair_errors` for primaries that refuse writes because of `min-replicas-to-write`.
///
/// Such a primary fails the check of a slot repair, because `MIGRATE` is a write. But the same plan may *reattach* a
/// replica to it, that is, make the replica replicate from it again. If it does that for every such primary, all errors
/// are dropped. Otherwise, one more message tells the user what to do.
fn correct_errors_of_min_replicas(cluster: &Cluster, body: &PlanBody, facts: &mut Facts) {
    let reattached = body.node_repairs().filter(|(repair, _)| *repair == NodeRepair::Reattach);
    let restored_shards: Vec<_> = reattached.map(|(_, node)| cluster.shards.containing(node)).collect();
    let mut has_refusing_primary = false;
    for (id, node) in &facts.nodes {
        let refuses_writes = node.diagnosis.as_ref().is_some_and(|found| found.condition == Condition::RefusingWrites);
        let lacks_replicas = node.min_replicas > 0 && refuses_writes;
        if !lacks_replicas || !cluster.is_primary(id) {
            continue;
        }
        if !restored_shards.contains(&cluster.shards.containing(id)) {
            facts.repair_errors.push(format!("give {} a replica, or lower its min-replicas-to-write", node.address));
            return;
        }
        has_refusing_primary = true;
    }
    if has_refusing_primary {
        facts.repair_errors.clear();
    }
}
