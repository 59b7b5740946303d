//! The driver for Redis Cluster and Valkey.
//!
//! The executor on the Raft leader passes each plan action, such as "move slots 0-99 from shard A to shard B", to
//! [`Redis`] as a [`Job`]. This file dispatches it to a module of `actions`, and keeps what the jobs of one plan share.
//! Each call is one attempt. It derives its steps from the servers, so an action can be repeated after any crash.
//!
//! [`protocol`] is the pure state machine for migrating one slot. `keys` sends `MIGRATE`, `confirm` waits for replicas,
//! and `conn` manages connections. `ARCHITECTURE.md` lists the layers, and `docs/internals/redis-protocol.md` explains
//! the safety rules.
//!
//! The result tells the executor how to go on. After `DriverError::Incomplete`, the action is unfinished and the
//! executor calls it again, so the driver keeps its state in memory. Any other result drops that state. `job.stop` asks
//! a move to end early, for example for a pause. The move then succeeds, and reports the slots that it has left on the
//! source.
//!
//! The modules of the driver share these terms:
//!
//! - A server's *peers* are the other servers of its cluster. It *knows* the nodes that its `CLUSTER NODES` output
//!   lists.
//! - A *ghost* is a dead node that the servers still list, but the topology does not.
//! - A *dialect* is the protocol of an atomic migration: `CLUSTER MIGRATESLOTS` on Valkey, and `CLUSTER MIGRATION` on
//!   Redis.

mod actions;
mod capabilities;
mod config;
mod confirm;
mod conn;
mod deadline;
mod facts;
mod failpoints;
mod hints;
mod info;
mod keys;
mod method;
mod headroom;
mod memory;
mod migration_state;
mod nodes;
mod ownership;
mod peer_address;
mod probe;
pub mod protocol;
mod replication;
mod setslot;
mod tasks;
mod throttle;
mod verify;
mod wait;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use slotkeeper_core::domain::{
    ActionId, ActionKind, Address, ClusterName, DriverKind, Node, NodeId, NodeRepair, PlanId, Remedy, Risk, Sample,
    ShardId, Slot, SlotRange, SlotSet, Topology, TopologyShard,
};
use tokio::time::{Instant, timeout};
use tracing::info;

use self::actions::assign::{AssignmentKind, SlotAssignment};
use self::actions::atomic::capability::DialectCache;
use self::actions::atomic::fallback::FailedRoutes;
use self::actions::atomic::start::BusyShards;
use self::actions::atomic::{AtomicMigration, AtomicOutcome};
use self::actions::classic::{ClassicMigration, RetryState, check_returned};
use self::actions::completion::{Completion, CompletionResult};
use self::actions::former_primary::{Recovery, close_on_replica};
use self::actions::loss_check::LossCheck;
use self::actions::replica_migration::Suspensions;
pub(super) use self::actions::saves::SaveProof;
use self::actions::stray_keys::KeyCollection;
use self::actions::{arrivals, last_replica, membership, promotion, roles, saves};
pub use self::config::{
    ActionTimeouts, AddressPattern, Credentials, MethodSetting, Network, Networks, Origin, RedisSettings, RedisTls,
    Secret, ServerAccess, Trust,
};
pub use self::conn::connection::Connection;
pub use self::conn::error::{ConnectionError, ErrorReply, Reply};
pub use self::conn::pool::{ConnectionPool, PooledConnection};
pub(super) use self::conn::{reply, tcp, tls};
pub use self::failpoints::Failpoints;
pub(super) use self::keys::sizes;
use self::migration_state::MigrationState;
pub use self::nodes::Servers;
pub use self::probe::{NodeError, NodeProbe, ProbeScope, member_ids, members, probe_primaries, probe_primary};
pub use self::throttle::ByteRateLimiter;
use self::wait::{Interval, PollTimer};
use crate::hold::{Hold, HoldRequest};
use crate::memory::{Effort, Memory};
use crate::nodes::{Depth, NodesError};
use crate::saves::{SaveLog, UnsavedTarget};
use crate::{
    Direction, Driver, DriverError, Job, Lease, Loss, NodeAdmin, Reason, ShardQuery, ShardReport, StopMode, StopSignal,
    Vitals,
};

