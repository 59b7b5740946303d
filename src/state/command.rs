//! The commands of the state machine. Each is one entry of the Raft log.
//!
//! A [`Command`] wraps an operation, [`Op`], with its time and its submitter. It also carries any generated IDs, so
//! applying it is deterministic. The controller builds the commands, and `apply` has their handlers.
//!
//! These types are stored in the log. `docs/decisions/0004-versions.md` says how to add to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    Ack, ActionId, Actor, Address, Arrival, CacheProcess, Cause, Check, Checkpoint, ClusterId, ClusterName,
    ClusterScope, DataLossReport, Digest, DriverKind, HealthStatus, Host, Instant, MaintenanceKey, MemberId, Migrated,
    Node, NodeId, Permission, Plan, PlanId, Policy, PrincipalName, Role, Shard, ShardId, Shortfall, SlotRange, SlotSet,
    SlotTable, TargetMemory, TokenId, Version, Weight, Zone, double_option,
};

use super::{
    Credential, Derivation, Divergence, KeyCount, Precondition, ProblemSubject, Proposal, ReleaseReport, Request,
    Source,
};

/// The command version of slotkeeper 0.3.0, which every later build supports. It also numbers the format of stores and
/// backups, and the peer protocol, and never changes.
pub const BASE_VERSION: u16 = 17;

/// The version that tightens the rules of approval, and commits a request without a plan as one entry.
pub const VERSION_18: u16 = 18;

/// The highest command version that this build supports. The behavior of a released version must never change.
pub const COMMAND_VERSION: u16 = VERSION_18;

/// The highest command version that a state has applied. A build can read the state only if it supports that version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StateVersion(pub u16);

impl Default for StateVersion {
    fn default() -> Self {
        Self(BASE_VERSION)
    }
}

/// One entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The version whose rules apply to `op`, and that a member must support; see [`Op::version_in`].
    pub version: u16,
    /// When the command was submitted. Applying the command advances `State::now` to this time. An earlier time does
    /// not move it back, because the command may have been delayed.
    pub at: Instant,
    /// The submitter.
    pub by: Actor,
    /// The reason given by the operator.
    pub reason: Option<String>,
    /// The request's `Idempotency-Key`, if any. A retry with the same key gets the first result and is not applied
    /// again.
    pub idempotency: Option<Idempotency>,
    /// The revision that a resource must have for the command to apply, from the `If-Match` header. Used for operations
    /// that have no `if_match` field of their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub precondition: Option<Precondition>,
    /// The operation.
    pub op: Op,
}

/// An `Idempotency-Key` and a hash of the request it came with.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Idempotency {
    /// The header's value, at most 128 bytes. Each principal has its own keys in each cluster.
    pub key: String,
    /// Hex SHA-256 of the method, path and body. Reusing the key with a different hash is rejected.
    pub request: String,
}

impl Idempotency {
    /// Returns the key under which `State::idempotency` stores the result. `cluster` is `None` for an operation on the
    /// whole group. IDs and names contain no slash, so keys of different principals or clusters never collide.
    #[must_use]
    pub fn scoped_key(&self, by: &Actor, cluster: Option<&ClusterName>) -> String {
        format!("{}/{}/{}", by.principal.id(), cluster.map_or("", ClusterName::as_str), self.key)
    }
}

