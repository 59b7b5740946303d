//! The part of a cluster's state that clients see: its shards, their nodes and the slot table.
//!
//! The controller publishes it with a version that rises with every change. Redis Cluster clients learn the slot owners
//! from Redis itself, but two other kinds of cluster route their keys by this topology: a cache and a user's own
//! sharded service.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::domain::{
    Address, ClusterId, Node, NodeId, ShardId, ShardState, SlotNumbers, SlotRange, SlotSet, SlotTable, Version, Weight,
};

/// The shards, nodes and slot table that clients see. For a given version, it is identical on every Raft member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The cluster id. Clients reject a topology from a different cluster.
    pub cluster_id: ClusterId,
    /// The version, `GENERATION.EPOCH`. The epoch counts the changes that clients can see. The generation rises when
    /// the cluster is created or restored from a backup.
    pub version: Version,
    /// The shards, sorted by id; the same ids as `table.shards()`.
    pub shards: Vec<TopologyShard>,
    /// The owner of each slot.
    pub table: SlotTable,
    /// The slot ranges that are being moved, ascending and disjoint.
    pub moving: Vec<Moving>,
    /// The slots on which a previous owner may still work. Only a cluster of workers has any.
    pub releasing: Vec<Releasing>,
    /// How clients hash and store keys.
    pub keys: KeyLayout,
}

/// Slots that a worker has lost, and has yet to release. Their new owner waits for that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Releasing {
    /// The worker, which may have left the cluster.
    pub worker: Address,
    /// The slots.
    pub slots: SlotSet,
    /// How long the new owner waits at most.
    pub timeout_ms: u64,
}

/// How clients hash and store keys. `docs/reference/cache-protocol.md` has the whole protocol.
///
/// A cache client stores `user:7` as `1798637743:user:7`. The prefix is the ownership number of the key's slot. If a
/// slot moves from server A to B and much later back to A, clients therefore do not find the outdated values that A
/// still has. Plain keys have no such prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLayout {
    /// Whether only the hash tag of a key is hashed.
    pub hash_tags: bool,
    /// The ownership number of every slot. Empty if clients store plain keys.
    pub numbers: SlotNumbers,
    /// For each range that has just moved, the number under which its previous owner stored it. During the overlap, a
    /// client that misses on the new owner tries the previous one with this number.
    pub previous: SlotNumbers,
    /// The ownership number of each cache node on which clients keep a copy of its shard. It rises when the node
    /// returns after an outage.
    pub nodes: BTreeMap<NodeId, u64>,
    /// The run ID of each Redis server of a cache. A server with another one has restarted, and may have loaded
    /// outdated values from a snapshot.
    pub run_ids: BTreeMap<NodeId, String>,
}

impl KeyLayout {
    /// Whether clients store keys without an ownership number.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.numbers.is_empty()
    }
}

/// The layout of Redis Cluster: plain keys with hash tags.
impl Default for KeyLayout {
    fn default() -> Self {
        Self {
            hash_tags: true,
            numbers: SlotNumbers::default(),
            previous: SlotNumbers::default(),
            nodes: BTreeMap::new(),
            run_ids: BTreeMap::new(),
        }
    }
}

impl Topology {
    /// Returns all nodes, each shard's primary first.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.shards.iter().flat_map(TopologyShard::nodes)
    }

    /// Removes the nodes for which `is_excluded` returns true. An excluded primary takes its whole shard with it. If
    /// that shard owns slots, it stays with its primary, so that every slot owner remains listed.
    #[must_use]
    pub fn without(mut self, is_excluded: impl Fn(&NodeId) -> bool) -> Self {
        let table = &mut self.table;
        self.shards.retain(|shard| {
            if !is_excluded(&shard.primary.id) {
                return true;
            }
            // The table refuses to remove a shard that owns slots, and the shard then stays in this list too.
            let removed = table.remove_shard(&shard.id);
            removed.is_err()
        });
        for shard in &mut self.shards {
            shard.replicas.retain(|node| !is_excluded(&node.id));
        }
        self
    }
}

/// A shard as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopologyShard {
    /// The id.
    pub id: ShardId,
    /// Relative share of the slots.
    pub weight: Weight,
    /// The state that the operator has asked for, such as draining. The slots may not have moved yet.
    pub state: ShardState,
    /// The node that serves its slots.
    pub primary: Node,
    /// The replicas.
    pub replicas: Vec<Node>,
}

impl TopologyShard {
    /// Returns the primary, followed by the replicas.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        std::iter::once(&self.primary).chain(&self.replicas)
    }
}

/// The shard that currently serves a moving range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Serving {
    /// The source shard serves the slots until a later topology version assigns them to the target.
    From,
    /// The target. The source may still have cached values.
    To,
}

/// A slot range that is being moved between shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moving {
    /// The slots.
    pub range: SlotRange,
    /// The source shard.
    pub from: ShardId,
    /// The target shard.
    pub to: ShardId,
    /// Whether `from` or `to` serves the slots in this topology version. Always matches the owner in the slot table.
    pub serving: Serving,
}
