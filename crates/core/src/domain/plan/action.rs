//! The steps of a plan, such as joining a server or moving a batch of slots.

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::domain::{ActionId, NodeId, ShardId, Slot, SlotRange, ranges_of};

/// One step of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Action {
    /// The 1-based index within the plan.
    pub id: ActionId,
    /// The operation to perform.
    #[serde(flatten)]
    pub kind: ActionKind,
}

impl Action {
    /// Returns a copy of a move with only the slots that `keep` accepts. Any other action is copied unchanged.
    #[must_use]
    pub fn filter_slots(&self, keep: impl Fn(Slot) -> bool) -> Self {
        let mut part = self.clone();
        if let ActionKind::MoveSlots { ranges, .. } = &mut part.kind {
            let slots = ranges.iter().flat_map(|range| range.slots());
            *ranges = ranges_of(slots.filter(|slot| keep(*slot)));
        }
        part
    }
}

/// The operation that an action performs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum ActionKind {
    /// Make a new server a member of the cluster.
    Join {
        /// The node.
        node: NodeId,
        /// The shard whose data the node copies as a replica, or `None` for the primary of a new shard.
        replica_of: Option<ShardId>,
    },
    /// Reset a server that serves no slots, make the other nodes forget it, and remove it from the topology.
    Remove {
        /// The node.
        node: NodeId,
    },
    /// Move slots with their data.
    MoveSlots {
        /// The source shard.
        from: ShardId,
        /// The target shard.
        to: ShardId,
        /// The slots: ascending and disjoint.
        ranges: Vec<SlotRange>,
    },
    /// Assign slots without migrating data. Used for unassigned slots and the slots of a lost shard.
    AssignSlots {
        /// The lost shard, or `None` if the slots were unassigned.
        from: Option<ShardId>,
        /// The target shard.
        to: ShardId,
        /// The slots: ascending and disjoint.
        ranges: Vec<SlotRange>,
    },
    /// Make a replica the primary of its shard.
    Promote {
        /// The shard.
        shard: ShardId,
        /// The old primary.
        from: NodeId,
        /// The new primary.
        to: NodeId,
    },
    /// Make a node a replica of a shard.
    SetReplicaOf {
        /// The node.
        node: NodeId,
        /// The shard to replicate.
        shard: ShardId,
    },
    /// Clear a slot's migration state and make all nodes agree on its owner.
    RepairSlot {
        /// The slot.
        slot: Slot,
        /// The shard that owns the slot after the repair. If the slot table assigns the slot, this is the owner in the
        /// table after the plan's assignments and before its moves.
        owner: ShardId,
    },
    /// Reconfigure the servers so that a node's membership or role matches the topology. The topology does not change.
    RepairNode {
        /// The node.
        node: NodeId,
        /// What to restore.
        repair: NodeRepair,
    },
}

impl ActionKind {
    /// Whether the action can wait long for a node, and can be given up meanwhile and begin again later.
    #[must_use]
    pub const fn can_be_abandoned(&self) -> bool {
        matches!(
            self,
            Self::AssignSlots { .. }
                | Self::Promote { .. }
                | Self::SetReplicaOf { .. }
                | Self::Remove { .. }
                | Self::RepairNode { repair: NodeRepair::Reattach, .. }
        )
    }

    /// Whether the action repairs drift.
    #[must_use]
    pub const fn is_repair(&self) -> bool {
        matches!(self, Self::RepairSlot { .. } | Self::RepairNode { .. })
    }

    /// Whether the action makes a server join or leave the cluster.
    #[must_use]
    pub const fn changes_membership(&self) -> bool {
        matches!(self, Self::Join { .. } | Self::Remove { .. })
    }

    /// The slots whose owner changes; ascending and disjoint.
    #[must_use]
    pub fn ranges(&self) -> &[SlotRange] {
        match self {
            Self::MoveSlots { ranges, .. } | Self::AssignSlots { ranges, .. } => ranges,
            _ => &[],
        }
    }