/// An operation on the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "op")]
pub enum Op {
    /// Create an empty cluster. Its generation is the command's Unix time in seconds, raised if necessary to exceed
    /// every generation assigned before.
    CreateCluster {
        /// The name.
        name: ClusterName,
        /// A randomly generated id.
        id: ClusterId,
        /// The driver that executes actions.
        driver: DriverKind,
        /// Approval rules and rollout limits.
        policy: Policy,
    },
    /// Change a cluster's driver or policy.
    ConfigureCluster {
        /// The cluster name.
        name: ClusterName,
        /// The expected revision, from `If-Match`.
        if_match: Option<u64>,
        /// New driver.
        driver: Option<DriverKind>,
        /// The complete new policy.
        policy: Option<Policy>,
    },
    /// Delete a cluster. Rejected during a rollout.
    DeleteCluster {
        /// The cluster name.
        name: ClusterName,
        /// The expected revision, from `If-Match`.
        if_match: Option<u64>,
    },
    /// Apply changes that need no plan, in one atomic step.
    Change {
        /// The cluster name.
        cluster: ClusterName,
        /// The changes, applied in order.
        changes: Vec<Change>,
    },
    /// Add a plan. Its changes have no effect until it starts.
    Propose {
        /// The cluster name.
        cluster: ClusterName,
        /// What the plan was asked to do.
        request: Arc<Request>,
        /// The changes that the start of the plan applies, and what the leader verifies after its rollout.
        derivation: Arc<Derivation>,
        /// The plan, computed from the state after the changes of `derivation`.
        plan: Arc<Plan>,
    },
    /// Record whether a request is fulfilled, once the leader has verified the result of its rollout. If the plan is
    /// still open, it is no longer needed and is withdrawn.
    Conclude {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// Why the request is not fulfilled. Empty if it is.
        shortfalls: Vec<Shortfall>,
    },
    /// Fill an empty cluster with the topology that another Raft group has exported, in such a way that the clients of
    /// the exported cluster accept it.
    ImportTopology {
        /// The cluster name.
        cluster: ClusterName,
        /// The cluster whose topology was exported.
        predecessor: Predecessor,
        /// Every node.
        nodes: Vec<Node>,
        /// Every shard.
        shards: Vec<Shard>,
        /// The slot owners.
        table: SlotTable,
    },
    /// Audit that the controller is about to send its Redis credentials to a server that is not a node of the cluster.
    Authenticate {
        /// The cluster name.
        cluster: ClusterName,
        /// The server's address, as the request gives it.
        address: Address,
    },
    /// Approve a plan by its digest.
    Approve {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The digest of the plan that the approver reviewed.
        digest: Digest,
        /// Codes or names of the warnings acknowledged.
        acks: BTreeSet<Ack>,
    },
    /// Reject a plan.
    Reject {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
    },
    /// Withdraw a plan.
    Withdraw {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
    },
    /// Have the leader start a plan in the submitter's name once it is approved, or record why that failed.
    ScheduleStart {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// Why the start was refused. The leader then makes no further attempt.
        failure: Option<String>,
    },
    /// Record why the leader cannot start a plan yet, and keeps trying.
    DelayStart {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// Why the last attempt failed.
        reason: String,
    },
    /// Remove drained nodes that need no plan. They are remembered, so that a repeated request to remove them succeeds.
    RemoveDrained {
        /// The cluster name.
        cluster: ClusterName,
        /// The nodes, replicas first.
        nodes: Vec<NodeId>,
    },
    /// Do all that a request without a plan asks for, or nothing: [`Self::Change`], then [`Self::RemoveDrained`], and
    /// then close the open plan that the request replaces.
    Settle {
        /// The cluster name.
        cluster: ClusterName,
        /// The changes, applied in order.
        changes: Vec<Change>,
        /// The nodes to remove, replicas first.
        removals: Vec<NodeId>,
        /// The plan to close.
        closing: Option<Closing>,
    },
    /// Queue an approved plan whose servers the submitter has just checked. It starts in this command if it is next.
    Start {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
    },
    /// Pause, resume, abort or roll back a rollout.
    Steer {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The requested transition.
        verb: SteerVerb,
        /// The risks that the operator accepts, such as `stale-cache` when rolling back a cache cluster.
        acks: BTreeSet<Ack>,
    },
    /// Set or clear a rollout's throttle.
    Throttle {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The new rate, at most the plan's limit. `None` restores the plan's limit.
        slots_per_second: Option<u32>,
    },
    /// Start a batch of actions, or start reverting them during a rollback.
    Begin {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The action ids.
        actions: Vec<ActionId>,
    },
    /// Like [`Self::Begin`], but for slot moves between the same two shards that the driver transfers together. They
    /// count as one action against the concurrency limits, and finish or fail together.
    BeginMerged {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The ids of the moves. The first id identifies the combined transfer.
        actions: Vec<ActionId>,
    },
    /// Mark a batch of actions as done or reverted.
    Finish {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The action ids.
        actions: Vec<ActionId>,
        /// `Some(true)` if the caller reverted the actions, or `Some(false)` if it executed them as planned. A value
        /// that contradicts an action's state is rejected. `None` skips this check.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        undone: Option<bool>,
        /// For each action that moved keys, the target's key counts and replication offset afterwards.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        arrivals: Vec<(ActionId, Arrival)>,
    },
    /// Record that a move in flight has stopped part of the way, together with the moves that were merged into it.
    Stop {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The action id.
        action: ActionId,
        /// The slots that keep their owner. All others have moved.
        unmoved: SlotSet,
        /// What the receiving shard holds in the slots that have moved.
        arrivals: Vec<(ActionId, Arrival)>,
    },
    /// Mark an action as failed. Its slots keep their previous owner.
    Fail {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The action id.
        action: ActionId,
        /// The cause of the failure.
        error: Cause,
    },
    /// Renew or end a mover's lease on one action.
    ReportLease {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The action id.
        action: ActionId,
        /// The number that the mover got with its lease, which tells it from an earlier holder. Only an admin may omit
        /// it.
        fence: Option<Version>,
        /// What the mover has copied since its last report.
        copied: Migrated,
        /// What becomes of the lease.
        report: LeaseReport,
    },
    /// Record the primary that a service with the `manual` driver has elected.
    ReportElection {
        /// The cluster name.
        cluster: ClusterName,
        /// The result of the election.
        failover: Failover,
    },
    /// Set or clear what a rollout is waiting for, without changing its state.
    SetCause {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The new cause, or `None` when the wait is over.
        cause: Option<Cause>,
    },
    /// Add a warning to a rollout. The warning remains visible after the rollout ends.
    Warn {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The warning.
        warning: Cause,
    },
    /// Record evidence of lost keys, and block the rollout until an operator acknowledges it.
    ReportDataLoss {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The slots and the evidence.
        report: DataLossReport,
    },
    /// Record the process and the replication offset of each primary that receives slots. A later reading then shows
    /// whether a restart or a failover has lost moved keys.
    AddCheckpoints {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// One checkpoint per shard.
        checkpoints: Vec<(ShardId, Checkpoint)>,
    },
    /// Record the slots that the target of a move in flight takes with `CLUSTER SETSLOT NODE`. A failover of the source
    /// can win them back, and the target then deletes their keys. Only this record reveals that loss.
    SetClaim {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The move.
        action: ActionId,
        /// The slots with their key counts, or `None` if they return to the source.
        claim: Option<Arrival>,
    },
    /// Record what a rollout has found out about the memory of a target.
    SetTargetMemory {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The shard that receives slots.
        shard: ShardId,
        /// Replaces the earlier record for this shard.
        memory: TargetMemory,
    },
    /// Record how much data a rollout has sent.
    SetMigrated {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The total since the rollout started.
        total: Migrated,
    },
    /// Record that the leader has stopped moving the cached values of these slots to their new owner.
    EndValueMove {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The slots whose values have all moved. Their overlap ends now.
        moved: SlotSet,
        /// The slots whose values the leader leaves to the clients. Their overlap lasts for its full time.
        left: SlotSet,
    },
    /// End the overlaps of a previous owner that has stopped, may have restarted or has not replied for too long.
    EndOverlaps {
        /// The cluster name.
        cluster: ClusterName,
        /// The shard that the slots have left.
        shard: ShardId,
    },
    /// Stop waiting for slots that workers have lost.
    EndReleases {
        /// The cluster name.
        cluster: ClusterName,
        /// What the leader has found out about each worker.
        reports: Vec<ReleaseReport>,
    },
    /// Record that workers have said that they are stopping.
    ReportStopping {
        /// The cluster name.
        cluster: ClusterName,
        /// The addresses that were probed.
        workers: Vec<Address>,
    },
    /// Record that the leader has finished copying the values of a memcached shard to a replica.
    EndFill {
        /// The cluster name.
        cluster: ClusterName,
        /// The replica.
        node: NodeId,
        /// Its ownership number during the fill. If that has changed, the copies are void.
        number: u64,
        /// Whether the replica has the values now.
        is_complete: bool,
    },
    /// Record which processes run the servers of a cache. A primary that has restarted stops being a previous owner. On
    /// Redis its slots get new ownership numbers, and on memcached a replica takes over.
    ReportProcesses {
        /// The cluster name.
        cluster: ClusterName,
        /// Each address with the process that has replied there.
        processes: Vec<(Address, CacheProcess)>,
    },
    /// What a group below version 18 uses instead of `ReportProcesses`, for the memcached servers of shards with
    /// replicas. The replica of a primary that has restarted takes over.
    ReportRunIds {
        /// The cluster name.
        cluster: ClusterName,
        /// Each address with the run ID of its server.
        run_ids: Vec<(Address, String)>,
    },
    /// Return the memcached replicas to service that a failover has marked as lost, and that have recovered.
    ReturnReplicas {
        /// The cluster name.
        cluster: ClusterName,
    },
    /// Retry the failed actions and resume a blocked rollout, because its cause is gone. Has no effect if only an
    /// operator may resume the rollout.
    Retry {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
    },
    /// Block a rollout because the executor cannot make progress.
    Block {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
        /// The condition that blocks the rollout.
        cause: Cause,
    },
    /// End a rollout after the executor has verified its result.
    Complete {
        /// The cluster name.
        cluster: ClusterName,
        /// The plan id.
        plan: PlanId,
    },
    /// Advance the maintenance of some nodes.
    Maintain {
        /// The cluster name.
        cluster: ClusterName,
        /// The maintenance. That of another principal needs the permission to operate.
        key: MaintenanceKey,
        /// The step.
        step: MaintenanceStep,
    },
    /// Record failovers that the data nodes performed on their own.
    Observe {
        /// The cluster name.
        cluster: ClusterName,
        /// The failovers, at most one per shard.
        failovers: Vec<Failover>,
    },
    /// Record that the data nodes have moved replicas to other shards on their own. All are applied together, so
    /// replicas may swap shards.
    ObserveMigrations {
        /// The cluster name.
        cluster: ClusterName,
        /// The replicas that have moved.
        migrations: Vec<ReplicaMigration>,
    },
    /// Record how many keys the primaries of some shards have. Reports a loss if one has restarted without its keys.
    ObserveKeys {
        /// The cluster name.
        cluster: ClusterName,
        /// The counts that have changed.
        counts: Vec<(ShardId, KeyCount)>,
    },
    /// Record the new addresses at which the leader found data nodes. All are applied together, so two nodes may swap
    /// addresses.
    ObserveAddresses {
        /// The cluster name.
        cluster: ClusterName,
        /// The nodes that changed.
        addresses: Vec<ObservedAddress>,
    },
    /// Record changes in the health of cache nodes.
    ReportHealth {
        /// The cluster name.
        cluster: ClusterName,
        /// The changes.
        reports: Vec<HealthReport>,
    },
    /// Record the problems that have begun, changed or ended.
    ReportProblems {
        /// The cluster name.
        cluster: ClusterName,
        /// The new problems, and those whose description has changed.
        found: Vec<(ProblemSubject, Check)>,
        /// The problems that are gone.
        ended: Vec<ProblemSubject>,
    },
    /// Record why the leader cannot plan the remedy of a problem, or that it now can.
    ExplainProblem {
        /// The cluster name.
        cluster: ClusterName,
        /// The problem.
        subject: ProblemSubject,
        /// The reason, if there is one.
        obstacle: Option<String>,
    },
    /// Record which members of the group have been silent for a long time.
    ReportMembers {
        /// Those members, each with its peer address.
        silent: Vec<(MemberId, String)>,
    },
    /// Record which members of the group have a state that differs from that of others.
    ReportDivergence {
        /// Those members.
        members: Vec<(MemberId, Divergence)>,
    },
    /// Fail over unhealthy cache nodes, as far as the cluster's policy allows. Withdraws the leader's earlier proposal.
    /// A running rollout stops at a safe point, so that the new plan goes first.
    Eject {
        /// The cluster name.
        cluster: ClusterName,
        /// The nodes to mark as lost. Empty if ending the rollout is enough to route clients away from the failed
        /// nodes.
        nodes: Vec<NodeId>,
        /// The plan that makes other nodes serve the slots of `nodes`. `None` if `nodes` serve no slots.
        proposal: Option<Proposal>,
    },
    /// Propose a plan that returns recovered nodes to service after a failover.
    Readmit {
        /// The cluster name.
        cluster: ClusterName,
        /// The nodes to undrain.
        nodes: Vec<NodeId>,
        /// The plan that moves slots back to `nodes`.
        proposal: Proposal,
    },
    /// Expire plans and idempotency keys. Submitted by the leader.
    Expire,
    /// Release the expired leases. Submitted by the leader while it withholds `Expire` after a jump of the group time.
    ExpireLeases {
        /// The cluster.
        cluster: ClusterName,
    },
    /// Announce that a plan is past its deadline. Submitted by the leader while it withholds `Expire`.
    ReportOverdue {
        /// The cluster.
        cluster: ClusterName,
        /// The plan.
        plan: PlanId,
    },
    /// Move `State::now` back. Submitted by the leader when that time is far ahead of the clocks of most voters.
    SetTimeBack {
        /// The new time.
        to: Instant,
    },
    /// Update member ids and join tokens for a membership change, and audit it. Separate Raft log entries change the
    /// actual set of voters and learners.
    Member {
        /// The change.
        change: MemberChange,
    },
    /// Write an audit record without changing any other state.
    Note {
        /// The audited operation.
        what: AuditOnlyOp,
    },
    /// Record that the webhook sender has processed all plan and rollout transitions up to and including `seq`.
    AdvanceWebhook {
        /// The sequence number of the last processed transition.
        seq: u64,
    },
    /// Record a new leader's Raft term. From then on, `InTerm` operations from earlier terms are rejected.
    Lead {
        /// The term of the new leader.
        term: u64,
    },
    /// Apply an executor's operation, unless a leader of a later Raft term has already committed `Lead`.
    InTerm {
        /// The Raft term in which the submitting executor was started.
        term: u64,
        /// The operation.
        what: Box<Op>,
    },
    /// Create a session.
    SignIn {
        /// The ID of the session's token.
        id: TokenId,
        /// The API token or the person that the controller has authenticated.
        credential: Credential,
        /// SHA-256 (hex) of the session's secret.
        secret_sha256: String,
        /// The latest end of the session.
        expires_at: Instant,
        /// The IP address from which the user signs in.
        source: Source,
    },
    /// End a session at the request of its user.
    SignOut {
        /// The ID of the session's token.
        id: TokenId,
    },
    /// Create a token.
    CreateToken {
        /// The id.
        id: TokenId,
        /// The name of the program.
        name: PrincipalName,
        /// The granted role.
        role: Role,
        /// The clusters that the token may access.
        #[serde(default, skip_serializing_if = "ClusterScope::is_all")]
        clusters: ClusterScope,
        /// SHA-256 (hex) of the secret.
        secret_sha256: String,
        /// Expiry time.
        expires_at: Option<Instant>,
    },
    /// Revoke a token.
    RevokeToken {
        /// The token id.
        id: TokenId,
        /// Allows revoking the last admin token, which locks out all administrators.
        may_be_last: bool,
    },
}