/// The delay before a move that a failover has undone is repeated. The old primary can learn of the failover meanwhile.
const MOVE_REPEAT_DELAY: Interval = Interval::Fixed(Duration::from_millis(20));
/// The executor repeats an incomplete action within this time.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(6);

/// Moves slots with their data between Redis or Valkey servers.
#[derive(Debug)]
pub struct Redis {
    pool: Arc<ConnectionPool>,
    servers: Servers,
    /// What concurrent actions share, such as the lock that lets one repair at a time assign a slot.
    migrations: MigrationState,
    /// Selects the dialect that two servers share, if any.
    dialects: DialectCache,
    /// The shards that take part in an atomic transfer.
    busy: Arc<BusyShards>,
    /// The nodes on which the driver has turned off `cluster-allow-replica-migration`, and must turn it on again.
    suspensions: Suspensions,
    /// The state of each cluster's most recent plan.
    plans: Mutex<BTreeMap<ClusterName, PlanState>>,
    is_exiting: AtomicBool,
}

/// State shared by the jobs of one plan.
#[derive(Debug)]
struct PlanState {
    plan: PlanId,
    /// Applies the plan's limit on bytes per second to all of its jobs together.
    limiter: Arc<ByteRateLimiter>,
    /// The pairs of shards between which atomic migration has failed.
    failed_routes: Arc<FailedRoutes>,
    /// The state of incomplete actions, keyed by action and whether it is a rollback.
    retries: BTreeMap<(ActionId, bool), RetryState>,
    /// The key loss check of each unfinished action, keyed by action id and slot ranges. The id alone is not enough:
    /// when the scheduler retries an action, it may merge other moves into it, which changes its slots.
    loss_checks: BTreeMap<(ActionId, Vec<SlotRange>), Arc<LossCheck>>,
    /// When the plan's first removal of a node began. A removal gives clients time to leave the node. Removals come
    /// after all moves, so every node to remove has answered with `MOVED` at least since this instant.
    removing_since: Option<Instant>,
}

impl Driver for Redis {
    fn kind(&self) -> DriverKind {
        DriverKind::Redis
    }

    fn execute<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(async move {
            let result = self.execute_watched(job).await;
            if !matches!(result, Err(DriverError::Incomplete(_)))
                && let Some(loss_check) = self.with_plan(job, |state| state.loss_checks.remove(&loss_check_key(job)))
            {
                Box::pin(loss_check.transit.finish(&self.pool, job)).await;
            } else if matches!(result, Err(DriverError::Incomplete(_)))
                && (job.stop.mode() == Some(StopMode::GiveUp) || self.is_exiting.load(Ordering::Relaxed))
            {
                Box::pin(self.loss_check(job).transit.retreat(&self.pool, job)).await;
            }
            // Add to the error's advice whether the rollout continues by itself after the fix, or must be resumed.
            result.map_err(|error| hints::add_continuation(job, error))
        })
    }

    fn hold(&self, cluster: &ClusterName, request: HoldRequest) -> Option<Hold> {
        Some(self.pool.hold(cluster, request))
    }

    fn fence<'a>(
        &'a self,
        cluster: &'a ClusterName,
        topology: &'a Topology,
        lease: &'a Lease,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(async move {
            lease.held().await;
            self.pool
                .fence(cluster, topology, lease)
                .await
                .map_err(|error| DriverError::Retry(error.to_string().into()))
        })
    }

    fn set_addresses(&self, cluster: &ClusterName, topology: &Topology) {
        self.pool.set_addresses(cluster, topology);
    }

    fn step_down(&self) {
        self.pool.step_down();
        self.migrations.clear();
        // These hold copies of keys, which another leader's work would make stale.
        self.plans.lock().values_mut().for_each(|state| state.loss_checks.clear());
    }

    fn nodes(&self) -> Option<&dyn NodeAdmin> {
        Some(&self.servers)
    }

    fn read_memory<'a>(&'a self, shard: &'a TopologyShard) -> BoxFuture<'a, Result<Option<Memory>, NodesError>> {
        Box::pin(nodes::read_memory(&self.pool, shard))
    }

    fn measure_slots<'a>(
        &'a self,
        address: &'a Address,
        slots: &'a SlotSet,
        effort: Effort,
    ) -> BoxFuture<'a, Result<Sample, NodesError>> {
        Box::pin(nodes::sample_server(&self.pool, address, slots, effort))
    }

    fn read_vitals<'a>(&'a self, node: &'a Node) -> BoxFuture<'a, Result<Vitals, String>> {
        Box::pin(nodes::read_vitals(&self.pool, node))
    }

    fn verify_slots_closed<'a>(
        &'a self,
        topology: &'a Topology,
        slots: &'a SlotSet,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(async move {
            let ((), closed) =
                futures::join!(self.restore_settings(topology), verify::slots_closed(&self.pool, topology, slots));
            Ok(closed?)
        })
    }

    fn find_outage<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Option<Reason>> {
        Box::pin(verify::find_outage(&self.pool, topology))
    }

    fn check_shards<'a>(&'a self, query: &'a ShardQuery<'a>) -> BoxFuture<'a, ShardReport> {
        Box::pin(arrivals::check_shards(&self.pool, query))
    }

    fn save_keys<'a>(
        &'a self,
        topology: &'a Topology,
        shards: &'a BTreeSet<ShardId>,
        log: &'a mut SaveLog,
    ) -> BoxFuture<'a, Vec<UnsavedTarget>> {
        Box::pin(saves::save_keys(&self.pool, topology, shards, log))
    }

    fn verify<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(async move {
            verify::verify(topology, &self.servers.survey(topology, Depth::Views).await)?;
            self.restore_settings(topology).await;
            Ok(())
        })
    }
}

