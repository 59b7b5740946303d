//! What only the leader knows about a rollout: driver results, retry timers and reports that are not committed yet.
//!
//! A *rollout* is the execution of a plan, which consists of *actions* such as one move of slots. The *runner* is the
//! leader's loop that executes it. For each action, the runner commits through Raft that it begins, calls the *driver*
//! to change the servers, and commits the outcome. Between the two commits, the action is *in flight*. Its ID then
//! passes through `undispatched` and `executing`, and ends in `executed` or `failed`.
//!
//! The runner writes to `LocalProgress`. The *scheduler*, a pure function, reads it to choose the runner's next step.
//! Before each step, `observe` drops what has been committed meanwhile. A new leader starts with an empty value, and
//! calls the driver again for each action in flight.
//!
//! An action that does not succeed is retried in one of three ways:
//!
//! - After a transient error, it stays in flight for a few more attempts, and then fails (`retry_later`).
//! - If it is *incomplete*, or partly applied, it stays in flight and is retried without a limit (`mark_incomplete`).
//! - If it could not begin, or a rollback could not undo it, it is *deferred* and begins again later (`defer`).
//!
//! A `Cause` is the explanation of a failure or a wait that operators see.
//!
//! The rollout's state decides what is kept. It is `Running`, is paused by an operator (`Pausing`, then `Paused`), is
//! `Blocked` by an obstacle, or is *ending*: `Aborting` begins nothing more, and `RollingBack` *reverts* the finished
//! actions. An operator or the runner *resumes* a paused or blocked rollout, which makes its failed actions pending
//! again.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionId, ActionState, Arrival, Cause, DataLossReport, Instant, NodeId, Rollout, RolloutState, Route, SlotSet,
};
use slotkeeper_driver::{StopSignal, Transfer};

use super::limits;
use crate::executor::backoff::{AutomaticBackoff, RecoveryWait};
use crate::executor::memory::Reservations;
use crate::executor::rate_limit::SlotRateLimiter;

