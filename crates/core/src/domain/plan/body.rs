//! A plan: an immutable list of actions that takes a cluster to a requested state.
//!
//! The planner computes the [`PlanBody`]. It has the *actions*, such as moving a batch of slots, grouped into *waves*
//! that can run concurrently. Its [`Certificate`] proves that no plan needs fewer moves, from each shard's *band*: the
//! range of slot counts that the goal accepts.
//!
//! The controller wraps the body in a [`Plan`], which adds what was asked for, the cluster state that it was based on,
//! the results of its checks, and its limits. People review and approve that. Nothing changes in the cluster until the
//! plan starts.
//!
//! Other terms in this file:
//!
//! - A *rollout* is the execution of a plan, and the *driver* sends its commands to Redis Cluster, to standalone cache
//!   servers or to another kind of node.
//! - The *topology* is the controller's record of the nodes and the slot owners. *Drift* is a difference between it and
//!   the servers, such as a slot that was left `MIGRATING`. *Repair* actions end drift.
//! - A shard is *lost* once its primary is declared dead.
//! - The *desired state* is what operators have set for the shards, such as their weights.
//! - A *check* is one result of examining the plan. If it finds a risk, such as too little memory on a target, the
//!   approver must name that check to *acknowledge* it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::domain::{
    Ack, ActionId, Address, ApprovalRules, Check, CheckLevel, ClusterId, DriverKind, FindingCode, Fingerprint, Instant,
    Intent, Limits, NodeId, PlanId, PlanMetrics, Principal, SLOT_COUNT, Shard, ShardId, ShardState, Slot, SlotRange,
    SlotSet, Version, Weight, ranges_of,
};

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

/// A node as it was when a plan was proposed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanNode {
    /// The id.
    pub id: NodeId,
    /// The address that the controller connects to.
    pub address: Address,
}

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

impl Plan {
    /// Returns the rules for the plan's approvers.
    #[must_use]
    pub const fn approval_rules(&self) -> ApprovalRules<'_> {
        let Self { author_may_approve, tokens_may_approve, .. } = *self;
        ApprovalRules { author: &self.author, author_may_approve, tokens_may_approve }
    }

    /// Whether the plan has a result of the check `name`, at any level.
    #[must_use]
    pub fn has_check(&self, name: FindingCode) -> bool {
        self.checks.iter().any(|check| check.name == name)
    }

    /// Whether the plan is meant to bring the shards to their desired state. That is false for a plan that only repairs
    /// drift, only removes nodes, or only swaps running primaries with their replicas (a *switchover*).
    #[must_use]
    pub fn implements_desired_state(&self) -> bool {
        !self.body.is_repair() && !self.body.is_removal() && !self.intent.switchover
    }

    /// Returns the goal that the user has requested. Returns `None` if they only named changes, such as a new shard,
    /// and the plan moves just the slots that those need.
    #[must_use]
    pub fn requested_goal(&self) -> Option<super::Goal> {
        // `goal` always has a value. `scope` lists the shards to resize, and is set only if the user gave no goal.
        self.intent.scope.is_none().then_some(self.intent.goal)
    }

    /// Returns the nodes that are no longer in the topology once the plan has succeeded.
    pub fn list_removals(&self) -> impl Iterator<Item = &NodeId> {
        self.body.removed_nodes().chain(&self.intent.remove)
    }

    /// Returns the servers that join with their keys, because they were nodes of the cluster under another ID.
    pub fn list_returning_servers(&self) -> impl Iterator<Item = &NodeId> {
        // No action marks these servers. The check that asks the reviewer to accept them is their only record.
        let risks = self.checks.iter().flat_map(|check| &check.risks);
        risks.filter_map(|risk| if let crate::domain::Risk::NewIdentity(node) = risk { Some(node) } else { None })
    }

    /// Describes each check that has failed, as `NAME: TEXT`.
    #[must_use]
    pub fn list_failures(&self) -> Vec<String> {
        let failing = self.checks.iter().filter(|check| check.level == CheckLevel::Fail);
        failing.map(|check| format!("{}: {}", check.name, check.text)).collect()
    }

    /// Whether every slot that changes its owner takes its keys along.
    #[must_use]
    pub fn migrates_keys(&self) -> bool {
        let abandons_keys = |action: &Action| matches!(action.kind, ActionKind::AssignSlots { from: Some(_), .. });
        // Redis Cluster moves the keys as part of each action (`moves_data`). Standalone caches do not, but the
        // controller can move their values afterwards. The check `CacheValues` is `Ok` if it will.
        let keeps_values = |check: &Check| check.name == FindingCode::CacheValues && check.level == CheckLevel::Ok;
        let can_migrate = self.driver.capabilities().moves_data || self.checks.iter().any(keeps_values);
        can_migrate && !self.body.actions.iter().any(abandons_keys)
    }

    /// Whether the plan needs an acknowledgement that the approval of `reviewed` does not include.
    #[must_use]
    pub fn has_risks_beyond(&self, reviewed: &Self) -> bool {
        // A check is known if `reviewed` needed the same acknowledgement, for at least the same nodes and causes.
        let is_known = |check: &Check| {
            let mut known = reviewed.checks.iter().filter(|known| known.needs_ack && known.name == check.name);
            known.any(|known| check.risks.is_subset(&known.risks))
        };
        self.checks.iter().any(|check| check.needs_ack && !is_known(check))
    }

    /// Returns the acknowledgements that an approval needs.
    pub fn required_acks(&self) -> impl Iterator<Item = Ack> {
        self.checks.iter().filter(|check| check.needs_ack).map(|check| check.name.into())
    }
}