    /// Returns the nodes whose role or membership the action changes.
    #[must_use]
    pub fn nodes(&self) -> Vec<&NodeId> {
        match self {
            Self::Promote { from, to, .. } => vec![from, to],
            Self::SetReplicaOf { node, .. } | Self::Join { node, .. } | Self::Remove { node } => vec![node],
            Self::MoveSlots { .. } | Self::AssignSlots { .. } | Self::RepairSlot { .. } | Self::RepairNode { .. } => {
                Vec::new()
            }
        }
    }

    /// Number of slots whose owner changes.
    #[must_use]
    pub fn slots(&self) -> usize {
        self.ranges().iter().map(|range| range.count()).sum()
    }

    /// Returns the number of slots that the action moves, assigns or repairs.
    #[must_use]
    pub fn touched(&self) -> usize {
        match self {
            Self::RepairSlot { .. } => 1,
            _ => self.slots(),
        }
    }

    /// Whether the action moves, assigns or repairs `slot`.
    #[must_use]
    pub fn affects_slot(&self, slot: Slot) -> bool {
        match self {
            Self::RepairSlot { slot: repaired, .. } => *repaired == slot,
            _ => self.ranges().iter().any(|range| range.contains(slot)),
        }
    }

    /// The shard the slots leave, if any.
    #[must_use]
    pub const fn source(&self) -> Option<&ShardId> {
        match self {
            Self::MoveSlots { from, .. } => Some(from),
            Self::AssignSlots { from, .. } => from.as_ref(),
            _ => None,
        }
    }

    /// The shard the slots enter, if any.
    #[must_use]
    pub const fn target(&self) -> Option<&ShardId> {
        match self {
            Self::MoveSlots { to, .. } | Self::AssignSlots { to, .. } => Some(to),
            _ => None,
        }
    }
}

/// Describes the action with the ids of its shards and nodes.
impl std::fmt::Display for ActionKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let slots = self.ranges().iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        match self {
            Self::Join { node, replica_of: None } => write!(f, "join {node}"),
            Self::Join { node, replica_of: Some(shard) } => write!(f, "join {node} as a replica of {shard}"),
            Self::Remove { node } => write!(f, "remove {node}"),
            Self::MoveSlots { from, to, .. } => write!(f, "move {slots} from {from} to {to}"),
            Self::AssignSlots { from: None, to, .. } => write!(f, "assign {slots} to {to}"),
            Self::AssignSlots { from: Some(from), to, .. } => write!(f, "assign {slots} of {from} to {to}"),
            Self::Promote { shard, from, to } => write!(f, "promote {to} in place of {from} in {shard}"),
            Self::SetReplicaOf { node, shard } => write!(f, "make {node} a replica of {shard}"),
            Self::RepairSlot { slot, owner } => write!(f, "repair slot {slot} at {owner}"),
            Self::RepairNode { node, repair } => write!(f, "{} node {node}", repair.describe()),
        }
    }
}

/// The kinds of [`ActionKind::RepairNode`], in the order in which a plan starts them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, IntoStaticStr, VariantArray)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum NodeRepair {
    /// Send `CLUSTER MEET` so that the other nodes know this node at its address in the topology. All other repairs
    /// wait for this one.
    Meet,
    /// Move the node's keys in slots that it does not own to the owners.
    CollectKeys,
    /// Like `CollectKeys`, but delete the keys in the slots that the reviewers have acknowledged.
    DiscardKeys,
    /// Make a node that the topology lists as a replica replicate from its shard's primary again.
    Reattach,
    /// Make all nodes forget (`CLUSTER FORGET`) a dead node that is not in the topology.
    Forget,
}

impl NodeRepair {
    /// Returns whether the repair takes stray keys off its node. A key is stray if the node does not own its slot.
    #[must_use]
    pub const fn clears_keys(self) -> bool {
        matches!(self, Self::CollectKeys | Self::DiscardKeys)
    }

    /// Returns the words that precede the node in a sentence.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::CollectKeys => "collect the stray keys of",
            Self::DiscardKeys => "delete the stray keys of",
            other => other.as_str(),
        }
    }

    /// Returns the stable name used in the API and in the plan digest.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