/// Attempts after which a transient error fails the action. A deferred action that has had as many counts as
/// *persistent*: a running rollout then blocks, and a rollback retries it less often.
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
    /// The token bucket that limits how many slots begin to move per second.
    pub rate_limiter: SlotRateLimiter,
    /// Actions that this leader has begun but not yet passed to the driver.
    pub undispatched: BTreeSet<ActionId>,
    /// Actions with a pending driver call.
    pub executing: BTreeSet<ActionId>,
    /// Actions whose driver call has succeeded but whose success is not committed yet, with the time they finished.
    pub executed: BTreeMap<ActionId, u64>,
    /// For each move in `executed` that has stopped early, for example for a pause, the slots that are still on its
    /// source.
    pub unmoved: BTreeMap<ActionId, SlotSet>,
    /// For each move in flight, the signal with which the runner asks the driver to stop it early. A retry of the move
    /// gets the same signal, so a request is not lost.
    pub stops: BTreeMap<ActionId, StopSignal>,
    /// The operator's limit in slots per second when the scheduler's `request_stops` last ran. If the operator has
    /// lowered it since, that function stops the running moves. `None` means no limit.
    pub(super) throttle: Option<u32>,
    /// Actions in flight whose last driver call failed and will be retried.
    pub retries: BTreeMap<ActionId, Backoff>,
    /// Actions whose failure is not committed yet.
    pub failed: BTreeMap<ActionId, Cause>,
    /// Actions whose failure the driver has reported while the rollout was blocked or paused.
    ///
    /// A resume retries only the actions whose failure is committed by then. Suppose that action 7 fails, the operator
    /// resumes, and only then is the failure committed. Action 7 would stay failed, and would block the rollout again.
    /// The scheduler therefore commits another retry when it finds an action of this set failed in a running rollout.
    pub failed_before_resume: BTreeSet<ActionId>,
    /// Actions that could not begin or could not be reverted, each with the time of its next attempt and its last
    /// error.
    pub deferred: BTreeMap<ActionId, (Backoff, Cause)>,
    /// Actions that the driver left partly applied, each with its last error. Their timers are in `retries`.
    pub incomplete: BTreeMap<ActionId, Cause>,
    /// Whether `mark_incomplete` was called since the runner last handled a `Block` step, which commits that the
    /// rollout is blocked and why. The scheduler then updates that cause, so that operators see the latest error.
    pub has_new_stall: bool,
    /// The driver's request to block the rollout.
    pub block: Option<Cause>,
    /// The driver's request to abort the rollout.
    pub abort: Option<Cause>,
    /// The cause of the last `Block` step that was committed in the current rollout state. It keeps the same cause from
    /// being committed again.
    pub reported: Option<Cause>,
    /// When any cause was last committed.
    pub reported_at_ms: u64,
    /// What an action in flight is waiting for.
    pub waiting: Option<Cause>,
    /// The oldest uncommitted warning.
    pub warning: Option<Cause>,
    /// The oldest uncommitted data loss report.
    pub data_loss: Option<DataLossReport>,
    /// Whether more urgent work, such as a failover plan, waits for the rollout to stop.
    pub must_yield: bool,
    /// Whether that work is a plan that repairs or assigns slots. It will also close the slots that a stuck move has
    /// left `MIGRATING`, so the runner may give that move up.
    pub yields_to_repair: bool,
    /// The promotions of replicas that must not begin yet, because the leader is still copying values to or from their
    /// shard. Only a *cache* has these, whose standalone servers cannot migrate keys themselves.
    pub held_promotions: BTreeSet<ActionId>,
    /// The replicas that the plan has added to a cache, and to which the leader is still copying their primary's
    /// values. The rollout does not complete before this is empty.
    pub filling: BTreeSet<NodeId>,
    /// The limit on concurrent *surveys*, which are actions that query every primary, such as joins and promotions. It
    /// falls as the cluster grows.
    pub surveys_max: usize,
    /// The nodes to remove that are primaries and still have replicas, for example after a failover. A primary cannot
    /// leave before its replicas, so the scheduler removes these last.
    pub followed_primaries: BTreeSet<NodeId>,
    /// The size and duration of the last successful atomic slot migration between each source and target shard. The
    /// scheduler uses them to decide how many moves to combine into the next one, and the entry is then removed.
    pub transfers: BTreeMap<Route, Transfer>,
    /// Delays moves while their servers seem overloaded. Only the `apply` command without a controller group has this.
    pub automatic_backoff: Option<AutomaticBackoff>,
    /// The memory that is set aside on the targets for the moves in flight.
    pub reservations: Reservations,
    /// Set while no move may begin because a node exceeds a limit on latency, memory or replica lag.
    pub recovery_wait: Option<RecoveryWait>,
    /// Set while no move may begin because a shard is down, or because a target has too little free memory for now.
    pub outage: Option<OutageWait>,
    /// For each move in `executed`, how many keys its slots had on the target. The counts are committed with the
    /// outcome, so that a later loss can be detected.
    pub arrivals: BTreeMap<ActionId, Arrival>,
    /// The state of the rollout at the previous call of `observe`.
    last_state: Option<RolloutState>,
    /// When this leader first saw `last_state`.
    state_since_ms: u64,
    /// When each action in flight began. A move in a cache stays in flight for a set time from then, during which
    /// clients can still read from the previous owner.
    starts: BTreeMap<ActionId, ActionStart>,
}

/// The start of an action on both clocks.
#[derive(Debug)]
struct ActionStart {
    /// The wall-clock time that the rollout has on record.
    recorded_at: Instant,
    /// The same moment on this runner's monotonic clock. It is negative if the action began before the runner started.
    monotonic_ms: i64,
}

