//! References to nodes and shards in paths and request bodies.
//!
//! Redis node IDs are long, so the API also accepts an address wherever it needs a node or a shard. These types hold
//! either form until the controller resolves it.

use serde::{Deserialize, Serialize};

use super::{Address, Invalid, NodeId, ShardId};

/// A node ID, or the node's `HOST:PORT`. The forms cannot be confused because IDs contain no colon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum NodeRef {
    /// The node with this ID.
    Id(NodeId),
    /// The node that currently has this address.
    Address(Address),
}

impl From<NodeId> for NodeRef {
    fn from(id: NodeId) -> Self {
        Self::Id(id)
    }
}

impl TryFrom<String> for NodeRef {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        if text.contains(':') { Address::try_from(text).map(Self::Address) } else { text.parse().map(Self::Id) }
    }
}

impl From<NodeRef> for String {
    fn from(node: NodeRef) -> Self {
        match node {
            NodeRef::Id(id) => id.into(),
            NodeRef::Address(address) => address.into(),
        }
    }
}

/// A shard ID, or the `HOST:PORT` of one of the shard's nodes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum ShardRef {
    /// The shard with this ID.
    Id(ShardId),
    /// The shard of the node that currently has this address.
    Address(Address),
}

impl From<ShardId> for ShardRef {
    fn from(id: ShardId) -> Self {
        Self::Id(id)
    }
}

impl TryFrom<String> for ShardRef {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        if text.contains(':') { Address::try_from(text).map(Self::Address) } else { text.parse().map(Self::Id) }
    }
}

impl From<ShardRef> for String {
    fn from(shard: ShardRef) -> Self {
        match shard {
            ShardRef::Id(id) => id.into(),
            ShardRef::Address(address) => address.into(),
        }
    }
}

impl std::fmt::Display for ShardRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&String::from(self.clone()))
    }
}
