//! Compares the versions, modules and settings of the servers between which keys move.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionKind, Durability, Finding, NodeFacts, NodeId, PlanBody, Shard, ShardId};

use super::{Facts, Participants, list_promotions, name};
use crate::review::if_any;

/// Warn if `cluster-node-timeout` is below this value, because a blocking `MIGRATE` could then trigger a failover.
const NODE_TIMEOUT_MIN_MS: u64 = 2_000;
/// The oldest supported server version.
const VERSION_MIN: (u32, u32) = (6, 2);

/// Finds the nodes that get the slots or keys of a server without having all of its modules. No server tells whether a
/// module is in use.
pub(super) fn missing_modules(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    let available = |id: &NodeId| facts.nodes.get(id).filter(|node| node.outage().is_none() && !node.lost);
    let primary = |id: &ShardId| Some(&participants.shards.get(id)?.primary);
    let members = |id: &ShardId| participants.shards.get(id).into_iter().flat_map(|shard| shard.nodes());
    // A slot without a running owner is likely to be used like the others.
    let owners = body.shards.iter().filter(|change| change.before > 0);
    let any_owner = owners.filter_map(|change| primary(&change.id)).find(|id| available(id).is_some());
    let mut pairs = BTreeSet::new();
    for action in &body.actions {
        match &action.kind {
            ActionKind::MoveSlots { from, to, .. } => pairs.extend(members(to).map(|node| (node, primary(from)))),
            ActionKind::AssignSlots { to, .. } => pairs.extend(members(to).map(|node| (node, any_owner))),
            ActionKind::Join { node, replica_of: Some(shard) } | ActionKind::SetReplicaOf { node, shard } => {
                pairs.insert((node, primary(shard)));
            }
            ActionKind::Promote { from, to, .. } => _ = pairs.insert((to, Some(from))),
            _ => {}
        }
    }
    let mut found = BTreeMap::new();
    for (id, source) in pairs {
        let Some((node, source)) = available(id).zip(source.and_then(available)) else { continue };
        let is_missing = |module: &&String| node.modules.as_ref().is_none_or(|own| !own.contains(*module));
        for module in source.modules.iter().flatten().filter(is_missing) {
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

/// Compares the servers of a shard that receives its first slots with its sources, and a replica to promote with its
/// primary.
pub(super) fn different_settings(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    let new_shards: BTreeSet<&ShardId> =
        body.shards.iter().filter(|change| change.before == 0).map(|change| &change.id).collect();
    let available = |id: &NodeId| facts.nodes.get(id).filter(|node| node.outage().is_none());
    let report = |node: &NodeFacts, model: &NodeFacts, differences: Vec<String>| {
        if_any(differences, |differences| Finding::DifferentSettings {
            node: node.address.clone(),
            model: model.address.clone(),
            differences,
        })
    };
    let mut seen = BTreeSet::new();
    let mut findings = Vec::new();
    for (from, to) in body.routes().iter().filter(|(_, to)| new_shards.contains(to)) {
        let (Some(source), Some(shard)) = (participants.sources.get(from), participants.shards.get(to)) else {
            continue;
        };
        for node in shard.nodes().filter_map(available) {
            let mut differences = node.compare_with(source);
            differences.retain(|difference| seen.insert((&node.address, difference.clone())));
            findings.extend(report(node, source, differences));
        }
    }
    for (old, new) in list_promotions(body).filter_map(|(from, to)| available(from).zip(available(to))) {
        let mut differences = new.compare_with(old);
        if new.durability != Durability::Unknown && new.durability < old.durability {
            differences.push(format!("has {} instead of {}", new.durability.as_str(), old.durability.as_str()));
        }
        findings.extend(report(new, old, differences));
    }
    findings
}

/// Checks that the servers are supported and that no target is older than a source.
pub(super) fn versions(participants: &Participants<'_>) -> Option<Finding> {
    let with_version = |node: &NodeFacts| (node.address.clone(), node.version.clone());
    let all = participants.all().into_values();
    let too_old = all.filter(|node| read_series(node).is_none_or(|series| series < VERSION_MIN)).map(with_version);
    let unsupported = if_any(too_old, |nodes| Finding::UnsupportedVersions { nodes, oldest: VERSION_MIN });
    if let Some(failure) = unsupported.or_else(|| find_unreadable_keys(participants)) {
        return Some(failure);
    }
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
        let Some((new, written)) = facts.nodes.get(to).and_then(|node| Some((node, node.release()?))) else { continue };
        let followers = shards.iter().filter(|shard| shard.primary == *from).flat_map(Shard::nodes);
        for node in followers.filter(|id| !is_removed(id)).filter_map(|id| facts.nodes.get(id)) {
            if let Some(own) = node.release().filter(|own| !own.can_load(written)) {
                let primary = (new.address.clone(), written);
                findings.push(Finding::UnloadableCopy { node: (node.address.clone(), own), primary });
            }
        }
    }
    findings
}

pub(super) fn node_timeout(participants: &Participants<'_>) -> Option<Finding> {
    let timeouts =
        participants.all().into_values().filter_map(|node| Some((node.address.clone(), node.node_timeout_ms?)));
    if_any(timeouts.filter(|(_, timeout_ms)| *timeout_ms < NODE_TIMEOUT_MIN_MS), Finding::ShortNodeTimeouts)
}

pub(in crate::review) fn unknown_facts(nodes: &BTreeMap<NodeId, NodeFacts>) -> Vec<Finding> {
    let mut available: Vec<&NodeFacts> = nodes.values().filter(|node| node.outage().is_none()).collect();
    available.sort_by_key(|node| &node.address);
    let report = |node: &NodeFacts| {
        if_any(node.list_unknown(), |facts| Finding::UnknownFacts { node: node.address.clone(), facts })
    };
    available.into_iter().filter_map(report).collect()
}
