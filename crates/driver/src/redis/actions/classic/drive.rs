//! The loop of a classic (key-by-key) migration: read both nodes, select the next step of each slot, and execute it.
//!
//! The steps follow only from that reading, the *probe*. A new attempt can therefore continue wherever an earlier one
//! has ended. If the iterations make no progress for too long, the loop ends with a [`Stall`].

use std::time::Duration;

use slotkeeper_core::domain::{Slot, SlotSet};

use super::context::Context;
use super::decide::{StepGroups, decide};
use super::observe::ProbePair;
use super::problems::OBSTACLE_TIMEOUT;
use super::step_history::StepHistory;
use super::stop::UnmovedSlots;
use super::{ClassicMigration, Destination, Stall};
use crate::redis::hints;
use crate::redis::probe::NodeError;
use crate::redis::wait::{Interval, PollTimer};

/// The initial and maximum delay between probes that show no progress.
const BACKOFF: Interval = Interval::Doubling { min: Duration::from_millis(20), max: Duration::from_secs(2) };

/// What the loop keeps between its iterations.
struct LoopState {
    destination: Destination,
    /// The slots that still need a step.
    remaining: Vec<Slot>,
    /// The slots that stay on the source, because the executor has asked for a stop.
    unmoved: UnmovedSlots,
    history: StepHistory<StepGroups>,
    /// Measures the time without progress.
    stall_timer: PollTimer,
}

/// The result of one iteration.
enum Iteration {
    /// The next iteration can follow at once.
    Progress,
    /// Nothing has changed, possibly because of an error.
    NoProgress(Option<NodeError>),
    /// No slot has a step left.
    Finished,
    Stalled(Stall),
}