/// How a request without a plan closes an open plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Closing {
    /// As [`Op::Withdraw`] does, because its author has replaced its request with another one.
    Withdraw(PlanId),
    /// As [`Op::Conclude`] does, because its own request ends here.
    Conclude(PlanId, Vec<Shortfall>),
}

/// A step of a maintenance. A plan in a step is queued, so it starts once it is approved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "step")]
pub enum MaintenanceStep {
    /// Reserve the nodes. Without a plan, also grant the maintenance, which allows the caller to stop them.
    Begin {
        /// The topology version for which the controller has checked the nodes.
        base: Version,
        /// The time from now after which the maintenance is overdue. `None` keeps that time, or uses the default.
        duration_ms: Option<u64>,
        /// The plan that moves the primaries away.
        proposal: Option<Proposal>,
    },
    /// Take the servers that have lost their node IDs back as replicas. The maintenance continues.
    Rejoin {
        /// The plan that joins the new nodes and removes the old ones.
        proposal: Proposal,
    },
    /// Roll back the plan of a rejoin if it is blocked, so that another can replace it.
    UndoRejoin,
    /// Let clients write to the memcached nodes again. The maintenance continues until the nodes are filled.
    Refill,
    /// Return the nodes to service. With a plan, the maintenance ends when that plan does.
    End {
        /// The plan that restores the former primaries.
        proposal: Option<Proposal>,
        /// Whether the controller has skipped its check of the nodes.
        forced: bool,
    },
}

