//! What a plan was asked to do. Each plan keeps its request, so that the controller can plan it again and judge its
//! result. See decision 0006.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    ActionKind, Address, FindingCode, Goal, Limits, NodeId, Objective, Plan, PlanId, Resize, ShardId, SlotMove,
    SlotRange, Statistics, Weight, Zone,
};

use super::Change;

/// A request whose addresses are resolved to IDs, so that it keeps its meaning after a failover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedRequest {
    /// The changes that the start of the rollout applies, in order.
    pub changes: Vec<Change>,
    /// The options of the plan, without statistics.
    pub options: Propose,
    /// What the leader verifies after the rollout. If `None`, the result of the rollout is the verdict.
    pub expectation: Option<Expectation>,
}

impl ResolvedRequest {
    /// Returns the request of a plan that no user has asked for, such as that of a failover or a maintenance.
    #[must_use]
    pub fn of(plan: &Plan, changes: Vec<Change>) -> Self {
        let kinds = plan.body.actions.iter().map(|action| &action.kind);
        let options = Propose {
            goal: plan.requested_goal(),
            reason: plan.intent.reason.clone(),
            switchover: plan.intent.switchover.then(|| Switchover::of(kinds)),
            ..Propose::default()
        };
        Self { changes, options, expectation: None }
    }

    /// Returns whether both requests ask for the same, whatever their reasons are.
    #[must_use]
    pub fn repeats(&self, other: &Self) -> bool {
        let essence = |options: &Propose| Propose { reason: String::new(), previous: None, ..options.clone() };
        self.changes == other.changes && essence(&self.options) == essence(&other.options)
    }
}

/// What must hold before a request is done, besides a cluster that serves all slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expectation {
    /// The nodes that must be running in their shards.
    pub nodes: BTreeSet<NodeId>,
    /// The drift from before the plan. Only a repair must end it.
    pub known_drift: BTreeSet<(FindingCode, Option<NodeId>)>,
    /// Whether the plan removes nodes. One that returns has a new ID, so no unknown node may then appear.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removes_nodes: bool,
    /// The part of the request that can be planned only after the rollout.
    pub follow_up: Option<FollowUp>,
    /// Whether the plan for that part starts once it is approved.
    pub starts_follow_up: bool,
}

/// A further plan that a request can need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowUp {
    /// Repair what the rollout has brought to light, such as the stray keys of a promoted replica.
    Repair,
    /// Compare the cluster with the desired state again. That adds the servers that had to leave before they could take
    /// their places, and makes the changes of role that had to wait.
    Rejoin,
}

/// The plan from which a new one follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Previous {
    /// An open or aborted plan whose request is planned again.
    Refreshed(PlanId),
    /// An open plan that its author replaces with another request.
    Amended(PlanId),
    /// A plan that has succeeded, and whose request needs a follow-up.
    Finished(PlanId),
}

impl Propose {
    /// Returns the plan that the new one supersedes.
    #[must_use]
    pub const fn superseded(&self) -> Option<&PlanId> {
        match &self.previous {
            Some(Previous::Refreshed(id) | Previous::Amended(id)) => Some(id),
            _ => None,
        }
    }

    /// Returns whether the request is to end all drift.
    #[must_use]
    pub const fn is_full_repair(&self) -> bool {
        self.repair && !self.clean_up || self.repair_options.changes_topology
    }
}

/// The parameters of a new plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "one field per option of a request")]
pub struct Propose {
    /// The goal of a rebalance. If `None`, the plan moves only the slots that the changes need.
    pub goal: Option<Goal>,
    /// The slots to move, if the request names them. No other slot moves then.
    pub move_slots: Option<RequestedMove>,
    /// The operator's reason for the plan.
    pub reason: String,
    /// Rollout limits for this plan. If `None`, the limits in the cluster's policy apply.
    pub limits: Option<Limits>,
    /// How to select the slots to move.
    pub choice: Choice,
    /// The state from which the changes were derived, if the request has one. A refresh derives them again.
    pub desired: Option<Desired>,
    /// Whether the drained nodes stay in the cluster.
    pub keep: bool,
    /// Whether to stop each server after its removal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shutdown: bool,
    /// The plan from which the new one follows.
    pub previous: Option<Previous>,
    /// A finished plan to revert. If set, the goal is ignored.
    pub reverts: Option<PlanId>,
    /// Whether to only repair drift between the nodes and the slot table. If set, the goal is ignored.
    pub repair: bool,
    /// Whether to limit the repair to what an interrupted rollout leaves behind.
    pub clean_up: bool,
    /// The choices of a repair.
    pub repair_options: RepairOptions,
    /// Nodes to remove. If there are any, the plan does nothing else, and the goal is ignored.
    pub remove: Vec<NodeId>,
    /// What the plan does besides reaching its goal.
    pub node_actions: Option<NodeActions>,
    /// The primaries to change. If set, the plan does nothing else, and the goal is ignored.
    pub switchover: Option<Switchover>,
}

