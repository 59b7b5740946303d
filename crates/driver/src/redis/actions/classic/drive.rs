//! The loop of a classic migration: probe both nodes, select the next step of each slot, and execute it.
//!
//! The steps follow only from the probe. A new attempt can therefore continue wherever an earlier one has ended. If the
//! iterations make no progress for too long, the loop ends with a [`Stall`]. If the executor asks for a stop, the loop
//! finishes the present turn and leaves the other slots on the source.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{NodeId, Slot, SlotSet};

use super::losses::Changes;
use super::observe::ProbePair;
use super::problems::{OBSTACLE_TIMEOUT, Problems};
use super::{ClassicMigration, Context, Destination, Stall};
use crate::redis::hints;
use crate::redis::probe::{NodeError, NodeProbe, find_address, member_ids};
use crate::redis::protocol::{self, Mode, Obstacle, SlotPair, SlotState, SlotStep};
use crate::redis::wait::{Interval, PollTimer};
use crate::{Job, Reason};

/// The initial and maximum delay between probes that show no progress.
const BACKOFF: Interval = Interval::Doubling { min: Duration::from_millis(20), max: Duration::from_secs(2) };

/// How often the same steps count as progress. A restart or a failover repeats earlier steps once, but a key that fails
/// alternately in two ways would repeat them without end.
const VISITS_MAX: usize = 3;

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
        self.problems.expire_obstacles(state.destination, &state.stall_timer);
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

/// Slots grouped by their next step.
pub(super) type StepGroups = BTreeMap<(Mode, SlotStep), Vec<Slot>>;

/// What to do after a probe.
pub(super) struct Decision {
    pub(super) steps: StepGroups,
    /// The slots in `steps` whose migration has not begun. The loop migrates only a few slots at a time, and may
    /// postpone these.
    pub(super) waiting: BTreeSet<Slot>,
    /// The slots that have reached their destination since the last probe.
    done: SlotSet,
}

/// Computes each slot's next step and removes finished slots from `remaining`. A slot normally goes through these
/// steps, whose rules are in [`protocol`]:
///
/// 1. `Import`: `CLUSTER SETSLOT IMPORTING` on the target.
/// 2. `Migrate`: `CLUSTER SETSLOT MIGRATING` on the source.
/// 3. `MoveKeys`: `MIGRATE`, until the source has no key left.
/// 4. `Own` and `Release`: `CLUSTER SETSLOT NODE <target>`, first on the target and then on the source.
///
/// A slot without a safe step gets an obstacle in `problems`, for example because another tool has given it to a third
/// node. Each slot also has a [`Mode`]. `Forward` is the normal move. A rollback uses `ReturnKeys` if the source still
/// owns the slot, and `Reverse`, a move with the roles swapped, if the target already owns it.
///
/// `destination` is `Target` for a move and `Source` for its rollback. "Source" and "target" always refer to the
/// original move.
pub(super) fn decide(
    context: Context<'_>,
    pair: &ProbePair,
    destination: Destination,
    remaining: &mut Vec<Slot>,
    problems: &mut Problems,
) -> Decision {
    let from = member_ids(context.from);
    let to = member_ids(context.to);
    let address_of = |id: &NodeId| find_address(&context.job.topology, id);
    let mut steps = StepGroups::new();
    let mut waiting = BTreeSet::new();
    let mut done = SlotSet::new();
    for &slot in &*remaining {
        let mut source = pair.source.slot_state(slot);
        let mut target = pair.target.slot_state(slot);
        let is_in_doubt = pair.in_doubt.contains(&slot);
        if is_in_doubt {
            replace_third_node_flag(&mut source, &mut target, destination);
        }
        let states = SlotPair { source: &source, target: &target, from: &from, to: &to };
        let mode = match destination {
            Destination::Target => Mode::Forward,
            Destination::Source => states.rollback_mode(),
        };
        match next_step(&states, mode, problems.is_foreign(slot)) {
            Ok(SlotStep::Done) => {
                problems.remove_obstacle(slot);
                done.insert(slot);
            }
            Ok(step) => {
                problems.remove_obstacle(slot);
                if !is_in_doubt && can_wait(&states, mode, step) {
                    waiting.insert(slot);
                }
                steps.entry((mode, step)).or_default().push(slot);
            }
            Err(obstacle) => {
                let hint = hints::for_obstacle(&obstacle);
                let reason = Reason::new(obstacle.map_nodes(address_of).to_string(), hint);
                problems.record_obstacle(slot, reason, is_foreign(&obstacle));
            }
        }
    }
    remaining.retain(|slot| !done.contains(*slot));
    Decision { steps, waiting, done }
}

