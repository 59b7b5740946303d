//! Remedies, such as "free memory on the target or raise its maxmemory". A remedy is only shown to the operator, and
//! nothing here executes it.
//!
//! Code that detects a problem chooses a [`Remedy`]. `wording.rs` turns it into a sentence, so a new variant needs an
//! entry there. The operations that the sentence names are [`RemedyStep`]s, which each user interface shows as its own
//! command or button.
//!
//! To *give up* a node is to declare it lost. A *fix* removes the obstacle of a waiting action, which then continues. A
//! *decision* is needed if there is nothing to fix: the operator must abort, or resume with an acknowledgement.

mod step;
mod wording;

use serde::{Deserialize, Serialize};

pub use self::step::RemedyStep;
pub use self::wording::Phrase;
use crate::domain::{Ack, Address, Condition, Node, NodeId, PlanId, RolloutDirection, Slot};

/// What an operator can do about a problem.
///
/// Remedies are stored in the replicated state. A new variant therefore needs a new command version, so that no member
/// receives one that it cannot read. A server that can be missing from the topology is named by a string, because it
/// may have no valid address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Remedy {
    // Remedies for findings.
    /// Do nothing, because the problem ends by itself.
    Wait(Until),
    /// Propose a repair plan.
    Repair,
    /// Propose a repair plan that assigns the slots without an owner. If a server that the cluster has forgotten holds
    /// their keys, add that server back instead.
    Cover,
    /// A repair plan either moves stray keys to their owners or deletes them.
    CollectKeys,
    /// Either start a dead node that is not in the topology, or let a repair plan forget it.
    Forget,
    /// Either start these nodes, or let a repair plan give them up.
    GiveUp {
        /// All nodes that are down. They must be given up together, because no plan can remove just one of them.
        nodes: Vec<Address>,
        /// Whether the nodes may be running at new addresses that their peers do not know. The advice then also says
        /// how to supply those.
        may_have_moved: bool,
        /// Whether a server with a new node ID is running at a node's address, and so may hold its keys. The advice
        /// then also says how to add that server.
        may_have_successor: bool,
    },
    /// Either start these replicas, or replace them with new servers. Their primaries are running.
    Replace(Vec<Address>),
    /// Give the shards of these primaries a replica each.
    AddReplicas(Vec<Address>),
    /// For a repair that supplies new addresses while these other nodes are still down: either start them, or request
    /// the repair again with the same addresses and give them up.
    GiveUpLeftBehind(Vec<Address>),
    /// Propose a repair plan that adds back a running replica which the other nodes have forgotten.
    TakeBackReplica,
    /// Import the cluster again from the node at this address, because the servers hold data in places that the
    /// topology lacks.
    Import(Address),
    /// Remove these unused nodes, in this order.
    Remove(Vec<Address>),
    /// A plan evens out the slots.
    Rebalance,
    /// A plan evens out the memory that the shards use.
    RebalanceMemory,
    /// A plan spreads the primaries over the zones or hosts.
    BalancePrimaries,
    /// Deal with this state of a server. For example, raise `maxmemory` for `OutOfMemory`, or wait for `Loading` to
    /// end.
    Treat(Condition),
    /// Of two servers with the same node ID, stop the one that was made from a copy of the other's files.
    StopDuplicate,
    /// Stop a server that owns slots of this cluster and has joined another.
    StopDeparted,
    /// Let the controller reach a node that its peers still reach.
    ReachNode,
    /// Let the controller reach any node. They may all have moved.
    ReachCluster,
    /// Let the controller reach a node at the address that its peers have for it.
    FollowMove {
        /// The recorded address.
        from: Address,
        /// The address that the peers have.
        to: Address,
    },

    // Remedies that tell the operator to check the cluster, whose findings have the specific advice. They differ only
    // in their wording.
    /// List the findings.
    Check,
    /// List the findings behind a summary.
    CheckForDetails,
    /// List the findings about the nodes that have failed a check of a plan.
    CheckNodes,
    /// List the findings and resolve them.
    FixFindings,

    // Fixes, after which a waiting action can continue.
    /// Start a node, or let its replica take over.
    StartOrFailOver,
    /// Start this owner of a slot with its data.
    StartOwner(String),
    /// Start this replica, and let the controller reach it.
    StartReplica(String),
    /// Restart this primary, whose replica is too far behind to replace it.
    RestartPrimary(Address),
    /// Restart a primary that has no slots and therefore does not fail over.
    RestartPrimaryWithoutSlots,
    /// Restart the nodes without which the cluster is down.
    RestoreCoverage,
    /// Stop a node that was declared lost and is running again.
    StopLostNode,
    /// Stop a removed server that still has clients.
    StopRemovedServer,
    /// Make this draining or lost node active again. Its shard keeps its remaining slots.
    Undrain(NodeId),
    /// Correct the credentials in this TOML table of the controller's configuration file, such as `[redis]`.
    CheckCredentials(String),
    /// Grant the missing ACL permissions to the Redis users that these TOML tables configure. The list is empty if the
    /// tables are unknown.
    GrantPermissions(Vec<String>),
    /// Change the node's address, or the setting `allow_networks`, which forbids the controller to connect to it.
    AllowAddress,
    /// Give the node an address that the other nodes can reach too, and not only the controller.
    UseReachableAddress,
    /// Let the source connect to the target.
    ConnectServers,
    /// Find out why the target receives no data.
    CheckTransfer,
    /// Find out why gossip does not arrive.
    CheckClusterBus {
        /// The sender.
        from: Address,
        /// The receiver.
        to: String,
    },
    /// Find out why a replica does not confirm writes.
    CheckReplicationLink {
        /// The replica.
        replica: String,
        /// Its primary.
        primary: Address,
    },
    /// Find out why a full sync does not end.
    CheckSync {
        /// The replica.
        replica: String,
        /// Its primary.
        primary: Address,
        /// Whether the sync has restarted.
        is_repeating: bool,
    },
    /// Make room on the target.
    FreeMemory,
    /// Delete or shrink a key that is too large to migrate.
    ShrinkKey,
    /// Upgrade a target that cannot read the source's keys.
    UpgradeTarget,
    /// Finish the migrating slots by hand on servers that have several databases: run `MIGRATE` in each database, and
    /// then `CLUSTER SETSLOT ... NODE`.
    FinishSlotsManually,
    /// Wait until gossip has spread a node's config epoch.
    AwaitGossip,
    /// Wait until a full sync has ended.
    AwaitSync,
    /// Wait for a full copy that has lasted long, or remove what keeps making it fail.
    InspectSync,
    /// Wait until a server has written its data to disk.
    AwaitSave,
    /// Wait until another tool has migrated the slot.
    AwaitOtherTool,

    // Decisions, without which a waiting action cannot continue. See `Self::is_decision`.
    /// Abort, and list the findings.
    AbortAndCheck,
    /// Abort, and propose a repair.
    AbortAndRepair,
    /// Abort, and remove this node.
    AbortAndRemove(Address),
    /// Abort and list the findings, if an unreachable node does not return.
    AbortIfLost,
    /// Abort, so that a slot returns to the node that has its keys.
    AbortToReturnSlot,
    /// Abort a rollback that cannot undo a join. The new server stays in the cluster.
    AbortKeepingServer,
    /// Switch over from this server, which has joined as a replica and is a primary now, or abort its rollback.
    SwitchOverOrAbort(Address),
    /// Abort a rollback that cannot undo an assignment of slots. The actions that it has already undone stay undone.
    AbortRollback,
    /// Start this owner of moved slots, abort, and propose a repair.
    StartOwnerAndRepair(String),
    /// Abort, and give up this primary, whose replica has the moved keys.
    GiveUpStoppedPrimary(Address),
    /// Abort, and give up this primary with the writes that its replica lacks.
    GiveUpPrimaryWithLoss(Address),
    /// Continue a removal either without this dead node or after starting it.
    SkipOrStartNode(Box<Node>),
    /// Continue without this replica.
    SkipReplica(NodeId),
    /// Stop a replica that is not in the topology.
    StopUnknownReplica,
    /// Migrate a large key anyway.
    AcceptBigKey,
    /// Let the target evict keys.
    AcceptEvictions,
    /// Take slots from this unreachable node without their keys.
    AcceptLoss(NodeId),
    /// Return the keys of a half-moved slot to its source, and accept that clients miss them until they are back.
    ReturnKeys,
    /// Choose which of two nodes keeps its value of a key that both have. The other value is lost.
    ChooseValues {
        /// The owner of the key's slot.
        owner: Box<Node>,
        /// The node that has the other value.
        other: Box<Node>,
    },
    /// Look at the other action that moves this slot.
    InspectMove(Slot),

    // Remedies for a rollout as a whole.
    /// Resume the rollout.
    Resume,
    /// Either retry the failed actions or abort.
    RetryOrAbort,
    /// Abort, and plan for the changed cluster.
    AbortAndReplan,
    /// Abort, and repeat the request.
    AbortAndRepeat,
    /// Abort, and propose the rest of the plan.
    AbortAndProposeRest,
    /// Wait for the other slotkeeper installation or command that has reserved the cluster, or stop it.
    AwaitHolder,
    /// Wait for a node that exceeds a limit of the policy.
    AwaitRecovery {
        /// The limit.
        limit: LimitKind,
        /// Whether the node has not replied.
        is_unreachable: bool,
    },
    /// Wait for an overloaded node. The limit is a built-in one and not from the policy, so the wait is bounded.
    AwaitRecoveryBriefly {
        /// The time after which the rollout continues anyway.
        wait_max_secs: u64,
    },
    /// Make room on a target before the next move, accept evictions, or abort.
    RaiseMaxmemory {
        /// Whether the move belongs to a rollback, which continues by itself.
        is_reverting: bool,
    },
    /// Start a mover.
    StartMover,
    /// Check the cluster after the controller's state was restored from a backup, and resume or abort.
    ReviewRestore,
    /// Give a shard another replica, accept its risk with this acknowledgement, or abort.
    AcceptRisk(Ack),
    /// Check the slots that have lost keys, and resume or abort.
    ReviewLoss {
        /// The acknowledgement with which the operator accepts the reported losses when resuming.
        ack: Ack,
        /// The remedy for an action that has also stalled.
        in_flight: Option<Box<Self>>,
    },

    // Combinations.
    /// Each of these remedies solves one of several problems.
    All(Vec<Self>),
    /// A fix, or else a decision.
    Or(Box<Self>, Box<Self>),
    /// A remedy, and how the rollout continues after it.
    Then(Box<Self>, Continuation),
    /// A remedy as it applies while a rollout is active. For example, the advice to repair then begins with "wait for
    /// the rollout, or abort".
    During {
        /// The remedy.
        remedy: Box<Self>,
        /// The plan of the rollout.
        plan: PlanId,
        /// Whether the rollout is already aborting.
        is_aborting: bool,
    },
    /// Do this, and then repeat the request that was refused.
    Prepare(Preparation),
    /// Do this, as a note or a warning advises, or in place of the request that was refused.
    Suggest(Preparation),

    /// A remedy of a newer release, of which a client knows only the text of the `hint` field.
    Newer(String),
}