/// What a repair does besides making the servers match the topology.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairOptions {
    /// Whether to delete stray keys instead of collecting them.
    pub discards_stray_keys: bool,
    /// The servers to take in with their keys, each with its shard if the request names one.
    pub servers: Vec<(Address, Option<ShardId>)>,
    /// The IDs of those servers, and of the ones that the controller has found.
    pub returning: BTreeSet<NodeId>,
    /// Whether the repair also changes the topology. It is then planned like any other change, without
    /// [`Propose::repair`], and moves only the slots of lost shards.
    pub changes_topology: bool,
}

/// The primaries that a plan changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Switchover {
    /// Those of these shards, each with its new primary if the request names one.
    Shards(Vec<(ShardId, Option<NodeId>)>),
    /// The fewest that spread the primaries evenly over zones and hosts.
    Balance,
}

impl Switchover {
    /// Returns the request that repeats the promotions among `actions`.
    pub fn of<'a>(actions: impl IntoIterator<Item = &'a ActionKind>) -> Self {
        let promotions = actions.into_iter().filter_map(|action| match action {
            ActionKind::Promote { shard, to, .. } => Some((shard.clone(), Some(to.clone()))),
            _ => None,
        });
        Self::Shards(promotions.collect())
    }
}

/// The actions on nodes that follow from a desired state, but not from its changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeActions {
    /// The shards that an unrecorded attempt was resizing. The plan continues with those that are unfinished.
    pub resumed: BTreeMap<ShardId, Resize>,
    /// The nodes that the request is about. Empty if it is about the whole cluster.
    pub named: BTreeSet<NodeId>,
    /// Replicas to move before any slot does, each with its new shard.
    pub replica_moves: Vec<(NodeId, ShardId)>,
    /// The nodes that become primaries after those moves, each with its shard.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub primaries: Vec<(NodeId, ShardId)>,
    /// Drained nodes to remove last.
    pub removals: Vec<NodeId>,
}

/// How a plan selects slots, after the goal has determined how many move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    /// The cost that slot selection minimizes. The default is the number of slot ranges. If set, slot sizes are read
    /// from the nodes so that the plan can show what each objective would cost.
    pub objective: Option<Objective>,
    /// Per-slot statistics. They are too large to store.
    #[serde(skip)]
    pub statistics: Option<Arc<Statistics>>,
}

/// Slots to move to one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestedMove {
    /// To a shard whose ID is known.
    ToShard(SlotMove),
    /// To the shard of a server that the same request adds.
    ToNewServer(Vec<SlotRange>, Address),
}

/// The servers that a cluster should and should not have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Desired {
    /// The servers that it should have.
    pub members: DesiredNodes,
    /// The zones of some of the members.
    pub zones: BTreeMap<Address, Zone>,
    /// Whether to drain every node that is not among the members, and the members that must rejoin.
    pub prune: bool,
    /// Nodes to drain. One that is also in a [`DesiredShard`] only names the shard that the other servers join.
    pub drain: Vec<Address>,
    /// Shards to drain, by the address of one of their nodes.
    pub drain_shards: Vec<Address>,
    /// Whether to mark the drained nodes as lost.
    pub lost: bool,
    /// Whether the controller would know of an earlier attempt. One that runs inside a command may have no state.
    pub has_history: bool,
}

/// The servers that a cluster should have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DesiredNodes {
    /// Servers that are already grouped.
    Shards(Vec<DesiredShard>),
    /// Servers to group into shards of equal size.
    Pool {
        /// The servers. Their number is a multiple of `replicas + 1`.
        nodes: Vec<Address>,
        /// The number of replicas in each shard.
        replicas: u8,
    },
}

/// Servers that should form one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredShard {
    /// The servers. Not empty.
    pub nodes: Vec<Address>,
    /// The weight, or `None` to keep it.
    pub weight: Option<Weight>,
}
