//! Classic, key-by-key slot migration.
//!
//! Each slot goes through these commands:
//!
//! 1. `CLUSTER SETSLOT <slot> IMPORTING <source>` on the target.
//! 2. `CLUSTER SETSLOT <slot> MIGRATING <target>` on the source.
//! 3. `CLUSTER GETKEYSINSLOT` and `MIGRATE` on the source, until it has no key left.
//! 4. `CLUSTER SETSLOT <slot> NODE <target>` on the target, which thereby *claims* the slot, and then on the source.
//!
//! A slot is *open* on a node while it is `MIGRATING` or `IMPORTING` there, and *closed* otherwise. The migration loop
//! derives each slot's next step from what both nodes report, so a new attempt can continue wherever an earlier one has
//! ended. It ends when every slot has moved or has been rolled back.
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
//!
//! The branches in this file depend on these terms:
//!
//! - A *probe* is a fresh reading of one node.
//! - A *turn* is the few slots that are `MIGRATING` together. The others are *waiting*: the source serves them as
//!   usual.
//! - A slot is *half-moved* if it has keys on both nodes, and *clean* if it is closed and all its keys are on the
//!   source.
//! - An *obstacle* is a slot state for which no step is safe, such as an unexpected owner. If gossip does not resolve
//!   it within `OBSTACLE_TIMEOUT`, the slot is *blocked*: it cannot move without an operator.
//! - A *stop*, as for a pause, is the executor's request to finish the turns that have begun and leave the waiting
//!   slots on the source. The action then succeeds with a part of its slots.
//! - The rollout is *ending* if the operator has aborted it or asked to roll it back. Even then, the move first tries
//!   to finish. Only if that stalls are its slots returned to the source, which is the *rollback* in this file.
//! - `DriverError::Failed` ends the action and promises that the slots are where they were. `DriverError::Incomplete`
//!   leaves it unfinished, for another attempt.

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
    /// What earlier probes have shown about the keys on the target.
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
    /// Probes both nodes, and remembers what the probes have shown.
    observer: Observer<'a>,
    importer: Importer<'a>,
    turns: Turns<'a>,
    key_mover: KeyMover<'a>,
    /// Only one action at a time may claim slots on a target, and only with a probe that is less than a second old. If
    /// the wait for that lock has made a probe too old, this takes the lock before the next probe.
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

    /// Migrates the slots. If they cannot be migrated and the rollout is ending, returns them to the source. `Ok` has
    /// the slots that a stop has left on the source, and is empty if all have moved.
    ///
    /// `suspensions` turns `cluster-allow-replica-migration` off where a rollback needs that.
    pub(in crate::redis) async fn run(
        mut self,
        slots: &[Slot],
        suspensions: &Suspensions,
    ) -> Result<SlotSet, DriverError> {
        let result = self.move_or_return(slots, suspensions).await;
        // A rollback can begin while a node is down, when no probe can show a half-moved slot. If the node comes back
        // and shows one, the rollback may not continue. Forget it, and try the forward direction again.
        if result.is_err() && self.must_move_forward() && self.rollback_reason.is_some() {
            *self.rollback_reason = None;
            return self.move_or_return(slots, suspensions).await;
        }
        result
    }

    /// Drives the slots to the target. If that stalls while the rollout is ending, drives them back to the source.
    async fn move_or_return(&mut self, slots: &[Slot], suspensions: &Suspensions) -> Result<SlotSet, DriverError> {
        let Context { pool, migrations, job, from, to, loss_check } = self.context;
        // An earlier attempt may have opened slots, so none counts as clean until a probe shows it.
        self.changes.assume_unclean(slots);
        // Never restart a migration whose rollback has begun. Each rollback briefly hides keys from clients.
        if self.rollback_reason.is_none() {
            // While this guard lives, the rollbacks of other actions do not make the source claim slots. A claim raises
            // its config epoch, with which it could win back the slots that this action moves away.
            let _export = migrations.begin_export(job, &from.id);
            let stall = match self.drive(slots, Destination::Target).await {
                Ok(unmoved) => return Ok(unmoved),
                Err(stall) => stall,
            };
            // `is_ending()` sees an abort that has arrived during this attempt, but is false for a job that itself
            // undoes an action. The field `ending` covers such a job.
            let is_ending = job.ending || job.is_ending();
            // Nothing has changed, so the action can simply fail. But one that only waits for a replica of the target
            // stays in flight, so that it continues when the replica is back.
            if stall.clean && (is_ending || !self.importer.waits_for_replica()) {
                return Err(self.fail_cleanly(stall.reason));
            }
            if !is_ending {
                return Err(DriverError::Incomplete(stall.reason));
            }
            if self.must_move_forward() {
                // Tell the operator that an acknowledgement would allow the rollback.
                return Err(DriverError::Incomplete(hints::offer_return(&stall.reason)));
            }
            debug!(cluster = %job.cluster, action = %job.action.id, reason = %stall.reason, "rolling back");
            // The blocked slots and the keys that were listed in advance apply only to the forward direction.
            self.problems.retry_all();
            self.turns.forget_listings();
            *self.rollback_reason = Some(stall.reason.message);
            // An action that is stopped may end with a part of its slots moved, so those need not return.
            if job.stop.is_requested() {
                *self.kept = std::mem::take(&mut self.finished);
            }
        }
        let returning: Vec<Slot> = slots.iter().copied().filter(|slot| !self.kept.contains(*slot)).collect();
        // If the target is about to lose its last slot, keep Redis from turning its nodes into replicas of the source.
        suspensions.prepare_move(pool, job, to, &returning).await;
        let result = self.drive(&returning, Destination::Source).await;
        let reason = self.rollback_reason.as_deref().unwrap_or_default();
        match result {
            // The move turned out to be complete, and the source has become a replica, so there is no way back.
            Ok(_) if self.observer.has_arrived() => Ok(SlotSet::new()),
            // Some slots have moved for good, so the action succeeds, and reports the others as left on the source.
            Ok(_) if !self.kept.is_empty() => {
                job.warn(&format!("the move stopped early: {reason}"));
                check_returned(pool, job, (from, to), &returning, loss_check).await;
                Ok(returning.into_iter().collect())
            }
            // All slots are back, so the action fails. The caller then runs `check_returned`, which reports keys that
            // were lost on the way. A *foreign* slot, which neither node owns, was only closed, so the operator should
            // check the cluster.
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
            // With a blocked slot, the move cannot succeed. It then finishes only the turns that have begun.
            let all_wait = remaining.iter().all(|slot| self.turns.is_waiting(*slot));
            if remaining.is_empty() || (self.is_doomed() && all_wait) {
                break;
            }
            // Continue only while this controller is the Raft leader.
            job.lease.held().await;
            // If the last claim waited for its lock until the probe was too old, take that lock before this probe.
            let mut early_guard = self.early_lock.lock_if_requested().await;
            let mut last_error = None;
            match self.observer.probe(&remaining, destination, &mut self.changes, &mut self.problems).await {
                // No step is left: the emptied node has become a replica, or all slots have just been blocked.
                Ok(None) => break,
                // The probe has shown that the rollback would hide keys. `run` then tries the forward direction.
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
                    // Steps count as progress if they differ from the last ones and do not go round in a cycle.
                    let has_progress = history.record(&steps, sent);
                    if has_progress {
                        timer = PollTimer::start(BACKOFF);
                        job.progress.set_waiting(job.action.id, None);
                    }
                    self.early_lock.hold(early_guard.take());
                    let advanced = Box::pin(self.advance(&pair, &steps)).await;
                    self.early_lock.release();
                    let has_new_steps = has_progress && !steps.is_empty();
                    let has_moved_keys = self.key_mover.batches_sent() != sent;
                    match advanced {
                        // The migration made progress, so restart the stall timer and probe again without a delay.
                        Ok(()) if has_new_steps || has_moved_keys => {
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
            // An abort shortens the timeout of the forward direction to a few seconds. A rollback gets the full time.
            let stall_timeout = match destination {
                Destination::Target => hints::stall_timeout(pool, job),
                Destination::Source => pool.settings().action_timeouts.stall,
            };
            // An error that needs an operator ends the attempt sooner, after the time that gossip gets to settle.
            if timer.has_lasted(stall_timeout) || (is_permanent && timer.has_lasted(OBSTACLE_TIMEOUT)) {
                return Err(self.stall(&remaining, last_error.as_ref()));
            }
            hints::report_wait(job, timer.started_at(), || self.stall(&remaining, last_error.as_ref()).reason);
            // Block the slots that have been in an unexpected state for that long.
            self.problems.expire_obstacles(destination);
            // A failover of the source ends the pause, because the move can continue with the new primary.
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

    /// Returns whether more of the waiting slots may become `MIGRATING`.
    fn may_begin_turn(&self) -> bool {
        !self.must_stop() && !self.is_doomed()
    }

    /// Returns whether the move cannot succeed. Further turns would only disturb clients and lengthen a rollback.
    fn is_doomed(&self) -> bool {
        self.problems.has_blocked() && self.rollback_reason.is_none()
    }

    /// Describes why the blocked slots and `remaining` do not move.
    fn stall(&self, remaining: &[Slot], last_error: Option<&NodeError>) -> Stall {
        let reason = self.problems.describe(remaining, last_error, |slot| self.turns.is_waiting(slot));
        Stall { reason, clean: self.changes.is_clean() }
    }
}