impl ClassicMigration<'_> {
    /// Moves `slots` to `destination`. Returns those that stay on the source because the executor has asked for a stop.
    pub(super) async fn drive(&mut self, slots: &[Slot], destination: Destination) -> Result<SlotSet, Stall> {
        self.problems.forget_obstacles();
        let mut state = LoopState {
            destination,
            remaining: slots.to_vec(),
            unmoved: UnmovedSlots::default(),
            history: StepHistory::default(),
            stall_timer: self.start_stall_timer(),
        };
        loop {
            // A blocked slot needs an operator, so the loop gives up on it.
            state.remaining.retain(|slot| !self.problems.is_blocked(*slot));
            if self.is_finished(&state.remaining) {
                break;
            }
            // Continue only while this controller is the Raft leader.
            self.context.job.lease.held().await;
            match self.iterate(&mut state).await {
                Iteration::Progress => {}
                Iteration::NoProgress(error) => self.pause_or_give_up(&mut state, error.as_ref()).await?,
                Iteration::Finished => break,
                Iteration::Stalled(stall) => return Err(stall),
            }
        }
        if self.problems.has_blocked() { Err(self.describe_stall(&[], None)) } else { Ok(state.unmoved.closed) }
    }

    /// If the source or the target is already unreachable, the timer counts from the start of that outage.
    fn start_stall_timer(&self) -> PollTimer {
        let Context { pool, from, to, .. } = self.context;
        let source_outage = pool.outages.unreachable_since(&from.primary);
        let target_outage = pool.outages.unreachable_since(&to.primary);
        PollTimer::start_at(source_outage.min(target_outage), BACKOFF)
    }

    fn is_finished(&self, remaining: &[Slot]) -> bool {
        if self.cannot_succeed() {
            // Finish only the slots whose turn has begun.
            remaining.iter().all(|slot| self.turns.is_waiting(*slot))
        } else {
            remaining.is_empty()
        }
    }

    /// Probes both nodes, and executes the next steps.
    async fn iterate(&mut self, state: &mut LoopState) -> Iteration {
        let job = self.context.job;
        // The target claims slots under a lock, and only with a recent probe. If the last wait for that lock has
        // outdated the probe, take the lock first this time.
        let early_guard = self.early_lock.lock_if_requested().await;
        let probing = self.observer.probe(&state.remaining, state.destination, &mut self.changes, &mut self.problems);
        let pair = match probing.await {
            Ok(Some(pair)) => pair,
            Ok(None) => return Iteration::Finished,
            Err(error) => return Iteration::NoProgress(Some(error)),
        };
        if state.destination == Destination::Source && self.rollback_needs_ack() {
            // `run` then tries the forward direction.
            return Iteration::Stalled(Stall { reason: "a slot is half-moved".into(), is_clean: false });
        }

        let steps = self.select_steps(&pair, state);
        if state.remaining.is_empty() {
            return Iteration::Finished;
        }
        // A key that is too large should fail the action before it has opened any slot.
        if !self.changes.has_opened()
            && let Some(reason) = self.turns.precheck_keys(&pair, &steps).await
        {
            return Iteration::Stalled(Stall { reason, is_clean: self.changes.is_clean() });
        }
        let batches_before = self.key_mover.batches_sent();
        // Steps are new if keys have moved, or if they differ from the last ones and do not go round in a cycle.
        let are_steps_new = state.history.record(&steps, batches_before);
        if are_steps_new {
            state.stall_timer = PollTimer::start(BACKOFF);
            job.progress.set_waiting(job.action.id, None);
        }

        self.early_lock.hold(early_guard);
        let advanced = Box::pin(self.advance(&pair, &steps)).await;
        self.early_lock.release();
        if let Err(error) = advanced {
            return Iteration::NoProgress(Some(error));
        }
        let has_taken_new_steps = are_steps_new && !steps.is_empty();
        let has_moved_keys = self.key_mover.batches_sent() != batches_before;
        if has_taken_new_steps || has_moved_keys {
            state.stall_timer.reset_elapsed();
            return Iteration::Progress;
        }
        Iteration::NoProgress(None)
    }

    /// Returns the next step of each slot. Removes from `state.remaining` the slots that are finished, or that a stop
    /// leaves on the source.
    fn select_steps(&mut self, pair: &ProbePair, state: &mut LoopState) -> StepGroups {
        let LoopState { destination, remaining, unmoved, .. } = state;
        let mut decision = decide(self.context, pair, *destination, remaining, &mut self.problems);
        if *destination == Destination::Target {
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

    /// Follows an iteration without progress. Fails if there has been none for too long.
    async fn pause_or_give_up(&mut self, state: &mut LoopState, error: Option<&NodeError>) -> Result<(), Stall> {
        let Context { job, loss_check, .. } = self.context;
        if self.has_timed_out(state, error) {
            return Err(self.describe_stall(&state.remaining, error));
        }
        hints::report_wait(job, state.stall_timer.started_at(), || self.describe_stall(&state.remaining, error).reason);
        // Block the slots that have been in an unexpected state for longer than gossip can explain.
        self.problems.expire_obstacles(state.destination);
        // A failover of the source ends the pause, because the move can continue with the new primary.
        tokio::select! {
            () = state.stall_timer.pause() => {}
            () = loss_check.redirects.wait_for_failover() => state.stall_timer = PollTimer::start(BACKOFF),
        }
        Ok(())
    }

    fn has_timed_out(&self, state: &LoopState, error: Option<&NodeError>) -> bool {
        let Context { pool, job, .. } = self.context;
        // An abort shortens the timeout of the forward direction to a few seconds. A rollback gets the full time.
        let stall_timeout = match state.destination {
            Destination::Target => hints::stall_timeout(pool, job),
            Destination::Source => pool.settings().action_timeouts.stall,
        };
        // An error that needs an operator ends the attempt sooner, after the time that gossip gets to settle.
        let needs_operator = matches!(error, Some(NodeError::Permanent(_)));
        state.stall_timer.has_lasted(stall_timeout)
            || (needs_operator && state.stall_timer.has_lasted(OBSTACLE_TIMEOUT))
    }

    /// Describes why the blocked slots and `remaining` do not move.
    fn describe_stall(&self, remaining: &[Slot], last_error: Option<&NodeError>) -> Stall {
        let reason = self.problems.describe(remaining, last_error, |slot| self.turns.is_waiting(slot));
        Stall { reason, is_clean: self.changes.is_clean() }
    }

    /// Returns whether more of the waiting slots may become `MIGRATING`.
    pub(super) fn may_begin_turn(&self) -> bool {
        !self.must_stop() && !self.cannot_succeed()
    }

    /// Returns whether the executor has asked for a stop. The rollback of a failed move must run to its end.
    fn must_stop(&self) -> bool {
        self.context.job.stop.is_requested() && !self.is_rolling_back()
    }

    /// Returns whether a slot cannot move to the target. Further turns would then only disturb clients and lengthen a
    /// rollback.
    fn cannot_succeed(&self) -> bool {
        self.problems.has_blocked() && !self.is_rolling_back()
    }
}
