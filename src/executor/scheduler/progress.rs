//! What only the leader knows about a rollout: driver results, retry timers and reports that are not committed yet.
//!
//! The runner writes to `LocalProgress`, and the scheduler reads it to choose the next step. Before each step,
//! `observe` drops what the replicated rollout has made obsolete. A new leader starts with an empty value, and calls
//! the driver again for each action that is *in flight*, which means that its intent is committed but its outcome is
//! not.
//!
//! An action that does not succeed is retried in one of three ways:
//!
//! - After a transient error, it stays in flight for a few more attempts, and then fails (`retry_later`).
//! - If it is *incomplete*, or partly applied, it stays in flight and is retried without a limit (`mark_incomplete`).
//! - If it could not begin, or a rollback could not undo it, it is *deferred* and begins anew later (`defer`).
//!
//! A `Cause` is the explanation of a failure or a wait that operators see.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionId, ActionState, Arrival, Cause, DataLossReport, Instant, NodeId, Rollout, RolloutState, Route, SlotSet,
};
use slotkeeper_driver::{StopSignal, Transfer};

use super::limits;
use crate::executor::backoff::{AutomaticBackoff, RecoveryWait};
use crate::executor::memory::Reservations;
use crate::executor::rate_limit::SlotRateLimiter;

/// Attempts after which a transient error fails the action.
pub const ATTEMPTS_MAX: u32 = 5;
/// Base of the exponential backoff after a transient error.
const RETRY_MS: u64 = 250;
/// Base and maximum of the exponential backoff for deferred actions: those that could not begin or be reverted.
const DEFER_MS: u64 = 1_000;
const DEFER_MS_MAX: u64 = 30_000;
/// The backoff of deferred and partly applied actions stops doubling after this many retries.
const DOUBLINGS_MAX: u32 = 5;
/// Maximum retry delay for partly applied actions. It is short because partly migrated slots affect clients, and these
/// retries add no audit records.
const INCOMPLETE_MS_MAX: u64 = 5_000;
/// Actions that keep failing to revert are retried so that, together, they average one retry per this interval. Each
/// retry adds two records to the audit log, which has a limited size.
const DEFER_SPACING_MS: u64 = 10_000;
/// How long an abort retries partly applied actions. With the attempt that is then running, it ends within a minute.
const ABORT_RETRY_MS: u64 = 20_000;

