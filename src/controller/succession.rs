//! Lets this controller group take over a cluster from another group, by importing the topology that the other has
//! exported.
//!
//! This is for caches, workers and the `manual` driver, whose nodes do not know their slots. A Redis cluster is
//! imported from its servers instead.
//!
//! The old group may have changed the cluster after the export. The state machine therefore raises the generation, so
//! that clients accept the new topology, and the ownership numbers, which hides old values and fences old workers. A
//! cache with plain keys has no such numbers, so its clients could read outdated values (`can_revive_values`).

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    Address, ClusterName, Node, NodeState, Preparation, Rejection, Remedy, Serving, Shard, ShardState, Topology,
    TopologyShard,
};

use super::redis::import::{ImportOptions, ImportResult, assign_weights};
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
    check_importable(topology, options)?;
    // Wait until this member has applied all committed commands, so that it reads the cluster's current settings.
    controller.linearize().await?;
    let can_revive_values = controller.cluster(cluster)?.can_revive_values();
    let mut topology = topology.clone();
    let mut notes = Vec::new();
    let mut remedies = Vec::new();
    if can_revive_values {
        let replicated = topology.shards.iter().filter(|shard| !shard.replicas.is_empty());
        let primaries: Vec<Address> = replicated.map(|shard| Address::from(&shard.primary)).collect();
        if !primaries.is_empty() {
            remedies.push(Remedy::AddReplicas(primaries));
        }
        notes.extend(remove_replicas(&mut topology));
    }
    let mut servers: Vec<Node> = topology.nodes().cloned().collect();
    notes.extend(mark_lost_nodes(&topology, &mut servers));
    notes.extend(describe_draining_shards(&topology, can_revive_values));
    if servers.iter().any(|node| node.state != NodeState::Active) {
        remedies.push(Remedy::Suggest(Preparation::UndrainNode));
    }
    let mut shards: Vec<Shard> = topology.shards.iter().map(convert_shard).collect();
    notes.extend(options.zones.assign(&mut servers, &BTreeMap::new()));
    notes.extend(assign_weights(&options.weights, &servers, &mut shards)?);
    let mut predecessor = describe_predecessor(&topology);
    let capabilities = controller.cluster(cluster)?.driver.capabilities();
    if capabilities.fences_owners {
        // The ownership numbers of workers are `generation * 1_000_000 + n`, so any higher generation raises them all.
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
    Ok(ImportResult { receipt: Some(receipt), cluster, notes, remedies })
}

fn check_importable(topology: &Topology, options: &ImportOptions) -> Result<(), Rejection> {
    if options.replace {
        return Err(Rejection::invalid("replace", &"a topology can be adopted only into an empty cluster"));
    }
    // A move whose source still serves the slots is unfinished, and this group could not finish it.
    if let Some(moving) = topology.moving.iter().find(|moving| moving.serving == Serving::From) {
        let range = moving.range;
        let reason = format!("slots {range} are moving in the topology: end that rollout, and export it again");
        return Err(Rejection::conflict(reason));
    }
    Ok(())
}

/// Removes every replica and returns a note for each. Without ownership numbers, a topology does not show that a
/// replica has missed writes, so a promotion could expose its old values.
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

/// Marks the `servers` that were out of service at the export as lost, and returns a note for each. They may still be
/// down, and a client's write fails if one of its copies does.
fn mark_lost_nodes(topology: &Topology, servers: &mut [Node]) -> Vec<String> {
    let mut notes = Vec::new();
    // Only a topology with ownership numbers lists the nodes that are in service.
    if topology.keys.is_plain() {
        return notes;
    }
    let in_service = &topology.keys.nodes;
    for node in servers.iter_mut().filter(|node| !in_service.contains_key(&node.id)) {
        node.state = NodeState::Lost;
        notes.push(format!("{node} was out of service and is marked as lost; undrain it when it is back"));
    }
    notes
}

/// Returns a note for each draining shard. The export does not show whether the shard had failed or an operator had
/// drained it, so the operator must decide whether it returns to service.
fn describe_draining_shards(topology: &Topology, needs_flush: bool) -> Vec<String> {
    let flush = if needs_flush { "flush it and " } else { "" };
    let mut notes = Vec::new();
    for shard in topology.shards.iter().filter(|shard| shard.state == ShardState::Draining) {
        let primary = &shard.primary;
        notes.push(format!("{primary} was draining or lost, and gets no slots until you {flush}undrain it"));
    }
    notes
}

fn convert_shard(shard: &TopologyShard) -> Shard {
    let replicas = shard.replicas.iter().map(|node| node.id.clone()).collect();
    Shard { replicas, state: shard.state, ..Shard::new(shard.id.clone(), shard.primary.id.clone(), shard.weight) }
}

/// Returns what the state machine must know about the exported cluster to continue it. It chooses a new generation
/// above `highest_number`, which is the highest of the old generation and of the ownership numbers of slots and nodes.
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
