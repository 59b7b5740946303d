//! Preflight checks of whether Redis would rearrange replicas by itself as a result of a plan. It does so with
//! `cluster-allow-replica-migration`, if a primary has no replica or loses its last slot.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionKind, Finding, NodeFacts, PlanBody, Shard, ShardId};

use super::{Facts, Participants};
use crate::review::if_any;

/// Warns if the plan leaves a primary without a replica while another shard has one to spare. Redis calls such a
/// primary *orphaned*, and moves the spare replica to it by itself, so the cluster would not end up as planned. See
/// `clusterHandleSlaveMigration` in Redis 7.0.
pub(super) fn orphaned_primaries(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let members = predict_members(body, shards, facts);
    if !members.values().any(|nodes| has_spare_replica(nodes)) {
        return None;
    }
    // Each spare replica decides for itself which primaries are orphaned. It ignores a primary that has always run
    // without a replica, so such a shard normally needs no warning. A replica that has just joined does not know that
    // history, and may move to any primary without a replica.
    let adds_replica =
        body.actions.iter().any(|action| matches!(action.kind, ActionKind::Join { replica_of: Some(_), .. }));
    let mut orphans = Vec::new();
    // `change.before` and `change.after` are the shard's slot counts. A primary without slots is never orphaned.
    for change in body.shards.iter().filter(|change| change.after > 0) {
        // Only a shard that ends with a single node can be an orphan.
        let Some([primary]) = members.get(&change.id).map(Vec::as_slice) else { continue };
        let gets_first_slots = change.before == 0;
        let loses_its_replicas = has_replicas(shards, &change.id);
        if adds_replica || gets_first_slots || loses_its_replicas {
            orphans.push(primary.address.clone());
        }
    }
    if_any(orphans, Finding::OrphanedPrimaries)
}

/// Returns the nodes that each shard has after the plan.
fn predict_members<'a>(
    body: &'a PlanBody,
    shards: &'a [Shard],
    facts: &'a Facts,
) -> BTreeMap<&'a ShardId, Vec<&'a NodeFacts>> {
    let mut shard_by_node = BTreeMap::new();
    for shard in shards {
        for node in shard.nodes() {
            shard_by_node.insert(node, &shard.id);
        }
    }
    for action in &body.actions {
        match &action.kind {
            ActionKind::SetReplicaOf { node, shard } => _ = shard_by_node.insert(node, shard),
            ActionKind::Remove { node } => _ = shard_by_node.remove(node),
            _ => {}
        }
    }
    let mut members = BTreeMap::<&ShardId, Vec<&NodeFacts>>::new();
    for (node, shard) in shard_by_node {
        members.entry(shard).or_default().extend(facts.nodes.get(node));
    }
    members
}

/// Returns whether a shard with these `nodes`, which include its primary, could lose a replica to another shard and
/// still have one.
fn has_spare_replica(nodes: &[&NodeFacts]) -> bool {
    nodes.len() > 2 && nodes.iter().any(|node| may_migrate(node))
}

/// Returns whether `cluster-allow-replica-migration` is on, or could not be read.
fn may_migrate(node: &NodeFacts) -> bool {
    node.replica_migration != Some(false)
}

fn has_replicas(shards: &[Shard], id: &ShardId) -> bool {
    shards.iter().any(|shard| shard.id == *id && !shard.replicas.is_empty())
}

/// Lists the primaries that lose all their slots and stay in the cluster. With `cluster-allow-replica-migration`, Redis
/// turns each into a replica of the node that takes its last slot, which the reviewer should know.
pub(super) fn emptied_primaries(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let is_repair = body.actions.iter().any(|action| matches!(action.kind, ActionKind::RepairSlot { .. }));
    let mut emptied = Vec::new();
    for change in body.shards.iter().filter(|change| change.after == 0) {
        // For a repair, include shards that own no slots in the slot table. Their nodes may still claim slots, which
        // the repair takes away.
        if change.before == 0 && !is_repair {
            continue;
        }
        let Some(id) = participants.primary_of(&change.id) else { continue };
        let Some(primary) = facts.find_available(id) else { continue };
        let is_removed = body.removed_nodes().any(|node| node == id);
        if !is_removed && may_migrate(primary) {
            emptied.push(primary.address.clone());
        }
    }
    if_any(emptied, |nodes| Finding::EmptiedNodesFollow { nodes, is_repair })
}