/// A new health status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    /// The node id.
    pub node: NodeId,
    /// The address that was probed.
    pub address: Address,
    /// The new status.
    pub status: HealthStatus,
    /// The error of the last probe.
    pub error: Option<String>,
}

/// What a mover reports about its lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseReport {
    /// The mover is still working.
    Working,
    /// The action is executed or reverted.
    Done {
        /// See [`Op::Finish`].
        undone: Option<bool>,
    },
    /// This attempt has failed, and any mover may make another.
    Interrupted(String),
    /// The action has failed.
    Failed(String),
}

/// An unplanned change of a shard's primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// The shard id.
    pub shard: ShardId,
    /// The old primary.
    pub from: NodeId,
    /// The promoted replica.
    pub to: NodeId,
}

/// An unplanned move of a replica to another shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaMigration {
    /// The replica.
    pub node: NodeId,
    /// Its recorded shard.
    pub from: ShardId,
    /// Its new shard.
    pub to: ShardId,
}

/// The current addresses of a data node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedAddress {
    /// The node id.
    pub node: NodeId,
    /// The node's revision before the leader queried the servers. The command is rejected if the revision has changed
    /// since, so that it cannot overwrite an operator's edit.
    pub revision: u64,
    /// The address that the controller connects to.
    pub address: Address,
    /// The address that the node announces to clients, if it differs from `address`.
    pub announced: Option<Address>,
}

