//! The layer between slotkeeper's interfaces and its Raft state machine. The HTTP server and the executor access the
//! replicated state only through this module.
//!
//! The state machine must be deterministic, so the controller does everything that is not: it reads the clock,
//! generates ids, queries the data nodes and calls the planner. It puts the results into an operation ([`Op`]), adds
//! the time and the [`Caller`], and commits that command through Raft. Every member of the Raft group has a controller.
//!
//! The state machine remembers the latest time of any command, and plans and tokens expire by it. So that one wrong
//! clock cannot expire them all, commands carry the group time. A member that has just started does not know it yet,
//! and waits for it in `wait_until_confirmed`.
//!
//! [`Controller`] is the core: it reads the state and commits commands. Each other task has a type that borrows it:
//!
//! | Type | Task | Keeps in this member's memory |
//! |---|---|---|
//! | [`Requests`] | Turns a request into a plan | Nothing |
//! | [`Rollouts`] | Starts, pauses, resumes and aborts rollouts | The speed of each rollout |
//! | [`NodeQueries`] | Queries the data nodes for a request | The drivers, which talk to the nodes |
//! | [`Observer`] | Polls the data nodes on the leader | Node statuses, drift, and queries that viewers share |
//! | [`Tokens`] | Creates and checks tokens and sessions | Who waits to hear that a token is revoked |
//! | [`MemberAdmin`] | Changes the Raft group | Nothing |
//! | [`Storage`] | Reads the audit log and exports snapshots | Nothing |
//!
//! Smaller tasks are functions that take the controller: importing a running cluster ([`import_seed`]), node
//! maintenance, event subscriptions, and holds.

mod background;
mod bootstrap;
mod clock;
mod consensus;
mod divergence;
mod error;
mod events;
mod expiry;
mod healing;
mod ids;
mod look;
mod maintenance;
mod members;
mod nodes;
mod planning;
mod probes_and_failover;
mod publishing;
mod redis;
mod request;
mod rollouts;
mod storage;
mod succession;
mod telemetry;
#[cfg(feature = "test-util")]
mod testing;
mod tokens;

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use slotkeeper_core::domain::{Actor, ClusterName, ClusterScope, Instant, MemberId, PlanId, Rejection, ShardId, Slot};
use tokio::sync::watch;

pub use self::bootstrap::BootstrapConfig;
pub use self::consensus::Group;
pub use self::error::ControlError;
pub use self::events::{ClusterEvent, EventKind, subscribe};
pub use self::healing::{Healer, Treatment};
pub use self::ids::Random;
pub use self::maintenance::{EndOptions, StopPermit, begin_maintenance, end_maintenance};
pub use self::members::{Invitation, Joined, Member, MemberAdmin, Membership, Removal};
pub use self::nodes::NodeQueries;
pub use self::planning::explain::{Subject, explain_plan, explain_slot};
pub use self::probes_and_failover::{HealthChecker, STALL_MS_MAX, record_processes};
pub use self::redis::Observer;
pub use self::redis::hold::{hold_if_busy, keep_holds};
pub use self::redis::import::{ImportOptions, ImportResult, import_nodes_text, import_seed};
pub use self::redis::poll::Observed;
pub use self::redis::slot_stats::{LiveSlotStats, SlotStats};
pub use self::redis::status::ClusterStatus;
pub use self::redis::survey::{DriftReport, Drivers};
pub use self::request::{ChangeResult, Requests, StartMode, Submission};
pub use self::rollouts::Rollouts;
pub use self::storage::Storage;
pub use self::succession::import_topology;
pub use self::telemetry::Counters;
#[cfg(feature = "test-util")]
pub use self::testing::InMemoryGroup;
pub use self::tokens::{AuthenticatedCaller, Bearer, SessionKind, Tokens};
use crate::publish::Publisher;
use crate::raft::RaftError;
pub use crate::raft::{BOUNDS_US, Backup, CommitLatency, Freshness, LEADER_SILENCE_MAX_MS, LeaderStatus, Status};
pub use crate::state::{
    Addition, Approval, AuditRecord, BoundsChange, Change, Cluster, CommandReceipt, Course, Credential, Departure,
    Derivation, DesiredNodes, Divergence, Edit, Ending, Expectation, Failover, FollowUp, Idempotency, LastingProblem,
    Layout, LeaseReport, MoveCause, Obstacle, Op, Party, Patch, Place, PlanRecord, Precondition, Previous,
    ProblemSubject, Proposal, Repair, ReplicaMigration, Request, RequestKind, RequestedShard, Resource, Source, Start,
    StateChange, SteerVerb, Step, Switchover, Token, Transition, UnresolvedRequest, Versioned, Windows,
};
use crate::state::{Command, State};

