//! Typed audit events. A command handler returns one for each effect, and the events of a command form one record of
//! the audit log. `render` turns them into text when the log is read.
//!
//! Each audit record's hash covers its serialized events, so do not rename variants or fields. A field added after a
//! release must be skipped during serialization when it has its default value, so that old hashes stay valid. Strings
//! must be identifiers or text copied from the command. Never store a message that the state machine composes, because
//! rewording it would change the hash.

#![allow(missing_docs, reason = "`render.rs` gives the message for each variant")]

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use slotkeeper_core::domain::{
    Ack, Action, ActionId, Address, Cause, ClusterName, DataLossReport, Digest, DriverKind, Epoch, Generation, Grants,
    HealthStatus, MaintenanceTarget, MemberId, NodeId, NodeState, PlanId, Principal, PrincipalId, ShardId, SlotSet,
    TargetMemory, Version, Weight, Zone,
};

use super::{Moves, Names};
use crate::state::{Edit, ShardSettings, Source, SteerVerb};

/// Maximum number of action IDs that an [`ActionBatch`] lists.
const BATCH_IDS_MAX: usize = 16;

/// One effect of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum AuditEvent {
    ClusterCreated { driver: DriverKind, generation: Generation },
    ClusterConfigured { changes: Vec<SettingChange> },
    // The shards of an existing cluster were recorded. `unassigned` counts the slots without an owner, and `replaces`
    // is the version of the topology that was overwritten.
    ClusterImported { shards: usize, nodes: usize, unassigned: usize, replaces: Option<Version> },
    ClusterDeleted { shards: usize, epoch: Epoch },

    // `new_shard_weight` is set if the node is the primary of a new shard, and `None` if it is a replica.
    NodeAdded { node: NodeId, address: Address, shard: ShardId, new_shard_weight: Option<Weight> },
    NodeMoved { node: NodeId, from: Address, to: Address },
    // The node gives clients this address.
    NodeAnnounced { node: NodeId, address: Address },
    NodeUpdated { node: NodeId, address: Address, zone: Option<Zone> },
    NodeStateChanged { node: NodeId, shard: ShardId, state: NodeState },
    NodeHealthChanged { node: NodeId, status: HealthStatus, error: Option<String> },
    // A cache node was emptied before it returned to service.
    NodeFlushed { node: NodeId },
    // The ID of the server process was stored for the first time. A different ID later means `NodeRestarted`.
    RunIdRecorded { node: NodeId },
    NodeRestarted { node: NodeId },
    // The copying of a memcached shard's values to this replica has ended.
    ReplicaFilled { node: NodeId, is_complete: bool },
    // The node is no longer marked as lost.
    NodeRecovered { node: NodeId },
    // A rollout has made the server itself join or leave. `NodeAdded` and `NodeRemoved` concern its record here.
    NodeJoined { node: NodeId, address: Address },
    NodeLeft { node: NodeId, address: Address },
    NodeRemoved { node: NodeId, shard: ShardId, shard_removed: bool },

    ShardConfigured { shard: ShardId, changes: Vec<SettingChange> },
    ShardDraining { shard: ShardId, slots: usize },
    ShardReactivated { shard: ShardId },
    // A replica now follows the primary of another shard. This is not a migration of slots.
    MigrationObserved { node: NodeId, from: ShardId, to: ShardId },
    FailoverObserved { shard: ShardId, from: NodeId, to: NodeId },

    // An operator asks to stop some nodes, and may do so once the maintenance is granted.
    MaintenanceRequested { target: MaintenanceTarget },
    MaintenanceGranted { target: MaintenanceTarget },
    // Restarted memcached nodes accept writes again, while the leader copies their values back.
    MaintenanceRefilling { target: MaintenanceTarget },
    MaintenanceEnded { target: MaintenanceTarget, forced: bool },

    PlanProposed(ProposedPlan),
    // `acks` are the risks that the approver has accepted, and `digest` is the hash of the reviewed plan.
    PlanApproved { approvals: usize, required: u8, acks: BTreeSet<Ack>, digest: Digest },
    PlanRejected,
    PlanWithdrawn,
    // Without `failure`, the plan will start once it is approved. With it, that automatic start has failed.
    StartScheduled { failure: Option<String> },
    StartDelayed { reason: String },
    PlanExpired { cluster: ClusterName, plan: PlanId },
    // The plan was withdrawn because it is no longer needed.
    PlanObsolete { plan: PlanId },
    // The plan was ended because a lost node takes priority.
    PlanPreempted { plan: PlanId },
    // The leader has approved a plan without a person, as the setting `healing` allows.
    LeaderApproved,
    // `finding` says which problem it is.
    ProblemBegan { finding: String },
    ProblemChanged,
    KeysCounted,
    KeysLost { shard: ShardId },
    NodeStopping { node: NodeId },
    SlotsReleased { slots: usize },
    ReleaseFailed { worker: Address, slots: usize },
    ReleaseTimedOut { worker: Address, slots: usize },
    ProblemEnded { finding: String },
    // The approval of a roll's first plan, `reviewed`, also covers this plan.
    RollContinued { reviewed: PlanId },
    // The plan `reviewed` was computed again. The new plan does the same, so it keeps the approvals.
    ApprovalsCarriedOver { reviewed: PlanId },
    // The leader has checked whether the cluster is now as the author of the plan asked.
    RequestFulfilled,
    RequestUnfulfilled { reason: String },
    // A change that comes with a plan, such as "drain node X". It is discarded if the plan does not complete.
    ChangeRequested { change: Edit },
    ChangeDiscarded { change: Edit },

    RolloutStarted { actions: usize, slots: usize },
    // The rollout makes way for an urgent plan, such as a switchover, until `RolloutContinued`.
    RolloutInterrupted { plan: PlanId },
    RolloutContinued { plan: PlanId },
    // The rollout was instructed to pause, resume, abort or roll back while `in_flight` actions were running.
    RolloutControlled { command: SteerVerb, in_flight: usize },
    // An operator accepts that slots are taken from this unreachable node without their keys.
    NodeLossAcknowledged { node: NodeId },
    // Where a key has different values on two nodes, an operator allows deleting the one on this node.
    ValueLossAcknowledged { node: NodeId },
    RiskAcknowledged { ack: Ack },
    RolloutBlocked { cause: Cause },
    // `None` means that the wait is over.
    RolloutWaiting { cause: Option<Cause> },
    RolloutWarning { warning: Cause },
    // The replication offset of the primary `node` was recorded.
    CheckpointAdded { shard: ShardId, node: NodeId },
    // The target of a Redis move is about to become the owner of `slots`. An empty set takes that back.
    SlotsClaimed { action: ActionId, slots: SlotSet },
    // The memory of a shard that receives slots was measured.
    MemoryMeasured { shard: ShardId, memory: TargetMemory },
    KeysMigrated { keys: u64, bytes: u64 },
    DataLossReported { report: DataLossReport },
    RolloutCompleted { actions: usize, data_loss: bool },
    RolloutAborted,
    RolloutRolledBack,
    ThrottleSet { slots_per_second: u32 },
    // `slots_per_second` is the approved limit, which applies again. `None` means no limit.
    ThrottleCleared { slots_per_second: Option<u32> },

    ActionsStarted(ActionBatch),
    LeasesRenewed { actions: Vec<ActionId> },
    LeaseExpired { action: ActionId, mover: Option<PrincipalId> },
    // The names of these two events in records that come from a backup of format 14. The hashes cover the names.
    ClaimsRenewed { actions: Vec<ActionId> },
    ClaimExpired { action: ActionId, mover: Option<PrincipalId> },
    // Clients of a cache can no longer fetch the values of these moved slots from the previous owner.
    OverlapEnded { slots: usize },
    // The leader has moved the cached values of `slots` slots to their new owner, and has given up on `left_slots`.
    ValuesMoved { slots: usize, left_slots: usize },
    ActionsFinished(ActionBatch),
    ActionStopped { action: ActionId, unmoved_slots: usize },
    ActionFailed { action: ActionId, slots: usize, reverting: bool, error: Cause },

    // The controller is about to send its Redis credentials to a server outside the cluster.
    AuthenticationAllowed { address: Address },

    TokenCreated { principal: Principal, grants: Grants },
    TokenRevoked { principal: Principal, grants: Grants },
    SignedIn { principal: Principal, grants: Grants, source: Source },

    // A member was added to the Raft group.
    MemberAdded { member: MemberId, address: String },
    MemberPromoted { member: MemberId },
    MemberRemovalRequested { member: MemberId, forced: bool },
    AddressChangeRequested { member: MemberId, address: String },
    LeaderTransferRequested { member: MemberId },
    BackupRequested,
    // The time in the replicated state was far ahead of the clocks of most voters, and was corrected.
    TimeSetBack { by_ms: u64 },

    // A restore from a backup raises the generation of each cluster, and pauses its rollout.
    GroupRestored { source: RestoreSource },
    GenerationRaised { cluster: ClusterName, from: Generation, to: Generation },
    RolloutSuspended { cluster: ClusterName, plan: PlanId },

    // These two are derived from what the command has changed, and come last.
    SlotsMoved(Moves),
    Names(Names),

    // Stands for the events that `Self::limit` has cut off.
    Omitted { count: usize },
}

