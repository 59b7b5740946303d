//! Compares the versions, modules and settings of the servers between which keys move.
//!
//! A target, or a replica that is promoted, must be able to load the keys of its source and should serve clients as
//! that did.
//!
//! A *release* is a server's product (Redis or Valkey) and version, and its *series* is the major and the minor
//! version.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionKind, Finding, NodeFacts, NodeId, NodeRepair, PlanBody, Shard, ShardId};

use super::{Facts, Participants, list_promotions, name};
use crate::review::if_any;

/// Warn if `cluster-node-timeout` is below this value, because a blocking `MIGRATE` could then trigger a failover.
const NODE_TIMEOUT_MIN_MS: u64 = 2_000;
/// The oldest supported server version.
const VERSION_MIN: (u32, u32) = (6, 2);

/// Finds the nodes that get the slots or keys of a server without having all of its modules. No server tells whether a
/// module is in use.
pub(super) fn missing_modules(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    // Report each missing module once per node, even if several of the node's sources have it.
    let mut found = BTreeMap::new();
    for (id, source_id) in list_receivers_with_sources(participants, body, facts) {
        let (Some(node), Some(source)) = (find_working(facts, id), find_working(facts, source_id)) else { continue };
        for module in source.modules.iter().flatten() {
            if node.modules.as_ref().is_some_and(|own| own.contains(module)) {
                continue;
            }
            let finding = Finding::MissingModule {
                node: name(id, node),
                source: source.address.clone(),
                module: module.clone(),
                is_known: node.modules.is_some(),
            };
            found.insert((id, module), finding);
        }
    }
    found.into_values().collect()
}

/// Pairs each node that gets slots or keys with each server whose modules it should have.
fn list_receivers_with_sources<'a>(
    participants: &Participants<'a>,
    body: &'a PlanBody,
    facts: &Facts,
) -> BTreeSet<(&'a NodeId, &'a NodeId)> {
    // `AssignSlots` gives an owner to slots that no node serves, so it has no source. Their clients are likely to use
    // the same modules as those of other slots, so any running owner of slots stands in. `change.before` is a shard's
    // slot count before the plan.
    let owners = body.shards.iter().filter(|change| change.before > 0);
    let mut primaries = owners.filter_map(|change| participants.primary_of(&change.id));
    let any_owner = primaries.find(|id| find_working(facts, id).is_some());

    let mut pairs = list_new_replicas(participants, body);
    for action in &body.actions {
        let (receivers, source): (Vec<&NodeId>, _) = match &action.kind {
            ActionKind::MoveSlots { from, to, .. } => (participants.nodes_of(to), participants.primary_of(from)),
            ActionKind::AssignSlots { to, .. } => (participants.nodes_of(to), any_owner),
            ActionKind::Promote { from, to, .. } => (vec![to], Some(from)),
            _ => continue,
        };
        if let Some(source) = source {
            pairs.extend(receivers.into_iter().map(|node| (node, source)));
        }
    }
    pairs
}

/// Pairs each node that the plan makes a replica with the primary whose place it could then take.
fn list_new_replicas<'a>(participants: &Participants<'a>, body: &'a PlanBody) -> BTreeSet<(&'a NodeId, &'a NodeId)> {
    let pairs = body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::Join { node, replica_of: Some(shard) } | ActionKind::SetReplicaOf { node, shard } => {
            Some((node, participants.primary_of(shard)?))
        }
        ActionKind::RepairNode { node, repair: NodeRepair::Reattach } => {
            Some((node, &participants.shards.values().find(|shard| shard.replicas.contains(node))?.primary))
        }
        _ => None,
    });
    pairs.collect()
}

/// Returns the facts of a node that is available and not marked as lost.
fn find_working<'a>(facts: &'a Facts, id: &NodeId) -> Option<&'a NodeFacts> {
    facts.find_available(id).filter(|node| !node.lost)
}

/// Compares the servers of a shard that receives its first slots with its sources, and a new replica or one to promote
/// with its primary.
pub(super) fn different_settings(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    // Each entry has a server, the one that it should resemble, and how it differs.
    let mut comparisons = Vec::new();
    let new_shards: BTreeSet<&ShardId> =
        body.shards.iter().filter(|change| change.before == 0).map(|change| &change.id).collect();
    for (from, to) in body.routes().iter().filter(|(_, to)| new_shards.contains(to)) {
        let (Some(&source), Some(shard)) = (participants.sources.get(from), participants.shards.get(to)) else {
            continue;
        };
        for node in shard.nodes().filter_map(|id| facts.find_available(id)) {
            comparisons.push((node, source, node.compare_with(source)));
        }
    }
    for (replica, primary) in list_new_replicas(participants, body) {
        if let Some((replica, primary)) = facts.find_available(replica).zip(find_working(facts, primary)) {
            comparisons.push((replica, primary, replica.compare_with_primary(primary)));
        }
    }
    for (from, to) in list_promotions(body) {
        if let Some((new, old)) = facts.find_available(to).zip(facts.find_available(from)) {
            comparisons.push((new, old, new.compare_with_primary(old)));
        }
    }

    // A server can be compared with several others. Report each of its differences only once.
    let mut seen = BTreeSet::new();
    let mut findings = Vec::new();
    for (node, model, mut differences) in comparisons {
        differences.retain(|difference| seen.insert((&node.address, difference.clone())));
        findings.extend(if_any(differences, |differences| Finding::DifferentSettings {
            node: node.address.clone(),
            model: model.address.clone(),
            differences,
        }));
    }
    findings
}