/// What a refusal, a note or a warning advises.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Preparation {
    /// Withdraw this plan.
    WithdrawPlan(PlanId),
    /// End the maintenance that the refusal names.
    EndMaintenance,
    /// Return a node to service.
    UndrainNode,
    /// Drain a node and remove it.
    RemoveNode,
    /// Drain all nodes of a shard.
    DrainShard,
    /// Change the weight, the slot limits or the pins of a shard.
    ChangeShard,
    /// Change the cluster's driver.
    SetDriver,
    /// Allow an import to replace the table.
    ReplaceTable,
    /// Remove a member of the group, and add it again.
    ReplaceMember,
    /// Revoke a token.
    RevokeToken,
    /// Start a member of the group, or else replace it.
    StartMember,
    /// Renew the certificates of the members.
    RenewCertificates,
    /// Switch a shard over to a replica.
    SwitchOver,
    /// Move named slots.
    MoveSlots,
    /// Undo the changes of this plan one by one.
    UndoChanges(PlanId),
}

impl Preparation {
    /// Returns the remedy for a request that was refused with this advice.
    #[must_use]
    pub const fn after_refusal(self) -> Remedy {
        match self {
            Self::MoveSlots | Self::UndoChanges(_) => Remedy::Suggest(self),
            _ => Remedy::Prepare(self),
        }
    }
}

