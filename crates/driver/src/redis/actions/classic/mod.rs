//! Classic slot migration.
//!
//! Each slot goes through these commands:
//!
//! 1. `CLUSTER SETSLOT <slot> IMPORTING <source>` on the target.
//! 2. `CLUSTER SETSLOT <slot> MIGRATING <target>` on the source.
//! 3. `CLUSTER GETKEYSINSLOT` and `MIGRATE` on the source, until it has no key left.
//! 4. `CLUSTER SETSLOT <slot> NODE <target>` on the target, which thereby claims the slot, and then on the source.
//!
//! A slot is *waiting* until its turn begins, and the source serves it as usual meanwhile. To *close* a slot on a node
//! is to clear its flag with `CLUSTER SETSLOT <slot> STABLE`.
//!
//! The loop in `drive` sends the commands until the slots have arrived or the move stalls. This file has the
//! [`Context`] that all steps share, and decides what follows a stall: the action fails, waits for another attempt, or
//! returns its slots to the source in a rollback.

mod advance;
mod drive;
mod hand_over;
mod import;
mod losses;
mod observe;
mod problems;
mod rollback;
mod turns;

use std::sync::Arc;

use slotkeeper_core::domain::{Ack, Remedy, Slot, SlotSet, TopologyShard};
use tracing::debug;

use self::advance::KeyMover;
use self::hand_over::EarlyLock;
use self::import::Importer;
use self::losses::Changes;
use self::observe::{KeyCopies, Observer};
use self::problems::Problems;
pub(in crate::redis) use self::rollback::check_returned;
use self::turns::Turns;
use super::loss_check::LossCheck;
use super::replica_migration::Suspensions;
use crate::redis::confirm::Replicas;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::hints;
use crate::redis::keys::in_doubt;
use crate::redis::migration_state::MigrationState;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::throttle::ByteRateLimiter;
use crate::{DriverError, Job, Reason};

/// One attempt to migrate an action's slots.
pub(crate) struct ClassicMigration<'a> {
    context: Context<'a>,
    /// See [`RetryState::rollback_reason`].
    rollback_reason: &'a mut Option<String>,
    /// See [`RetryState::kept_on_target`].
    kept_on_target: &'a mut SlotSet,
    /// The slots that this attempt has seen in their final state on the target.
    finished: SlotSet,
    /// What this attempt may have changed on the nodes.
    changes: Changes,
    /// Why slots do not move.
    problems: Problems,

    // The state of the single steps, which `drive` and `advance` use.
    observer: Observer<'a>,
    importer: Importer<'a>,
    turns: Turns<'a>,
    key_mover: KeyMover<'a>,
    early_lock: EarlyLock,
}

/// State that is kept between attempts of an incomplete action.
#[derive(Debug, Default)]
pub(crate) struct RetryState {
    /// Why the migration failed. Set once its rollback has begun.
    rollback_reason: Option<String>,
    /// The slots that the rollback leaves on the target, because they had moved when the executor asked for a stop.
    kept_on_target: SlotSet,
    /// What earlier probes have shown about the keys on the target.
    copies: KeyCopies,
}

/// The shard on which the slots should end up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    Target,
    Source,
}

/// A migration that cannot continue.
struct Stall {
    reason: Reason,
    /// Whether every slot is in its original state: it is neither `MIGRATING` nor `IMPORTING`, and all its keys are on
    /// the source.
    is_clean: bool,
}

/// What follows when the move to the target has stalled.
enum AfterStall {
    /// End the action, with every slot where it was.
    Fail,
    /// Leave the slots as they are, for another attempt.
    Retry,
    /// Like `Retry`, and tell the operator that an acknowledgement would allow the rollback.
    AskForAck,
    /// Return the slots to the source.
    RollBack,
}

