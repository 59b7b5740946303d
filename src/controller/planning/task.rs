//! Defines the [`Task`]: what one plan has to do.
//!
//! A request says what should hold, such as "the cluster consists of these six nodes", and never changes. It may need
//! several plans, and the cluster can change between them. For each plan, `request::derive` therefore compares the
//! request with the present cluster. The result is a task, which has the remaining [`Difference`], such as "two of the
//! nodes must be added", and the [`Strategy`] for planning it. `draft` turns the task into a plan. A maintenance and an
//! automatic failover create their tasks directly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{
    Address, Goal, Limits, NodeId, PlanId, Remedy, RequestedLimits, Resize, ShardId, SlotMove, Statistics,
};

use crate::controller::{Change, Expectation, FollowUp, Previous, Switchover};

/// The input of [`draft`](super::draft::draft).
#[derive(Clone, Debug)]
pub struct Task {
    pub strategy: Strategy,
    pub difference: Difference,
    /// The limits of the rollout. If `None`, those of the cluster's policy apply.
    pub limits: Option<Limits>,
    /// Those of them that the request names.
    pub named_limits: RequestedLimits,
    /// The load of each slot, for a plan that balances by load.
    pub statistics: Option<Arc<Statistics>>,
    /// The author's reason for the request. May be empty.
    pub reason: String,
    /// The earlier plan from which the new one follows: an open or aborted plan that it replaces, or a finished plan
    /// that has fulfilled only a part of the request.
    pub previous: Option<Previous>,
    /// Whether the plan is for the cluster that the unfinished rollouts will leave, instead of the present one.
    pub follows_rollout: bool,
    /// Whether the task gets a plan even if it needs no action, because it must be reviewed or wait in the queue.
    pub needs_plan: bool,
    /// The name of the roll that the plan belongs to.
    pub roll: Option<String>,
}

/// How the actions of a plan are found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// Move only the slots that `Difference::changes` requires, for example to fill a new shard or empty a drained one.
    Resize,
    /// Even out all shards.
    Rebalance(Goal),
    /// Move these slots and no others.
    MoveSlots(SlotMove),
    /// Make the servers match the topology.
    ///
    /// Keys on a node that does not own their slot are moved to the owner, or deleted with `discards_stray_keys`.
    Repair { discards_stray_keys: bool },
    /// Like `Repair`, but also replace nodes and reassign the slots of lost shards.
    Recovery { discards_stray_keys: bool },
    /// Repair only what an interrupted rollout leaves behind.
    CleanUp {
        /// Whether the servers also forget the failed nodes that are in no shard.
        forgets_failed_nodes: bool,
    },
    /// Only change primaries.
    Switchover(Switchover),
    /// Only join new replicas, and remove the nodes that they replace.
    ReplaceReplicas,
    /// Undo the completed actions of this plan.
    Revert(PlanId),
}

/// How a cluster differs from what a request asks for.
#[derive(Clone, Debug, Default)]
pub struct Difference {
    /// The edits of the recorded cluster, such as adding or draining a node. They are applied when the plan starts.
    pub changes: Vec<Change>,
    /// What else the plan must do to nodes, such as moving a replica to another shard.
    pub node_actions: NodeActions,
    /// The nodes that the request is about: those in `listed`, and those that it drains or reconfigures. The plan does
    /// not resume the unfinished work of other shards. Empty if the request is about the whole cluster.
    pub named: BTreeSet<NodeId>,
    /// The nodes that the request wants in the cluster. They must be running in their shards before it counts as done.
    pub listed: BTreeSet<NodeId>,
    /// The existing shards that the request asks for. If an aborted rollout has left one of them half filled, the plan
    /// continues to fill it.
    pub listed_shards: BTreeSet<ShardId>,
    /// The shards that an interrupted `slotkeeper apply` may have been resizing for this request. The state of its
    /// local controller can be lost when it is killed. The command therefore leaves a mark on the servers of each shard
    /// that it resizes. The controller reads the marks of these shards, so that the plan finishes the moves.
    pub resumable: Vec<ShardId>,
    /// The `resumable` shards that have a mark, each with what the mark says, such as growing or shrinking.
    pub resumed: BTreeMap<ShardId, Resize>,
    /// The nodes that the user's file with the desired cluster neither lists nor drains. They stay in the cluster.
    pub unlisted: Vec<Address>,
    /// Whether the request lists the whole cluster.
    pub lists_cluster: bool,
    /// Whether the request is a list of workers that the policy's `auto_approve_workers` covers.
    pub is_approved_in_advance: bool,
    /// The listed addresses at which known nodes run, which have left their recorded ones.
    pub moved: Vec<Address>,
    /// The listed nodes that the plan removes, so that the next plan can add them in another place.
    pub rejoining: Vec<Address>,
    /// Set if the request is planned again after the rollout, because one plan may not be enough.
    pub follow_up: Option<FollowUp>,
    /// Set if the task repairs faults that an earlier rollout of the request has left. It holds the conditions that
    /// were checked after that rollout, such as which nodes must be running. They must be true after the repair.
    pub unmet_expectation: Option<Expectation>,
    /// The nodes that have just failed a probe. Their shards get no further slots.
    pub failing: BTreeSet<NodeId>,
    /// Warnings for the user.
    pub notes: Vec<String>,
    /// What the notes advise.
    pub remedies: Vec<Remedy>,
}

/// The actions on nodes that follow from a request, but not from its changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeActions {
    /// The servers that join with their keys, because they were nodes of this cluster under another ID. A server gets a
    /// new ID when it loses its `nodes.conf`, for example.
    pub returning: BTreeSet<NodeId>,
    /// Replicas to move before any slot does, each with its new shard.
    pub replica_moves: Vec<(NodeId, ShardId)>,
    /// The nodes that become primaries after those moves, each with its shard.
    pub primaries: Vec<(NodeId, ShardId)>,
    /// Drained nodes to remove last.
    pub removals: Vec<NodeId>,
    /// Whether each removal also stops the server.
    pub shutdown: bool,
}

impl Task {
    /// Creates a task with the limits of the policy.
    pub fn new(strategy: Strategy, changes: Vec<Change>) -> Self {
        let difference = Difference { changes, ..Difference::default() };
        Self {
            strategy,
            difference,
            limits: None,
            named_limits: RequestedLimits::default(),
            statistics: None,
            reason: String::new(),
            previous: None,
            follows_rollout: false,
            needs_plan: false,
            roll: None,
        }
    }

    /// Returns the earlier plan if the new one replaces it, and `None` if there is none or it has finished.
    pub fn superseded(&self) -> Option<&PlanId> {
        self.previous.as_ref()?.superseded()
    }
}

impl Difference {
    /// Returns whether the task repairs faults that an earlier rollout of the request has left.
    pub const fn is_follow_up_repair(&self) -> bool {
        self.unmet_expectation.is_some()
    }
}

impl Strategy {
    /// Returns whether the plan repairs drift.
    pub const fn repairs(&self) -> bool {
        matches!(self, Self::Repair { .. } | Self::Recovery { .. } | Self::CleanUp { .. })
    }

    /// Returns whether the plan only has other nodes serve the slots of dead ones.
    pub const fn is_failover(&self) -> bool {
        matches!(self, Self::Rebalance(Goal::DrainOnly))
    }

    pub const fn named_move(&self) -> Option<&SlotMove> {
        if let Self::MoveSlots(named) = self { Some(named) } else { None }
    }

    pub const fn reverted_plan(&self) -> Option<&PlanId> {
        if let Self::Revert(id) = self { Some(id) } else { None }
    }
}