impl Redis {
    /// Creates a driver that uses `pool`.
    #[must_use]
    pub fn new(pool: Arc<ConnectionPool>) -> Self {
        Self {
            servers: Servers::new(Arc::clone(&pool)),
            pool,
            migrations: MigrationState::default(),
            dialects: DialectCache::default(),
            busy: Arc::default(),
            suspensions: Suspensions::default(),
            plans: Mutex::new(BTreeMap::new()),
            is_exiting: AtomicBool::new(false),
        }
    }

    /// Announces that this process ends soon. A move whose target is down then returns its copies to the source.
    pub fn announce_exit(&self) {
        self.is_exiting.store(true, Ordering::Relaxed);
    }

    /// Returns the slots whose keys a failover could lose if this process ended now, and its copies with it.
    #[must_use]
    pub fn list_copied_slots(&self) -> SlotSet {
        let mut slots = SlotSet::new();
        for loss_check in self.plans.lock().values().flat_map(|state| state.loss_checks.values()) {
            slots.insert_all(&loss_check.transit.list_copied_slots());
        }
        slots
    }

    /// Restores the settings that this or an earlier process has changed on the nodes that reply.
    pub async fn restore_settings(&self, topology: &Topology) {
        self.suspensions.restore(&self.pool, &topology.cluster_id, topology.nodes().collect()).await;
    }

    /// Restores the settings of a node that is about to leave the cluster. `CLUSTER RESET` keeps the changed settings,
    /// and no later plan would know the node.
    async fn restore_before_reset(&self, job: &Job, node: &NodeId) {
        let candidates = Vec::from_iter(ownership::find_node(job, node));
        self.suspensions.restore(&self.pool, &job.topology.cluster_id, candidates).await;
    }

    /// Executes the action, and watches the sources of its half-moved slots until its next attempt begins.
    ///
    /// A half-moved slot has keys on both nodes, and clients find the moved ones only through the source's `ASK`
    /// redirects. A promoted replica of the source does not redirect. The watch notices such a promotion and sets
    /// `MIGRATING` again.
    async fn execute_watched(&self, job: &Job) -> Result<(), DriverError> {
        let loss_check = self.loss_check(job);
        let result = tokio::select! {
            result = Box::pin(self.execute_action(job)) => result,
            never = Box::pin(loss_check.redirects.watch(&self.pool, job)) => match never {},
        };
        if matches!(result, Err(DriverError::Incomplete(_))) {
            // Keep watching in the background during the executor's delay before the next attempt.
            let pool = Arc::clone(&self.pool);
            let job = job.clone();
            tokio::spawn(async move { timeout(RETRY_DELAY_MAX, loss_check.redirects.watch(&pool, &job)).await });
        } else {
            loss_check.redirects.clear();
        }
        result
    }