/// Checks that the servers are supported and that no target is older than a source.
pub(super) fn versions(participants: &Participants<'_>) -> Option<Finding> {
    let with_version = |node: &NodeFacts| (node.address.clone(), node.version.clone());
    let all = participants.all().into_values();
    // A version that cannot be parsed counts as unsupported.
    let too_old = all.filter(|node| read_series(node).is_none_or(|series| series < VERSION_MIN)).map(with_version);
    let unsupported = if_any(too_old, |nodes| Finding::UnsupportedVersions { nodes, oldest: VERSION_MIN });
    if let Some(failure) = unsupported.or_else(|| find_unreadable_keys(participants)) {
        return Some(failure);
    }
    // Without a source or a target, no keys move between servers, so there is nothing to compare.
    let newest = participants.sources.values().max_by_key(|node| read_series(node))?;
    let oldest = participants.targets.values().min_by_key(|node| read_series(node))?;
    if read_series(newest) > read_series(oldest) {
        return Some(Finding::OlderTarget { source: with_version(newest), target: with_version(oldest) });
    }
    Some(Finding::CompatibleVersions { newest: newest.version.clone() })
}

/// Returns the major and the minor version.
fn read_series(node: &NodeFacts) -> Option<(u32, u32)> {
    let mut parts = node.version.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

/// Finds a target that cannot read the `DUMP` format of a source.
fn find_unreadable_keys(participants: &Participants<'_>) -> Option<Finding> {
    let rdb = |node: &NodeFacts| node.release()?.rdb_version();
    let with_release = |node: &NodeFacts| (node.address.clone(), format!("{} {}", node.server, node.version));
    for source in participants.sources.values() {
        for target in participants.targets.values() {
            if rdb(source).zip(rdb(target)).is_some_and(|(from, to)| !to.can_read(from)) {
                return Some(Finding::UnreadableKeys { source: with_release(source), target: with_release(target) });
            }
        }
    }
    None
}

/// Finds the nodes that could not load a full copy from the replica that the plan promotes in their shard.
pub(super) fn data_format(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let is_removed = |id: &NodeId| body.removed_nodes().any(|removed| removed == id);
    let mut findings = Vec::new();
    for (from, to) in list_promotions(body) {
        let Some(new) = facts.nodes.get(to) else { continue };
        let Some(new_release) = new.release() else { continue };
        // After the promotion, all other nodes of the shard replicate the new primary, including the old one.
        let followers = shards.iter().filter(|shard| shard.primary == *from).flat_map(Shard::nodes);
        for node in followers.filter(|id| !is_removed(id)).filter_map(|id| facts.nodes.get(id)) {
            if let Some(own) = node.release().filter(|own| !own.can_load(new_release)) {
                let primary = (new.address.clone(), new_release);
                findings.push(Finding::UnloadableCopy { node: (node.address.clone(), own), primary });
            }
        }
    }
    findings
}

/// Finds the primaries that their peers could take for failed while a `MIGRATE` blocks them.
pub(super) fn node_timeout(participants: &Participants<'_>) -> Option<Finding> {
    let timeouts =
        participants.all().into_values().filter_map(|node| Some((node.address.clone(), node.node_timeout_ms?)));
    if_any(timeouts.filter(|(_, timeout_ms)| *timeout_ms < NODE_TIMEOUT_MIN_MS), Finding::ShortNodeTimeouts)
}

/// Reports the settings and `INFO` fields that could not be read from each available node.
pub(crate) fn unknown_facts(nodes: &BTreeMap<NodeId, NodeFacts>) -> Vec<Finding> {
    let mut available: Vec<&NodeFacts> = nodes.values().filter(|node| node.outage().is_none()).collect();
    available.sort_by_key(|node| &node.address);
    let report = |node: &NodeFacts| {
        if_any(node.list_unknown(), |facts| Finding::UnknownFacts { node: node.address.clone(), facts })
    };
    available.into_iter().filter_map(report).collect()
}
