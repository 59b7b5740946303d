//! Replays the promotions and replica moves of a plan that has not started, to find the first that is impossible.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{NodeId, NodeState, ShardId, ShardState};

use crate::state::Cluster;

/// Simulates a plan's promotions and replica moves without modifying the cluster.
pub(super) struct RoleSimulator<'a> {
    cluster: &'a Cluster,
    /// The shard of each node after the simulated actions.
    shard_of: BTreeMap<&'a NodeId, &'a ShardId>,
    /// The primary of each shard after the simulated actions.
    primary: BTreeMap<&'a ShardId, &'a NodeId>,
    /// Active nodes of each shard.
    active: BTreeMap<&'a ShardId, BTreeSet<&'a NodeId>>,
}

impl<'a> RoleSimulator<'a> {
    pub fn of(cluster: &'a Cluster) -> Self {
        let mut shard_of = BTreeMap::new();
        let mut primary = BTreeMap::new();
        let mut active = BTreeMap::new();
        for (id, shard) in &cluster.shards {
            primary.insert(id, &shard.value.primary);
            shard_of.extend(shard.value.nodes().map(|node| (node, id)));
            let is_active = |node: &&NodeId| cluster.nodes[*node].value.state == NodeState::Active;
            active.insert(id, shard.value.nodes().filter(is_active).collect());
        }
        Self { cluster, shard_of, primary, active }
    }

    /// Promotes `to` and returns `None`, or returns the reason why that is impossible.
    pub fn promote(&mut self, shard: &'a ShardId, from: &NodeId, to: &'a NodeId) -> Option<String> {
        let Some(current) = self.primary.get(shard) else {
            return Some(format!("shard {shard} does not exist"));
        };
        if *current != from {
            return Some(format!("the primary of shard {shard} is {current}, not {from}"));
        }
        if self.shard_of.get(to) != Some(&shard) {
            return Some(format!("node {to} is not a replica of shard {shard}"));
        }
        if self.cluster.nodes[to].value.state == NodeState::Lost {
            return Some(format!("node {to} is lost"));
        }
        if self.cluster.driver.capabilities().external_movers && self.cluster.health_status(to).is_in_outage() {
            return Some(format!("node {to} is unhealthy, and may lack the data of shard {shard}"));
        }
        self.primary.insert(shard, to);
        None
    }

    /// Makes `node` a replica of `shard` and returns `None`, or returns the reason why that is impossible.
    pub fn move_replica(&mut self, node: &'a NodeId, shard: &'a ShardId) -> Option<String> {
        let Some(current) = self.shard_of.get(node).copied() else {
            return Some(format!("node {node} does not exist"));
        };
        if self.primary[current] == node {
            return Some(format!("node {node} is the primary of shard {current}"));
        }
        if current == shard {
            return Some(format!("node {node} is already a replica of shard {shard}"));
        }
        match self.cluster.shards.get(shard) {
            None => return Some(format!("shard {shard} does not exist")),
            Some(shard) if shard.value.state == ShardState::Draining => {
                return Some(format!("shard {} is draining", shard.value.id));
            }
            Some(_) => {}
        }
        let is_active = self.active[current].contains(node);
        if is_active && self.active[current].len() == 1 {
            return Some(format!("node {node} is the last active node of shard {current}"));
        }
        if is_active {
            self.active.get_mut(current).expect("`active` has an entry for every shard").remove(node);
            self.active.get_mut(shard).expect("`active` has an entry for every shard").insert(node);
        }
        self.shard_of.insert(node, shard);
        None
    }
}