/// What a [`Remedy::Wait`] waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Until {
    /// The nodes have exchanged their news, which takes up to twice the node timeout.
    Gossip,
    /// The leader has recorded a failover.
    Recorded,
}

/// What follows a fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Continuation {
    /// The action continues by itself.
    ActionContinues,
    /// The rollout continues by itself.
    RolloutContinues,
    /// The abort or the rollback ends by itself.
    RolloutEnds,
    /// The operator resumes the rollout.
    Resume,
    /// The operator resumes the rollout once its other actions have finished.
    ResumeLater,
}

/// One of the limits in [`BackoffLimits`](crate::domain::BackoffLimits).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LimitKind {
    /// The latency of a node.
    Latency,
    /// The memory use of a target.
    Memory,
    /// The lag of a replica.
    ReplicaLag,
}

impl Remedy {
    /// Combines this fix with a decision that the operator can take instead.
    #[must_use]
    pub fn or(self, decision: Self) -> Self {
        Self::Or(Box::new(self), Box::new(decision))
    }

    /// Adds how the rollout continues afterwards.
    #[must_use]
    pub fn then(self, continuation: Continuation) -> Self {
        Self::Then(Box::new(self), continuation)
    }

    /// Wraps the remedy in `During`. `rollout` is the plan and the direction of the cluster's active rollout. Without
    /// one, the remedy is unchanged.
    #[must_use]
    pub fn during(self, rollout: Option<(&PlanId, RolloutDirection)>) -> Self {
        let Some((plan, direction)) = rollout else { return self };
        Self::During { remedy: Box::new(self), plan: plan.clone(), is_aborting: direction == RolloutDirection::Abort }
    }

