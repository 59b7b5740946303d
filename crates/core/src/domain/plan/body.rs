//! The stored form of a plan: an immutable list of actions that takes a cluster to a requested state.
//!
//! The planner computes the [`PlanBody`]. The controller wraps it in a [`Plan`], which adds the request, the results of
//! the checks and the limits. People review and approve that.
//!
//! `effects` answers what a plan does, and `review` what its reviewers must know and accept.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::domain::{
    ActionId, Address, Check, ClusterId, DriverKind, Fingerprint, Instant, Intent, Limits, NodeId, PlanId, PlanMetrics,
    Principal, Shard, ShardId, ShardState, Slot, SlotRange, Version, Weight, ranges_of,
};

/// An immutable plan. Its state, approvals and rollout are stored separately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The id.
    pub id: PlanId,
    /// The plan this one replaces.
    pub supersedes: Option<PlanId>,
    /// The plan this one undoes.
    pub reverts: Option<PlanId>,
    /// The goal and the desired-state changes.
    pub intent: Intent,
    /// The cluster state at planning time.
    pub base: Base,
    /// The driver that executes the actions. It determines whether keys move with their slots.
    pub driver: DriverKind,
    /// The nodes of each shard at planning time, primary first.
    pub nodes: BTreeMap<ShardId, Vec<PlanNode>>,
    /// The actions, and the proof of how many slots must move.
    pub body: PlanBody,
    /// Results of the review and preflight checks.
    pub checks: Vec<Check>,
    /// Concurrency and rate limits for the rollout.
    pub limits: Limits,
    /// Approvals needed, `0..=2`.
    pub approvals_required: u8,
    /// Whether the author's approval counts.
    pub author_may_approve: bool,
    /// Whether an approval that is made with an API token counts.
    pub tokens_may_approve: bool,
    /// The user, API token or controller that proposed the plan.
    pub author: Principal,
    /// Creation time.
    pub created_at: Instant,
    /// Deadline for approving and starting the plan.
    pub expires_at: Instant,
}

/// The cluster state from which a plan was computed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// The cluster id.
    pub cluster_id: ClusterId,
    /// The topology version at planning time.
    pub version: Version,
    /// Hash of the state that must not change before the rollout starts.
    pub fingerprint: Fingerprint,
}

/// A node as it was when a plan was proposed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanNode {
    /// The id.
    pub id: NodeId,
    /// The address that the controller connects to.
    pub address: Address,
}

/// The planner's output: a plan without its author, timestamps and policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanBody {
    /// The main figures, such as the number of moved slots.
    pub summary: Summary,
    /// Proof of the lower bound on the number of moved slots.
    pub certificate: Certificate,
    /// Every shard, sorted by id.
    pub shards: Vec<ShardChange>,
    /// The actions in id order, starting at `a-1`.
    pub actions: Vec<Action>,
    /// Ordered groups of actions that may run concurrently. Each action appears exactly once.
    pub waves: Vec<Vec<ActionId>>,
    /// Informational metrics.
    #[serde(default, skip_serializing_if = "PlanMetrics::is_empty")]
    pub figures: PlanMetrics,
    /// Explains why `actions` is empty.
    pub no_plan_reason: Option<String>,
}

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
        self.slots() + usize::from(matches!(self, Self::RepairSlot { .. }))
    }

    /// Whether the action moves, assigns or repairs `slot`.
    #[must_use]
    pub fn affects_slot(&self, slot: Slot) -> bool {
        matches!(self, Self::RepairSlot { slot: repaired, .. } if *repaired == slot)
            || self.ranges().iter().any(|range| range.contains(slot))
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

/// The range `lo..=hi` in which a shard's slot count must lie to meet the plan's goal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Band {
    /// The shard.
    pub shard: ShardId,
    /// Minimum slot count.
    pub lo: u32,
    /// Maximum slot count.
    pub hi: u32,
}