/// One member's handle to the controller. Cheap to clone.
#[derive(Clone)]
pub struct Controller {
    inner: Arc<Inner>,
}

struct Inner {
    group: Box<dyn Group>,
    clock: clock::Clock,
    random: Random,
    publisher: Publisher,
    counters: Counters,
    /// This member's copy of the leader's count of drift items per cluster. Event subscriptions report it.
    leader_drift: watch::Sender<events::DriftCounts>,
    /// The measured speed of each rollout.
    meters: rollouts::eta::Meters,
    node_access: nodes::NodeAccess,
    /// What the leader's periodic polls have found on the data nodes.
    observed: Observed,
    /// Expensive queries of the data nodes, such as slot statistics, which concurrent viewers share.
    readings: redis::shared_queries::Readings,
    tokens: tokens::TokenMemory,
}

/// The identity and request metadata attached to every write.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The authenticated principal and its role.
    pub actor: Actor,
    /// The reason to record in the audit log.
    pub reason: Option<String>,
    /// The request's `Idempotency-Key` header and a hash of the request, used to recognize a retry.
    pub idempotency: Option<Idempotency>,
    /// The condition from `If-Match`.
    pub precondition: Option<Precondition>,
}

/// An explanation of a slot's ownership and of any planned move.
#[derive(Clone, Debug)]
pub struct Explanation {
    /// The slot.
    pub slot: Slot,
    /// The shard that owns the slot.
    pub owner: Option<ShardId>,
    /// The plan that is being rolled out, or else the newest plan that is waiting for approval or start.
    pub plan: Option<PlanId>,
    /// The explanation, one sentence per element.
    pub because: Vec<String>,
}

/// Returns `leader`, unless this member has not heard from it recently. `silent_ms` is the time since the last contact,
/// or `None` if there has been none.
fn leader_in_contact(leader: Option<MemberId>, silent_ms: Option<u64>) -> Option<MemberId> {
    if silent_ms? <= LEADER_SILENCE_MAX_MS { leader } else { None }
}

