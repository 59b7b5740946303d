//! The section of the JSON plan document that compares each shard before and after the plan.
//!
//! The doc comments of the JSON types become descriptions in the `OpenAPI` document.

use serde::{Deserialize, Serialize};

use crate::domain::{Address, NodeId, Plan, ShardChange, ShardId, ShardMemory, ShardState, SlotRange, Weight};
#[cfg(feature = "openapi")]
use crate::wire::schema;

/// A shard before and after the plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardChangeView {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub id: ShardId,
    /// Relative share of the slots.
    #[cfg_attr(feature = "openapi", schema(value_type = u32, maximum = 10000))]
    pub weight: Weight,
    /// Desired state.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::shard_state))]
    pub state: ShardState,
    /// Exact weighted share of the slots, as a reduced fraction.
    #[cfg_attr(feature = "openapi", schema(example = "16384/5"))]
    pub quota: String,
    /// Slot count before the plan.
    pub before: u32,
    /// Slot count after the plan.
    pub after: u32,
    /// Target slot count. Always equals `after`.
    pub target: u32,
    /// Configured minimum slot count, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_slots: Option<u16>,
    /// Configured maximum slot count, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_slots: Option<u16>,
    /// Slots that must not leave this shard.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
    pub pinned: Vec<SlotRange>,
    /// The shard's nodes when the plan was proposed, primary first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub nodes: Vec<NodeId>,
    /// The `HOST:PORT` that each entry of `nodes` had when the plan was proposed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub addresses: Vec<Address>,
    /// Memory of the shard's primary. Omitted if unknown. Not covered by the digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<ShardMemoryView>,
}

impl ShardChangeView {
    /// Converts `change`, and adds the nodes that `plan` has recorded for its shard.
    pub(super) fn with_nodes(change: &ShardChange, plan: &Plan) -> Self {
        let nodes = plan.nodes.get(&change.id).into_iter().flatten();
        let (nodes, addresses) = nodes.map(|node| (node.id.clone(), node.address.clone())).unzip();
        Self { nodes, addresses, ..Self::from(change) }
    }
}

impl From<&ShardChange> for ShardChangeView {
    fn from(shard: &ShardChange) -> Self {
        Self {
            id: shard.id.clone(),
            weight: shard.weight,
            state: shard.state,
            quota: shard.quota.to_string(),
            before: shard.before,
            after: shard.after,
            // The API defines `target` to be equal to `after`.
            target: shard.after,
            min_slots: shard.bounds.min_slots,
            max_slots: shard.bounds.max_slots,
            pinned: shard.bounds.pinned.clone(),
            nodes: Vec::new(),
            addresses: Vec::new(),
            memory: shard.memory.map(|ShardMemory { before_bytes, after_bytes, max_bytes }| ShardMemoryView {
                before_bytes,
                after_bytes,
                max_bytes,
            }),
        }
    }
}

/// The memory of a shard's primary before and after the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardMemoryView {
    /// Bytes in use when the plan was proposed.
    pub before_bytes: u64,
    /// Estimated bytes in use after the rollout.
    pub after_bytes: u64,
    /// `maxmemory`. Omitted if it is not set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
}
