//! The actions in the JSON plan document, and their moves summed up for each pair of shards.
//!
//! The doc comments of the JSON types become descriptions in the `OpenAPI` document.

use serde::{Deserialize, Serialize};

use crate::domain::{Action, ActionId, ActionKind, Invalid, NodeId, NodeRepair, PairMove, ShardId, Slot, SlotRange};
#[cfg(feature = "openapi")]
use crate::wire::schema;

/// One step of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ActionView {
    /// Action ID: `a-1`, `a-2` and so on.
    #[cfg_attr(feature = "openapi", schema(value_type = String, example = "a-1"))]
    pub id: ActionName,
    /// Action type and parameters.
    #[serde(flatten)]
    pub kind: ActionKindView,
}

impl From<&Action> for ActionView {
    fn from(action: &Action) -> Self {
        let kind = match action.kind.clone() {
            ActionKind::Join { node, replica_of } => ActionKindView::Join { node, replica_of },
            ActionKind::Remove { node } => ActionKindView::Remove { node },
            ActionKind::MoveSlots { from, to, ranges } => ActionKindView::MoveSlots { from, to, ranges },
            ActionKind::AssignSlots { from, to, ranges } => ActionKindView::AssignSlots { from, to, ranges },
            ActionKind::Promote { shard, from, to } => ActionKindView::Promote { shard, from, to },
            ActionKind::SetReplicaOf { node, shard } => ActionKindView::SetReplicaOf { node, shard },
            ActionKind::RepairNode { node, repair } => ActionKindView::RepairNode { node, repair },
            ActionKind::RepairSlot { slot, owner } => ActionKindView::RepairSlot { slot, owner },
        };
        Self { id: ActionName(action.id), kind }
    }
}

/// The type and parameters of an action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum ActionKindView {
    /// Make a new server a member of the cluster.
    Join {
        /// Node ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        node: NodeId,
        /// The shard whose data the node copies as a replica. Omitted for the primary of a new shard.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
        replica_of: Option<ShardId>,
    },
    /// Reset a server that serves no slots, make the other nodes forget it, and remove it from the topology.
    Remove {
        /// Node ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        node: NodeId,
    },
    /// Move slots with their data.
    MoveSlots {
        /// Source shard.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        from: ShardId,
        /// Target shard.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        to: ShardId,
        /// Inclusive slot ranges, sorted and disjoint.
        #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
        ranges: Vec<SlotRange>,
    },
    /// Assign slots without migrating data.
    AssignSlots {
        /// The lost shard that owned the slots, or `null` if they were unassigned.
        #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
        from: Option<ShardId>,
        /// Target shard.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        to: ShardId,
        /// Inclusive slot ranges, sorted and disjoint.
        #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
        ranges: Vec<SlotRange>,
    },
    /// Make a replica the primary of its shard.
    Promote {
        /// Shard ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        shard: ShardId,
        /// Current primary.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        from: NodeId,
        /// Replica to promote.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        to: NodeId,
    },
    /// Make a node a replica of a shard.
    SetReplicaOf {
        /// Node ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        node: NodeId,
        /// Shard to replicate.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        shard: ShardId,
    },
    /// Repair a slot so that only `owner` serves it.
    RepairSlot {
        /// Slot number.
        #[cfg_attr(feature = "openapi", schema(value_type = u16, maximum = 16383))]
        slot: Slot,
        /// Owner after the repair.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        owner: ShardId,
    },
    /// Change the servers so that a node's cluster membership or role matches the controller's record again.
    RepairNode {
        /// Node ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        node: NodeId,
        /// `meet` introduces the node to its peers, `reattach` makes it a replica of its shard again, and `forget`
        /// makes the other servers forget a dead node. `collect_keys` moves the node's stray keys to their owners, and
        /// `discard_keys` deletes them.
        #[cfg_attr(feature = "openapi", schema(schema_with = schema::node_repair))]
        repair: NodeRepair,
    },
}

/// An [`ActionId`] written as `a-N`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ActionName(pub ActionId);

impl TryFrom<String> for ActionName {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse().map(Self)
    }
}

impl From<ActionName> for String {
    fn from(name: ActionName) -> Self {
        name.0.to_string()
    }
}

/// All moves between one pair of shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveView {
    /// Source shard, or `null` for unassigned slots.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub from: Option<ShardId>,
    /// Target shard.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub to: ShardId,
    /// Inclusive slot ranges. Adjacent ranges are merged.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
    pub ranges: Vec<SlotRange>,
    /// Number of slots.
    pub slots: u32,
}

impl From<PairMove> for MoveView {
    fn from(pair: PairMove) -> Self {
        let slots = u32::try_from(pair.slots.len()).expect("a slot count fits in u32: it is at most 16384");
        Self { from: pair.from, to: pair.to, ranges: pair.slots.ranges(), slots }
    }
}