/// The numbers that prove a lower bound on slot moves. Any plan that brings every shard into its allowed range of slot
/// counts must move at least `max(surplus, deficit − unassigned, 0)` slots.
///
/// For example, two shards own 8,192 slots each, a third is added, and each may end with 5,461 or 5,462. The surplus
/// is 2 × 2,730 = 5,460 and the deficit is 5,461, so at least 5,461 slots must move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The total number of slots that shards must give up to get down to their maximum slot counts (`Band::hi`).
    pub surplus: u32,
    /// The total number of slots that shards must receive to reach their minimum slot counts (`Band::lo`).
    pub deficit: u32,
    /// Slots without an owner.
    pub unassigned: u32,
    /// The allowed slot counts of each shard, sorted by shard id.
    pub bands: Vec<Band>,
}

/// A shard's ideal number of slots according to its weight, as an exact fraction in lowest terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// Numerator.
    pub numerator: u64,
    /// Denominator, at least 1.
    pub denominator: u64,
}

impl Quota {
    /// Returns the quota rounded down.
    #[must_use]
    pub const fn floor(self) -> u64 {
        self.numerator / self.denominator
    }

    /// Returns the quota rounded up.
    #[must_use]
    pub const fn ceil(self) -> u64 {
        self.numerator.div_ceil(self.denominator)
    }
}

/// Formats the quota as `16384/5`, or as `4096` if it is an integer.
impl std::fmt::Display for Quota {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.denominator == 1 {
            write!(f, "{}", self.numerator)
        } else {
            write!(f, "{}/{}", self.numerator, self.denominator)
        }
    }
}

/// One shard's settings and its slot counts before and after the rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardChange {
    /// The shard.
    pub id: ShardId,
    /// The weight.
    pub weight: Weight,
    /// Desired state.
    pub state: ShardState,
    /// The shard's ideal slot count, before rounding.
    pub quota: Quota,
    /// Current slot count.
    pub before: u32,
    /// Slot count after the rollout.
    pub after: u32,
    /// Additional constraints on the shard's slots.
    pub bounds: ShardBounds,
    /// The memory of the shard's primary, if it was read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<ShardMemory>,
}

/// The memory that a shard's primary uses before a rollout, and an estimate for afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMemory {
    /// Bytes in use when the plan was proposed.
    pub before_bytes: u64,
    /// Estimated bytes in use after the rollout.
    pub after_bytes: u64,
    /// `maxmemory`, if it is set.
    pub max_bytes: Option<u64>,
}

/// The shard constraints at planning time, recorded so that the plan can be verified on its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardBounds {
    /// The shard's minimum slot count, copied from [`Shard::min_slots`].
    pub min_slots: Option<u16>,
    /// The shard's maximum slot count, copied from [`Shard::max_slots`].
    pub max_slots: Option<u16>,
    /// The slots that must stay on the shard, copied from [`Shard::pinned`]. Adjacent slots are merged into ranges.
    pub pinned: Vec<SlotRange>,
}

impl From<&Shard> for ShardBounds {
    fn from(shard: &Shard) -> Self {
        Self { min_slots: shard.min_slots, max_slots: shard.max_slots, pinned: shard.pinned.ranges() }
    }
}

/// The main figures of a plan. The estimates among them are not part of the plan digest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Slots that change their owner.
    pub slots: u32,
    /// Unassigned slots that get an owner.
    pub assigned: u32,
    /// Number of contiguous ranges in the slot table before the rollout.
    pub ranges_before: u32,
    /// Number of contiguous ranges in the slot table after the rollout.
    pub ranges_after: u32,
    /// Any plan that reaches the same goal must move at least this many slots.
    pub lower_bound: u32,
    /// Number of waves, which are groups of actions that may run concurrently.
    pub waves: u32,
    /// Any schedule of these actions within the concurrency limits needs at least this many waves.
    pub waves_lower_bound: u32,
    /// Keys in the moved slots, if statistics are available.
    pub keys_est: Option<u64>,
    /// Bytes in the moved slots, if statistics are available.
    pub bytes_est: Option<u64>,
    /// Minimum and maximum expected duration in seconds, if it can be estimated.
    pub eta_seconds: Option<(u64, u64)>,
    /// Before the rollout, the largest difference between a shard's slot count and its ideal count, rounded toward
    /// zero. Negative if that shard has too few slots.
    pub worst_before: i64,
    /// Like `worst_before`, but after the rollout.
    pub worst_after: i64,
}