/// The state of a rollout that waits for a shard.
#[derive(Debug)]
pub struct OutageWait {
    /// When the wait began.
    pub since_ms: u64,
    /// When the runner asks the servers again.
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
            starts: BTreeMap::new(),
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
            // This is the first call for this rollout. Its moves in flight have begun under the present limit. If
            // `throttle` stayed `None`, `request_stops` would take that limit for a new one, and stop them.
            self.throttle = rollout.slots_per_second;
        }
        if self.last_state != Some(rollout.state) {
            self.enter_state(rollout.state, now_ms);
        }
        // Drop the driver's request to abort. An abort already fulfills it, and it must not cut a rollback short.
        if rollout.is_ending() {
            self.abort = None;
        }
        for (id, since) in in_flight {
            // Convert each start only once, so that a later jump of the wall clock does not move the timers.
            let monotonic_ms = signed(now_ms) - signed(now.since_ms(since));
            self.starts.entry(id).or_insert(ActionStart { recorded_at: since, monotonic_ms });
        }
    }

    /// Drops the entries of the actions whose outcome has been committed. `in_flight` has the start of each other one.
    fn forget_ended_actions(&mut self, in_flight: &BTreeMap<ActionId, Instant>) {
        // Another start time means that the action has ended and begun again.
        self.starts.retain(|id, start| in_flight.get(id) == Some(&start.recorded_at));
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
            // A pending action has not begun, or has stopped early. Any other has begun after all.
            self.deferred.retain(|id, _| rollout.is_pending(*id));
        } else {
            // Keep the actions that a rollback has yet to undo. That includes one whose revert is being retried, so
            // that its count of attempts and the reported cause stay the same.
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

    /// Maintains `failed_before_resume`.
    fn track_failures_before_resume(&mut self, rollout: &Rollout) {
        // An action stays in the set while its failure is uncommitted (`Begun`), or committed and not retried
        // (`Failed`). It leaves when a retry has reset its state, or when the driver executes it again.
        let awaits_retry =
            |id: &ActionId| matches!(rollout.state_of(*id), Some(ActionState::Begun | ActionState::Failed));
        self.failed_before_resume.retain(|id| awaits_retry(id) && !self.executing.contains(id));
        if matches!(rollout.state, RolloutState::Blocked | RolloutState::Pausing | RolloutState::Paused) {
            self.failed_before_resume.extend(self.failed.keys());
        }
        // Keys were lost, and no operator has acknowledged that yet. The scheduler then fails the actions that have
        // begun but have not reached the driver. The operator's resume must retry those too.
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

    /// Returns the time at which the action will have been in flight for `ms` milliseconds, or `None` if it is not in
    /// flight.
    pub(super) fn in_flight_for(&self, id: ActionId, ms: u64) -> Option<u64> {
        let start = self.starts.get(&id)?;
        let due_ms = start.monotonic_ms.saturating_add_unsigned(ms);
        // A time from before the runner started becomes 0, which is in the past too.
        Some(due_ms.max(0).unsigned_abs())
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

    /// Schedules a retry and resets the count of failed attempts. This is for failures that must not count against
    /// `ATTEMPTS_MAX`, such as those while a node rejoins at a new address.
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
        let not_before_ms = now_ms + doubled_delay_ms(attempts).min(INCOMPLETE_MS_MAX);
        self.retries.insert(id, Backoff { attempts, not_before_ms });
    }

    /// Postpones an action that could not begin or could not be reverted.
    pub fn defer(&mut self, id: ActionId, cause: Cause, now_ms: u64) {
        let attempts = self.deferred.get(&id).map_or(0, |(deferred, _)| deferred.attempts) + 1;
        // A rollback retries without a limit. If N actions keep failing, each waits N times `DEFER_SPACING_MS`, so that
        // the rate of their audit records does not grow with their number. This may exceed `DEFER_MS_MAX`.
        let persistent = self.deferred.values().filter(|(deferred, _)| deferred.attempts >= ATTEMPTS_MAX).count();
        let spacing_ms = if attempts > ATTEMPTS_MAX { DEFER_SPACING_MS * persistent as u64 } else { 0 };
        let not_before_ms = now_ms + doubled_delay_ms(attempts).min(DEFER_MS_MAX).max(spacing_ms);
        self.deferred.insert(id, (Backoff { attempts, not_before_ms }, cause));
    }
}

/// Returns the delay after `attempts` failed attempts: `DEFER_MS` after the first, and twice as much after each other.
fn doubled_delay_ms(attempts: u32) -> u64 {
    DEFER_MS << (attempts - 1).min(DOUBLINGS_MAX)
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}
