//! The client-visible state of a cluster: shards, nodes and the slot table.

use serde::{Deserialize, Serialize};

use crate::domain::{ClusterId, Node, NodeId, ShardId, ShardState, SlotRange, SlotTable, Version, Weight};

/// The shards, nodes and slot table that clients see. For a given version, it is identical on every Raft member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The cluster id. Clients reject a topology from a different cluster.
    pub cluster_id: ClusterId,
    /// Generation and epoch.
    pub version: Version,
    /// The shards, sorted by id; the same ids as `table.shards()`.
    pub shards: Vec<TopologyShard>,
    /// The owner of each slot.
    pub table: SlotTable,
    /// The slot ranges that are being moved, ascending and disjoint.
    pub moving: Vec<Moving>,
}

impl Topology {
    /// Returns all nodes, each shard's primary first.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.shards.iter().flat_map(|shard| std::iter::once(&shard.primary).chain(&shard.replicas))
    }

    /// Removes the nodes for which `is_excluded` returns true. A shard is removed with its primary, unless it owns
    /// slots.
    #[must_use]
    pub fn without(mut self, is_excluded: impl Fn(&NodeId) -> bool) -> Self {
        let table = &mut self.table;
        self.shards.retain(|shard| !is_excluded(&shard.primary.id) || table.remove_shard(&shard.id).is_err());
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
    /// Desired state.
    pub state: ShardState,
    /// The node that serves its slots.
    pub primary: Node,
    /// The replicas.
    pub replicas: Vec<Node>,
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
