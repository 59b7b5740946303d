//! Classic, key-by-key slot migration.
//!
//! The migration loop probes the source and the target, gets each slot's next step from `protocol`, and executes the
//! steps. It ends when every slot has moved or has been rolled back. A slot is *open* on a node while it is `MIGRATING`
//! or `IMPORTING` there, and *closed* otherwise. A node *claims* a slot by assigning it to itself with `SETSLOT NODE`.
//!
//! This module has the loop, and decides when a rollback begins. One iteration uses the other modules in this order:
//!
//! 1. `observe` probes both nodes.
//! 2. `decide` selects the next step of each slot. If the move must stop, `stop` takes out the slots that are not open.
//! 3. `advance` executes these steps through the modules below.
//!
//! | Step | Module |
//! |---|---|
//! | Set the slots to `IMPORTING` on the target | `import` |
//! | Choose the few slots that become `MIGRATING` on the source | `turns` |
//! | Move their keys | `move_keys` |
//! | Check that the target may claim them | `claim_checks` |
//! | Claim them on the target, release them on the source, and notify the other primaries | `hand_over` |
//! | In a rollback, close them on the source, so that their keys can return | `rollback` |
//!
//! The steps record what they have changed in `changes`, and why a slot does not move in `problems`.

mod advance;
mod changes;
mod claim_checks;
mod context;
mod decide;
mod early_lock;
mod hand_over;
mod import;
mod move_keys;
mod observe;
mod problems;
mod rollback;
mod send;
mod step_history;
mod stop;
mod stray_keys;
mod turns;

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{Ack, Remedy, Slot, SlotSet, TopologyShard};
use tracing::debug;

use self::changes::Changes;
use self::context::Context;
use self::decide::{StepGroups, decide};
use self::early_lock::EarlyLock;
use self::import::Importer;
use self::move_keys::KeyMover;
use self::observe::{KeyCopies, Observer, ProbePair};
use self::problems::{OBSTACLE_TIMEOUT, Problems};
pub(in crate::redis) use self::rollback::check_returned;
use self::step_history::StepHistory;
use self::stop::UnmovedSlots;
use self::turns::Turns;
use super::loss_check::LossCheck;
use super::replica_migration::Suspensions;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::hints;
use crate::redis::migration_state::MigrationState;
use crate::redis::probe::NodeError;
use crate::redis::throttle::ByteRateLimiter;
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job, Reason};

/// The initial and maximum delay between probes that show no progress.
const BACKOFF: Interval = Interval::Doubling { min: Duration::from_millis(20), max: Duration::from_secs(2) };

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
    clean: bool,
}

/// State that is kept between attempts of an incomplete action.
#[derive(Debug, Default)]
pub(crate) struct RetryState {
    /// Why the migration failed. Set once its rollback has begun.
    rollback_reason: Option<String>,
    /// The slots that the rollback leaves on the target, because they had moved before the stop.
    kept: SlotSet,
    copies: KeyCopies,
}