impl AuditEvent {
    /// Returns whether the event is a routine step, instead of a decision or an outcome. A command with only such
    /// events gets no audit record, because the log is bounded and they would push the decisions out of it. A step
    /// that changes the owner of a slot has a record all the same, because of its [`Self::SlotsMoved`].
    pub(in crate::state) const fn is_progress(&self) -> bool {
        matches!(
            self,
            Self::ActionsStarted(_)
                | Self::ActionsFinished(_)
                | Self::ActionStopped { .. }
                | Self::LeasesRenewed { .. }
                | Self::SlotsClaimed { .. }
                | Self::CheckpointAdded { .. }
                | Self::KeysMigrated { .. }
                | Self::MemoryMeasured { .. }
                | Self::RolloutWaiting { .. }
                | Self::OverlapEnded { .. }
                | Self::ValuesMoved { .. }
                | Self::RunIdRecorded { .. }
                | Self::RequestFulfilled
                | Self::ProblemChanged
                | Self::KeysCounted
                | Self::SlotsReleased { .. }
        )
    }

    /// Keeps the first `max` events and the derived ones, and replaces the rest with [`Self::Omitted`].
    pub(in crate::state) fn limit(events: Vec<Self>, max: usize) -> Vec<Self> {
        let (derived, mut events): (Vec<_>, Vec<_>) =
            events.into_iter().partition(|event| matches!(event, Self::SlotsMoved(_) | Self::Names(_)));
        if events.len() > max {
            let count = events.len() - max;
            events.truncate(max);
            events.push(Self::Omitted { count });
        }
        events.extend(derived);
        events
    }
}

