//! Redis and Valkey servers: what is sent to them, in which order, and what their answers mean.
//!
//! [`protocol`] decides, from what both ends of a move say, what comes next; it is pure, and the model in its tests
//! drives it through every crash. The other files do what it says.

mod access;
mod account;
mod advice;
pub mod atomic;
mod claim;
mod classic;
mod copied;
mod drain;
mod failpoints;
mod fence;
mod former_primary;
mod handover;
mod hold;
mod keys;
mod link;
mod links;
mod loss_check;
mod method;
mod nodes;
mod ownership;
mod pace;
mod portion;
pub mod protocol;
mod roles;
mod settings;
mod sight;
mod soon;
mod steps;
mod stream;
mod tasks;
mod value;
mod verify;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use futures::future::BoxFuture;
use tracing::info;

use self::claim::{Claim, What};
use self::classic::{Mover, Past};
use self::former_primary::Recovery;
use self::loss_check::LossCheck;
use self::pace::Bucket;
use self::tasks::{Busy, Ran, Spoken, Whole};
use crate::domain::{
    ActionId, ActionKind, ClusterName, DriverKind, PlanId, ShardId, Slot, SlotRange, SlotSet, Topology, TopologyShard,
    advised, split_advice,
};
use crate::driver::{Direction, Driver, DriverError, Job, Lease, NodeAdmin};

pub use self::access::{Access, Addresses};
pub use self::failpoints::Failpoints;
pub use self::link::{Link, LinkError, Refusal, Reply};
pub use self::links::{Links, Own};
pub use self::nodes::Servers;
pub use self::settings::{Credentials, MethodSetting, Network, Networks, Secret, Settings, Tls};
pub use self::sight::{Fault, Sight, member_ids, members, primaries, primary};

/// Moves slots with their data between Redis or Valkey servers.
#[derive(Debug)]
pub struct Redis {
    links: Arc<Links>,
    servers: Servers,
    spoken: Spoken,
    busy: Arc<Busy>,
    /// What is known of the plan that a cluster ran last.
    plans: Mutex<BTreeMap<ClusterName, Running>>,
}

/// What the jobs of one plan share.
#[derive(Debug)]
struct Running {
    plan: PlanId,
    /// Its pace.
    bucket: Arc<Bucket>,
    /// Its actions that stay open, as planned or taken back.
    open: BTreeMap<(ActionId, bool), Past>,
    /// The evidence for each unfinished action.
    loss_checks: BTreeMap<ActionId, Arc<LossCheck>>,
}

impl Redis {
    /// A driver with these connections.
    #[must_use]
    pub fn new(links: Arc<Links>) -> Self {
        Self {
            servers: Servers::new(Arc::clone(&links)),
            links,
            spoken: Spoken::default(),
            busy: Arc::default(),
            plans: Mutex::new(BTreeMap::new()),
        }
    }

    async fn carry_out(&self, job: &Job) -> Result<(), DriverError> {
        let named = |id: &ShardId| shard(&job.topology, id);
        let back = job.direction == Direction::Back;
        match &job.action.kind {
            ActionKind::MoveSlots { from, to, ranges } => {
                let (from, to) = if back { (to, from) } else { (from, to) };
                self.move_slots(job, named(from)?, named(to)?, &slots_of(ranges)).await
            }
            // The table has had the owner all the time.
            ActionKind::RepairSlot { .. } if back => Ok(()),
            ActionKind::AssignSlots { .. } if back => Err(DriverError::Halt(advised(
                "what it replaced is not there any more",
                "rollout abort ends it, and keeps what has come home",
            ))),
            ActionKind::AssignSlots { from, to, ranges } => {
                let lost = from.as_ref().map(named).transpose()?;
                self.claim(job, named(to)?, lost).run(What::Assign(&slots_of(ranges))).await
            }
            ActionKind::RepairSlot { slot, owner } => {
                self.claim(job, named(owner)?, None).run(What::Repair(*slot)).await?;
                self.verify_keys(job, named(owner)?).await
            }
            ActionKind::Promote { shard: id, from, to } => {
                roles::promote(&self.links, job, named(id)?, if back { from } else { to }).await
            }
            ActionKind::SetReplicaOf { node, shard: id } => {
                let home = if back { job.came_from.as_ref() } else { Some(id) };
                let home =
                    home.ok_or_else(|| DriverError::Halt(format!("whose replica {node} was before is not known")))?;
                roles::follow(&self.links, job, node, named(home)?).await
            }
        }
    }

