//! Drivers execute plan actions on data nodes. There is one driver per kind of cluster.
//!
//! A driver knows nothing about Raft or scheduling. The executor commits the start of an action to the Raft log before
//! it calls the driver, and commits the outcome afterwards. If the leader fails in between, the next one calls the
//! driver for that action again.
//!
//! A [`Driver`] gets each action as a [`Job`], and its [`DriverError`] tells the executor how to go on. [`redis`] is
//! the driver for Redis Cluster. [`Manual`] and [`TableOnly`] send no commands. The other modules serve the controller:
//! [`nodes`] queries servers, [`drift`] compares them with the recorded topology, [`health`] probes caches and workers,
//! and [`cache`] moves a cache's values.

pub mod cache;
pub mod drift;
pub mod health;
pub mod hold;
mod lease;
#[cfg(any(test, feature = "test-util"))]
pub mod observe_only;
mod manual;
pub mod memory;
pub mod nodes;
pub mod reading;
pub mod redis;
#[cfg(any(test, feature = "test-util"))]
mod scripted;
mod progress;
mod reason;
pub mod saves;
mod stop;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use slotkeeper_core::domain::{
    Ack, Action, ActionKind, Address, Cause, CauseCode, Check, Checkpoint, ClusterName, DriverKind, Evidence, Limits,
    Node, NodeId, PlanId, Remedy, Risk, Sample, ShardId, SlotSet, Topology, TopologyShard,
};
use tracing::warn;

use self::hold::{Hold, HoldRequest};
pub use self::lease::Lease;
pub use self::manual::Manual;
use self::memory::{Effort, Memory, MoveMemory};
use self::nodes::NodesError;
pub use self::nodes::{LeaseGuard, NodeAdmin};
pub use self::progress::{ClaimLog, Loss, MigrationCounters, ProgressReporter, Transfer};
pub use self::reason::Reason;
use self::saves::{SaveLog, UnsavedTarget};
#[cfg(any(test, feature = "test-util"))]
pub use self::scripted::{Script, Scripted};
pub use self::stop::{StopMode, StopSignal};
pub use self::table::TableOnly;

/// One action to execute or roll back.
#[derive(Clone, Debug)]
pub struct Job {
    /// The cluster.
    pub cluster: ClusterName,
    /// The plan that contains the action.
    pub plan: PlanId,
    /// The action to execute. If the scheduler merged other moves into it, it also includes their slots.
    pub action: Action,
    /// Whether to execute the action or roll it back.
    pub direction: Direction,
    /// The topology at the time when the start of the action was committed.
    pub topology: Arc<Topology>,
    /// Like `topology`, but including the nodes that have not joined yet.
    pub planned: Arc<Topology>,
    /// For the rollback of a `SetReplicaOf`, the shard to which the replica returns. The action names only its new
    /// shard.
    pub came_from: Option<ShardId>,
    /// The shards involved in the action that have failed over since it began. They may have lost acknowledged writes.
    pub failed_over: BTreeSet<ShardId>,
    /// For a promotion, how long ago a plan last replaced the node that is now the shard's primary. Redis primaries do
    /// not vote to replace the same node again within twice the node timeout, so the driver waits for that long.
    pub primary_replaced_ago: Option<Duration>,
    /// Whether the driver may have been called for this action before, by this leader or a former one.
    pub resumed: bool,
    /// Whether a removal ends with a shutdown of the server.
    pub shutdown: bool,
    /// The committed checkpoint of the receiving shard from when the action began.
    pub checkpoint: Option<Checkpoint>,
    /// For a move, what is known about the memory that it needs.
    pub memory: MoveMemory,
    /// The plan's rate and concurrency limits.
    pub limits: Limits,
    /// Names of the checks that were acknowledged when the plan was approved.
    pub acks: Arc<BTreeSet<Ack>>,
    /// The checks as the reviewers saw them.
    pub checks: Arc<[Check]>,
    /// Whether the rollout was aborting or rolling back when this job was created. If so, the driver reverts an action
    /// that cannot complete.
    pub ending: bool,
    /// Asks a move to stop early. A driver that does so reports the slots that it has not moved with
    /// [`ProgressReporter::record_unmoved`], and returns `Ok`.
    pub stop: StopSignal,
    /// Tells whether this member can still be sure that no other Raft leader has been elected. The driver checks it
    /// before every batch of commands.
    pub lease: Lease,
    /// Lets the driver tell the executor why the action is waiting, and report warnings and data loss.
    pub progress: ProgressReporter,
}

