//! Moves the keys of the slots that a classic migration has set to `MIGRATING` and `IMPORTING`.
//!
//! Slots move in *turns* of a few at a time, and `advance` calls [`KeyMover::run`] for each. The `MIGRATE` commands
//! themselves are sent by [`KeyMigrator`]. This file gives it the state that outlasts a turn, such as the batch size
//! that was learned for the two nodes, and records which slots still have keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use slotkeeper_core::domain::Slot;

use super::context::Context;
use super::problems::Problems;
use crate::redis::keys::listing::{Listings, key_size_limit};
use crate::redis::keys::migrate::{KeyMigrator, SlotOutcome};
use crate::redis::keys::newer_copies::NewerCopies;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::protocol::Mode;
use crate::redis::throttle::{BatchLimits, ByteRateLimiter};

/// Runs a [`KeyMigrator`] for each turn.
pub(super) struct KeyMover<'a> {
    context: Context<'a>,
    limiter: Arc<ByteRateLimiter>,
    /// The number of batches migrated so far.
    sent: AtomicU64,
}

impl<'a> KeyMover<'a> {
    pub(super) const fn new(context: Context<'a>, limiter: Arc<ByteRateLimiter>) -> Self {
        Self { context, limiter, sent: AtomicU64::new(0) }
    }

    /// Returns the number of key batches migrated so far. An increase counts as progress.
    pub(super) fn batches_sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Moves the keys of `slots` from `source` to `target`, and records in `problems` why keys remain. `listings` has
    /// the keys that were listed in advance.
    pub(super) async fn run(
        &self,
        (source, target): (&NodeProbe, &NodeProbe),
        slots: &[Slot],
        mode: Mode,
        mut listings: Listings,
        newer_copies: &NewerCopies,
        problems: &mut Problems,
    ) -> Result<(), NodeError> {
        let Context { pool, migrations, job, loss_check, .. } = self.context;
        let failpoints = pool.settings().failpoints.clone();
        failpoints.reach("before-drain").await;
        let route = [source.id.clone(), target.id.clone()];
        let mut sizer = migrations.batch_sizes.get(&route, BatchLimits::of(pool, job).block_time);
        // The window limits how many keys the target may have that its replicas lack. `transit` remembers their names,
        // so that they can be looked up after a failover.
        let window = migrations.window(&target.id);
        let migrator = KeyMigrator {
            pool,
            migrations,
            window: &window,
            transit: &loss_check.transit,
            job,
            source,
            target,
            limiter: &self.limiter,
            newer_copies,
            returns_keys: mode == Mode::ReturnKeys,
            // A rollback has no size limit, because it must not leave a slot split between two nodes.
            max_key_bytes: key_size_limit(pool, job, mode != Mode::Forward),
            sent: &self.sent,
        };
        let outcomes = Box::pin(migrator.run(slots, &mut listings, &mut sizer)).await;
        migrations.batch_sizes.insert(route, sizer);
        for (slot, outcome) in outcomes? {
            match outcome {
                SlotOutcome::Emptied => {}
                SlotOutcome::Retry(reason) => problems.rejections.insert(slot, reason),
                SlotOutcome::Blocked(reason) => problems.block(&[slot], &reason),
            }
        }
        failpoints.reach("after-drain").await;
        Ok(())
    }
}