    /// Returns whether a repair plan resolves the finding without giving up a recorded node.
    #[must_use]
    pub const fn is_repair(&self) -> bool {
        matches!(self, Self::Repair | Self::Cover | Self::CollectKeys | Self::Forget)
    }

    /// Returns whether the operator must decide, because the remedy offers no fix for which the action could wait. `Or`
    /// is not a decision, since its first alternative is a fix.
    #[must_use]
    pub fn is_decision(&self) -> bool {
        match self {
            Self::AbortAndCheck
            | Self::AbortAndRepair
            | Self::AbortAndRemove(_)
            | Self::AbortIfLost
            | Self::AbortToReturnSlot
            | Self::AbortKeepingServer
            | Self::SwitchOverOrAbort(_)
            | Self::AbortRollback
            | Self::StartOwnerAndRepair(_)
            | Self::GiveUpStoppedPrimary(_)
            | Self::GiveUpPrimaryWithLoss(_)
            | Self::SkipOrStartNode(_)
            | Self::SkipReplica(_)
            | Self::StopUnknownReplica
            | Self::AcceptBigKey
            | Self::AcceptEvictions
            | Self::AcceptLoss(_)
            | Self::ReturnKeys
            | Self::ChooseValues { .. }
            | Self::InspectMove(_) => true,
            Self::All(remedies) => remedies.iter().all(Self::is_decision),
            _ => false,
        }
    }

    /// Returns whether the operator can let the rollout continue with an acknowledgement.
    #[must_use]
    pub fn offers_ack(&self) -> bool {
        self.steps().iter().any(|step| matches!(step, RemedyStep::Resume { ack: Some(_) }))
    }

    /// Returns whether the remedy offers to go on without a node. The obstacle then also ends if that node returns.
    #[must_use]
    pub fn offers_to_skip_node(&self) -> bool {
        self.steps().iter().any(|step| matches!(step, RemedyStep::Resume { ack: Some(Ack::LostNode(_)) }))
    }

    /// Returns the operations of slotkeeper that the remedy names, in reading order.
    #[must_use]
    pub fn steps(&self) -> Vec<RemedyStep> {
        let phrases = self.phrases().into_iter();
        phrases.filter_map(|phrase| if let Phrase::Step(step) = phrase { Some(step) } else { None }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn during(remedy: Remedy, direction: RolloutDirection) -> Remedy {
        remedy.during(Some((&"p-1".parse().unwrap(), direction)))
    }

    #[test]
    fn each_alternative_ends_the_rollout_first() {
        let give_up = Remedy::GiveUp { nodes: Vec::new(), may_have_moved: true, may_have_successor: true };
        for (remedy, alternatives) in [(Remedy::Cover, 2), (Remedy::CollectKeys, 2), (Remedy::Forget, 2), (give_up, 3)]
        {
            let remedy = during(remedy, RolloutDirection::Forward);
            let aborts: Vec<bool> = remedy.steps().iter().map(|step| *step == RemedyStep::Abort).collect();
            assert_eq!(aborts, [true, false].repeat(alternatives), "{remedy:?}");
        }
    }

    #[test]
    fn remedy_names_its_plan_and_asks_for_one_abort() {
        let text = |direction| during(Remedy::AbortAndProposeRest, direction).to_string();
        assert_eq!(text(RolloutDirection::Forward), "abort the rollout, then refresh plan p-1");
        assert_eq!(text(RolloutDirection::Abort), "wait for the abort, then refresh plan p-1");
    }
}