impl Job {
    /// Returns whether the rollout is being aborted or rolled back. Unlike the field `ending`, this also sees an abort
    /// that began while the job was running. Always false for a job that itself undoes an action.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.direction == Direction::Forward && (self.ending || self.progress.is_ending())
    }

    /// Returns whether this action on a node must make way for an urgent plan, instead of waiting any longer.
    ///
    /// The join of a replica then stops, and its first copy goes on. Any other action is abandoned.
    #[must_use]
    pub fn must_make_way(&self) -> bool {
        let is_join = matches!(self.action.kind, ActionKind::Join { .. });
        (is_join || self.action.kind.can_be_abandoned())
            && self.direction == Direction::Forward
            && self.stop.is_requested()
    }

    /// Returns whether `node` is on record as a member.
    #[must_use]
    pub fn has_joined(&self, node: &NodeId) -> bool {
        self.topology.nodes().any(|member| member.id == *node)
    }

    /// Returns the nodes that leave if this job undoes a join, replicas first. A node that has founded a shard takes
    /// all present nodes of that shard along.
    #[must_use]
    pub fn list_leaving_nodes(&self) -> Vec<&NodeId> {
        let ActionKind::Join { node, replica_of } = &self.action.kind else { return Vec::new() };
        let mut shards = self.topology.shards.iter();
        match shards.find(|shard| shard.nodes().any(|member| member.id == *node)) {
            Some(shard) if replica_of.is_none() => {
                shard.replicas.iter().chain([&shard.primary]).map(|member| &member.id).collect()
            }
            _ => vec![node],
        }
    }

    /// Returns whether the reviewers have seen and acknowledged `risk`.
    #[must_use]
    pub fn accepts(&self, risk: &Risk) -> bool {
        risk.is_accepted(&self.checks, &self.acks)
    }

    /// Returns whether an operator has given `ack`, either with the approval or while this job was running.
    pub(crate) fn has_ack(&self, ack: &Ack) -> bool {
        self.acks.contains(ack) || self.progress.has_ack(ack)
    }

    /// Attaches a permanent warning to the rollout. The executor commits it before the action's outcome.
    pub fn warn(&self, message: &str) {
        self.warn_of(Cause::new(CauseCode::ActionWarning, message));
    }

    /// Like [`Self::warn`], for a warning that has its own code.
    pub(crate) fn warn_of(&self, cause: Cause) {
        warn!(cluster = %self.cluster, action = %self.action.id, warning = cause.message, "action reported a warning");
        self.progress.warn_of(cause.for_action(self.action.id));
    }

    /// Reports evidence that keys in `slots` were lost, or may have been.
    ///
    /// The executor starts no further action and commits the report before this action's outcome. The rollout is then
    /// blocked until an operator acknowledges the loss or aborts, and it can no longer end as `succeeded`. The action
    /// should still return `Ok` if its slots moved.
    pub fn report_data_loss(&self, loss: Loss, slots: &SlotSet, message: &str) {
        self.progress.report_data_loss(self.action.id, self.direction, loss, slots, message);
    }
}

/// The shards that [`Driver::check_shards`] examines.
#[derive(Debug)]
pub struct ShardQuery<'a> {
    /// The current topology.
    pub topology: &'a Topology,
    /// The checkpoints and key counts that the rollout has committed.
    pub evidence: &'a Evidence,
    /// The slots that each shard has received in finished actions.
    pub finished: BTreeMap<ShardId, SlotSet>,
    /// The slots for which a data loss has already been reported.
    pub reported: SlotSet,
    /// The shards from which slots are about to move.
    pub sources: BTreeSet<ShardId>,
    /// The shards to which slots are about to move.
    pub targets: BTreeSet<ShardId>,
    /// Receives the data loss reports.
    pub progress: &'a ProgressReporter,
}

/// The result of [`Driver::check_shards`].
#[derive(Debug, Default)]
pub struct ShardReport {
    /// Checkpoints to commit before the next action begins.
    pub checkpoints: Vec<(ShardId, Checkpoint)>,
    /// Why no move may begin: a shard has no reachable primary, or does not serve the slots of a finished action.
    pub outage: Option<Reason>,
    /// The slots of finished actions whose keys could not be checked because of the `outage`.
    pub unchecked: SlotSet,
}

/// Load measurements of a node. The executor delays moves while they exceed a limit in the cluster's policy, such as
/// `max_node_latency`.
#[derive(Clone, Copy, Debug)]
pub struct Vitals {
    /// The longest round-trip time among the queries that read these measurements.
    pub latency: Duration,
    /// The shortest of those times.
    pub round_trip: Duration,
    /// Used memory and capacity in bytes, if reported.
    pub memory: Option<(u64, u64)>,
    /// The replication offset in bytes. `None` if it is not reported or the node is disconnected from its primary.
    pub offset: Option<u64>,
}

/// The direction in which an action is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// As planned.
    Forward,
    /// Reversed, for a rollback.
    Back,
}

/// A driver failure. The variant determines how the executor reacts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DriverError {
    /// A transient failure. The executor retries with backoff a limited number of times.
    #[error("{0}")]
    Retry(Reason),
    /// An operator must intervene. The action counts as failed and, despite the name, the rollout becomes `Blocked`.
    #[error("{0}")]
    Pause(Reason),
    /// Continuing is unsafe. The rollout ends after the actions in flight.
    #[error("{0}")]
    Abort(Reason),
    /// The action failed and left the nodes in their previous state. Other actions continue.
    #[error("{0}")]
    Failed(Reason),
    /// The action is partly applied, for example with a slot half migrated. Unlike after `Pause`, it stays in flight
    /// and is retried while the rollout is blocked.
    #[error("{0}")]
    Incomplete(Reason),
}

