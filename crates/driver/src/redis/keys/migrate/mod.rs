//! Moves the keys of slots with `MIGRATE`. The caller sets the slots to `MIGRATING` and `IMPORTING` before, and sends
//! `CLUSTER SETSLOT NODE` afterwards.
//!
//! [`KeyMigrator::run`] works in rounds until no slot has keys left. Each round lists some keys of each slot, and
//! passes them to `send`. The batches of one pipeline form a *group of batches*, which `group` chooses.

mod duplicates;
mod group;
mod send;
mod transfer;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{ActionKind, Slot};
use tokio::sync::Notify;

use super::destination::Destination;
use super::listing::{BYTES_MAX, KeyBatch, Listings, find_big_key, list_keys, list_next_keys};
use super::newer_copies::NewerCopies;
use super::transit::Transit;
use crate::redis::confirm::Replicas;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::migration_state::MigrationState;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::throttle::{BatchLimits, BatchSizer, ByteRateLimiter};
use crate::redis::window::Window;
use crate::{Job, Reason};

/// The base I/O timeout of `MIGRATE`. A source that blocks for much longer risks being marked as failed.
pub(super) const MIGRATE_TIMEOUT_MS: u64 = 500;

/// The result of migrating one slot's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SlotOutcome {
    /// Every listed key has moved.
    Emptied,
    /// The caller should probe both nodes and retry.
    Retry(Reason),
    /// An operator must intervene.
    Blocked(Reason),
}

impl SlotOutcome {
    /// Converts the outcome for a caller that handles a single slot.
    pub(crate) fn into_result(self, slot: Slot) -> Result<(), NodeError> {
        match self {
            Self::Emptied => Ok(()),
            Self::Retry(reason) => Err(NodeError::Transient(reason)),
            Self::Blocked(reason) => Err(NodeError::Permanent(reason.context(format_args!("slot {slot}")))),
        }
    }

    const fn is_failure(&self) -> bool {
        matches!(self, Self::Retry(_) | Self::Blocked(_))
    }
}

/// Migrates keys from one node to another.
pub(crate) struct KeyMigrator<'a> {
    pub(crate) pool: &'a Arc<ConnectionPool>,
    /// The state that concurrent actions share, such as locks and the slots that are in doubt.
    pub(crate) migrations: &'a MigrationState,
    /// Limits the keys that the target has received and its replicas have not.
    pub(crate) window: &'a Window,
    /// Keeps copies of those keys, so that they can be put back after a failover of the target.
    pub(crate) transit: &'a Transit,
    pub(crate) job: &'a Job,
    pub(crate) source: &'a NodeProbe,
    pub(crate) target: &'a NodeProbe,
    pub(crate) limiter: &'a ByteRateLimiter,
    /// Tells whether the source's copy is the newer one, if a key exists on both nodes.
    pub(crate) newer_copies: &'a NewerCopies,
    /// Whether the keys are moving back to the owner of the slots. If so, `source` is a node that only imports the
    /// slots.
    pub(crate) returns_keys: bool,
    /// The key size limit in bytes, if any. A larger key stops the migration of its slot.
    pub(crate) max_key_bytes: Option<u64>,
    /// Counts migrated batches, so that the caller can detect a stall. The servers' key counts cannot show progress,
    /// because clients change them too.
    pub(crate) sent: &'a AtomicU64,
}