/// A change to the membership of the Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "change")]
pub enum MemberChange {
    /// Allocate an unused member id and a join token.
    Add {
        /// The member's peer address as `host:port`.
        address: String,
        /// The highest id in Raft's current membership. The new id will be higher. The command must carry this value
        /// because the state machine does not know the ids of the initial members.
        above: MemberId,
        /// The id of the token with which the new member joins.
        token: TokenId,
        /// SHA-256 (hex) of that token's secret.
        secret_sha256: String,
        /// Expiry time of the token.
        expires_at: Instant,
    },
    /// Record that a learner became a voter, and revoke its join token.
    Promote {
        /// The member id.
        member: MemberId,
    },
    /// Permanently remove a member.
    Remove {
        /// The member id.
        member: MemberId,
        /// Whether the operator skipped the check that a quorum of the remaining members is reachable.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        forced: bool,
    },
}

/// An operation on the Raft group that is audited but changes no other replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "note")]
pub enum AuditOnlyOp {
    /// Leadership transfer.
    Transfer {
        /// The new leader.
        member: MemberId,
    },
    /// Change of a member's peer address.
    Move {
        /// The member id.
        member: MemberId,
        /// The new address as `host:port`.
        address: String,
    },
    /// Download of a full backup.
    Backup,
}

/// What the clients of an exported topology rely on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// The cluster id.
    pub id: ClusterId,
    /// The highest of the exported cluster's generation and ownership numbers.
    pub highest_number: u64,
    /// Whether clients hash only the hash tag of a key.
    pub hash_tags: bool,
    /// Whether clients store keys without ownership numbers.
    pub plain_keys: bool,
}

/// An operator command that controls a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SteerVerb {
    /// Stop starting new actions.
    Pause,
    /// Resume a paused or blocked rollout, and retry its failed actions.
    Resume,
    /// Start no more actions, and end the rollout once those in flight have finished.
    Abort,
    /// Revert the completed actions.
    RollBack,
}

/// A probe that a node has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedProbe {
    /// When the probe failed.
    pub at: Instant,
    /// Why it failed.
    pub error: String,
}

/// A change to a cluster's desired state. Only `Import` changes slot ownership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "change")]
pub enum Change {
    /// Import the nodes, shards and slot owners of an existing cluster. Clients see a single topology update.
    Import {
        /// Every node.
        nodes: Vec<Node>,
        /// Every shard.
        shards: Vec<Shard>,
        /// The slot owners.
        table: SlotTable,
        /// The topology version to replace. If `None`, the cluster must be empty.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replaces: Option<Version>,
    },
    /// Add a node, as the primary of a new shard or as a replica.
    AddNode {
        /// The node.
        node: Node,
        /// The node's shard and role.
        place: Place,
    },
    /// Change a node's address or zone.
    SetNode {
        /// The node id.
        node: NodeId,
        /// The expected revision, from `If-Match`.
        if_match: Option<u64>,
        /// New host.
        host: Option<Host>,
        /// New port.
        port: Option<u16>,
        /// New zone; `Some(None)` clears it.
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "double_option::deserialize")]
        zone: Option<Option<Zone>>,
        /// Whether the driver found the same server at the new address.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        verified: bool,
    },
    /// Mark a node as draining. Draining the last active node also drains its shard.
    DrainNode {
        /// The node id.
        node: NodeId,
        /// Whether to mark the node as lost instead of draining. Plans do not migrate data from a lost node.
        lost: bool,
    },
    /// Mark a listed worker that fails its probe as lost, until it is healthy.
    EjectNode {
        /// The node id.
        node: NodeId,
        /// The evidence.
        probe: FailedProbe,
    },
    /// Mark a draining or lost node as active.
    UndrainNode {
        /// The node id.
        node: NodeId,
    },
    /// Remove a replica, or the only node of an empty shard together with that shard.
    RemoveNode {
        /// The node id.
        node: NodeId,
        /// The expected revision, from `If-Match`.
        if_match: Option<u64>,
    },
    /// Change a shard's weight, minimum or maximum slot count, or pinned slots.
    SetShard {
        /// The shard id.
        shard: ShardId,
        /// The expected revision, from `If-Match`.
        if_match: Option<u64>,
        /// New weight.
        weight: Option<Weight>,
        /// New minimum slot count. `Some(None)` clears it, and `None` leaves it unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "double_option::deserialize")]
        min_slots: Option<Option<u16>>,
        /// New maximum slot count. `Some(None)` clears it, and `None` leaves it unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "double_option::deserialize")]
        max_slots: Option<Option<u16>>,
        /// The slots that must stay on this shard. Replaces the previous list.
        pinned: Option<Vec<SlotRange>>,
    },
    /// Mark all active nodes of a shard as draining.
    DrainShard {
        /// The shard id.
        shard: ShardId,
    },
    /// Mark all draining nodes of a shard as active.
    UndrainShard {
        /// The shard id.
        shard: ShardId,
    },
}

