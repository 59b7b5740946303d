//! Lets this controller group take over a cluster from another group, by importing the *topology* that the other has
//! exported: the cluster's nodes, shards and slot table.
//!
//! A Redis cluster can be imported from its servers, but other kinds of nodes do not know their slots. These are cache
//! servers, the user's own services (driver `manual`), and *workers*, which are programs that process the slots that
//! they own. Their topology reaches a new group as a file, which a user submits through the API.
//!
//! The old group may have changed the cluster after the export, so the state machine raises two numbers far above those
//! in the file:
//!
//! - The *generation* is the first part of a topology's version. Clients accept only a higher version.
//! - A slot's *ownership number* rises when the slot gets a new owner. Cache clients put it in front of each key, so a
//!   new number hides all old values. Workers send it to their database as a fencing token.
//!
//! A cache with *plain keys* has no number in its keys. If a slot returns to a server that has owned it before, clients
//! read the outdated values that are still there (`can_revive_values`).

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ClusterName, Node, NodeState, Rejection, Serving, Shard, ShardState, Topology, TopologyShard,
};

use super::import::settings::assign_weights;
use super::import::{ImportOptions, ImportResult};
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
    // A move whose source still serves the slots is unfinished, and this group could not finish it.
    if let Some(moving) = topology.moving.iter().find(|moving| moving.serving == Serving::From) {
        let range = moving.range;
        let reason = format!("slots {range} are moving in the topology: end that rollout, and export it again");
        return Err(Rejection::conflict(reason).into());
    }
    // Wait until this member has applied all committed commands, so that it reads the cluster's current settings.
    controller.linearize().await?;
    let can_revive_values = controller.cluster(cluster)?.can_revive_values();
    let mut topology = topology.clone();
    let mut notes = Vec::new();
    if can_revive_values {
        notes.extend(remove_replicas(&mut topology));
    }
    let keys = &topology.keys;
    let mut servers: Vec<Node> = topology.nodes().cloned().collect();
    // In a cache with ownership numbers, clients write each value to the nodes in `keys.nodes`. A node that is missing
    // there was out of service at the export, and may still be down. A write fails if one copy does, so clients must
    // not start to use that node.
    for node in servers.iter_mut().filter(|node| !keys.is_plain() && !keys.nodes.contains_key(&node.id)) {
        node.state = NodeState::Lost;
        notes.push(format!("{node} was out of service and is marked as lost; undrain it when it is back"));
    }
    // A shard is exported as `Draining` both if an operator has drained it and if it has failed. The old group would
    // have returned only a failed one to service by itself. The file does not show which it was, so the operator must
    // decide.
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
        // This is a cluster of workers. Their exported numbers are `generation * 1_000_000 + n`, so any higher
        // generation raises them all. The new generation must therefore exceed only the old generation, and not these
        // much larger numbers.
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