impl KeyMigrator<'_> {
    /// Moves all keys of `slots`, starting with any that are already in `listings`.
    ///
    /// Returns an outcome for each slot. `sizer` learns from each pipeline how large the next may be.
    pub(crate) async fn run(
        &self,
        slots: &[Slot],
        listings: &mut Listings,
        sizer: &mut BatchSizer,
    ) -> Result<BTreeMap<Slot, SlotOutcome>, NodeError> {
        let replicas = self.replicas();
        let answered = Notify::new();
        // The replicas catch up while the next keys move: `answered` fires after each pipeline, and `slide` then waits
        // for the replicas and frees that room in the window.
        let answers = stream::repeat(()).then(|()| answered.notified());
        let confirmations = answers.for_each_concurrent(None, |()| self.window.slide(&replicas));
        tokio::select! {
            biased;
            outcomes = self.move_all(slots, listings, sizer, &answered) => outcomes,
            () = confirmations => unreachable!("the stream of answers has no end"),
        }
    }

    /// Lists and sends keys in rounds, until every slot has an outcome.
    async fn move_all(
        &self,
        slots: &[Slot],
        listings: &mut Listings,
        sizer: &mut BatchSizer,
        answered: &Notify,
    ) -> Result<BTreeMap<Slot, SlotOutcome>, NodeError> {
        let (exclusive, shared);
        let conn: &Connection = match self.pool.exclusive(&self.job.cluster, &self.source.node).await {
            // The source rejects new logins, so use the shared connection. An established connection survives a
            // password change, which lets a rollback still move the keys back.
            Err(ConnectionError::Denied { .. }) => {
                shared = self.pool.shared(&self.job.cluster, &self.source.node).await?;
                &shared
            }
            new => {
                exclusive = new?;
                &exclusive
            }
        };
        let target_conn = self.pool.shared(&self.job.cluster, &self.target.node).await?;
        let settings = self.pool.settings();
        let destination = Destination::find(&settings, (self.source, conn), (&self.target.node, &target_conn)).await?;
        if conn.rtt().is_zero() {
            // Measure the network round-trip time with `PING`. Otherwise the duration of the first batch would be taken
            // as the round-trip time.
            drop(conn.request(&command(&["PING"]), conn.timeout()).await?);
        }

        let mut outcomes: BTreeMap<Slot, SlotOutcome> = BTreeMap::new();
        loop {
            let pending: Vec<Slot> = slots.iter().copied().filter(|slot| !outcomes.contains_key(slot)).collect();
            self.list_missing(conn, &pending, listings).await?;
            let collects_stray_keys = matches!(self.job.action.kind, ActionKind::RepairNode { .. });
            if collects_stray_keys {
                self.drop_redundant(conn, listings).await?;
            }
            let batches = self.take_batches(&pending, listings, &mut outcomes);
            if batches.is_empty() {
                return Ok(outcomes);
            }
            // While this round moves, list the keys of the next.
            let continued = select_for_listing_ahead(&batches, &outcomes);
            let sending = self.send(conn, &destination, batches, &mut outcomes, sizer, answered);
            let ((), next) = futures::try_join!(sending, async { Ok(self.list_ahead(&continued).await) })?;
            listings.extend(next.into_iter().flatten());
            self.pool.settings().failpoints.reach("in-drain").await;
        }
    }

    /// Lists the first keys of those `slots` that are not in `listings` yet.
    async fn list_missing(&self, conn: &Connection, slots: &[Slot], listings: &mut Listings) -> Result<(), NodeError> {
        let unlisted: Vec<Slot> = slots.iter().copied().filter(|slot| !listings.contains_key(slot)).collect();
        if !unlisted.is_empty() {
            self.job.lease.held().await;
            let listed = list_keys(conn, &unlisted, BatchLimits::of(self.pool, self.job), self.returns_keys).await?;
            listings.extend(listed);
        }
        Ok(())
    }

    /// Takes the keys of one round out of `listings`, as one batch per slot. A slot that needs no further round gets
    /// its entry in `outcomes`.
    fn take_batches(
        &self,
        slots: &[Slot],
        listings: &mut Listings,
        outcomes: &mut BTreeMap<Slot, SlotOutcome>,
    ) -> VecDeque<KeyBatch> {
        let mut batches = VecDeque::new();
        for &slot in slots {
            let listing = listings.remove(&slot).unwrap_or_default();
            if let Some(reason) = self.max_key_bytes.and_then(|limit| find_big_key(&listing, limit)) {
                outcomes.insert(slot, SlotOutcome::Blocked(reason));
                continue;
            }
            // These are the slot's last keys. If sending them fails, `send` replaces the outcome.
            if listing.complete {
                outcomes.insert(slot, SlotOutcome::Emptied);
            }
            if !listing.keys.is_empty() {
                batches.push_back(KeyBatch { slot, keys: listing.keys.into(), tries: 0 });
            }
        }
        batches
    }

    /// Lists the keys that follow `moving`, on another connection than the one that sends them. Returns `None` if
    /// `moving` is empty or the listing fails. The next round then lists the keys itself, and reports any error.
    async fn list_ahead(&self, moving: &[KeyBatch]) -> Option<Listings> {
        if moving.is_empty() {
            return None;
        }
        let conn = self.pool.shared(&self.job.cluster, &self.source.node).await.ok()?;
        list_next_keys(&conn, moving, BatchLimits::of(self.pool, self.job), self.returns_keys).await.ok()
    }

    /// Returns the replicas that could replace the target, and must therefore confirm its keys.
    fn replicas(&self) -> Replicas<'_> {
        Replicas::of(self.pool, self.job, self.target)
    }
}

/// Returns the batches whose slots have more keys, if those should be listed while `batches` move.
fn select_for_listing_ahead(batches: &VecDeque<KeyBatch>, outcomes: &BTreeMap<Slot, SlotOutcome>) -> Vec<KeyBatch> {
    // A large key can block the source for longer than a listing may take.
    if batches.iter().flat_map(|batch| &batch.keys).any(|key| key.bytes > BYTES_MAX) {
        return Vec::new();
    }
    batches.iter().filter(|batch| !outcomes.contains_key(&batch.slot)).cloned().collect()
}