impl<'a> ClassicMigration<'a> {
    pub(crate) fn new(
        pool: &'a Arc<ConnectionPool>,
        migrations: &'a MigrationState,
        job: &'a Job,
        (from, to): (&'a TopologyShard, &'a TopologyShard),
        limiter: Arc<ByteRateLimiter>,
        retry_state: &'a mut RetryState,
        loss_check: &'a LossCheck,
    ) -> Self {
        let context = Context { pool, migrations, job, from, to, loss_check };
        Self {
            context,
            rollback_reason: &mut retry_state.rollback_reason,
            kept_on_target: &mut retry_state.kept_on_target,
            finished: SlotSet::new(),
            observer: Observer::new(context, &mut retry_state.copies),
            importer: Importer::new(context),
            turns: Turns::new(context),
            key_mover: KeyMover::new(context, limiter),
            early_lock: EarlyLock::default(),
            changes: Changes::default(),
            problems: Problems::default(),
        }
    }

    /// Migrates the slots. Returns those that remain on the source because the executor has asked for a stop, as it
    /// does for a pause.
    ///
    /// `DriverError::Failed` promises that the slots are where they were. `DriverError::Incomplete` leaves the action
    /// unfinished, for another attempt.
    pub(in crate::redis) async fn run(
        mut self,
        slots: &[Slot],
        suspensions: &Suspensions,
    ) -> Result<SlotSet, DriverError> {
        let result = self.move_or_roll_back(slots, suspensions).await;
        // A rollback can begin while a node is down, when no probe can show a half-moved slot. If the node comes back
        // and shows one, the rollback may not continue. Forget it, and try the forward direction again.
        if result.is_err() && self.rollback_needs_ack() && self.is_rolling_back() {
            *self.rollback_reason = None;
            return self.move_or_roll_back(slots, suspensions).await;
        }
        result
    }

    async fn move_or_roll_back(&mut self, slots: &[Slot], suspensions: &Suspensions) -> Result<SlotSet, DriverError> {
        let Context { migrations, job, from, .. } = self.context;
        // An earlier attempt may have opened slots, so none counts as clean until a probe shows it.
        self.changes.assume_unclean(slots);
        // Never restart a migration whose rollback has begun. Each rollback briefly hides keys from clients.
        if !self.is_rolling_back() {
            // While this guard lives, the rollbacks of other actions do not make the source claim slots. A claim raises
            // its config epoch, with which it could win back the slots that this action moves away.
            let _export = migrations.begin_export(job, &from.id);
            let stall = match self.drive(slots, Destination::Target).await {
                Ok(unmoved) => return Ok(unmoved),
                Err(stall) => stall,
            };
            match self.choose_after_stall(&stall) {
                AfterStall::Fail => return Err(self.fail_cleanly(stall.reason)),
                AfterStall::Retry => return Err(DriverError::Incomplete(stall.reason)),
                AfterStall::AskForAck => return Err(DriverError::Incomplete(hints::offer_return(&stall.reason))),
                AfterStall::RollBack => self.begin_rollback(stall.reason),
            }
        }
        self.roll_back(slots, suspensions).await
    }

    fn choose_after_stall(&self, stall: &Stall) -> AfterStall {
        let job = self.context.job;
        // `is_ending()` sees an abort that has arrived during this attempt, but is false for a job that itself undoes
        // an action. The field `ending` covers such a job.
        let is_aborted_or_undone = job.ending || job.is_ending();
        match (is_aborted_or_undone, stall.is_clean) {
            // The action stays in flight, so that it continues when the target's replica is back.
            (false, true) if self.importer.waits_for_replica() => AfterStall::Retry,
            (_, true) => AfterStall::Fail,
            (false, false) => AfterStall::Retry,
            (true, false) if self.rollback_needs_ack() => AfterStall::AskForAck,
            (true, false) => AfterStall::RollBack,
        }
    }

    fn begin_rollback(&mut self, reason: Reason) {
        let job = self.context.job;
        debug!(cluster = %job.cluster, action = %job.action.id, %reason, "rolling back");
        // The blocked slots and the keys that were listed in advance apply only to the forward direction.
        self.problems.retry_all();
        self.turns.forget_listings();
        *self.rollback_reason = Some(reason.message);
        // An action that is stopped may end with a part of its slots moved, so those need not return.
        if job.stop.is_requested() {
            *self.kept_on_target = std::mem::take(&mut self.finished);
        }
    }