/// Prepares the states of a slot that is in doubt (see `keys::in_doubt`). The rules would take its `MIGRATING` flag,
/// which names a third primary, for the work of another tool.
fn replace_third_node_flag(source: &mut SlotState<NodeId>, target: &mut SlotState<NodeId>, destination: Destination) {
    // If the owner is to send the keys, it gets no flag. The rules then select `Migrate` again, which deletes the stale
    // copies before it points the flag back at the receiver.
    if target.is_owner() {
        target.flag = None;
    } else if destination == Destination::Target {
        source.flag = None;
    } else {
        // The source keeps the slot in this rollback. With the ordinary flag, the rules will clear it.
        source.flag = Some(Flag::Migrating(target.me.clone()));
    }
}

/// Applies the rules of `mode`. `has_stayed_foreign` means that neither node has owned the slot for longer than delayed
/// gossip can explain.
fn next_step(
    states: &SlotPair<'_, NodeId>,
    mode: Mode,
    has_stayed_foreign: bool,
) -> Result<SlotStep, Obstacle<NodeId>> {
    let SlotPair { source, target, from, to } = *states;
    match mode {
        Mode::Forward => protocol::forward(states),
        Mode::Reverse => protocol::forward(&SlotPair { source: target, target: source, from: to, to: from }),
        Mode::ReturnKeys => match protocol::back(states) {
            // Only clear the flags, so that the rollback can end. A later repair can fix the ownership.
            Err(obstacle) if has_stayed_foreign && is_foreign(&obstacle) => protocol::abandon(states),
            next => next,
        },
    }
}

/// Returns whether `step` can be postponed, because the slot's owner still has all its keys and serves it as usual.
fn can_wait(states: &SlotPair<'_, NodeId>, mode: Mode, step: SlotStep) -> bool {
    let SlotPair { source, target, .. } = *states;
    let (owner, other) = if mode == Mode::Reverse { (target, source) } else { (source, target) };
    let is_intact = owner.is_stable_owner() && other.keys == 0 && !other.is_owner();
    is_intact && matches!(step, SlotStep::Import | SlotStep::Migrate)
}

/// Returns whether the obstacle is that the slot is unassigned or has an unexpected owner.
const fn is_foreign(obstacle: &Obstacle<NodeId>) -> bool {
    matches!(obstacle, Obstacle::OwnedElsewhere { .. } | Obstacle::Unowned { .. })
}

/// The steps that a migration has taken since keys last moved. A `T` holds all steps of one iteration.
///
/// The loop gives up after a timeout, which it restarts on progress. Other steps than last time usually mean progress.
/// But if the loop chooses A, B, A, B and so on while no key moves, the timeout must run out. A and B therefore each
/// count as progress only [`VISITS_MAX`] times.
#[derive(Default)]
pub(super) struct StepHistory<T> {
    /// The number of key batches that had been migrated at the last call of `record`.
    batches_sent: u64,
    /// The steps of each iteration that counted as progress, oldest first.
    visited: Vec<T>,
}

impl<T: Clone + PartialEq> StepHistory<T> {
    /// Records one iteration and returns whether it is progress: keys have moved since the last call, or `steps` have
    /// changed and are not part of a cycle. `batches_sent` is the total number of key batches migrated so far.
    pub fn record(&mut self, steps: &T, batches_sent: u64) -> bool {
        if batches_sent != self.batches_sent {
            self.batches_sent = batches_sent;
            // Keys have moved. With an empty history, any steps count as progress below.
            self.visited.clear();
        }
        let visits = self.visited.iter().filter(|earlier| *earlier == steps).count();
        let is_progress = self.visited.last() != Some(steps) && visits < VISITS_MAX;
        if is_progress {
            self.visited.push(steps.clone());
        }
        is_progress
    }
}