impl DriverError {
    /// Returns the failure of an undo that this error has stopped. `decision` is the way out. A rollback keeps trying,
    /// so it also goes on if the dead node that was in its way returns.
    #[must_use]
    pub fn to_failed_undo(&self, decision: Remedy) -> Self {
        Self::Failed(match &self.reason().remedy {
            Some(fix) if fix.offers_to_skip_node() => {
                Reason::new(self.reason().message.clone(), fix.clone().or(decision))
            }
            _ => Reason::new(self.to_string(), decision),
        })
    }

    /// Returns the message, and the advice on what the operator can do.
    #[must_use]
    pub const fn reason(&self) -> &Reason {
        let (Self::Retry(reason)
        | Self::Pause(reason)
        | Self::Abort(reason)
        | Self::Failed(reason)
        | Self::Incomplete(reason)) = self;
        reason
    }
}

/// Executes actions. Every method must be idempotent, because a new leader repeats unfinished calls.
pub trait Driver: Send + Sync {
    /// Returns the kind of cluster that this driver supports.
    fn kind(&self) -> DriverKind;

    /// Returns whether the executor begins and finishes actions. Otherwise an external program does so through the API.
    fn is_executor_driven(&self) -> bool {
        true
    }

    /// Returns whether the driver can execute `action`.
    fn supports(&self, action: &ActionKind) -> bool {
        self.kind().can(action)
    }

    /// Reserves the cluster, so that no other slotkeeper installation changes it. The reservation lasts until every
    /// returned `Hold` is dropped, and a further call updates its nodes and its plan. Returns `None` if the driver has
    /// no way to reserve nodes.
    fn hold(&self, _cluster: &ClusterName, _request: HoldRequest) -> Option<Hold> {
        None
    }

    /// Prevents the leaders of earlier Raft terms from sending commands to the nodes. The Redis driver closes their
    /// connections with `CLIENT KILL`. Called once per term and cluster before the first action, and retried until it
    /// succeeds.
    fn fence<'a>(
        &'a self,
        _cluster: &'a ClusterName,
        _topology: &'a Topology,
        _lease: &'a Lease,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Sets the current node addresses, which take precedence over those in [`Job::topology`]. Called before the first
    /// action of a rollout and whenever an address changes during it.
    fn set_addresses(&self, _cluster: &ClusterName, _topology: &Topology) {}

    /// Called when this member loses Raft leadership. Drops the node connections and other state kept for that term.
    fn step_down(&self) {}

    /// Executes one action until it is complete or has stopped. The future is dropped if this member loses leadership.
    fn execute<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<(), DriverError>>;

    /// Returns the node administration interface, if the driver has one.
    fn nodes(&self) -> Option<&dyn NodeAdmin> {
        None
    }

    /// Reads a node's latency, memory usage and replication offset. The error explains why they are unknown.
    fn read_vitals<'a>(&'a self, _node: &'a Node) -> BoxFuture<'a, Result<Vitals, String>> {
        Box::pin(std::future::ready(Err("the driver does not query nodes".to_owned())))
    }

    /// Reads the memory of a shard's primary. Returns `None` if the driver or the server does not report it.
    fn read_memory<'a>(&'a self, _shard: &'a TopologyShard) -> BoxFuture<'a, Result<Option<Memory>, NodesError>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Measures the keys that the server at `address` has in `slots`. The default returns an empty sample.
    fn measure_slots<'a>(
        &'a self,
        _address: &'a Address,
        _slots: &'a SlotSet,
        _effort: Effort,
    ) -> BoxFuture<'a, Result<Sample, NodesError>> {
        Box::pin(std::future::ready(Ok(Sample::default())))
    }

    /// Checks that no reachable node still marks any of the slots as migrating or importing. Called before an abort or
    /// a rollback completes.
    fn verify_slots_closed<'a>(
        &'a self,
        _topology: &'a Topology,
        _slots: &'a SlotSet,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Looks for a primary that owns slots and is down, and returns a description of it. Such an outage can explain why
    /// actions on other shards fail.
    fn find_outage<'a>(&'a self, _topology: &'a Topology) -> BoxFuture<'a, Option<Reason>> {
        Box::pin(std::future::ready(None))
    }

    /// Checks that the shards are up, serve the slots of finished actions and still have their keys. Called before each
    /// move, before a rollout ends, and periodically while it waits.
    fn check_shards<'a>(&'a self, _query: &'a ShardQuery<'a>) -> BoxFuture<'a, ShardReport> {
        Box::pin(std::future::ready(ShardReport::default()))
    }

    /// Takes one step towards having the present keys of `shards` on disk, wherever they have persistence. Returns the
    /// targets that are left. Called with the same `log` until none is, before a source is erased or a rollout ends.
    fn save_keys<'a>(
        &'a self,
        _topology: &'a Topology,
        _shards: &'a BTreeSet<ShardId>,
        _log: &'a mut SaveLog,
    ) -> BoxFuture<'a, Vec<UnsavedTarget>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Checks that the nodes agree with the slot table and that no slot is migrating or importing.
    fn verify<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>>;
}