/// Reads the system clock.
fn wall_clock() -> Instant {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Instant(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

impl Controller {
    /// Creates a controller that uses the system clock.
    #[must_use]
    pub fn new(group: impl Group + 'static) -> Self {
        Self::with_sources(group, wall_clock, rand::random)
    }

    /// Creates a controller with a custom clock and random source, for deterministic simulation.
    #[must_use]
    pub fn with_sources(
        group: impl Group + 'static,
        clock: impl Fn() -> Instant + Send + Sync + 'static,
        random: impl Fn() -> [u8; 32] + Send + Sync + 'static,
    ) -> Self {
        let inner = Inner {
            group: Box::new(group),
            clock: clock::Clock::new(Arc::new(clock)),
            random: Random(Box::new(random)),
            publisher: Publisher::default(),
            counters: Counters::default(),
            leader_drift: watch::Sender::default(),
            meters: rollouts::eta::Meters::default(),
            node_access: nodes::NodeAccess::default(),
            observed: Observed::default(),
            readings: redis::shared_queries::Readings::default(),
            tokens: tokens::TokenMemory::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Checks that this member has caught up with a leader since it started, and may therefore serve reads.
    ///
    /// # Errors
    /// Returns [`ControlError::Unavailable`] if it has not.
    pub fn ready(&self) -> Result<(), ControlError> {
        if self.standing().recovered {
            Ok(())
        } else {
            Err(ControlError::Unavailable("this member has not caught up with its group since it started".to_owned()))
        }
    }

    /// Waits until everything committed before the call is applied locally.
    ///
    /// # Errors
    /// Returns [`ControlError::Unavailable`] if there is no leader for 2 s.
    pub async fn linearize(&self) -> Result<(), ControlError> {
        self.catch_up(Freshness::ReadIndex).await
    }

    /// Like [`Self::linearize`], with a choice of how leadership is confirmed.
    ///
    /// # Errors
    /// Returns [`ControlError::Unavailable`] if there is no leader for 2 s.
    pub async fn catch_up(&self, freshness: Freshness) -> Result<(), ControlError> {
        self.inner.clock.wait_until_confirmed().await?;
        self.inner.group.catch_up(freshness).await.map_err(|error| match error {
            // Report `Unavailable`, because callers take `Timeout` to mean a write with an unknown outcome.
            RaftError::Timeout => ControlError::Unavailable("no leader confirmed the read".to_owned()),
            other => other.into(),
        })
    }

    /// Returns all clusters, sorted by name.
    #[must_use]
    pub fn clusters(&self) -> Vec<Arc<Cluster>> {
        self.read(|state| state.clusters.values().cloned().collect())
    }

    /// Returns the clusters in `scope`, sorted by name.
    #[must_use]
    pub fn clusters_in(&self, scope: &ClusterScope) -> Vec<Arc<Cluster>> {
        self.read(|state| state.clusters.values().filter(|cluster| scope.allows(&cluster.name)).cloned().collect())
    }

    /// Returns a cluster from the locally applied state.
    ///
    /// # Errors
    /// Returns [`Rejection::NotFound`] if the cluster does not exist.
    pub fn cluster(&self, name: &ClusterName) -> Result<Arc<Cluster>, ControlError> {
        let found = self.read(|state| state.clusters.get(name).cloned());
        found.ok_or_else(|| Rejection::not_found("cluster", name).into())
    }

    /// Returns this member's Raft status. `leader` is `None` after [`LEADER_SILENCE_MAX_MS`] without leader contact.
    #[must_use]
    pub fn status(&self) -> Status {
        let status = self.inner.group.status();
        Status { leader: leader_in_contact(status.leader, status.silent_ms), ..status }
    }

    /// Returns the subset of [`Self::status`] that is cheap enough to read for every topology request.
    #[must_use]
    pub fn standing(&self) -> LeaderStatus {
        let standing = self.inner.group.standing();
        LeaderStatus { leader: leader_in_contact(standing.leader, standing.silent_ms), ..standing }
    }

    /// Watches the index of the last locally applied entry.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.group.applied()
    }

    /// Watches the term in which this member is the leader. The value is `None` on other members.
    #[must_use]
    pub fn leading(&self) -> watch::Receiver<Option<u64>> {
        self.inner.group.leading()
    }

    /// Commits an operation. To change the desired state or create a token, use [`Requests::submit`] or
    /// [`Tokens::create`] instead.
    ///
    /// # Errors
    /// Fails if the operation is rejected, the group is unavailable, or the commit times out.
    pub async fn submit(&self, caller: &Caller, op: Op) -> Result<CommandReceipt, ControlError> {
        self.nodes().authorize_credentials(caller, &op)?;
        self.inner.clock.wait_until_confirmed().await?;
        let committed = self.inner.group.submit(self.stamp(caller, op)).await?;
        Ok(committed.applied.outcome?)
    }

    /// Commits an operation only if this member is still the leader in `term`.
    ///
    /// # Errors
    /// Fails like [`Self::submit`], and if the term has ended.
    pub async fn submit_in(&self, term: u64, caller: &Caller, op: Op) -> Result<CommandReceipt, ControlError> {
        self.inner.clock.wait_until_confirmed().await?;
        let committed = self.inner.group.submit_in(term, self.stamp(caller, op)).await?;
        Ok(committed.applied.outcome?)
    }

    /// Applies an operation to a copy of the local state and returns the outcome.
    fn dry_run_op(&self, caller: &Caller, op: Op) -> Result<CommandReceipt, Rejection> {
        let mut copy = self.read(State::clone);
        let command = self.stamp(caller, op);
        let outcome = copy.apply(&command).outcome;
        // A request that meets a rollout goes on as a plan, so it must pass this check too.
        if matches!(outcome, Ok(_) | Err(Rejection::RolloutActive { .. })) {
            self.nodes().authorize_credentials(caller, &command.op)?;
        }
        outcome
    }

    /// Returns the receipt of an earlier request with the same idempotency key. Call this before validating, because
    /// the first request's effects can make a retry look invalid.
    fn previous_receipt(&self, caller: &Caller, cluster: &ClusterName) -> Result<Option<CommandReceipt>, ControlError> {
        let Some(idempotency) = &caller.idempotency else { return Ok(None) };
        let key = idempotency.scoped_key(&caller.actor, Some(cluster));
        match self.read(|state| state.idempotency.get(&key).cloned()) {
            None => Ok(None),
            Some(first) if first.request == idempotency.request => {
                Ok(Some(CommandReceipt { repeated: true, ..first.receipt }))
            }
            Some(_) => Err(Rejection::IdempotencyMismatch { key: idempotency.key.clone() }.into()),
        }
    }

    /// Turns an operation into a command, by adding the time and who asks for it.
    fn stamp(&self, caller: &Caller, op: Op) -> Command {
        Command {
            version: op.version_in(self.inner.group.feature_level()),
            // Use the group time, not `self.now()`. Suppose that wrong clocks have pushed the state's time an hour
            // ahead, and the leader corrects it with `Op::SetTimeBack`. `self.now()` is still an hour ahead until that
            // is applied, so a command that carried it would undo the correction.
            at: self.inner.clock.now(),
            by: caller.actor.clone(),
            reason: caller.reason.clone(),
            idempotency: caller.idempotency.clone(),
            precondition: caller.precondition.clone(),
            op,
        }
    }

    /// Returns the time at which a new command would take effect: the group time, or the state's time if that is later.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.read(|state| state.now).max(self.inner.clock.now())
    }

    /// Shuts down this member's Raft instance.
    pub async fn shutdown(&self) {
        self.inner.group.shutdown().await;
    }

    fn group(&self) -> &dyn Group {
        &*self.inner.group
    }

    /// Calls `reader` with the locally applied state, and returns its result. `reader` must not block.
    fn read<R>(&self, reader: impl FnOnce(&State) -> R) -> R {
        // `Group` is a trait object, so its `read` takes an `FnMut` without a result. The two options adapt `reader` to
        // that.
        let mut reader = Some(reader);
        let mut result = None;
        self.inner.group.read(&mut |state| result = reader.take().map(|reader| reader(state)));
        result.expect("`Group::read` calls its closure exactly once")
    }
}

/// The parts of the controller.
impl Controller {
    /// Returns the part that plans requests.
    #[must_use]
    pub const fn requests(&self) -> Requests<'_> {
        Requests { controller: self }
    }

    /// Returns the part that starts and steers rollouts.
    #[must_use]
    pub fn rollouts(&self) -> Rollouts<'_> {
        Rollouts { controller: self, meters: &self.inner.meters }
    }

    /// Returns the part that queries the data nodes.
    #[must_use]
    pub fn nodes(&self) -> NodeQueries<'_> {
        NodeQueries { controller: self, access: &self.inner.node_access }
    }

    /// Returns the part that has the leader's observations of the nodes.
    #[must_use]
    pub fn observer(&self) -> Observer<'_> {
        Observer { controller: self, observed: &self.inner.observed, readings: &self.inner.readings }
    }

    /// Returns the part that manages tokens and sessions.
    #[must_use]
    pub fn tokens(&self) -> Tokens<'_> {
        Tokens { controller: self, memory: &self.inner.tokens }
    }

    /// Returns the part that changes the group's members and its leader.
    #[must_use]
    pub const fn member_admin(&self) -> MemberAdmin<'_> {
        MemberAdmin { controller: self }
    }

    /// Returns the part that reads the audit log and exports snapshots.
    #[must_use]
    pub const fn storage(&self) -> Storage<'_> {
        Storage { controller: self }
    }

    /// Returns the publisher of rendered topologies.
    #[must_use]
    pub fn publisher(&self) -> &Publisher {
        &self.inner.publisher
    }

    /// Returns this member's counters.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.inner.counters
    }

    /// Returns the source of random ids and numbers.
    #[must_use]
    pub fn random(&self) -> &Random {
        &self.inner.random
    }
}

impl Caller {
    /// Creates the caller for an internal component, such as `executor`.
    #[must_use]
    pub fn system(name: &str) -> Self {
        Self { actor: Actor::system(name), reason: None, idempotency: None, precondition: None }
    }
}

#[cfg(test)]
mod tests;