    /// Moves slots between two shards and checks that their keys arrived.
    async fn move_slots(
        &self,
        job: &Job,
        from: &TopologyShard,
        to: &TopologyShard,
        slots: &[Slot],
    ) -> Result<(), DriverError> {
        let loss_check = self.loss_check(job);
        self.recover(job, from, to, slots).await?;
        let mut result = self.migrate(job, (from, to), slots, &loss_check).await;
        // A former primary may have returned during the attempt.
        if result.is_err() && self.recover(job, from, to, slots).await? {
            result = self.migrate(job, (from, to), slots, &loss_check).await;
        }
        match result {
            Ok(()) => return self.verify_keys(job, to).await,
            // The slots are back on the source. An abort must be able to finish even if the source is unreachable.
            Err(DriverError::Halt(_)) => drop(loss_check.compare(&self.links, job, from).await),
            Err(_) => {}
        }
        result
    }

    /// Moves the slots that a former primary owns to the target. Returns whether there were any.
    async fn recover(
        &self,
        job: &Job,
        from: &TopologyShard,
        to: &TopologyShard,
        slots: &[Slot],
    ) -> Result<bool, DriverError> {
        let Some(recovery) = Recovery::find(&self.links, job, from, to, slots).await else { return Ok(false) };
        let node = &recovery.from.primary;
        info!(cluster = %job.cluster, action = %job.action.id, %node, "recovering slots from a former primary");
        // Like a rollback, a recovery cannot be cancelled: the slots must not stay on the former primary.
        let job = &Job { direction: Direction::Back, ending: false, ..job.clone() };
        let incomplete =
            |reason: &str| DriverError::Open(format!("cannot recover slots from former primary {node}: {reason}"));
        let loss_check = LossCheck::default();
        recovery.redirect_imports(&self.links, job).await.map_err(|error| incomplete(error.why()))?;
        let result = self.migrate(job, (&recovery.from, &recovery.to), &recovery.slots, &loss_check).await;
        result.map_err(|error| incomplete(&error.to_string()))?;
        loss_check.verify(&self.links, job, &recovery.to).await.map_err(|error| incomplete(error.why()))?;
        if let Err(error) = recovery.reattach(&self.links, job).await {
            info!(cluster = %job.cluster, %node, reason = error.why(), "former primary was not reattached as a replica");
        }
        Ok(true)
    }

    /// Migrates slots between the primaries of two shards.
    async fn migrate(
        &self,
        job: &Job,
        ends: (&TopologyShard, &TopologyShard),
        slots: &[Slot],
        loss_check: &LossCheck,
    ) -> Result<(), DriverError> {
        let ran = if let Some(dialect) = self.spoken.dialect(&self.links, job, ends, slots).await {
            let (links, (from, to)) = (&self.links, ends);
            let whole = Whole { links, job, from, to, dialect, bucket: self.bucket(job), busy: &self.busy, loss_check };
            whole.run(slots).await
        } else {
            Ok(Ran::Classic)
        };
        let moved = match ran {
            Ok(Ran::Whole) => Ok(()),
            Ok(Ran::Classic) => self.move_by_key(job, ends, slots, loss_check).await,
            Err(error) => Err(error),
        };
        let Err(DriverError::Halt(why)) = moved else { return moved };
        let withdrawn = self.spoken.withdraw(&self.links, job, ends, slots).await;
        let Err(also) = withdrawn else { return Err(DriverError::Halt(why)) };
        let (why, advice) = split_advice(&why);
        Err(DriverError::Open(advised(&format!("{why}; {also}"), advice.unwrap_or_default())))
    }