/// The part of a rollout's progress that is not replicated. Times are milliseconds on a monotonic clock.
#[derive(Debug)]
pub struct LocalProgress {
    pub rate_limiter: SlotRateLimiter,
    /// Actions that this leader has begun but not yet passed to the driver.
    pub undispatched: BTreeSet<ActionId>,
    /// Actions with a pending driver call.
    pub executing: BTreeSet<ActionId>,
    /// Actions whose success is not committed yet, with the time they finished.
    pub executed: BTreeMap<ActionId, u64>,
    /// For the moves in `executed` that have stopped early, the slots that have not moved.
    pub unmoved: BTreeMap<ActionId, SlotSet>,
    /// The signal of each move in flight. It outlasts the retries of the move.
    pub stops: BTreeMap<ActionId, StopSignal>,
    /// The operator's rate limit when the stops were last requested.
    pub(super) throttle: Option<u32>,
    /// Actions in flight whose last driver call failed and will be retried.
    pub retries: BTreeMap<ActionId, Backoff>,
    /// Actions whose failure is not committed yet.
    pub failed: BTreeMap<ActionId, Cause>,
    /// Actions that were due to fail while the rollout was blocked or paused. A resume retries the failed actions, and
    /// must cover these even if their failure is committed after it.
    pub failed_before_resume: BTreeSet<ActionId>,
    /// Actions that could not begin or could not be reverted, and will be begun again later.
    pub deferred: BTreeMap<ActionId, (Backoff, Cause)>,
    /// Actions that the driver left partly applied.
    pub incomplete: BTreeMap<ActionId, Cause>,
    /// Whether an attempt has left an action incomplete since the cause of a blocked rollout was last chosen.
    pub has_new_stall: bool,
    /// The driver's request to block the rollout.
    pub block: Option<Cause>,
    /// The driver's request to abort the rollout.
    pub abort: Option<Cause>,
    /// The last blocking cause that was committed in the current rollout state.
    pub reported: Option<Cause>,
    /// When any cause was last committed.
    pub reported_at_ms: u64,
    /// What an action in flight is waiting for.
    pub waiting: Option<Cause>,
    /// The oldest uncommitted warning.
    pub warning: Option<Cause>,
    /// The oldest uncommitted data loss report.
    pub data_loss: Option<DataLossReport>,
    /// Whether urgent work waits for the rollout to stop.
    pub must_yield: bool,
    /// Whether that work closes the slots of a move that cannot finish, so that the move may be left as it is.
    pub yields_to_repair: bool,
    /// The promotions in a cache that would lose values if they began now.
    pub held_promotions: BTreeSet<ActionId>,
    /// The replicas that the plan has added to a cache, and that are still being filled.
    pub filling: BTreeSet<NodeId>,
    /// The limit on concurrent actions that query every primary.
    pub surveys_max: usize,
    /// The nodes to remove that are primaries and still have replicas.
    pub followed_primaries: BTreeSet<NodeId>,
    /// The last successful atomic transfer between each source and target shard. An entry is removed when the next move
    /// between those shards begins.
    pub transfers: BTreeMap<Route, Transfer>,
    /// The back-off that applies besides the policy's, if the executor has one.
    pub automatic_backoff: Option<AutomaticBackoff>,
    /// The memory that is set aside on the targets for the moves in flight.
    pub reservations: Reservations,
    /// Set while a node exceeds a back-off limit.
    pub recovery_wait: Option<RecoveryWait>,
    /// Set while no move may begin because a shard is down, or must first finish its moves to show its free memory.
    pub outage: Option<OutageWait>,
    /// The keys that the actions in `executed` have brought to their targets. They are committed with the outcome.
    pub arrivals: BTreeMap<ActionId, Arrival>,
    /// The state of the rollout at the previous call of `observe`.
    last_state: Option<RolloutState>,
    /// When this leader first saw `last_state`.
    state_since_ms: u64,
    /// The start of each action in flight, on the wall clock and on the monotonic clock. The latter is negative if the
    /// action began before this leader took over.
    since_ms: BTreeMap<ActionId, (Instant, i64)>,
}

/// The state of a rollout that waits for a shard.
#[derive(Debug)]
pub struct OutageWait {
    pub since_ms: u64,
    pub next_check_ms: u64,
    /// What to report. A brief outage is not reported.
    pub cause: Option<Cause>,
}

/// The number of failed attempts at an action, and the earliest time for the next one.
#[derive(Clone, Debug)]
pub struct Backoff {
    pub attempts: u32,
    pub not_before_ms: u64,
}

impl LocalProgress {
    pub const fn new(now_ms: u64) -> Self {
        Self {
            rate_limiter: SlotRateLimiter::new(now_ms),
            executing: BTreeSet::new(),
            executed: BTreeMap::new(),
            unmoved: BTreeMap::new(),
            stops: BTreeMap::new(),
            throttle: None,
            retries: BTreeMap::new(),
            failed: BTreeMap::new(),
            failed_before_resume: BTreeSet::new(),
            deferred: BTreeMap::new(),
            undispatched: BTreeSet::new(),
            data_loss: None,
            has_new_stall: false,
            block: None,
            incomplete: BTreeMap::new(),
            reported: None,
            reported_at_ms: now_ms,
            waiting: None,
            warning: None,
            transfers: BTreeMap::new(),
            automatic_backoff: None,
            reservations: Reservations::new(),
            recovery_wait: None,
            outage: None,
            arrivals: BTreeMap::new(),
            last_state: None,
            state_since_ms: now_ms,
            abort: None,
            must_yield: false,
            yields_to_repair: false,
            held_promotions: BTreeSet::new(),
            filling: BTreeSet::new(),
            surveys_max: limits::SURVEYS_MAX,
            followed_primaries: BTreeSet::new(),
            since_ms: BTreeMap::new(),
        }
    }

