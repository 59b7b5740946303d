//! The responses that say which slot a key has, which shard owns a slot, and why.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

#[cfg(feature = "openapi")]
use super::schema;
use super::{MovingBody, Timestamp};
use crate::domain::{Address, Node, NodeId, PlanId, Principal, ShardId, Slot, Zone};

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
    /// Up to 100 of the slot's latest moves that the audit log retains, newest first. Empty if the query has `plan`.
    #[serde(default)]
    pub moves: Vec<SlotMoveView>,
}

/// A change of the server that has a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SlotMoveView {
    /// When the slot table changed.
    pub at: Timestamp,
    /// The primary that served the slot, or `null` if it was unassigned.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::AddressText>))]
    pub from: Option<Address>,
    /// The primary that served the slot afterwards, or `null` if it was unassigned.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::AddressText>))]
    pub to: Option<Address>,
    /// `assignment`, `adoption`, `addition`, `drain`, `rebalance`, `move`, `failover`, `switchover`, `readdress`,
    /// `repair`, `rollback` or `revert`. A later release can add causes.
    pub cause: String,
    /// The plan that made the move, if any. The cluster keeps only its latest plans.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub plan: Option<PlanId>,
    /// Who requested the plan or its rollback, or else the principal that recorded the change.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub author: Principal,
    /// Who approved the plan. Empty if there was no review.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::PrincipalSchema>))]
    pub approvers: Vec<Principal>,
    /// The reason given for the plan, its rollback or the change.
    pub reason: Option<String>,
    /// Sequence number of the audit record.
    pub seq: u64,
}

impl ExplainView {
    /// Returns whether `moves` goes back to a time at which the slot had no owner.
    #[must_use]
    pub fn has_all_moves(&self) -> bool {
        self.moves.last().map_or(self.owner.is_none(), |oldest| oldest.from.is_none())
    }
}

impl From<&Node> for NodeAddress {
    fn from(node: &Node) -> Self {
        Self { id: node.id.clone(), address: node.client_address(), zone: node.zone.clone() }
    }
}