    /// Drives the slots back to the source, and returns the result of the action.
    async fn roll_back(&mut self, slots: &[Slot], suspensions: &Suspensions) -> Result<SlotSet, DriverError> {
        let Context { pool, job, from, to, loss_check, .. } = self.context;
        let returning: Vec<Slot> = slots.iter().copied().filter(|slot| !self.kept_on_target.contains(*slot)).collect();
        // If the target is about to lose its last slot, keep Redis from turning its nodes into replicas of the source.
        suspensions.prepare_move(pool, job, to, &returning).await;
        let result = self.drive(&returning, Destination::Source).await;
        let reason = self.rollback_reason.as_deref().unwrap_or_default();
        match result {
            // The move turned out to be complete, and the source has become a replica.
            Ok(_) if self.observer.is_rollback_too_late() => Ok(SlotSet::new()),
            // Some slots have moved for good, so the action succeeds, and reports the others as left on the source.
            Ok(_) if !self.kept_on_target.is_empty() => {
                job.warn(&format!("the move stopped early: {reason}"));
                check_returned(pool, job, (from, to), &returning, loss_check).await;
                Ok(returning.into_iter().collect())
            }
            // All slots are back, so the action fails, and the caller runs `check_returned`.
            Ok(_) => {
                // A foreign slot, which neither node owns, has only lost its flags. The operator should look at it.
                let remedy = self.problems.has_foreign().then_some(Remedy::Check);
                Err(DriverError::Failed(Reason::new(reason, remedy)))
            }
            Err(stall) if stall.is_clean => Err(self.fail_cleanly(reason.into())),
            Err(stall) => {
                Err(DriverError::Incomplete(stall.reason.context(format_args!("{reason}; cannot roll back"))))
            }
        }
    }

    const fn is_rolling_back(&self) -> bool {
        self.rollback_reason.is_some()
    }

    /// Returns whether a rollback lacks the operator's acknowledgement. It needs one if a slot has keys on both nodes,
    /// because returning them hides some from clients for a moment.
    fn rollback_needs_ack(&self) -> bool {
        self.observer.has_half_moved() && !self.context.job.has_ack(&Ack::HiddenKeys)
    }

    /// Returns the final error for an action whose slots are not `MIGRATING` or `IMPORTING` on any reachable node. The
    /// action can thus end even if the target never returns. Warns if the target may still hold keys.
    fn fail_cleanly(&self, reason: Reason) -> DriverError {
        let slots = self.observer.slots_with_keys_on_target();
        if !slots.is_empty() {
            self.context.job.warn(&format!(
                "{}: {} is unreachable and may hold keys; when it returns, recover them with a repair",
                hints::format_slots(&slots),
                self.context.to.primary
            ));
        }
        DriverError::Failed(reason)
    }
}

/// The action, its two shards, and the driver's state. Each attempt creates one, and each step keeps a copy.
#[derive(Clone, Copy)]
struct Context<'a> {
    pool: &'a Arc<ConnectionPool>,
    /// The state that this action shares with the others that run at the same time.
    migrations: &'a MigrationState,
    job: &'a Job,
    from: &'a TopologyShard,
    to: &'a TopologyShard,
    /// What is known about the action's keys, to detect their loss.
    loss_check: &'a LossCheck,
}

impl Context<'_> {
    /// Waits until the replicas of `primary` have everything that it has received.
    ///
    /// The keys that this action has sent to `primary` then no longer count as at risk in a failover, and the node's
    /// window has room again.
    async fn confirm_keys(&self, primary: &NodeProbe) -> Result<(), NodeError> {
        let replicas = Replicas::of(self.pool, self.job, primary);
        if !replicas.is_empty() {
            let confirmed = self.migrations.window(&primary.id).confirm(&replicas).await?;
            self.loss_check.transit.confirm(self.job, primary, &confirmed);
        }
        Ok(())
    }

    /// Removes the stale copies that a `MIGRATE` with an unknown outcome may have left in `slots` on the target.
    ///
    /// It recognizes such a slot by a `MIGRATING` flag that names a third node. Call it before the source's flag is set
    /// or cleared.
    async fn resolve_in_doubt(&self, source: &NodeProbe, target: &NodeProbe, slots: &[Slot]) -> Result<(), NodeError> {
        in_doubt::resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, source, target, slots).await
    }
}