/// All slots that a plan moves from one shard to another, combined across its actions for display to reviewers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PairMove {
    /// The source shard, or `None` for unassigned slots.
    pub from: Option<ShardId>,
    /// The target shard.
    pub to: ShardId,
    /// The slots that move from `from` to `to`.
    pub slots: SlotSet,
}

impl PlanBody {
    /// Whether the plan reaches its goal with a move count that is proven to be the minimum.
    #[must_use]
    pub fn is_minimal(&self) -> bool {
        // A plan that balances load, such as memory, can fall short of its goal, and then sets `unreached`.
        self.summary.slots == self.summary.lower_bound
            && self.figures.load.as_ref().is_none_or(|load| load.unreached.is_none())
    }

    /// Whether the plan repairs drift instead of implementing the desired state.
    #[must_use]
    pub fn is_repair(&self) -> bool {
        self.has_repairs() && self.actions.iter().all(|action| action.kind.is_repair())
    }

    /// Whether any action repairs drift. Unlike `is_repair`, this allows other actions too. For example, a plan that
    /// replaces a dead primary also closes the slots that its crash has left open.
    #[must_use]
    pub fn has_repairs(&self) -> bool {
        self.actions.iter().any(|action| action.kind.is_repair())
    }

    /// Whether any action moves slots between two shards that are in service.
    #[must_use]
    pub fn has_moves(&self) -> bool {
        self.actions.iter().any(|action| matches!(action.kind, ActionKind::MoveSlots { .. }))
    }

    /// Whether any action gives an owner to slots that no node serves.
    #[must_use]
    pub fn has_assignments(&self) -> bool {
        self.actions.iter().any(|action| matches!(action.kind, ActionKind::AssignSlots { .. }))
    }

    /// Returns the `RepairNode` actions.
    pub fn node_repairs(&self) -> impl Iterator<Item = (NodeRepair, &NodeId)> {
        self.actions.iter().filter_map(|action| match &action.kind {
            ActionKind::RepairNode { node, repair } => Some((*repair, node)),
            _ => None,
        })
    }

    /// Returns the slots that are taken from lost shards, each with its new owner.
    #[must_use]
    pub fn reassigned_slots(&self) -> BTreeMap<Slot, &ShardId> {
        let mut owners = BTreeMap::new();
        for action in &self.actions {
            if let ActionKind::AssignSlots { from: Some(_), to, ranges } = &action.kind {
                owners.extend(ranges.iter().flat_map(|range| range.slots()).map(|slot| (slot, to)));
            }
        }
        owners
    }