/// The old and new value of a cluster or shard setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChange {
    pub name: String,
    pub from: Value,
    pub to: Value,
}

impl SettingChange {
    pub(in crate::state) fn new<T: Into<Value>>(name: &str, from: T, to: T) -> Self {
        Self { name: name.to_owned(), from: from.into(), to: to.into() }
    }

    /// Lists the settings that differ.
    pub(in crate::state) fn between(before: &ShardSettings, after: &ShardSettings) -> Vec<Self> {
        let mut changes = vec![
            Self::new("weight", before.weight.get(), after.weight.get()),
            Self::new("min_slots", before.min_slots, after.min_slots),
            Self::new("max_slots", before.max_slots, after.max_slots),
        ];
        changes.retain(|change| change.from != change.to);
        if before.pinned != after.pinned {
            let count = |settings: &ShardSettings| settings.pinned.iter().map(|range| range.count()).sum::<usize>();
            changes.push(Self::new("pinned_slots", count(before), count(after)));
        }
        changes
    }
}

/// The identity and size of a newly proposed plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposedPlan {
    pub plan: PlanId,
    pub auto_approved: bool,
    pub actions: usize,
    pub slots: usize,
    /// The epoch of the cluster from which the plan was computed.
    pub base_epoch: Epoch,
    pub supersedes: Option<PlanId>,
    pub digest: Digest,
}

/// Actions that were started or finished by one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActionBatch {
    pub actions: usize,
    pub slots: usize,
    /// The ids of up to 16 of the actions.
    pub first_ids: Vec<ActionId>,
    /// Whether a rollback is undoing the actions.
    pub reverting: bool,
}

impl ActionBatch {
    pub(in crate::state) fn new(actions: &[&Action], reverting: bool) -> Self {
        Self {
            actions: actions.len(),
            slots: actions.iter().map(|action| action.kind.touched()).sum(),
            first_ids: actions.iter().take(BATCH_IDS_MAX).map(|action| action.id).collect(),
            reverting,
        }
    }
}

/// The origin of a restored state. `group` and `index` are the old group's id and last log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreSource {
    /// A snapshot or backup file.
    Snapshot { group: String, index: u64 },
    /// The data directory of a surviving member.
    Store { member: MemberId, group: String, index: u64 },
}
