//! References to existing nodes in paths and request bodies.

use serde::{Deserialize, Serialize};

use crate::domain::{Address, Invalid, NodeId};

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
        if text.contains(':') { text.parse().map(Self::Address) } else { text.parse().map(Self::Id) }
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