/// The shard and role of a new node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "place")]
pub enum Place {
    /// The primary of a new shard.
    NewShard {
        /// The shard's id.
        shard: ShardId,
        /// The new shard's weight, which determines its share of the slots.
        weight: Weight,
    },
    /// A replica of an existing shard.
    ReplicaOf {
        /// The shard id.
        shard: ShardId,
    },
}

impl Op {
    /// Returns the first command version that has this operation and every field that it sets.
    #[must_use]
    pub fn version(&self) -> u16 {
        match self {
            Self::InTerm { what, .. } => what.version(),
            Self::Settle { .. }
            | Self::ExpireLeases { .. }
            | Self::ReportOverdue { .. }
            | Self::EndReleases { .. }
            | Self::ReportProcesses { .. }
            | Self::ReportStopping { .. } => VERSION_18,
            Self::CreateCluster { policy, .. } | Self::ConfigureCluster { policy: Some(policy), .. }
                if policy.has_hand_over_settings() =>
            {
                VERSION_18
            }
            Self::ReportProblems { found, ended, .. } => {
                let subjects = found.iter().map(|(subject, _)| subject).chain(ended);
                subjects.map(ProblemSubject::version).max().unwrap_or(BASE_VERSION)
            }
            Self::ExplainProblem { subject, .. } => subject.version(),
            Self::Propose { derivation, .. } if !derivation.abandoned_replicas.is_empty() => VERSION_18,
            _ => BASE_VERSION,
        }
    }

    /// Returns the last command version that has changed a rule which this operation can reach. Such a rule keeps its
    /// old behavior for the commands of earlier versions.
    fn last_rule_change(&self) -> u16 {
        match self {
            Self::InTerm { what, .. } => what.last_rule_change(),
            // These can propose, approve or start a plan, or give its start up.
            Self::Propose { .. }
            | Self::Approve { .. }
            | Self::Start { .. }
            | Self::Maintain { .. }
            | Self::Eject { .. }
            | Self::Readmit { .. }
            | Self::ScheduleStart { failure: Some(_), .. }
            // This can return a worker.
            | Self::ReturnReplicas { .. }
            // These can delay a lease, or correct the stored times.
            | Self::ReportLease { .. }
            | Self::SetTimeBack { .. }
            // These can give slots another server without a plan, which the audit log records.
            | Self::Observe { .. }
            | Self::ObserveAddresses { .. }
            | Self::ReportElection { .. }
            | Self::ImportTopology { .. } => VERSION_18,
            Self::Change { changes, .. } if changes.iter().any(Change::has_new_rule_in_18) => VERSION_18,
            _ => BASE_VERSION,
        }
    }

    /// Returns the version for a new command in a group whose members all support `group_level`.
    ///
    /// It is the lowest version that has the operation, with the newest rules that the group can apply to it. A partly
    /// upgraded group therefore works as the earlier release did, and can return to it until something new is used.
    #[must_use]
    pub fn version_in(&self, group_level: u16) -> u16 {
        self.version().max(self.last_rule_change().min(group_level))
    }

