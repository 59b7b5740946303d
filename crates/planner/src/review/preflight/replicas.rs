//! Checks how well replicas and persistence protect the keys that a plan moves, and whether Redis would rearrange
//! replicas by itself as a result of the plan.
//!
//! These checks run once for the plan's review and again at its start. They compare the plan with `Facts`, which the
//! controller has read from the nodes, and return a `Finding` for each warning. A *source* is a shard that gives up
//! slots, and a *target* is one that receives them. `Participants` has these shards, with the facts of their primaries.
//! A *lost* node has been declared dead.
//!
//! A node is *available* if it runs the controller's commands. A replica is *unlinked* while its connection to its
//! primary is down. `Durability` is ordered from `Unknown` and `None` up to the safest persistence, so a value above
//! `None` means that the server is known to write to disk.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Condition, Durability, Finding, NodeFacts, NodeId, PlanBody, Shard, ShardId,
};

use super::{Facts, Participants, list_joining_nodes, name};
use crate::review::if_any;

/// The replication lag above which a warning is raised.
pub(crate) const LAG_MAX_BYTES: u64 = 16 << 20;

/// Finds the targets that protect keys less than their source does, or whose replicas are all unreachable. The driver
/// could then not confirm that a moved key has been replicated.
pub(super) fn less_durable(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    let mut sources_by_target = BTreeMap::<ShardId, Vec<&ShardId>>::new();
    for (from, to) in body.routes() {
        if let Some((&from, _)) = participants.sources.get_key_value(&from) {
            sources_by_target.entry(to).or_default().push(from);
        }
    }
    let joining = list_joining_nodes(body);
    let mut findings = Vec::new();
    for (to, sources) in &sources_by_target {
        // The present replicas say little about a target that the plan gives another one.
        if !gains_replica(body, to) {
            findings.extend(check_target_replicas(participants, facts, &joining, to, sources));
        }
        findings.extend(check_target_persistence(participants, to, sources));
    }
    findings
}

/// Returns whether the plan moves a replica of another shard to `id`.
fn gains_replica(body: &PlanBody, id: &ShardId) -> bool {
    body.actions.iter().any(|action| matches!(&action.kind, ActionKind::SetReplicaOf { shard, .. } if shard == id))
}

/// Reports the target `to` if all of its replicas are unreachable, or if it has none while one of its `sources` has.
fn check_target_replicas(
    participants: &Participants<'_>,
    facts: &Facts,
    joining: &BTreeSet<&NodeId>,
    to: &ShardId,
    sources: &[&ShardId],
) -> Option<Finding> {
    let target = participants.targets.get(to)?;
    let replicas = participants.replicas_of(to);
    if has_working_node(replicas, facts) {
        return None;
    }
    let mut unreachable = replicas.to_vec();
    unreachable.retain(|id| facts.nodes.get(id).is_some_and(|node| !node.lost));
    if !unreachable.is_empty() {
        return Some(Finding::NoReachableReplica { target: target.address.clone(), replicas: unreachable });
    }
    // The target has no replica at all. That is a step down only for keys that have a replica today.
    for &from in sources {
        let source_replicas = participants.replicas_of(from);
        // A server that has yet to join does not protect the source's keys.
        let has_joined_replica = source_replicas.iter().any(|id| !joining.contains(id));
        if has_joined_replica && has_working_node(source_replicas, facts) {
            let source = participants.sources[from].address.clone();
            return Some(Finding::NoReplica { target: name(to, target), source });
        }
    }
    None
}

fn has_working_node(nodes: &[NodeId], facts: &Facts) -> bool {
    nodes.iter().any(|id| facts.find_available(id).is_some() && !facts.is_lost(id))
}

/// Reports the target `to` if it is not known to write keys to disk while one of its `sources` does.
fn check_target_persistence(participants: &Participants<'_>, to: &ShardId, sources: &[&ShardId]) -> Option<Finding> {
    let target = participants.targets.get(to)?;
    if target.durability > Durability::None {
        return None;
    }
    let mut source_primaries = sources.iter().map(|from| participants.sources[from]);
    let source = source_primaries.find(|source| source.durability > Durability::None)?;
    Some(Finding::NoPersistence {
        target: name(&participants.shards[to].primary, target),
        source: source.address.clone(),
        is_known: target.durability == Durability::None,
    })
}

/// Finds the replicas of the plan's shards that are not in sync with their primaries.
pub(super) fn lag(participants: &Participants<'_>, facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, primary) in participants.all() {
        for replica in participants.replicas_of(id).iter().filter_map(|node| facts.find_available(node)) {
            if replica.lost {
                continue;
            }
            let node = replica.address.clone();
            let offsets = primary.offset.zip(replica.offset);
            let lag_bytes = offsets.map_or(0, |(written, applied)| written.saturating_sub(applied));
            if replica.diagnosis.as_ref().is_some_and(|diagnosis| diagnosis.condition == Condition::Synchronizing) {
                findings.push(Finding::ReplicaSynchronizing(node));
            } else if replica.is_unlinked_replica() {
                findings.push(Finding::ReplicaUnlinked(node));
            } else if lag_bytes > LAG_MAX_BYTES {
                findings.push(Finding::ReplicaBehind { node, lag_bytes });
            }
        }
    }
    findings
}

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
        // The primary can count as orphaned in three cases: the plan adds a replica anywhere (see above), the primary
        // gets its first slots, or the plan takes its replicas away.
        if adds_replica || gets_first_slots || has_replicas(shards, &change.id) {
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
