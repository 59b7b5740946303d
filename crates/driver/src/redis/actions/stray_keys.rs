//! Executes the repairs `CollectKeys` and `DiscardKeys`, which take the stray keys off one node.
//!
//! Clients cannot read the stray keys of that node, the *holder*. Such keys remain, for example, if someone sends
//! `SETSLOT STABLE` in the middle of a migration. The plan says whether they move to the slot's owner or are deleted.
//! It runs these repairs when no slot is `MIGRATING` or `IMPORTING` any more.
//!
//! The holder refuses commands for slots that it does not own, so `KeyCollection` repeats these steps for a few slots
//! at a time:
//!
//! 1. Send `SETSLOT <slot> IMPORTING <owner>` to the holder, which then accepts commands after `ASKING`.
//! 2. List the keys, and `MIGRATE` them to the owner or `UNLINK` them.
//! 3. Send `SETSLOT <slot> STABLE` to the holder.
//!
//! The owner is not marked as `MIGRATING` and redirects no client to the holder, so clients see a key only once it has
//! arrived.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use slotkeeper_core::domain::{Node, NodeId, Risk, Slot, SlotSet, TopologyShard};
use tokio::time::Instant;

use crate::redis::confirm::Replicas;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::deadline::send_all;
use crate::redis::hints;
use crate::redis::keys::in_doubt;
use crate::redis::keys::listing::{Listings, list_keys};
use crate::redis::keys::migrate::KeyMigrator;
use crate::redis::keys::newer_copies::NewerCopies;
use crate::redis::keys::transit::Transit;
use crate::redis::migration_state::MigrationState;
use crate::redis::probe::{NodeError, NodeProbe, has_keys, probe_primary};
use crate::redis::setslot::{SetSlot, set_slot};
use crate::redis::throttle::{BatchLimits, BatchSizer, ByteRateLimiter};
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job};

const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(100));
/// How many slots the node imports at a time.
const OPEN_SLOTS_MAX: usize = 256;

/// Returns the slots in which the keys of `node` may be deleted. The plan's checks list that deletion as a risk, and it
/// counts only if a person has accepted it. Stray keys in any other slot are moved.
pub(super) fn list_discarded_slots(job: &Job, node: &NodeId) -> SlotSet {
    let risks = job.checks.iter().flat_map(|check| &check.risks);
    let ranges = risks.filter_map(|risk| match risk {
        Risk::DiscardedKeys(holder, ranges, _) if holder == node && job.accepts(risk) => Some(ranges),
        _ => None,
    });
    ranges.flatten().flat_map(|range| range.slots()).collect()
}

/// Deletes a batch of keys in `slots`, which `holder` imports.
pub(super) async fn discard(
    pool: &ConnectionPool,
    job: &Job,
    holder: &NodeProbe,
    slots: &[Slot],
) -> Result<(), NodeError> {
    let conn = pool.shared(&job.cluster, &holder.node).await?;
    let listings = list_keys(&conn, slots, BatchLimits::of(pool, job), true).await?;
    let names: BTreeSet<_> = listings.into_values().flat_map(|listing| listing.keys).map(|key| key.name).collect();
    // Wait until this controller is certain that it is still the Raft leader. A former leader must delete nothing.
    job.lease.held().await;
    Ok(in_doubt::remove(&conn, holder, &names).await?)
}

/// Redis 8.4 and later report no keys in a slot that they neither own nor import, so any such slot may have some.
fn may_have_stray_keys(holder: &NodeProbe, slot: Slot) -> bool {
    !holder.owns(slot) && (holder.hides_unowned_keys() || holder.key_count(slot) > Some(0))
}

/// One attempt to take the stray keys off a node.
pub(crate) struct KeyCollection<'a> {
    pub(crate) pool: &'a Arc<ConnectionPool>,
    pub(crate) migrations: &'a MigrationState,
    pub(crate) job: &'a Job,
    /// The holder.
    pub(crate) node: &'a Node,
    pub(crate) limiter: &'a ByteRateLimiter,
    /// Tracks the keys that were sent but not yet replicated, so that their loss in a failover is reported.
    pub(crate) transit: &'a Transit,
    /// The number of batches migrated or deleted so far.
    pub(crate) sent: AtomicU64,
}