    fn loss_check(&self, job: &Job) -> Arc<LossCheck> {
        self.of_plan(job, |running| Arc::clone(running.loss_checks.entry(job.action.id).or_default()))
    }

    async fn verify_keys(&self, job: &Job, owner: &TopologyShard) -> Result<(), DriverError> {
        let result = self.loss_check(job).verify(&self.links, job, owner).await;
        result.map_err(|error| DriverError::Open(format!("cannot verify that the keys arrived: {}", error.why())))
    }

    fn claim<'a>(&'a self, job: &'a Job, to: &'a TopologyShard, lost: Option<&'a TopologyShard>) -> Claim<'a> {
        Claim {
            links: &self.links,
            job,
            to,
            lost,
            bucket: self.bucket(job),
            unheard: OnceLock::new(),
            sent: AtomicU64::new(0),
            loss_check: self.loss_check(job),
        }
    }

    async fn move_by_key(
        &self,
        job: &Job,
        ends: (&TopologyShard, &TopologyShard),
        slots: &[Slot],
        loss_check: &LossCheck,
    ) -> Result<(), DriverError> {
        let key = (job.action.id, job.direction == Direction::Back);
        let mut past = self.of_plan(job, |running| running.open.remove(&key)).unwrap_or_default();
        let moved = Mover::new(&self.links, job, ends, self.bucket(job), &mut past, loss_check).run(slots).await;
        if matches!(moved, Err(DriverError::Open(_))) {
            self.of_plan(job, |running| running.open.insert(key, past));
        }
        moved
    }

    fn bucket(&self, job: &Job) -> Arc<Bucket> {
        self.of_plan(job, |running| Arc::clone(&running.bucket))
    }

    fn of_plan<T>(&self, job: &Job, f: impl FnOnce(&mut Running) -> T) -> T {
        let mut plans = self.plans.lock().unwrap_or_else(PoisonError::into_inner);
        let new = || Running {
            plan: job.plan.clone(),
            bucket: Arc::new(Bucket::new()),
            open: BTreeMap::new(),
            loss_checks: BTreeMap::new(),
        };
        let running = plans.entry(job.cluster.clone()).or_insert_with(new);
        if running.plan != job.plan {
            *running = new();
        }
        f(running)
    }
}

impl Driver for Redis {
    fn kind(&self) -> DriverKind {
        DriverKind::Redis
    }

    fn fence<'a>(
        &'a self,
        cluster: &'a ClusterName,
        topology: &'a Topology,
        lease: &'a Lease,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(fence::fence(&self.links, cluster, topology, lease))
    }

    fn step_down(&self) {
        self.links.step_down();
    }

    fn execute<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(async move {
            let result = self.carry_out(job).await;
            if !matches!(result, Err(DriverError::Open(_))) {
                self.of_plan(job, |running| running.loss_checks.remove(&job.action.id));
            }
            result.map_err(|error| advice::and_then(job, error))
        })
    }

    fn nodes(&self) -> Option<&dyn NodeAdmin> {
        Some(&self.servers)
    }

    fn closed<'a>(&'a self, topology: &'a Topology, slots: &'a SlotSet) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(async move { Ok(verify::closed(&self.links, topology, slots).await?) })
    }

    fn verify<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(async move { Ok(verify::verify(&self.links, topology).await?) })
    }
}

fn shard<'a>(topology: &'a Topology, id: &ShardId) -> Result<&'a TopologyShard, DriverError> {
    let found = topology.shards.iter().find(|shard| shard.id == *id);
    found.ok_or_else(|| DriverError::Halt(format!("the cluster has no shard {id}")))
}

fn slots_of(ranges: &[SlotRange]) -> Vec<Slot> {
    ranges.iter().flat_map(|range| range.slots()).collect()
}

#[cfg(test)]
mod tests;
