//! Imports the topology that another group has exported, for a cluster whose servers do not know their slots.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ClusterName, Node, NodeState, Rejection, Serving, Shard, ShardState, Topology, TopologyShard,
};

use super::import::{ImportOptions, ImportResult, assign_weights};
use crate::controller::{Caller, ControlError, Controller, Op};
use crate::state::Predecessor;

/// Gives an empty `cache` or `manual` cluster the id, nodes and slot table of `topology`, with a new generation and
/// new ownership numbers. Uses only the zones and weights of `options`. A cache with plain keys gets no replicas.
///
/// # Errors
/// Returns [`Rejection::Conflict`] if data was being moved during the export, or if the cluster has shards or
/// another key layout. Also fails like [`Controller::submit`].
pub async fn import_topology(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
    topology: &Topology,
    options: &ImportOptions,
) -> Result<ImportResult, ControlError> {
    if options.replace {
        return Err(Rejection::invalid("replace", &"a topology can be adopted only into an empty cluster").into());
    }
    if let Some(moving) = topology.moving.iter().find(|moving| moving.serving == Serving::From) {
        let range = moving.range;
        let reason = format!("slots {range} are moving in the topology: end that rollout, and export it again");
        return Err(Rejection::conflict(reason).into());
    }
    controller.linearize().await?;
    let can_revive_values = controller.cluster(cluster)?.can_revive_values();
    let mut topology = topology.clone();
    let mut notes = Vec::new();
    if can_revive_values {
        notes.extend(remove_replicas(&mut topology));
    }
    let keys = &topology.keys;
    let mut servers: Vec<Node> = topology.nodes().cloned().collect();
    // A write fails if one copy does, so clients must not start to use a replica that may be down.
    for node in servers.iter_mut().filter(|node| !keys.is_plain() && !keys.nodes.contains_key(&node.id)) {
        node.state = NodeState::Lost;
        notes.push(format!("{node} was out of service and is marked as lost; undrain it when it is back"));
    }
    // The topology does not tell a drain from a failover, after which the old group would have returned the node.
    for shard in topology.shards.iter().filter(|shard| shard.state == ShardState::Draining) {
        let flush = if can_revive_values { "flush it and " } else { "" };
        let primary = &shard.primary;
        notes.push(format!("{primary} was draining or lost, and gets no slots until you {flush}undrain it"));
    }
    let mut shards: Vec<Shard> = topology.shards.iter().map(convert_shard).collect();
    notes.extend(options.zones.assign(&mut servers, &BTreeMap::new()));
    notes.extend(assign_weights(&options.weights, &servers, &mut shards)?);
    let mut predecessor = describe_predecessor(&topology);
    let capabilities = controller.cluster(cluster)?.driver.capabilities();
    if capabilities.fences_owners {
        // The published numbers include a multiple of the generation, so a higher generation raises them all.
        predecessor.highest_number = topology.version.generation.0;
    }
    let table = topology.table.clone();
    let op = Op::ImportTopology { cluster: cluster.clone(), predecessor, nodes: servers, shards, table };
    let receipt = controller.submit(caller, op).await?;
    let cluster = controller.cluster(cluster)?;
    if can_revive_values {
        notes.push("clients store plain keys: flush the servers if a slot has moved since the export".to_owned());
    } else if capabilities.caches_values {
        notes.push("every slot has a new ownership number, so clients start with an empty cache".to_owned());
    }
    Ok(ImportResult { receipt: Some(receipt), cluster, notes })
}

/// Removes every replica and returns a note for each. Without ownership numbers, a topology does not show that a replica
/// has missed writes, so a promotion could expose its old values.
fn remove_replicas(topology: &mut Topology) -> Vec<String> {
    let mut notes = Vec::new();
    for shard in &mut topology.shards {
        for replica in std::mem::take(&mut shard.replicas) {
            notes.push(format!(
                "replica {replica} is left out, because it may have missed writes: flush or resynchronize it, then add \
                 it as a replica of {}",
                shard.id
            ));
        }
    }
    notes
}

fn convert_shard(shard: &TopologyShard) -> Shard {
    let replicas = shard.replicas.iter().map(|node| node.id.clone()).collect();
    Shard { replicas, state: shard.state, ..Shard::new(shard.id.clone(), shard.primary.id.clone(), shard.weight) }
}

fn describe_predecessor(topology: &Topology) -> Predecessor {
    let keys = &topology.keys;
    let numbers = keys.numbers.runs().map(|(_, number)| number).chain(keys.nodes.values().copied());
    Predecessor {
        id: topology.cluster_id.clone(),
        highest_number: numbers.fold(topology.version.generation.0, u64::max),
        hash_tags: keys.hash_tags,
        plain_keys: keys.is_plain(),
    }
}