    /// Returns the name used in audit records and rejections, such as `plan.approve`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::CreateCluster { .. } => "cluster.create",
            Self::ConfigureCluster { .. } => "cluster.configure",
            Self::DeleteCluster { .. } => "cluster.delete",
            Self::ImportTopology { .. } => "cluster.adopt",
            Self::Authenticate { .. } => "server.authenticate",
            Self::Propose { .. } => "plan.propose",
            Self::Conclude { .. } => "plan.conclude",
            Self::Settle { removals, .. } if !removals.is_empty() => "node.remove",
            Self::Change { changes, .. } | Self::Settle { changes, .. } => match changes.as_slice() {
                [change] => change.name(),
                _ => "cluster.change",
            },
            Self::Approve { .. } => "plan.approve",
            Self::Reject { .. } => "plan.reject",
            Self::Withdraw { .. } => "plan.withdraw",
            Self::ScheduleStart { .. } | Self::DelayStart { .. } => "plan.schedule",
            Self::RemoveDrained { .. } => "node.remove",
            Self::Start { .. } => "rollout.start",
            Self::Steer { verb, .. } => match verb {
                SteerVerb::Pause => "rollout.pause",
                SteerVerb::Resume => "rollout.resume",
                SteerVerb::Abort => "rollout.abort",
                SteerVerb::RollBack => super::AuditRecord::ROLLBACK,
            },
            Self::Throttle { .. } => "rollout.throttle",
            Self::Begin { .. } | Self::BeginMerged { .. } => "action.begin",
            Self::Finish { .. } | Self::ReportLease { report: LeaseReport::Done { .. }, .. } => "action.finish",
            Self::ReportLease { report: LeaseReport::Working, .. } => "action.renew",
            Self::Stop { .. } => "action.stop",
            Self::Fail { .. } | Self::ReportLease { .. } => "action.fail",
            Self::ReportElection { .. } => "shard.elect",
            Self::Block { .. } => "rollout.block",
            Self::SetCause { .. } => "rollout.set_cause",
            Self::Warn { .. } => "rollout.warn",
            Self::ReportDataLoss { .. } => "rollout.data_loss",
            Self::AddCheckpoints { .. } => "rollout.checkpoint",
            Self::SetClaim { .. } => "rollout.claim",
            Self::SetMigrated { .. }
            | Self::SetTargetMemory { .. }
            | Self::EndValueMove { .. }
            | Self::EndOverlaps { .. } => "rollout.progress",
            Self::EndReleases { .. } => "slot.release",
            Self::EndFill { .. } => "node.fill",
            Self::ObserveAddresses { .. } | Self::ReportProcesses { .. } | Self::ReportRunIds { .. } => "node.observe",
            Self::Retry { .. } => "rollout.resume",
            Self::Complete { .. } => "rollout.complete",
            Self::Maintain { step: MaintenanceStep::UndoRejoin, .. } => super::AuditRecord::ROLLBACK,
            Self::Maintain { step: MaintenanceStep::Begin { .. }, .. } => "maintenance.begin",
            Self::Maintain {
                step: MaintenanceStep::Rejoin { .. } | MaintenanceStep::Refill | MaintenanceStep::End { .. },
                ..
            } => "maintenance.end",
            Self::Observe { .. } | Self::ObserveMigrations { .. } | Self::ObserveKeys { .. } => "cluster.observe",
            Self::ReportHealth { .. } | Self::ReportStopping { .. } => "node.health",
            Self::ReportProblems { .. } | Self::ExplainProblem { .. } => "cluster.problems",
            Self::ReportMembers { .. } => "member.health",
            Self::ReportDivergence { .. } => "member.divergence",
            Self::Eject { .. } => "node.eject",
            Self::Readmit { .. } | Self::ReturnReplicas { .. } => "node.readmit",
            Self::Expire | Self::ExpireLeases { .. } | Self::ReportOverdue { .. } => "expire",
            Self::SetTimeBack { .. } => "group.set_time",
            Self::Member { change } => match change {
                MemberChange::Add { .. } => "member.add",
                MemberChange::Promote { .. } => "member.promote",
                MemberChange::Remove { .. } => "member.remove",
            },
            Self::Note { what } => match what {
                AuditOnlyOp::Transfer { .. } => "member.transfer",
                AuditOnlyOp::Move { .. } => "member.update",
                AuditOnlyOp::Backup => "snapshot.save",
            },
            Self::AdvanceWebhook { .. } => "webhook.advance",
            Self::Lead { .. } => "lead",
            Self::InTerm { what, .. } => what.name(),
            Self::SignIn { .. } => "session.create",
            Self::SignOut { .. } => "session.end",
            Self::CreateToken { .. } => "token.create",
            Self::RevokeToken { .. } => "token.revoke",
        }
    }

    /// Returns the cluster that the operation changes, or `None` if the operation is not specific to one cluster.
    #[must_use]
    pub fn cluster(&self) -> Option<&ClusterName> {
        match self {
            Self::CreateCluster { name, .. }
            | Self::ConfigureCluster { name, .. }
            | Self::DeleteCluster { name, .. } => Some(name),
            Self::Change { cluster, .. }
            | Self::Propose { cluster, .. }
            | Self::Conclude { cluster, .. }
            | Self::ImportTopology { cluster, .. }
            | Self::Authenticate { cluster, .. }
            | Self::ReportHealth { cluster, .. }
            | Self::ReportProblems { cluster, .. }
            | Self::ExplainProblem { cluster, .. }
            | Self::ObserveKeys { cluster, .. }
            | Self::Eject { cluster, .. }
            | Self::Readmit { cluster, .. }
            | Self::Approve { cluster, .. }
            | Self::Reject { cluster, .. }
            | Self::Withdraw { cluster, .. }
            | Self::ScheduleStart { cluster, .. }
            | Self::DelayStart { cluster, .. }
            | Self::RemoveDrained { cluster, .. }
            | Self::Settle { cluster, .. }
            | Self::Start { cluster, .. }
            | Self::Steer { cluster, .. }
            | Self::Throttle { cluster, .. }
            | Self::Begin { cluster, .. }
            | Self::BeginMerged { cluster, .. }
            | Self::Finish { cluster, .. }
            | Self::Stop { cluster, .. }
            | Self::Fail { cluster, .. }
            | Self::ReportLease { cluster, .. }
            | Self::ReportElection { cluster, .. }
            | Self::SetCause { cluster, .. }
            | Self::Warn { cluster, .. }
            | Self::ReportDataLoss { cluster, .. }
            | Self::AddCheckpoints { cluster, .. }
            | Self::SetClaim { cluster, .. }
            | Self::SetMigrated { cluster, .. }
            | Self::EndValueMove { cluster, .. }
            | Self::EndOverlaps { cluster, .. }
            | Self::EndReleases { cluster, .. }
            | Self::ReportStopping { cluster, .. }
            | Self::EndFill { cluster, .. }
            | Self::ReportProcesses { cluster, .. }
            | Self::ReportRunIds { cluster, .. }
            | Self::ReturnReplicas { cluster }
            | Self::ExpireLeases { cluster }
            | Self::ReportOverdue { cluster, .. }
            | Self::SetTargetMemory { cluster, .. }
            | Self::Retry { cluster, .. }
            | Self::Block { cluster, .. }
            | Self::Complete { cluster, .. }
            | Self::Maintain { cluster, .. }
            | Self::ObserveAddresses { cluster, .. }
            | Self::ObserveMigrations { cluster, .. }
            | Self::Observe { cluster, .. } => Some(cluster),
            Self::InTerm { what, .. } => what.cluster(),
            Self::Expire
            | Self::SetTimeBack { .. }
            | Self::Member { .. }
            | Self::Note { .. }
            | Self::Lead { .. }
            | Self::SignIn { .. }
            | Self::SignOut { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::ReportDivergence { .. }
            | Self::ReportMembers { .. }
            | Self::AdvanceWebhook { .. } => None,
        }
    }

    /// Returns the operation that proposes a plan which a test has built.
    #[cfg(feature = "test-util")]
    #[must_use]
    pub fn propose(cluster: ClusterName, changes: Vec<Change>, plan: Arc<Plan>) -> Self {
        let request = Arc::new(Request { kind: super::RequestKind::Change(super::Patch::of(&changes)), limits: None });
        let derivation = Arc::new(Derivation { changes, ..Derivation::default() });
        Self::Propose { cluster, request, derivation, plan }
    }

    /// Returns the changes that the operation applies or proposes for a user.
    #[must_use]
    pub fn changes(&self) -> &[Change] {
        match self {
            Self::Change { changes, .. } | Self::Settle { changes, .. } => changes,
            Self::Propose { derivation, .. } => &derivation.changes,
            _ => &[],
        }
    }

    /// Returns the required permission, or `None` if only the controller may submit the operation.
    #[must_use]
    pub fn permission(&self) -> Option<Permission> {
        match self {
            Self::CreateCluster { .. }
            | Self::ConfigureCluster { .. }
            | Self::DeleteCluster { .. }
            | Self::ImportTopology { .. }
            | Self::Member { .. }
            | Self::Note { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. } => Some(Permission::Administer),
            // An import replaces the whole slot table, so an operation that contains one needs more than usual.
            _ if self.changes().iter().any(|change| matches!(change, Change::Import { .. })) => {
                Some(Permission::Administer)
            }
            Self::Change { .. }
            | Self::Propose { .. }
            | Self::Conclude { .. }
            | Self::Authenticate { .. }
            | Self::Withdraw { .. }
            | Self::ScheduleStart { .. }
            | Self::RemoveDrained { .. }
            | Self::Settle { .. }
            | Self::Start { .. }
            | Self::Steer { .. }
            | Self::Throttle { .. } => Some(Permission::Operate),
            Self::Maintain { .. } => Some(Permission::Maintain),
            Self::Approve { .. } | Self::Reject { .. } => Some(Permission::Review),
            Self::Begin { .. }
            | Self::BeginMerged { .. }
            | Self::Finish { .. }
            | Self::Stop { .. }
            | Self::Fail { .. }
            | Self::ReportLease { .. }
            | Self::ReportElection { .. } => Some(Permission::Move),
            Self::InTerm { what, .. } => what.permission(),
            Self::Block { .. }
            | Self::DelayStart { .. }
            | Self::SetCause { .. }
            | Self::Warn { .. }
            | Self::ReportHealth { .. }
            | Self::ReportProblems { .. }
            | Self::ExplainProblem { .. }
            | Self::ReportDivergence { .. }
            | Self::ReportMembers { .. }
            | Self::ObserveKeys { .. }
            | Self::Eject { .. }
            | Self::Readmit { .. }
            | Self::ReportDataLoss { .. }
            | Self::AddCheckpoints { .. }
            | Self::SetClaim { .. }
            | Self::SetMigrated { .. }
            | Self::EndValueMove { .. }
            | Self::EndOverlaps { .. }
            | Self::EndReleases { .. }
            | Self::ReportStopping { .. }
            | Self::EndFill { .. }
            | Self::ReportProcesses { .. }
            | Self::ReportRunIds { .. }
            | Self::ReturnReplicas { .. }
            | Self::ExpireLeases { .. }
            | Self::ReportOverdue { .. }
            | Self::SetTargetMemory { .. }
            | Self::Retry { .. }
            | Self::Complete { .. }
            | Self::Observe { .. }
            | Self::ObserveMigrations { .. }
            | Self::ObserveAddresses { .. }
            | Self::Expire
            | Self::SetTimeBack { .. }
            | Self::AdvanceWebhook { .. }
            | Self::SignIn { .. }
            | Self::SignOut { .. }
            | Self::Lead { .. } => None,
        }
    }
}

impl Change {
    const fn has_new_rule_in_18(&self) -> bool {
        match self {
            // This can give slots another server, which the audit log records.
            Self::SetNode { host, port, .. } => host.is_some() || port.is_some(),
            // These can reach the limits of a cluster's size. An import can move slots too.
            Self::Import { .. } | Self::AddNode { .. } => true,
            _ => false,
        }
    }

    /// Returns the nodes that the change adds.
    #[must_use]
    pub fn new_nodes(&self) -> &[Node] {
        match self {
            Self::Import { nodes, .. } => nodes,
            Self::AddNode { node, .. } => std::slice::from_ref(node),
            _ => &[],
        }
    }

    /// Returns the name used in audit records, such as `node.add`.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Import { .. } => "cluster.adopt",
            Self::AddNode { .. } => "node.add",
            Self::SetNode { .. } => "node.set",
            Self::DrainNode { .. } => "node.drain",
            Self::EjectNode { .. } => "node.eject",
            Self::UndrainNode { .. } => "node.undrain",
            Self::RemoveNode { .. } => "node.remove",
            Self::SetShard { .. } => "shard.set",
            Self::DrainShard { .. } => "shard.drain",
            Self::UndrainShard { .. } => "shard.undrain",
        }
    }
}
