//! Imports the topology that another group has exported, for a cluster whose servers do not know their slots.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ClusterName, Node, NodeState, Rejection, Serving, Shard, Topology, TopologyShard};

use super::import::{ImportOptions, ImportResult, assign_weights};
use crate::controller::{Caller, ControlError, Controller, Op};
use crate::state::Predecessor;

impl Controller {
    /// Gives an empty `cache` or `manual` cluster the id, nodes and slot table of `topology`, with a new generation and
    /// new ownership numbers. Uses only the zones and weights of `options`.
    ///
    /// # Errors
    /// Returns [`Rejection::Conflict`] if data was being moved during the export, or if the cluster has shards or
    /// another key layout. Also fails like [`Controller::submit`].
    pub async fn import_topology(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        topology: &Topology,
        options: &ImportOptions,
    ) -> Result<ImportResult, ControlError> {
        if let Some(moving) = topology.moving.iter().find(|moving| moving.serving == Serving::From) {
            let range = moving.range;
            let reason = format!("slots {range} are moving in the topology: end that rollout, and export it again");
            return Err(Rejection::conflict(reason).into());
        }
        let keys = &topology.keys;
        let mut notes = Vec::new();
        let mut nodes: Vec<Node> = topology.nodes().cloned().collect();
        // A write fails if one copy does, so clients must not start to use a replica that may be down.
        for node in nodes.iter_mut().filter(|node| !keys.is_plain() && !keys.nodes.contains_key(&node.id)) {
            node.state = NodeState::Lost;
            notes.push(format!("{node} was out of service and is marked as lost; undrain it when it is back"));
        }
        let mut shards: Vec<Shard> = topology.shards.iter().map(convert_shard).collect();
        notes.extend(options.zones.assign(&mut nodes, &BTreeMap::new()));
        notes.extend(assign_weights(&options.weights, &nodes, &mut shards)?);
        let predecessor = describe_predecessor(topology);
        let table = topology.table.clone();
        let op = Op::ImportTopology { cluster: cluster.clone(), predecessor, nodes, shards, table };
        let receipt = self.submit(caller, op).await?;
        let cluster = self.cluster(cluster)?;
        if cluster.can_revive_values() {
            notes.push("clients store plain keys: flush the servers if a slot has moved since the export".to_owned());
        } else if !keys.is_plain() {
            notes.push("every slot has a new ownership number, so clients start with an empty cache".to_owned());
        }
        Ok(ImportResult { receipt, cluster, notes })
    }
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