/// The slots that a stop leaves on the source, when the rollout is paused, aborted or interrupted.
///
/// A migration first sends `SETSLOT IMPORTING` to the target for all its slots, and then moves them in turns. Suppose
/// that a pause arrives while slots 0-9 of 0-99 are moving. Those ten finish their move. Slots 10-99 are still waiting,
/// so they are closed on the target, and stay on the source. For that, the loop passes each [`Decision`] after a stop
/// request through [`Self::withhold`].
#[derive(Default)]
pub(super) struct UnmovedSlots {
    /// The waiting slots that a probe has shown as `IMPORTING` and without keys on the target.
    seen_empty: SlotSet,
    /// The slots that are back in their original state on both nodes.
    pub(super) closed: SlotSet,
}

impl UnmovedSlots {
    /// Changes `decision` so that the waiting slots are closed on the target, instead of being set to `MIGRATING` on
    /// the source. `changes` records what this attempt has changed on the servers so far.
    ///
    /// A slot takes two calls. The first adds the step that closes it, and one after the next probe finds it without a
    /// flag and adds it to `closed`. A waiting slot has no keys on the target, as far as the probe shows.
    fn withhold(&mut self, job: &Job, target: &NodeProbe, changes: &Changes, decision: &mut Decision) {
        // The driver commits each claim to the Raft log before it sends `SETSLOT NODE` to the target.
        let claimed = job.progress.claim(job.action.id).map(|claim| claim.keys).unwrap_or_default();
        let claimed: SlotSet = claimed.into_iter().map(|(slot, _)| slot).collect();
        // Redis 8.4 reports 0 keys for a slot that it neither owns nor imports. An earlier attempt may have moved keys
        // to the target, and a failover may since have cleared the `IMPORTING` flag. Leaving such a slot on the source
        // would strand those keys, so it must first be seen empty while it is `IMPORTING`.
        let may_hide_keys = target.hides_unowned_keys() && !changes.is_first_attempt(job);

        let mut withheld = SlotSet::new();
        let mut closing: Vec<Slot> = Vec::new();
        for &slot in &decision.waiting {
            if claimed.contains(slot) {
                // The target may already have been instructed to own this slot, so its move must finish.
                continue;
            }
            if target.flag(slot).is_some() {
                // The slot is still `IMPORTING`, so close it now.
                self.seen_empty.insert(slot);
                closing.push(slot);
                withheld.insert(slot);
            } else if !may_hide_keys || self.seen_empty.contains(slot) {
                // The slot has no flag and no keys on the target, so nothing is left to do.
                self.closed.insert(slot);
                withheld.insert(slot);
            }
        }

        // Cancel the planned steps of the withheld slots. A slot that may have hidden keys is not among them. It keeps
        // its step `Import`, so that the next probe can count its keys.
        for slots in decision.steps.values_mut() {
            slots.retain(|slot| !withheld.contains(*slot));
        }
        // Steps are grouped by the direction of the move and the command. `Forward` is from the source to the target.
        decision.steps.entry((Mode::Forward, SlotStep::CloseTarget)).or_default().extend(closing);
        decision.steps.retain(|_, slots| !slots.is_empty());
        decision.waiting.retain(|slot| !withheld.contains(*slot) && !claimed.contains(*slot));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternating_steps_stop_counting_until_keys_move() {
        let mut history = StepHistory::default();
        let progress = ['a', 'a', 'b', 'a', 'b', 'a', 'b', 'a', 'b', 'c'].map(|step| history.record(&step, 0));
        assert_eq!(progress, [true, false, true, true, true, true, true, false, false, true]);
        assert!(history.record(&'a', 1));
    }
}