impl KeyCollection<'_> {
    /// Takes all stray keys off the node. Clears its `IMPORTING` flags afterwards, even after an error.
    pub(crate) async fn run(&self) -> Result<(), DriverError> {
        let result = self.clear_all().await;
        let closed = async { self.close(&self.probe(&[]).await?).await }.await;
        result.and(closed.map_err(Into::into))
    }

    /// Goes through the slots of all other shards, `OPEN_SLOTS_MAX` at a time.
    async fn clear_all(&self) -> Result<(), DriverError> {
        let topology = &self.job.topology;
        let shards: Vec<_> = topology.shards.iter().filter(|shard| shard.primary.id != self.node.id).collect();
        let total: u32 = shards.iter().map(|shard| topology.table.count_of(&shard.id)).sum();
        let mut done = 0;
        let mut reported_at = Instant::now();
        for shard in shards {
            let slots: Vec<Slot> = topology.table.ranges_of(&shard.id).iter().flat_map(|range| range.slots()).collect();
            for chunk in slots.chunks(OPEN_SLOTS_MAX) {
                self.clear(shard, chunk).await?;
                done += chunk.len();
                if reported_at.elapsed() >= hints::REPORT_AFTER {
                    reported_at = Instant::now();
                    let message = format!("{} has no stray keys left in {done} of {total} slots", self.node);
                    self.job.progress.set_waiting(self.job.action.id, Some(message.into()));
                }
            }
        }
        Ok(())
    }

    /// Repeats `advance` until the holder has no keys in `slots`.
    ///
    /// Fails with `Pause` if an operator must intervene, with `Incomplete` if nothing has moved for too long and the
    /// action should be retried, and with `Failed` if the rollout is aborted or rolled back meanwhile (`is_ending`).
    async fn clear(&self, shard: &TopologyShard, slots: &[Slot]) -> Result<(), DriverError> {
        let mut timer = PollTimer::start(POLL_INTERVAL);
        while !self.job.is_ending() {
            let sent = self.sent.load(Ordering::Relaxed);
            match self.advance(shard, slots).await {
                Ok(()) => return Ok(()),
                Err(NodeError::Permanent(reason)) => return Err(DriverError::Pause(reason)),
                // Keys have moved, so the error only says that more may remain. Continue without a pause.
                Err(_) if self.sent.load(Ordering::Relaxed) > sent => timer.reset_elapsed(),
                Err(NodeError::Transient(reason)) if timer.has_lasted(hints::stall_timeout(self.pool, self.job)) => {
                    return Err(DriverError::Incomplete(reason));
                }
                Err(NodeError::Transient(reason)) => {
                    hints::report_wait(self.job, timer.started_at(), || reason);
                    timer.pause().await;
                }
            }
        }
        Err(DriverError::Failed(format!("{} keeps the rest of its stray keys", self.node).into()))
    }

    /// Moves or deletes some of the node's stray keys in `slots`, which belong to `shard`. Returns a transient error
    /// unless there were none, so that the caller checks again.
    async fn advance(&self, shard: &TopologyShard, slots: &[Slot]) -> Result<(), NodeError> {
        let Self { pool, job, node, .. } = *self;
        let holder = self.probe(slots).await?;
        // Close the slots of the previous step. An importing node ignores gossip, and would miss a failover of the
        // owner.
        self.close(&holder).await?;
        let conn = pool.shared(&job.cluster, node).await?;
        let suspects: Vec<Slot> = slots.iter().copied().filter(|slot| may_have_stray_keys(&holder, *slot)).collect();
        // A holder that has become a replica has replaced its data with that of its primary.
        if suspects.is_empty() || !holder.is_primary || !has_keys(&conn).await? {
            return Ok(());
        }
        // Valkey can have several databases in cluster mode, and the steps below cover only database 0.
        holder.check_single_database(&conn).await?;
        let owner = probe_primary(pool, job.into(), shard, &shard.primary.id, &[]).await?;
        self.import(&holder, &owner, &suspects).await?;

        // Count again, now that every version of the server shows the keys.
        let holder = self.probe(&suspects).await?;
        let occupied: Vec<Slot> = suspects.into_iter().filter(|slot| holder.key_count(*slot) > Some(0)).collect();
        if occupied.is_empty() {
            return Ok(());
        }
        let discarded = list_discarded_slots(job, &node.id);
        let (unwanted, wanted): (Vec<Slot>, Vec<Slot>) = occupied.iter().partition(|slot| discarded.contains(**slot));
        // One call either moves or deletes. The wanted keys move once no unwanted ones are left.
        if unwanted.is_empty() {
            self.migrate(&holder, &owner, &wanted).await?;
        } else {
            discard(pool, job, &holder, &unwanted).await?;
            self.sent.fetch_add(1, Ordering::Relaxed);
        }
        Err(NodeError::Transient(format!("{node} has keys in {}", hints::format_slots(&occupied)).into()))
    }

    /// Sets `slots` to `IMPORTING` on `holder`. Returns a transient error unless both nodes name `owner` as the owner
    /// of each slot, and `owner` is not migrating it.
    async fn import(&self, holder: &NodeProbe, owner: &NodeProbe, slots: &[Slot]) -> Result<(), NodeError> {
        for &slot in slots {
            let is_known_to_holder = holder.owner(slot).is_some_and(|seen| seen.id == owner.id);
            if !owner.owns(slot) || owner.migrates(slot) || !is_known_to_holder {
                let node = self.node;
                let reason = format!("{node} does not see slot {slot} closed on its owner {}", owner.node);
                return Err(NodeError::Transient(reason.into()));
            }
        }
        let imports = slots.iter().map(|slot| set_slot(*slot, SetSlot::Importing(&owner.id))).collect();
        send_all(self.pool, self.job, holder, imports).await
    }

    /// Moves the keys of `slots` from the holder, `source`, to their owner, and waits until its replicas have them.
    async fn migrate(&self, source: &NodeProbe, target: &NodeProbe, slots: &[Slot]) -> Result<(), NodeError> {
        let Self { pool, job, transit, limiter, .. } = *self;
        // If the owner has restarted or failed over since the last batch, put back the keys that it has lost.
        transit.follow(job, target, []);
        transit.restore(pool, job, target, Some(source)).await?;
        let migrator = KeyMigrator {
            pool,
            migrations: self.migrations,
            // This limits the keys that the target has received and its replicas have not confirmed.
            window: &self.migrations.window(&target.id),
            transit,
            job,
            source,
            target,
            limiter,
            // If the owner has the same key, the stray copy is never assumed to be the newer one.
            newer_copies: &NewerCopies::default(),
            // The keys go to the slots' owner from a node that only imports them, as in a rollback.
            returns_keys: true,
            max_key_bytes: None,
            sent: &self.sent,
        };
        let mut sizer = BatchSizer::new(BatchLimits::of(pool, job).block_time);
        let outcomes = Box::pin(migrator.run(slots, &mut Listings::new(), &mut sizer)).await?;
        let replicas = Replicas::of(pool, job, target);
        if !replicas.is_empty() {
            transit.confirm(job, target, &replicas.confirm_writes().await?);
        }
        outcomes.into_iter().try_for_each(|(slot, outcome)| outcome.into_result(slot))
    }

    async fn probe(&self, slots: &[Slot]) -> Result<NodeProbe, NodeError> {
        let conn = self.pool.shared(&self.job.cluster, self.node).await?;
        let probe = NodeProbe::fetch(&conn, self.node, slots).await?;
        if probe.id != self.node.id {
            return Err(NodeError::Permanent(format!("{} has a new node ID", self.node).into()));
        }
        Ok(probe)
    }

    /// Clears the flags of all slots that `holder` imports.
    async fn close(&self, holder: &NodeProbe) -> Result<(), NodeError> {
        let imported = holder.open_slots().filter(|open| holder.is_primary && !holder.owns(open.slot));
        let commands = imported.map(|open| set_slot(open.slot, SetSlot::Stable)).collect();
        send_all(self.pool, self.job, holder, commands).await
    }
}