    /// Returns the nodes that the plan removes, in order.
    pub fn removed_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.actions.iter().filter_map(|action| match &action.kind {
            ActionKind::Remove { node } => Some(node),
            _ => None,
        })
    }

    /// Whether the plan only removes nodes. Other plans can end with the removal of the nodes that they drain.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        !self.actions.is_empty() && self.removed_nodes().count() == self.actions.len()
    }

    /// Whether the plan only makes servers join or leave. Such a plan does not depend on the slots, so it can run in a
    /// cluster that has drift.
    #[must_use]
    pub fn changes_only_membership(&self) -> bool {
        !self.actions.is_empty() && self.actions.iter().all(|action| action.kind.changes_membership())
    }

    /// Whether the plan is exempt from rollout limits because it only assigns cache slots that no node serves. Such
    /// slots have no cached values, so assigning them slowly would prevent no misses.
    #[must_use]
    pub fn is_unpaced(&self, driver: DriverKind) -> bool {
        !driver.capabilities().moves_data && self.has_assignments() && !self.has_moves()
    }

    /// Whether an action may contain more slots than the policy's `slots_per_move`. This is allowed in two cases. One
    /// is a plan that is exempt from rollout limits (see `is_unpaced`). The other is the initial slot assignment of a
    /// Redis cluster, where every action waits for a round of gossip, so small actions would only add delay.
    #[must_use]
    pub fn allows_large_actions(&self, driver: DriverKind) -> bool {
        // Only the Redis Cluster driver has `observes_nodes`. Only a new cluster has no owner for any slot.
        let unowned = self.actions.iter().filter(|action| action.kind.source().is_none());
        let assigns_all_slots = unowned.map(|action| action.kind.slots()).sum::<usize>() == SLOT_COUNT;
        self.is_unpaced(driver) || (driver.capabilities().observes_nodes && assigns_all_slots)
    }

    /// The action with this id.
    #[must_use]
    pub fn action(&self, id: ActionId) -> Option<&Action> {
        // IDs count from 1, in the order of `actions`.
        self.actions.get(usize::try_from(id.0).ok()?.checked_sub(1)?).filter(|action| action.id == id)
    }

    /// Returns the number of slots that the plan moves, assigns or repairs. Promotions count as zero.
    #[must_use]
    pub fn touched(&self) -> usize {
        self.actions.iter().map(|action| action.kind.touched()).sum()
    }

    /// Returns the slots of all `RepairSlot` actions.
    #[must_use]
    pub fn repaired_slots(&self) -> SlotSet {
        let repaired = |action: &Action| match action.kind {
            ActionKind::RepairSlot { slot, .. } => Some(slot),
            _ => None,
        };
        self.actions.iter().filter_map(repaired).collect()
    }

    /// The slots whose owner changes.
    #[must_use]
    pub fn moved_slots(&self) -> SlotSet {
        let mut moved = SlotSet::new();
        for range in self.actions.iter().flat_map(|action| action.kind.ranges()) {
            moved.insert_range(*range);
        }
        moved
    }

    /// Groups the moves by source and target. Sorted by descending slot count, then by source and target.
    #[must_use]
    pub fn moves(&self) -> Vec<PairMove> {
        let mut pairs: BTreeMap<(Option<&ShardId>, &ShardId), SlotSet> = BTreeMap::new();
        for action in &self.actions {
            if let Some(to) = action.kind.target() {
                let slots = pairs.entry((action.kind.source(), to)).or_default();
                action.kind.ranges().iter().for_each(|range| slots.insert_range(*range));
            }
        }
        let mut moves: Vec<PairMove> = pairs
            .into_iter()
            .map(|((from, to), slots)| PairMove { from: from.cloned(), to: to.clone(), slots })
            .collect();
        moves.sort_by_cached_key(|pair| std::cmp::Reverse(pair.slots.len()));
        moves
    }
}
