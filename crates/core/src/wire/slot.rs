//! The responses that say which slot a key has, which shard owns a slot, and why.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

use super::MovingBody;
#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{Address, Node, NodeId, PlanId, ShardId, Slot, Zone};

/// The address of a data node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeAddress {
    /// Node ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub id: NodeId,
    /// The `HOST:PORT` that clients connect to.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::AddressText))]
    pub address: Address,
    /// Failure domain.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub zone: Option<Zone>,
}

/// A slot and its current owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SlotView {
    /// Cluster generation.
    pub generation: u64,
    /// Cluster epoch.
    pub epoch: u64,
    /// Slot number.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::SlotNumber))]
    pub slot: Slot,
    /// Owning shard, or `null` if the slot is unassigned.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub shard: Option<ShardId>,
    /// The primary node of the shard that owns the slot, or `null` if the slot is unassigned.
    pub primary: Option<NodeAddress>,
    /// Migration in progress for this slot, if any.
    pub moving: Option<MovingBody>,
}

/// The slot of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeySlotView {
    /// The key; bytes that are not UTF-8 are shown as U+FFFD.
    pub key: String,
    /// The part of the key that is hashed.
    pub hash_tag: String,
    /// The key's slot and its owner.
    pub slot: SlotView,
}

/// Explains a slot's owner, or a plan's decision for a slot or shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ExplainView {
    /// Requested slot, if any.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::SlotNumber>))]
    pub slot: Option<Slot>,
    /// Requested shard, if any.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub shard: Option<ShardId>,
    /// The shard that owns the requested slot now, if any.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub owner: Option<ShardId>,
    /// Plan that the explanation refers to, if any.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub plan: Option<PlanId>,
    /// The explanation, one sentence per entry.
    pub explanation: Vec<String>,
}

impl From<&Node> for NodeAddress {
    fn from(node: &Node) -> Self {
        Self { id: node.id.clone(), address: node.client_address(), zone: node.zone.clone() }
    }
}