/// One attempt to migrate an action's slots.
pub(crate) struct ClassicMigration<'a> {
    context: Context<'a>,
    /// Why the migration failed. Set once its rollback has begun.
    rollback_reason: &'a mut Option<String>,
    /// See [`RetryState::kept`].
    kept: &'a mut SlotSet,
    /// The slots that this attempt has seen in their final state on the target.
    finished: SlotSet,
    observer: Observer<'a>,
    importer: Importer<'a>,
    turns: Turns<'a>,
    key_mover: KeyMover<'a>,
    early_lock: EarlyLock,
    changes: Changes,
    problems: Problems,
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
            kept: &mut retry_state.kept,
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

    /// Migrates the slots. If they cannot be migrated and the rollout is aborting or rolling back, returns them to the
    /// source. The result has the slots that a stop has left on the source.
    pub(in crate::redis) async fn run(
        mut self,
        slots: &[Slot],
        suspensions: &Suspensions,
    ) -> Result<SlotSet, DriverError> {
        let result = self.move_or_return(slots, suspensions).await;
        // If a node has come back during the rollback, its half-moved slots may be able to move forward now.
        if result.is_err() && self.must_move_forward() && self.rollback_reason.take().is_some() {
            return self.move_or_return(slots, suspensions).await;
        }
        result
    }

    /// Drives the slots to the target. If that stalls while the rollout is ending, drives them back to the source.
    async fn move_or_return(&mut self, slots: &[Slot], suspensions: &Suspensions) -> Result<SlotSet, DriverError> {
        let Context { pool, migrations, job, from, to, loss_check } = self.context;
        self.changes.assume_unclean(slots);
        // Never restart a migration whose rollback has begun. Each rollback briefly hides keys from clients.
        if self.rollback_reason.is_none() {
            let _export = migrations.begin_export(job, &from.id);
            let stall = match self.drive(slots, Destination::Target).await {
                Ok(unmoved) => return Ok(unmoved),
                Err(stall) => stall,
            };
            let is_ending = job.ending || job.is_ending();
            // An action that waits for a replica stays in flight, so that it continues when the replica is back.
            if stall.clean && (is_ending || !self.importer.waits_for_replica()) {
                return Err(self.fail_cleanly(stall.reason));
            }
            if !is_ending {
                return Err(DriverError::Incomplete(stall.reason));
            }
            if self.must_move_forward() {
                return Err(DriverError::Incomplete(hints::offer_return(&stall.reason)));
            }
            debug!(cluster = %job.cluster, action = %job.action.id, reason = %stall.reason, "rolling back");
            self.problems.retry_all();
            self.turns.forget_listings();
            *self.rollback_reason = Some(stall.reason.message);
            if job.stop.is_requested() {
                *self.kept = std::mem::take(&mut self.finished);
            }
        }
        let returning: Vec<Slot> = slots.iter().copied().filter(|slot| !self.kept.contains(*slot)).collect();
        // A new shard must stay one when it returns the only slots that it has.
        suspensions.prepare_move(pool, job, to, &returning).await;
        let result = self.drive(&returning, Destination::Source).await;
        let reason = self.rollback_reason.as_deref().unwrap_or_default();
        match result {
            // The move turned out to be complete, and the source has become a replica, so there is no way back.
            Ok(_) if self.observer.has_arrived() => Ok(SlotSet::new()),
            Ok(_) if !self.kept.is_empty() => {
                job.warn(&format!("the move stopped early: {reason}"));
                check_returned(pool, job, (from, to), &returning, loss_check).await;
                Ok(returning.into_iter().collect())
            }
            Ok(_) => {
                let remedy = self.problems.has_foreign().then_some(Remedy::Check);
                Err(DriverError::Failed(Reason::new(reason, remedy)))
            }
            Err(stall) if stall.clean => Err(self.fail_cleanly(reason.into())),
            Err(stall) => {
                Err(DriverError::Incomplete(stall.reason.context(format_args!("{reason}; cannot roll back"))))
            }
        }
    }

    /// Returns whether a rollback is forbidden. Returning a slot that has keys on both nodes hides some of them from
    /// clients for a moment, which needs the operator's acknowledgement.
    fn must_move_forward(&self) -> bool {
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

    /// Repeats the probe and the next steps until `slots` are on `destination`, or the migration stalls. Returns the
    /// slots that a stop has left out.
    async fn drive(&mut self, slots: &[Slot], destination: Destination) -> Result<SlotSet, Stall> {
        let Context { pool, job, from, to, loss_check, .. } = self.context;
        let mut remaining: Vec<Slot> = slots.to_vec();
        self.problems.forget_obstacles();
        // If the source or target is already unreachable, measure the stall timeout from the start of that outage.
        let outages = [from, to].map(|shard| pool.outages.unreachable_since(&shard.primary));
        let mut timer = PollTimer::start_at(outages[0].min(outages[1]), BACKOFF);
        let mut history = StepHistory::default();
        let mut unmoved = UnmovedSlots::default();
        loop {
            remaining.retain(|slot| !self.problems.is_blocked(*slot));
            // This also ends the loop when no slot remains.
            if remaining.iter().all(|slot| self.is_doomed() && self.turns.is_waiting(*slot)) {
                break;
            }
            job.lease.held().await;
            let mut early_guard = self.early_lock.lock_if_requested().await;
            let mut last_error = None;
            match self.observer.probe(&remaining, destination, &mut self.changes, &mut self.problems).await {
                Ok(None) => break,
                Ok(Some(_)) if destination == Destination::Source && self.must_move_forward() => {
                    return Err(Stall { reason: "a slot is half-moved".into(), clean: false });
                }
                Ok(Some(pair)) => {
                    let steps = self.select_steps(&pair, destination, &mut remaining, &mut unmoved);
                    if remaining.is_empty() {
                        continue;
                    }
                    // A key that is too large should fail the action before it has opened any slot.
                    if !self.changes.has_opened()
                        && let Some(reason) = self.turns.precheck_keys(&pair, &steps).await
                    {
                        return Err(Stall { reason, clean: self.changes.is_clean() });
                    }
                    let sent = self.key_mover.batches_sent();
                    let has_progress = history.record(&steps, sent);
                    if has_progress {
                        timer = PollTimer::start(BACKOFF);
                        job.progress.set_waiting(job.action.id, None);
                    }
                    self.early_lock.hold(early_guard.take());
                    let advanced = Box::pin(self.advance(&pair, &steps)).await;
                    self.early_lock.release();
                    match advanced {
                        // The migration made progress, so restart the stall timer and probe again without a delay.
                        Ok(()) if has_progress && !steps.is_empty() || self.key_mover.batches_sent() != sent => {
                            timer.reset_elapsed();
                            continue;
                        }
                        Ok(()) => {}
                        Err(error) => last_error = Some(error),
                    }
                }
                Err(error) => last_error = Some(error),
            }
            drop(early_guard);
            // This iteration has made no progress. Give up, or report the wait and pause before the next one.
            let is_permanent = matches!(last_error, Some(NodeError::Permanent(_)));
            let stall_timeout = match destination {
                Destination::Target => hints::stall_timeout(pool, job),
                Destination::Source => pool.settings().action_timeouts.stall,
            };
            if timer.has_lasted(stall_timeout) || is_permanent && timer.has_lasted(OBSTACLE_TIMEOUT) {
                return Err(self.stall(&remaining, last_error.as_ref()));
            }
            hints::report_wait(job, timer.started_at(), || self.stall(&remaining, last_error.as_ref()).reason);
            self.problems.expire_obstacles(destination);
            tokio::select! {
                () = timer.pause() => {}
                () = loss_check.redirects.wait_for_failover() => timer = PollTimer::start(BACKOFF),
            }
        }
        if self.problems.has_blocked() { Err(self.stall(&[], None)) } else { Ok(unmoved.closed) }
    }

    /// Returns the next step of each slot. Removes from `remaining` the slots that are finished, or that a stop leaves
    /// on the source.
    fn select_steps(
        &mut self,
        pair: &ProbePair,
        destination: Destination,
        remaining: &mut Vec<Slot>,
        unmoved: &mut UnmovedSlots,
    ) -> StepGroups {
        let mut decision = decide(self.context, pair, destination, remaining, &mut self.problems);
        if destination == Destination::Target {
            for slot in decision.done.iter() {
                self.finished.insert(slot);
            }
        }
        if self.must_stop() {
            unmoved.withhold(self.context.job, &pair.target, &self.changes, &mut decision);
            remaining.retain(|slot| !unmoved.closed.contains(*slot));
        }
        self.turns.set_waiting(decision.waiting);
        decision.steps
    }

    /// Returns whether the executor has asked for a stop. The rollback of a failed move must run to its end.
    fn must_stop(&self) -> bool {
        self.context.job.stop.is_requested() && self.rollback_reason.is_none()
    }

    fn may_begin_turn(&self) -> bool {
        !self.must_stop() && !self.is_doomed()
    }

    /// Returns whether the move cannot succeed. Further turns would only disturb clients and lengthen a rollback.
    fn is_doomed(&self) -> bool {
        self.problems.has_blocked() && self.rollback_reason.is_none()
    }

    fn stall(&self, remaining: &[Slot], last_error: Option<&NodeError>) -> Stall {
        let reason = self.problems.describe(remaining, last_error, |slot| self.turns.is_waiting(slot));
        Stall { reason, clean: self.changes.is_clean() }
    }
}
