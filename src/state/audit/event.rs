//! Typed audit events. A command handler returns one for each effect, and the events of a command form one record of
//! the audit log. `render.rs` turns them into text when the log is read.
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

use crate::state::{Edit, ShardSettings, Source, SteerVerb};

/// Maximum number of action IDs that an [`ActionBatch`] lists.
const BATCH_IDS_MAX: usize = 16;

/// One effect of a command. The `Display` implementation renders it for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum AuditEvent {
    ClusterCreated { driver: DriverKind, generation: Generation },
    ClusterConfigured { changes: Vec<SettingChange> },
    ClusterImported { shards: usize, nodes: usize, unassigned: usize, replaces: Option<Version> },
    ClusterDeleted { shards: usize, epoch: Epoch },

    NodeAdded { node: NodeId, address: Address, shard: ShardId, new_shard_weight: Option<Weight> },
    NodeMoved { node: NodeId, from: Address, to: Address },
    NodeAnnounced { node: NodeId, address: Address },
    NodeUpdated { node: NodeId, address: Address, zone: Option<Zone> },
    NodeStateChanged { node: NodeId, shard: ShardId, state: NodeState },
    NodeHealthChanged { node: NodeId, status: HealthStatus, error: Option<String> },
    NodeFlushed { node: NodeId },
    RunIdRecorded { node: NodeId },
    NodeRestarted { node: NodeId },
    ReplicaFilled { node: NodeId, is_complete: bool },
    NodeRecovered { node: NodeId },
    NodeJoined { node: NodeId, address: Address },
    NodeLeft { node: NodeId, address: Address },
    NodeRemoved { node: NodeId, shard: ShardId, shard_removed: bool },

    ShardConfigured { shard: ShardId, changes: Vec<SettingChange> },
    ShardDraining { shard: ShardId, slots: usize },
    ShardReactivated { shard: ShardId },
    MigrationObserved { node: NodeId, from: ShardId, to: ShardId },
    FailoverObserved { shard: ShardId, from: NodeId, to: NodeId },

    MaintenanceRequested { target: MaintenanceTarget },
    MaintenanceGranted { target: MaintenanceTarget },
    MaintenanceRefilling { target: MaintenanceTarget },
    MaintenanceEnded { target: MaintenanceTarget, forced: bool },

    PlanProposed(ProposedPlan),
    PlanApproved { approvals: usize, required: u8, acks: BTreeSet<Ack>, digest: Digest },
    PlanRejected,
    PlanWithdrawn,
    StartScheduled { failure: Option<String> },
    StartDelayed { reason: String },
    PlanExpired { cluster: ClusterName, plan: PlanId },
    PlanObsolete { plan: PlanId },
    PlanPreempted { plan: PlanId },
    LeaderApproved,
    ProblemBegan { finding: String },
    ProblemChanged,
    ProblemEnded { finding: String },
    RollContinued { reviewed: PlanId },
    ApprovalsCarriedOver { reviewed: PlanId },
    RequestFulfilled,
    RequestUnfulfilled { reason: String },
    ChangeRequested { change: Edit },
    ChangeDiscarded { change: Edit },

    RolloutStarted { actions: usize, slots: usize },
    RolloutInterrupted { plan: PlanId },
    RolloutContinued { plan: PlanId },
    RolloutControlled { command: SteerVerb, in_flight: usize },
    NodeLossAcknowledged { node: NodeId },
    ValueLossAcknowledged { node: NodeId },
    RiskAcknowledged { ack: Ack },
    RolloutBlocked { cause: Cause },
    RolloutWaiting { cause: Option<Cause> },
    RolloutWarning { warning: Cause },
    CheckpointAdded { shard: ShardId, node: NodeId },
    SlotsClaimed { action: ActionId, slots: SlotSet },
    MemoryMeasured { shard: ShardId, memory: TargetMemory },
    KeysMigrated { keys: u64, bytes: u64 },
    DataLossReported { report: DataLossReport },
    RolloutCompleted { actions: usize, data_loss: bool },
    RolloutAborted,
    RolloutRolledBack,
    ThrottleSet { slots_per_second: u32 },
    ThrottleCleared { slots_per_second: Option<u32> },

    ActionsStarted(ActionBatch),
    ClaimsRenewed { actions: Vec<ActionId> },
    ClaimExpired { action: ActionId, mover: Option<PrincipalId> },
    OverlapEnded { slots: usize },
    ValuesMoved { slots: usize, left_slots: usize },
    ActionsFinished(ActionBatch),
    ActionStopped { action: ActionId, unmoved_slots: usize },
    ActionFailed { action: ActionId, slots: usize, reverting: bool, error: Cause },

    AuthenticationAllowed { address: Address },

    TokenCreated { principal: Principal, grants: Grants },
    TokenRevoked { principal: Principal, grants: Grants },
    SignedIn { principal: Principal, grants: Grants, source: Source },

    MemberAdded { member: MemberId, address: String },
    MemberPromoted { member: MemberId },
    MemberRemovalRequested { member: MemberId, forced: bool },
    AddressChangeRequested { member: MemberId, address: String },
    LeaderTransferRequested { member: MemberId },
    BackupRequested,
    TimeSetBack { by_ms: u64 },

    GroupRestored { source: RestoreSource },
    GenerationRaised { cluster: ClusterName, from: Generation, to: Generation },
    RolloutSuspended { cluster: ClusterName, plan: PlanId },

    Omitted { count: usize },
}

impl AuditEvent {
    /// Returns whether the event is a routine step of a rollout, instead of a decision or an outcome.
    pub(in crate::state) const fn is_progress(&self) -> bool {
        matches!(
            self,
            Self::ActionsStarted(_)
                | Self::ActionsFinished(_)
                | Self::ActionStopped { .. }
                | Self::ClaimsRenewed { .. }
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
        )
    }

    /// Keeps the first `max` events and replaces the rest with [`Self::Omitted`].
    pub(in crate::state) fn limit(mut events: Vec<Self>, max: usize) -> Vec<Self> {
        if events.len() > max {
            let count = events.len() - max;
            events.truncate(max);
            events.push(Self::Omitted { count });
        }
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