    /// Updates the local progress to match the replicated `rollout`, dropping entries that no longer apply. The wall
    /// clock `now` is only used to compute how long newly seen actions have been in flight.
    pub fn observe(&mut self, rollout: &Rollout, now_ms: u64, now: Instant) {
        let in_flight: BTreeMap<ActionId, Instant> =
            rollout.in_flight().map(|id| (id, rollout.actions[&id].since)).collect();
        self.forget_ended_actions(&in_flight);
        self.track_failures_before_resume(rollout);
        self.update_deferred(rollout, now_ms);
        if self.last_state.is_none() {
            // The moves that a new leader finds have begun under this limit, so it must not count as newly lowered.
            self.throttle = rollout.slots_per_second;
        }
        if self.last_state != Some(rollout.state) {
            self.enter_state(rollout.state, now_ms);
        }
        // The driver's request to abort must not interrupt a rollback.
        if rollout.is_ending() {
            self.abort = None;
        }
        for (id, since) in in_flight {
            self.since_ms.entry(id).or_insert_with(|| (since, signed(now_ms) - signed(now.since_ms(since))));
        }
    }

    /// Drops the entries of the actions whose outcome has been committed. `in_flight` has the start of each other one.
    fn forget_ended_actions(&mut self, in_flight: &BTreeMap<ActionId, Instant>) {
        // Another start time means that the action has ended and begun again.
        self.since_ms.retain(|id, (since, _)| in_flight.get(id) == Some(since));
        self.executed.retain(|id, _| in_flight.contains_key(id));
        self.unmoved.retain(|id, _| in_flight.contains_key(id));
        self.stops.retain(|id, _| in_flight.contains_key(id));
        self.arrivals.retain(|id, _| in_flight.contains_key(id));
        self.retries.retain(|id, _| in_flight.contains_key(id));
        self.failed.retain(|id, _| in_flight.contains_key(id));
        self.incomplete.retain(|id, _| in_flight.contains_key(id));
    }

    /// Keeps only the deferred actions that the rollout still has to begin.
    fn update_deferred(&mut self, rollout: &Rollout, now_ms: u64) {
        if self.deferred.keys().any(|id| rollout.state_of(*id) == Some(ActionState::Reverted)) {
            // A revert that failed earlier has now succeeded. The problem may be fixed, so retry the other deferred
            // actions immediately.
            for (retry, _) in self.deferred.values_mut() {
                retry.not_before_ms = retry.not_before_ms.min(now_ms);
            }
        }
        if rollout.state == RolloutState::Running {
            self.deferred.retain(|id, _| rollout.is_pending(*id));
        } else {
            // Keep the entry during a retry, so that the reported cause stays the same.
            self.deferred
                .retain(|id, _| rollout.state_of(*id) == Some(ActionState::Reverting) || rollout.is_revertible(*id));
        }
    }

    /// Resets what applied only to the rollout's previous state.
    fn enter_state(&mut self, state: RolloutState, now_ms: u64) {
        self.last_state = Some(state);
        self.state_since_ms = now_ms;
        // The state machine clears `rollout.cause` when the rollout changes state, so the cause must be reported again
        // if it still applies.
        self.reported = None;
        self.recovery_wait = None;
        self.outage = None;
        // The servers may have changed during a pause, so do not merge moves on the basis of earlier transfers.
        self.transfers.clear();
        // The rollout was resumed, so forget the errors that blocked it and retry deferred actions.
        if state == RolloutState::Running {
            self.block = None;
            self.deferred.clear();
        }
        // Retry incomplete actions immediately after a resume, an abort or a rollback.
        if !matches!(state, RolloutState::Pausing | RolloutState::Paused | RolloutState::Blocked) {
            for id in std::mem::take(&mut self.incomplete).into_keys() {
                self.retries.remove(&id);
            }
        }
    }