    /// Runs the action, or undoes it if the job is a rollback.
    async fn execute_action(&self, job: &Job) -> Result<(), DriverError> {
        let find_shard = |id: &ShardId| probe::shard(&job.topology, id);
        let is_rollback = job.direction == Direction::Back;
        match &job.action.kind {
            ActionKind::MoveSlots { from, to, ranges } => {
                let (from, to) = if is_rollback { (to, from) } else { (from, to) };
                self.move_slots(job, find_shard(from)?, find_shard(to)?, &slots_of(ranges)).await
            }
            // Repairs and removals are final.
            ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } | ActionKind::Remove { .. }
                if is_rollback =>
            {
                Ok(())
            }
            ActionKind::Join { .. } if is_rollback => {
                for node in job.list_leaving_nodes() {
                    self.restore_before_reset(job, node).await;
                }
                membership::undo_join(&self.pool, &self.servers, job).await
            }
            ActionKind::Join { node, replica_of } => {
                membership::join(&self.pool, &self.servers, job, node, replica_of.as_ref()).await
            }
            ActionKind::Remove { node } => {
                self.restore_before_reset(job, node).await;
                let removing_since =
                    self.with_plan(job, |state| *state.removing_since.get_or_insert_with(Instant::now));
                membership::remove(&self.pool, &self.servers, job, node, removing_since).await
            }
            ActionKind::RepairNode { node, repair } => self.repair_node(job, node, *repair).await,
            ActionKind::AssignSlots { .. } if is_rollback => Err(DriverError::Failed(Reason::new(
                "cannot roll back a slot assignment: the slots have no previous owner to return to",
                Remedy::AbortRollback,
            ))),
            ActionKind::AssignSlots { from, to, ranges } => {
                let lost = from.as_ref().map(find_shard).transpose()?;
                self.assignment(job, find_shard(to)?, lost).run(AssignmentKind::Assign(&slots_of(ranges))).await
            }
            ActionKind::RepairSlot { slot, owner } => {
                let owner = find_shard(owner)?;
                self.recover_from_former_primary(job, owner, owner, &[*slot]).await?;
                self.assignment(job, owner, None).run(AssignmentKind::Repair(*slot)).await?;
                self.complete(job, (None, owner), &[*slot], &self.loss_check(job)).await?.into_result()
            }
            ActionKind::Promote { shard: id, from, to } => {
                let (from, to) = if is_rollback { (to, from) } else { (from, to) };
                self.promote(job, find_shard(id)?, from, to).await
            }
            ActionKind::SetReplicaOf { node, shard: id } => {
                let destination = if is_rollback { job.came_from.as_ref() } else { Some(id) };
                let destination = destination.ok_or_else(|| {
                    DriverError::Failed(format!("the previous shard of node {node} is unknown").into())
                })?;
                if !is_rollback {
                    last_replica::wait_for_other_copy(&self.pool, job, &job.topology, node).await?;
                }
                roles::set_replica_of(&self.pool, job, node, find_shard(destination)?).await
            }
        }
    }

    async fn repair_node(&self, job: &Job, node: &NodeId, repair: NodeRepair) -> Result<(), DriverError> {
        // The guard lets commands reach the servers only while this member holds the leader's lease.
        let guard = membership::guard(job);
        match repair {
            NodeRepair::Meet => membership::meet(&self.servers, job, node).await,
            NodeRepair::Forget => Ok(self.servers.forget_ghost(&guard, &job.topology, node).await?),
            // The node holds keys in slots that it does not own. They are moved to the owners, or deleted.
            NodeRepair::CollectKeys | NodeRepair::DiscardKeys => {
                let collection = KeyCollection {
                    pool: &self.pool,
                    migrations: &self.migrations,
                    job,
                    node: find_member(job, node)?.1,
                    limiter: &self.limiter(job),
                    transit: &self.loss_check(job).transit,
                    sent: AtomicU64::new(0),
                };
                collection.run().await
            }
            NodeRepair::Reattach => {
                let (shard, replica) = find_member(job, node)?;
                roles::set_replica_of(&self.pool, job, node, shard).await?;
                // `confirm_reattachment` waits until the primary lists the node as its replica, and may send it
                // `CLUSTER BUMPEPOCH` to get there. The higher epoch could win a slot that another repair is assigning,
                // so hold the repair lock meanwhile.
                let repair_lock = self.migrations.repair_locks.get(&job.cluster);
                let exclusive = repair_lock.lock().await;
                self.servers.confirm_reattachment(&guard, &job.topology, replica, &shard.primary).await?;
                drop(exclusive);
                self.servers.wait_until_role_is_known(&job.topology, replica, &shard.primary).await;
                // Clear any `MIGRATING` or `IMPORTING` flag that the replica has and its primary does not.
                Ok(close_on_replica(&self.pool, job, replica, &shard.primary, |_| true).await?)
            }
        }
    }

    /// Makes `to` the primary of `shard` in place of `from`.
    async fn promote(&self, job: &Job, shard: &TopologyShard, from: &NodeId, to: &NodeId) -> Result<(), DriverError> {
        // `to` is recorded as a replica, but the server does not replicate, so `CLUSTER FAILOVER` cannot
        // promote it. The plan's reviewers have accepted that it takes over with whichever keys it has.
        if job.direction != Direction::Back && job.accepts(&Risk::DetachedReplica(to.clone())) {
            return self.inherit_slots(job, shard, from, to).await;
        }
        promotion::promote(&self.pool, job, shard, from, to).await?;
        // The new primary briefly seems to have no replicas, so Redis would move a spare replica of another
        // shard to it. Turn `cluster-allow-replica-migration` off on the spares for that time.
        Box::pin(self.suspensions.hold_spares(&self.pool, job, shard, to)).await;
        Ok(())
    }

    /// Promotes a node that is no replica, and so cannot be elected: it claims the slots of its lost primary.
    async fn inherit_slots(
        &self,
        job: &Job,
        shard: &TopologyShard,
        from: &NodeId,
        to: &NodeId,
    ) -> Result<(), DriverError> {
        /// A server takes this many slots within the deadline of one pipeline.
        const CLAIMS_MAX: usize = 512;
        // An assignment works between shards, so present each of the two nodes as a shard of its own.
        let isolate = |node: &Node| TopologyShard { primary: node.clone(), replicas: Vec::new(), ..shard.clone() };
        let lost = isolate(find_member(job, from)?.1);
        let heir = isolate(find_member(job, to)?.1);
        for slots in slots_of(&job.topology.table.ranges_of(&shard.id)).chunks(CLAIMS_MAX) {
            self.assignment(job, &heir, Some(&lost)).run(AssignmentKind::Assign(slots)).await?;
        }
        Ok(())
    }

    /// Moves slots between two shards, in these steps:
    ///
    /// 1. Take back any slot that a failover has left on a former primary.
    /// 2. Migrate the keys and change the owner.
    /// 3. Wait until the change of owner would survive a failover, and check for lost keys. If a failover has undone
    ///    the change meanwhile, begin again.
    async fn move_slots(
        &self,
        job: &Job,
        from: &TopologyShard,
        to: &TopologyShard,
        slots: &[Slot],
    ) -> Result<(), DriverError> {
        let loss_check = self.loss_check(job);
        // A shard that loses its last slot would become a replica of the target, unless that is turned off first.
        self.suspensions.prepare_move(&self.pool, job, from, slots).await;
        // The timer starts after the first migration, and limits for how long the move is repeated.
        let mut repeat_timer = None;
        let unmoved = loop {
            let unmoved = self.recover_and_migrate(job, (from, to), slots, &loss_check).await?;
            let moved: Vec<Slot> = slots.iter().copied().filter(|slot| !unmoved.contains(*slot)).collect();
            if moved.is_empty() {
                break unmoved;
            }
            let timer = repeat_timer.get_or_insert_with(|| PollTimer::start(MOVE_REPEAT_DELAY));
            let repeating_for = timer.elapsed();
            match self.complete(job, (Some(from), to), &moved, &loss_check).await? {
                CompletionResult::Confirmed => break unmoved,
                // The source or the target failed over to a replica that had not learned of the slots.
                CompletionResult::NotOwned(_) if repeating_for < hints::stall_timeout(&self.pool, job) => {
                    timer.pause().await;
                }
                CompletionResult::NotOwned(reason) => return Err(DriverError::Incomplete(reason)),
            }
        };
        if !unmoved.is_empty() {
            job.progress.record_unmoved(job.action.id, unmoved);
        }
        Ok(())
    }

    /// Runs steps 1 and 2 of a move, which make the target's primary the owner of `slots`. Returns the slots that
    /// `job.stop` has left on the source.
    async fn recover_and_migrate(
        &self,
        job: &Job,
        (from, to): (&TopologyShard, &TopologyShard),
        slots: &[Slot],
        loss_check: &LossCheck,
    ) -> Result<SlotSet, DriverError> {
        Box::pin(self.recover_from_former_primary(job, from, to, slots)).await?;
        let mut result = Box::pin(self.migrate(job, (from, to), slots, loss_check)).await;
        // A primary that failed over may have restarted during the failed attempt and still own some of the slots. If
        // so, move those slots to the target and try once more.
        if result.is_err() && Box::pin(self.recover_from_former_primary(job, from, to, slots)).await? {
            result = Box::pin(self.migrate(job, (from, to), slots, loss_check)).await;
        }
        // A move that has failed leaves its slots on the source. Check that they have lost no keys.
        if matches!(result, Err(DriverError::Failed(_))) {
            check_returned(&self.pool, job, (from, to), slots, loss_check).await;
        }
        result
    }

    /// Finds those of `slots` that a former primary still owns, and migrates them to the target. Returns whether there
    /// were any.
    ///
    /// This is a rare leftover of a failover. A primary has taken a slot, saved it to `nodes.conf`, and crashed before
    /// telling anyone. Its replica is promoted without that slot, and the former primary restarts with the only copy.
    async fn recover_from_former_primary(
        &self,
        job: &Job,
        from: &TopologyShard,
        to: &TopologyShard,
        slots: &[Slot],
    ) -> Result<bool, DriverError> {
        let Some(recovery) = Recovery::find(&self.pool, job, from, to, slots).await else { return Ok(false) };
        let node = &recovery.from.primary;
        info!(cluster = %job.cluster, action = %job.action.id, %node, "recovering slots from a former primary");
        if may_have_lost_keys(job, &recovery) {
            let message = format!("{node} restarted while it had the only copy of the slots");
            job.report_data_loss(Loss::Possible, &recovery.slots.iter().copied().collect(), &message);
        } else {
            self.loss_check(job).transit.forget_transfers(&recovery.former);
        }
        // Run the recovery as a rollback job, with a stop signal that never fires, so that an abort or a pause cannot
        // leave the slots on the former primary. `ending` would let the driver give up on a move that stalls.
        let stop = StopSignal::default();
        let mut job = Job { direction: Direction::Back, ending: false, stop, checkpoint: None, ..job.clone() };
        // The job can be older than the failover, so record it here. The promoted replica may have replicated some keys
        // of these slots without owning them. Unless a failover explains such keys, the migration refuses to begin.
        job.failed_over.insert(recovery.from.id.clone());
        let job = &job;
        let incomplete = |reason: &Reason| {
            DriverError::Incomplete(reason.context(format_args!("cannot recover slots from former primary {node}")))
        };
        let loss_check = LossCheck::default();
        recovery.prepare(&self.pool, job).await.map_err(|error| incomplete(error.reason()))?;
        let result = Box::pin(self.migrate(job, (&recovery.from, &recovery.to), &recovery.slots, &loss_check)).await;
        result.map_err(|error| incomplete(error.reason()))?;
        let verdict = self.complete(job, (None, &recovery.to), &recovery.slots, &loss_check).await;
        Box::pin(loss_check.transit.finish(&self.pool, job)).await;
        verdict.and_then(CompletionResult::into_result).map_err(|error| incomplete(error.reason()))?;
        if let Err(error) = recovery.reattach(&self.pool, job).await {
            info!(cluster = %job.cluster, %node, reason = %error.reason(), "could not reattach the former primary");
        }
        Ok(true)
    }

    /// Migrates slots between the primaries of two shards, atomically if possible. Returns the slots that `job.stop`
    /// has left on the source.
    async fn migrate(
        &self,
        job: &Job,
        shards: (&TopologyShard, &TopologyShard),
        slots: &[Slot],
        loss_check: &LossCheck,
    ) -> Result<SlotSet, DriverError> {
        let outcome = self.migrate_atomically(job, shards, slots, loss_check).await;
        let result = match outcome {
            Ok(AtomicOutcome::Migrated) => Ok(SlotSet::new()),
            Ok(AtomicOutcome::Stopped { unmoved }) => Ok(unmoved),
            Ok(AtomicOutcome::Classic) => {
                let result = self.migrate_classically(job, shards, slots, loss_check).await;
                // `resumed` means that there may have been an earlier attempt. If that was atomic, its target may have
                // taken the slots after the source had given up and accepted writes again. Those writes are lost, so
                // look for that case in the servers' task lists.
                if job.resumed && !matches!(result, Err(DriverError::Incomplete(_))) {
                    self.dialects.check_earlier_hand_over(&self.pool, job, shards, slots).await;
                }
                result
            }
            Err(error) => Err(error),
        };
        self.cancel_leftover_tasks(job, shards, slots, result).await
    }

    /// Lets the servers migrate the slots themselves. Returns [`AtomicOutcome::Classic`] if they do not support that,
    /// or if it has failed.
    async fn migrate_atomically(
        &self,
        job: &Job,
        (from, to): (&TopologyShard, &TopologyShard),
        slots: &[Slot],
        loss_check: &LossCheck,
    ) -> Result<AtomicOutcome, DriverError> {
        let Some(dialect) = self.dialects.dialect(&self.pool, job, (from, to), slots).await else {
            return Ok(AtomicOutcome::Classic);
        };
        let pool = &self.pool;
        let migration = AtomicMigration {
            pool,
            job,
            from,
            to,
            dialect,
            limiter: self.limiter(job),
            busy: &self.busy,
            failed_routes: self.with_plan(job, |state| Arc::clone(&state.failed_routes)),
            started_at: OnceLock::new(),
            loss_check,
        };
        let outcome = migration.run(slots).await;
        if outcome == Ok(AtomicOutcome::Migrated) {
            migration.record_migrated().await;
        }
        outcome
    }

    /// Migrates slots with `CLUSTER SETSLOT` and `MIGRATE`. Keeps the state for the next attempt if this one is
    /// incomplete.
    async fn migrate_classically(
        &self,
        job: &Job,
        shards: (&TopologyShard, &TopologyShard),
        slots: &[Slot],
        loss_check: &LossCheck,
    ) -> Result<SlotSet, DriverError> {
        let key = (job.action.id, job.direction == Direction::Back);
        let mut retry_state = self.with_plan(job, |state| state.retries.remove(&key)).unwrap_or_default();
        let limiter = self.limiter(job);
        let result =
            ClassicMigration::new(&self.pool, &self.migrations, job, shards, limiter, &mut retry_state, loss_check)
                .run(slots, &self.suspensions)
                .await;
        if matches!(result, Err(DriverError::Incomplete(_))) {
            self.with_plan(job, |state| state.retries.insert(key, retry_state));
        }
        result
    }

    /// Passes on the `result` of a migration, but only once no atomic task remains that could still move the slots
    /// that the job leaves behind. Until then, the action is incomplete.
    async fn cancel_leftover_tasks(
        &self,
        job: &Job,
        shards: (&TopologyShard, &TopologyShard),
        slots: &[Slot],
        result: Result<SlotSet, DriverError>,
    ) -> Result<SlotSet, DriverError> {
        match result {
            Ok(unmoved) if !unmoved.is_empty() => {
                let left_behind: Vec<Slot> = unmoved.iter().collect();
                match self.dialects.cancel_tasks(&self.pool, job, shards, &left_behind).await {
                    Ok(()) => Ok(unmoved),
                    Err(error) => Err(DriverError::Incomplete(format!("cannot stop the move: {error}").into())),
                }
            }
            Err(DriverError::Failed(reason)) => {
                match self.dialects.cancel_tasks(&self.pool, job, shards, slots).await {
                    Ok(()) => Err(DriverError::Failed(reason)),
                    Err(error) => {
                        Err(DriverError::Incomplete(Reason::new(format!("{}; {error}", reason.message), reason.remedy)))
                    }
                }
            }
            result => result,
        }
    }

    /// Waits until the ownership of `slots` would survive a failover of `owner`, and checks for lost keys. `former` is
    /// the shard that gave them up, if any.
    async fn complete(
        &self,
        job: &Job,
        (former, owner): (Option<&TopologyShard>, &TopologyShard),
        slots: &[Slot],
        loss_check: &LossCheck,
    ) -> Result<CompletionResult, DriverError> {
        Completion { pool: &self.pool, job, former, owner, slots, loss_check }.run().await
    }

    /// Returns the key counts and other records with which the action detects lost keys. They last across its attempts.
    fn loss_check(&self, job: &Job) -> Arc<LossCheck> {
        self.with_plan(job, |state| Arc::clone(state.loss_checks.entry(loss_check_key(job)).or_default()))
    }

    /// Prepares to make `to` the owner of slots. `lost` is the dead shard that has owned them, if there is one.
    fn assignment<'a>(
        &'a self,
        job: &'a Job,
        to: &'a TopologyShard,
        lost: Option<&'a TopologyShard>,
    ) -> SlotAssignment<'a> {
        SlotAssignment {
            pool: &self.pool,
            migrations: &self.migrations,
            job,
            to,
            lost,
            limiter: self.limiter(job),
            propagation_started: OnceLock::new(),
            sent: AtomicU64::new(0),
            loss_check: self.loss_check(job),
            suspensions: &self.suspensions,
            returns_directly: AtomicBool::new(false),
        }
    }

    fn limiter(&self, job: &Job) -> Arc<ByteRateLimiter> {
        self.with_plan(job, |state| Arc::clone(&state.limiter))
    }

    /// Calls `f` with the state of the job's plan, which replaces that of the cluster's previous plan.
    fn with_plan<T>(&self, job: &Job, f: impl FnOnce(&mut PlanState) -> T) -> T {
        let mut plans = self.plans.lock();
        let new = || PlanState {
            plan: job.plan.clone(),
            limiter: Arc::new(ByteRateLimiter::new()),
            failed_routes: Arc::default(),
            retries: BTreeMap::new(),
            loss_checks: BTreeMap::new(),
            removing_since: None,
        };
        let state = plans.entry(job.cluster.clone()).or_insert_with(new);
        if state.plan != job.plan {
            *state = new();
        }
        f(state)
    }
}

/// Returns whether the former primary was the target at the start of the action, and has since restarted without its
/// keys. They are safe if the same process has been a primary ever since, or has reloaded them from an AOF with
/// `appendfsync always`.
fn may_have_lost_keys(job: &Job, recovery: &Recovery) -> bool {
    let Some(at_start) = &job.checkpoint else { return false };
    let now = &recovery.former.checkpoint;
    at_start.node == recovery.from.primary.id && !now.continues(at_start) && !now.has_reloaded(at_start)
}

fn find_member<'a>(job: &'a Job, id: &NodeId) -> Result<(&'a TopologyShard, &'a Node), DriverError> {
    let found = job.topology.shards.iter().find_map(|shard| Some((shard, members(shard).find(|node| node.id == *id)?)));
    found.ok_or_else(|| DriverError::Failed(format!("the cluster has no node {id}").into()))
}

fn loss_check_key(job: &Job) -> (ActionId, Vec<SlotRange>) {
    (job.action.id, job.action.kind.ranges().to_vec())
}

fn slots_of(ranges: &[SlotRange]) -> Vec<Slot> {
    ranges.iter().flat_map(|range| range.slots()).collect()
}

#[cfg(test)]
mod tests;
