//! Defines the [`Task`]: what one plan has to do.
//!
//! A user's *request* says what should hold, and never changes. It may need several plans, and the cluster can change
//! between them. For each plan, `request::derive` therefore compares the request with the present cluster. The result
//! is a task, which has the remaining [`Difference`] and the [`Strategy`] for planning it. `draft` turns the task into
//! a plan, and a *rollout* executes that plan. A maintenance and an automatic failover create their tasks directly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{Address, Goal, Limits, NodeId, PlanId, Resize, ShardId, SlotMove, Statistics};

use crate::controller::{Change, Expectation, FollowUp, Previous, Switchover};

/// The input of [`draft`](super::draft::draft).
#[derive(Clone, Debug)]
pub struct Task {
    pub strategy: Strategy,
    pub difference: Difference,
    /// The limits of the rollout. If `None`, those of the cluster's policy apply.
    pub limits: Option<Limits>,
    /// The load of each slot, for a plan that balances by load.
    pub statistics: Option<Arc<Statistics>>,
    /// The author's reason for the request. May be empty.
    pub reason: String,
    /// The earlier plan that the new one refreshes, amends or follows up.
    pub previous: Option<Previous>,
    /// Whether the plan is for the cluster that the unfinished rollouts will leave, instead of the present one.
    pub follows_rollout: bool,
}

/// How the actions of a plan are found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// Move only the slots that the changes need.
    Resize,
    /// Even out all shards.
    Rebalance(Goal),
    /// Move these slots and no others.
    MoveSlots(SlotMove),
    /// Make the servers match the topology.
    Repair { discards_stray_keys: bool },
    /// Like `Repair`, but also replace nodes and reassign the slots of lost shards.
    Recovery { discards_stray_keys: bool },
    /// Repair only what an interrupted rollout leaves behind.
    CleanUp,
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
    /// The changes that the start of the plan applies.
    pub changes: Vec<Change>,
    /// The actions on nodes that do not follow from the changes.
    pub node_actions: NodeActions,
    /// The nodes that the request is about. Empty if it is about the whole cluster.
    pub named: BTreeSet<NodeId>,
    /// The nodes that the cluster should have.
    pub listed: BTreeSet<NodeId>,
    /// The existing shards that the request asks for. They continue to grow if an abort has stopped that.
    pub listed_shards: BTreeSet<ShardId>,
    /// The shards that an interrupted `apply` command may have been resizing for this request. Such a command can leave
    /// no record, so the controller looks for its marks on the servers of these shards.
    pub resumable: Vec<ShardId>,
    /// The `resumable` shards that have such a mark, each with the resize that the mark names.
    pub resumed: BTreeMap<ShardId, Resize>,
    /// The nodes that a cluster file neither lists nor drains.
    pub unlisted: Vec<Address>,
    /// The listed nodes that the plan removes, so that the next plan can add them in another place.
    pub rejoining: Vec<Address>,
    /// Set if the request is planned again after the rollout, because one plan may not be enough.
    pub follow_up: Option<FollowUp>,
    /// Set if the task repairs faults that an earlier rollout of the request has left. It holds what that rollout was
    /// expected to achieve, which must be true after the repair.
    pub unmet_expectation: Option<Expectation>,
    /// Warnings for the user.
    pub notes: Vec<String>,
}

/// The actions on nodes that follow from a request, but not from its changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeActions {
    /// The servers that join with their keys, because they were nodes of this cluster under another ID.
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
            statistics: None,
            reason: String::new(),
            previous: None,
            follows_rollout: false,
        }
    }

    /// Returns the plan that the new one supersedes.
    pub fn superseded(&self) -> Option<&PlanId> {
        self.previous.as_ref()?.superseded()
    }
}

impl Strategy {
    /// Returns whether the plan repairs drift.
    pub const fn repairs(&self) -> bool {
        matches!(self, Self::Repair { .. } | Self::Recovery { .. } | Self::CleanUp)
    }

    pub const fn named_move(&self) -> Option<&SlotMove> {
        if let Self::MoveSlots(named) = self { Some(named) } else { None }
    }

    pub const fn reverted_plan(&self) -> Option<&PlanId> {
        if let Self::Revert(id) = self { Some(id) } else { None }
    }
}
