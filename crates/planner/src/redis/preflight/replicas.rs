//! Preflight checks of how well replicas and persistence protect the keys that a plan moves.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionKind, Condition, Durability, Finding, NodeFacts, NodeId, PlanBody, ShardId};

use super::{Facts, Participants, list_joining_nodes, name};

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
    if is_known_to_persist(target) {
        return None;
    }
    let mut source_primaries = sources.iter().map(|from| participants.sources[from]);
    let source = source_primaries.find(|source| is_known_to_persist(source))?;
    Some(Finding::NoPersistence {
        target: name(&participants.shards[to].primary, target),
        source: source.address.clone(),
        is_known: target.durability == Durability::None,
    })
}

/// `Durability` is ordered from `Unknown` and `None` up to the safest persistence.
fn is_known_to_persist(node: &NodeFacts) -> bool {
    node.durability > Durability::None
}

/// Finds the replicas of the plan's shards that are not in sync with their primaries, apart from those that the plan
/// repairs.
pub(super) fn lag(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    let is_repaired = |id: &NodeId| body.node_repairs().any(|(_, node)| node == id);
    let mut findings = Vec::new();
    for (id, primary) in participants.all() {
        let replicas = participants.replicas_of(id).iter().filter(|node| !is_repaired(node));
        for replica in replicas.filter_map(|node| facts.find_available(node)) {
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
