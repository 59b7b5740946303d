//! Risks that a cluster has without any plan. `slotkeeper check` and the cluster page show them, and plans do not.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    Check, CheckName, Condition, Durability, Exposure, NodeFacts, NodeId, NodeState, Topology, TopologyShard,
};

use super::preflight::{LAG_MAX_BYTES, summarize};
use super::{format_list, migration, redundancy};
use crate::{Facts, Roles};

/// Returns a warning for each risk of the shards that own slots. `reserved` has the nodes in maintenance.
#[must_use]
pub fn standing_warnings(topology: &Topology, facts: &Facts, reserved: &BTreeSet<NodeId>) -> Vec<Check> {
    let roles = Roles { topology, facts: Some(facts), reserved };
    let nodes = &facts.nodes;
    let shards: Vec<&TopologyShard> =
        topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) > 0).collect();
    let facts = |id: &NodeId| nodes.get(id).filter(|node| node.outage().is_none());
    let exposed = |exposure| {
        let exposed = shards.iter().filter(|shard| exposure_of(shard) == Some(exposure));
        let names: Vec<String> = exposed.map(|shard| shard.primary.to_string()).collect();
        redundancy::describe(exposure, &names.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let primaries = shards.iter().filter_map(|shard| facts(&shard.primary.id));
    let replicas = topology.shards.iter().flat_map(|shard| &shard.replicas).filter_map(|node| facts(&node.id));
    let warnings = [
        exposed(Exposure::NoReplica),
        exposed(Exposure::OneZone),
        roles.check_concentration(),
        maintenance(topology, reserved),
        lag(replicas),
        persistence(primaries),
        migration::unknown_facts(nodes),
    ];
    warnings.into_iter().flatten().collect()
}

fn maintenance(topology: &Topology, reserved: &BTreeSet<NodeId>) -> Option<Check> {
    let names: Vec<String> =
        topology.nodes().filter(|node| reserved.contains(&node.id)).map(ToString::to_string).collect();
    let text = format!("in maintenance, and possibly stopped: {}", format_list(names.iter().map(String::as_str)));
    (!names.is_empty()).then(|| Check::warn(CheckName::Maintenance, text))
}

fn exposure_of(shard: &TopologyShard) -> Option<Exposure> {
    let nodes = std::iter::once(&shard.primary).chain(&shard.replicas);
    Exposure::of(nodes.filter(|node| node.state != NodeState::Lost).map(|node| node.zone.as_ref()))
}

fn lag<'a>(replicas: impl Iterator<Item = &'a NodeFacts>) -> Option<Check> {
    let messages = replicas.filter_map(|node| {
        if node.diagnosis.as_ref().is_some_and(|diagnosis| diagnosis.condition == Condition::Synchronizing) {
            return Some(format!("{} is synchronizing", node.address));
        }
        let lag_bytes = node.lag_bytes.filter(|bytes| *bytes > LAG_MAX_BYTES)?;
        Some(format!("{} is {} MiB behind its primary", node.address, lag_bytes >> 20))
    });
    let messages: Vec<String> = messages.collect();
    (!messages.is_empty()).then(|| Check::warn(CheckName::ReplicaLag, summarize(&messages)))
}

fn persistence<'a>(primaries: impl Iterator<Item = &'a NodeFacts>) -> Option<Check> {
    let volatile = primaries.filter(|node| node.durability == Durability::None);
    let names: Vec<&str> = volatile.map(|node| node.address.as_str()).collect();
    (!names.is_empty()).then(|| {
        let text = format!("a restart loses all keys of {}: persistence is off", format_list(names.iter().copied()));
        Check::warn(CheckName::Durability, text)
    })
}