    /// Maintains `failed_before_resume`. An action leaves that set once it runs again.
    fn track_failures_before_resume(&mut self, rollout: &Rollout) {
        let is_pending =
            |id: &ActionId| matches!(rollout.state_of(*id), Some(ActionState::Begun | ActionState::Failed));
        self.failed_before_resume.retain(|id| is_pending(id) && !self.executing.contains(id));
        if matches!(rollout.state, RolloutState::Blocked | RolloutState::Pausing | RolloutState::Paused) {
            self.failed_before_resume.extend(self.failed.keys());
        }
        // The scheduler fails these actions instead of starting them.
        if !rollout.data_loss.unacknowledged().is_empty() {
            self.failed_before_resume.extend(&self.undispatched);
        }
    }

    /// Returns when the shards are checked again, if no action may begin until then because one is overloaded or down.
    pub(super) fn find_next_shard_check(&self, now_ms: u64) -> Option<u64> {
        let recovery_check_ms = self.recovery_wait.as_ref().map(|wait| wait.next_check_ms);
        let outage_check_ms = self.outage.as_ref().map(|wait| wait.next_check_ms);
        recovery_check_ms.into_iter().chain(outage_check_ms).find(|check_ms| *check_ms > now_ms)
    }

    /// Returns the time at which the action will have been in flight for `ms` milliseconds.
    pub(super) fn in_flight_for(&self, id: ActionId, ms: u64) -> Option<u64> {
        self.since_ms.get(&id).map(|(_, since)| since.saturating_add_unsigned(ms).max(0).unsigned_abs())
    }

    /// Schedules a retry after a transient error, or fails the action after [`ATTEMPTS_MAX`] attempts.
    pub fn retry_later(&mut self, id: ActionId, cause: Cause, now_ms: u64) {
        let attempts = self.retries.get(&id).map_or(0, |retry| retry.attempts) + 1;
        if attempts >= ATTEMPTS_MAX {
            self.failed.insert(id, Cause { message: format!("{} ({attempts} attempts)", cause.message), ..cause });
        } else {
            let not_before_ms = now_ms + (RETRY_MS << (attempts - 1));
            self.retries.insert(id, Backoff { attempts, not_before_ms });
        }
    }

    /// Schedules a retry and resets the count of failed attempts.
    pub fn retry_at(&mut self, id: ActionId, not_before_ms: u64) {
        self.retries.insert(id, Backoff { attempts: 0, not_before_ms });
    }

    /// Returns whether an abort has waited long enough, and leaves partly applied actions to a repair.
    pub fn is_abort_overdue(&self, now_ms: u64) -> bool {
        self.last_state == Some(RolloutState::Aborting) && now_ms >= self.state_since_ms + ABORT_RETRY_MS
    }

    /// Schedules a retry of a partly applied action. Only an abort or a repair ends these retries.
    pub fn mark_incomplete(&mut self, id: ActionId, cause: Cause, now_ms: u64) {
        self.incomplete.insert(id, cause);
        self.has_new_stall = true;
        let attempts = self.retries.get(&id).map_or(0, |retry| retry.attempts) + 1;
        let not_before_ms = now_ms + (DEFER_MS << (attempts - 1).min(DOUBLINGS_MAX)).min(INCOMPLETE_MS_MAX);
        self.retries.insert(id, Backoff { attempts, not_before_ms });
    }

    /// Postpones an action that could not begin or could not be reverted.
    pub fn defer(&mut self, id: ActionId, cause: Cause, now_ms: u64) {
        let attempts = self.deferred.get(&id).map_or(0, |(deferred, _)| deferred.attempts) + 1;
        let persistent = self.deferred.values().filter(|(deferred, _)| deferred.attempts >= ATTEMPTS_MAX).count();
        let spacing_ms = if attempts > ATTEMPTS_MAX { DEFER_SPACING_MS * persistent as u64 } else { 0 };
        let not_before_ms = now_ms + (DEFER_MS << (attempts - 1).min(DOUBLINGS_MAX)).min(DEFER_MS_MAX).max(spacing_ms);
        self.deferred.insert(id, (Backoff { attempts, not_before_ms }, cause));
    }
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}
