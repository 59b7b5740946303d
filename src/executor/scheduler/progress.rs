//! What only the leader knows about a rollout: driver results, retry timers and reports that are not committed yet.
//!
//! The runner writes to `LocalProgress`, and brings it up to date with the replicated rollout before each step. The
//! scheduler reads it to choose that step. A new leader starts with an empty value, and calls the driver again for each
//! action in flight.
//!
//! An action that has not succeeded is tried again:
//!
//! | What happened | Function | Delays in seconds | End |
//! |---|---|---|---|
//! | A transient error | `retry_later` | 0.25, 0.5, 1, 2 | The fifth error fails the action |
//! | It is partly applied | `mark_incomplete` | 1, 2, 4, 5, 5, ... | An abort or a repair gives it up |
//! | It could not begin or be reverted | `defer` | 1, 2, 4, 8, 16, 30, ... | The rollout blocks; a rollback goes on |

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionId, ActionState, Activity, Arrival, Cause, DataLossReport, Instant, NodeId, PlanState, Rollout, Route,
    SlotSet,
};
use slotkeeper_driver::saves::SaveLog;
use slotkeeper_driver::{StopSignal, Transfer};

use super::limits;
use crate::controller::Windows;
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

/// How long a rollout waits for silent nodes after the last attempt at an action, before it is blocked.
const RECOVERY_WAIT_MS: u64 = 8_000;

/// How long an abort retries partly applied actions. With the attempt that is then running, it ends within a minute.
const ABORT_RETRY_MS: u64 = 20_000;

/// The part of a rollout's progress that is not replicated. Times are milliseconds on a monotonic clock.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct LocalProgress {
    // Where each action in flight is. It passes through `undispatched` and `executing` to `executed` or `failed`.
    //
    /// Actions that this leader has begun but not yet passed to the driver.
    pub undispatched: BTreeSet<ActionId>,
    /// Actions with a pending driver call.
    pub executing: BTreeSet<ActionId>,
    /// Actions whose driver call has succeeded but whose success is not committed yet, with the time they finished.
    pub executed: BTreeMap<ActionId, u64>,
    /// Actions whose failure is not committed yet.
    pub failed: BTreeMap<ActionId, Cause>,
    /// For each move in `executed` that has stopped early, for example for a pause, the slots that are still on its
    /// source.
    pub unmoved: BTreeMap<ActionId, SlotSet>,
    /// For each move in `executed`, how many keys its slots had on the target. The counts are committed with the
    /// outcome, so that a later loss can be detected.
    pub arrivals: BTreeMap<ActionId, Arrival>,
    /// For each move in flight, the signal with which the runner asks the driver to stop it early. A retry of the move
    /// gets the same signal, so a request is not lost.
    pub stop_signals: BTreeMap<ActionId, StopSignal>,
    /// When each action in flight began.
    starts: BTreeMap<ActionId, ActionStart>,

    // Actions that are tried again.
    //
    /// Actions in flight whose last driver call failed and will be retried.
    pub retries: BTreeMap<ActionId, Backoff>,
    /// Actions that the driver left partly applied, each with its last error. Their timers are in `retries`.
    pub incomplete: BTreeMap<ActionId, Cause>,
    /// Whether an incomplete action has failed again since the runner last handled a `Block` step.
    pub has_new_incomplete_error: bool,
    /// Actions that could not begin or could not be reverted.
    pub deferred: BTreeMap<ActionId, Deferral>,
    /// Actions that have failed while the rollout was blocked or paused. A resume retries only the failures that are
    /// committed by then, so the scheduler retries these if the resume has missed them.
    pub failed_before_resume: BTreeSet<ActionId>,

    // What the driver has reported, and the scheduler has yet to commit.
    //
    /// The driver's request to block the rollout.
    pub block_request: Option<Cause>,
    /// The driver's request to abort the rollout.
    pub abort_request: Option<Cause>,
    /// What an action in flight is waiting for.
    pub action_wait: Option<Cause>,
    /// The oldest uncommitted warning.
    pub warning: Option<Cause>,
    /// The oldest uncommitted data loss report.
    pub data_loss: Option<DataLossReport>,

    // What this leader has told operators.
    //
    /// The cause of the last `Block` step that was committed in the current rollout state. It keeps the same cause from
    /// being committed again.
    pub last_block: Option<Cause>,
    /// When any cause was last committed.
    pub cause_committed_at_ms: u64,

    // What limits the next moves.
    //
    /// The token bucket that limits how many slots begin to move per second.
    pub rate_limiter: SlotRateLimiter,
    /// The operator's limit at the previous call of `request_stops`, which stops the moves if it has fallen since.
    pub(super) last_slots_per_second: Option<u32>,
    /// Delays moves while their servers seem overloaded. Only the `apply` command without a controller group has this.
    pub automatic_backoff: Option<AutomaticBackoff>,
    /// Set while no move may begin because a node exceeds a limit on latency, memory or replica lag.
    pub recovery_wait: Option<RecoveryWait>,
    /// Set while no action may begin because a shard is down, or because a target has too little free memory for now or
    /// is saving its keys.
    pub outage: Option<OutageWait>,
    /// The memory that is set aside on the targets for the moves in flight.
    pub reservations: Reservations,
    /// The size and duration of the last successful atomic slot migration between each source and target shard. The
    /// scheduler uses them to decide how many moves to combine into the next one, and the entry is then removed.
    pub transfers: BTreeMap<Route, Transfer>,

    // Whether the moved keys are on disk.
    //
    /// What the driver has seen of the targets' disks since the last key has moved.
    pub saves: SaveLog,
    /// Since when the rollout has waited for saves. That wait also holds up its end.
    pub saving_since_ms: Option<u64>,

    // Facts about the cluster, which the runner refreshes before each step.
    //
    /// The time windows of the plan.
    pub windows: Windows,
    /// Whether more urgent work, such as a failover plan, waits for the rollout to stop.
    pub must_yield: bool,
    /// Whether that work is a plan that repairs or assigns slots. It will also close the slots that a stuck move has
    /// left `MIGRATING`, so the runner may give that move up.
    pub yields_to_repair: bool,
    /// Whether it must yield to a plan that ends an outage.
    pub yields_to_outage: bool,
    /// What the runner has seen of the servers while the rollout was blocked.
    pub health: HealthWatch,
    /// The promotions of replicas that must not begin yet, because the leader is still copying values to or from their
    /// shard. Only a cache has these, because its standalone servers cannot migrate keys themselves.
    pub held_promotions: BTreeSet<ActionId>,
    /// The replicas that the plan has added to a cache, and to which the leader is still copying their primary's
    /// values. The rollout does not complete before this is empty.
    pub filling: BTreeSet<NodeId>,
    /// The slots of a cache that have no overlap now. The failure of a previous owner ends an overlap early.
    pub slots_without_overlap: SlotSet,
    /// The limit on concurrent actions that query every primary, such as joins and promotions. It falls as the cluster
    /// grows.
    pub surveys_max: usize,
    /// The nodes to remove that are primaries and still have replicas, for example after a failover. A primary cannot
    /// leave before its replicas, so the scheduler removes these last.
    pub followed_primaries: BTreeSet<NodeId>,

    // The rollout's state, as `observe` last saw it.
    //
    last_state: Option<PlanState>,
    /// When this leader first saw `last_state`.
    state_since_ms: u64,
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

impl LocalProgress {
    pub fn new(now_ms: u64) -> Self {
        Self {
            undispatched: BTreeSet::new(),
            executing: BTreeSet::new(),
            executed: BTreeMap::new(),
            failed: BTreeMap::new(),
            unmoved: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            stop_signals: BTreeMap::new(),
            starts: BTreeMap::new(),
            retries: BTreeMap::new(),
            incomplete: BTreeMap::new(),
            has_new_incomplete_error: false,
            deferred: BTreeMap::new(),
            failed_before_resume: BTreeSet::new(),
            block_request: None,
            abort_request: None,
            action_wait: None,
            warning: None,
            data_loss: None,
            last_block: None,
            cause_committed_at_ms: now_ms,
            rate_limiter: SlotRateLimiter::new(now_ms),
            last_slots_per_second: None,
            automatic_backoff: None,
            recovery_wait: None,
            outage: None,
            reservations: Reservations::new(),
            transfers: BTreeMap::new(),
            saves: SaveLog::default(),
            saving_since_ms: None,
            windows: Windows::default(),
            must_yield: false,
            yields_to_repair: false,
            yields_to_outage: false,
            health: HealthWatch::default(),
            held_promotions: BTreeSet::new(),
            filling: BTreeSet::new(),
            slots_without_overlap: SlotSet::new(),
            surveys_max: limits::SURVEYS_MAX,
            followed_primaries: BTreeSet::new(),
            last_state: None,
            state_since_ms: now_ms,
        }
    }

    /// Returns when the shards are checked again, if no action may begin until then because one is overloaded or down.
    pub(super) fn find_next_shard_check(&self, now_ms: u64) -> Option<u64> {
        let recovery_check_ms = self.recovery_wait.as_ref().map(|wait| wait.next_check_ms);
        let outage_check_ms = self.outage.as_ref().map(|wait| wait.next_check_ms);
        recovery_check_ms.into_iter().chain(outage_check_ms).find(|check_ms| *check_ms > now_ms)
    }

    /// Returns what to report about a shard that is down or short of memory, if anything.
    pub(super) fn outage_cause(&self) -> Option<&Cause> {
        self.outage.as_ref()?.cause.as_ref()
    }
}

/// The start of an action on both clocks.
#[derive(Debug)]
struct ActionStart {
    /// The wall-clock time that the rollout has on record.
    recorded_at: Instant,
    /// The same moment on this runner's monotonic clock. It is negative if the action began before the runner started.
    monotonic_ms: i64,
}

impl LocalProgress {
    /// Updates the local progress to match the plan's `state` and `rollout`, dropping entries that no longer apply.
    /// The wall clock `now` is only used to compute how long newly seen actions have been in flight.
    pub fn observe(&mut self, state: PlanState, rollout: &Rollout, now_ms: u64, now: Instant) {
        let in_flight: BTreeMap<ActionId, Instant> =
            rollout.in_flight().map(|id| (id, rollout.actions[&id].since)).collect();
        self.forget_ended_actions(&in_flight);
        self.track_failures_before_resume(state, rollout);
        self.update_deferred(state, rollout, now_ms);
        let is_first_call = self.last_state.is_none();
        if is_first_call {
            // The moves in flight have begun under the present limit. `request_stops` must not take it for a new one.
            self.last_slots_per_second = rollout.slots_per_second;
        }
        if self.last_state != Some(state) {
            self.enter_state(state, now_ms);
        }
        // Drop the driver's request to abort. An abort already fulfills it, and it must not cut a rollback short.
        if rollout.is_ending() {
            self.abort_request = None;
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
        self.stop_signals.retain(|id, _| in_flight.contains_key(id));
        self.arrivals.retain(|id, _| in_flight.contains_key(id));
        self.retries.retain(|id, _| in_flight.contains_key(id));
        self.failed.retain(|id, _| in_flight.contains_key(id));
        self.incomplete.retain(|id, _| in_flight.contains_key(id));
    }

    /// Remembers the failures that a resume could miss, because they are not committed yet.
    ///
    /// Suppose that action 7 fails in a paused rollout, the operator resumes, and only then is the failure committed.
    /// Action 7 would stay failed, and would block the rollout again.
    fn track_failures_before_resume(&mut self, state: PlanState, rollout: &Rollout) {
        // The failure is still uncommitted (`Begun`), or is committed and has not been retried (`Failed`).
        let awaits_retry =
            |id: &ActionId| matches!(rollout.state_of(*id), Some(ActionState::Begun | ActionState::Failed));
        self.failed_before_resume.retain(|id| awaits_retry(id) && !self.executing.contains(id));
        if awaits_resume(state) {
            self.failed_before_resume.extend(self.failed.keys());
        }
        // After a loss of keys, the scheduler fails the actions that have not reached the driver.
        let has_unacknowledged_loss = !rollout.data_loss.unacknowledged().is_empty();
        if has_unacknowledged_loss {
            self.failed_before_resume.extend(&self.undispatched);
        }
    }

    /// Keeps only the deferred actions that the rollout still has to begin.
    fn update_deferred(&mut self, state: PlanState, rollout: &Rollout, now_ms: u64) {
        let has_revert_succeeded = self.deferred.keys().any(|id| rollout.state_of(*id) == Some(ActionState::Reverted));
        if has_revert_succeeded {
            // The problem may be fixed, so retry the other deferred actions immediately.
            for deferral in self.deferred.values_mut() {
                deferral.not_before_ms = deferral.not_before_ms.min(now_ms);
            }
        }
        if state == PlanState::Running(Activity::Moving) {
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
    fn enter_state(&mut self, state: PlanState, now_ms: u64) {
        self.last_state = Some(state);
        self.state_since_ms = now_ms;
        // The state machine clears `rollout.cause` when the rollout changes state, so the cause must be reported again
        // if it still applies.
        self.last_block = None;
        self.recovery_wait = None;
        self.outage = None;
        self.saving_since_ms = None;
        // The servers may have changed during a pause, so do not merge moves on the basis of earlier transfers.
        self.transfers.clear();
        // The rollout was resumed, so forget the errors that blocked it and retry deferred actions.
        if state == PlanState::Running(Activity::Moving) {
            self.block_request = None;
            self.deferred.clear();
        }
        // Retry incomplete actions immediately after a resume, an abort or a rollback.
        if !awaits_resume(state) {
            for id in std::mem::take(&mut self.incomplete).into_keys() {
                self.retries.remove(&id);
            }
        }
    }

    /// Returns the time at which the action will have been in flight for `ms` milliseconds, or `None` if it is not in
    /// flight.
    pub(super) fn time_after_start(&self, id: ActionId, ms: u64) -> Option<u64> {
        let start = self.starts.get(&id)?;
        let due_ms = start.monotonic_ms.saturating_add_unsigned(ms);
        // A time from before the runner started becomes 0, which is in the past too.
        Some(due_ms.max(0).unsigned_abs())
    }
}

const fn awaits_resume(state: PlanState) -> bool {
    state.is_paused() || state.is_blocked() || state.is_restored()
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

/// The number of failed attempts at an action, and the earliest time for the next one.
#[derive(Clone, Debug)]
pub struct Backoff {
    pub attempts: u32,
    pub not_before_ms: u64,
}

/// The failed attempts to begin or to revert an action.
#[derive(Debug)]
pub struct Deferral {
    attempts: u32,
    /// The earliest time for the next attempt.
    pub not_before_ms: u64,
    /// The error of the last attempt.
    cause: Cause,
}

impl Deferral {
    pub const fn is_persistent(&self) -> bool {
        self.attempts >= ATTEMPTS_MAX
    }
}

/// Decides when a rollout that a passing failure has blocked is tried again. A failure that the health of the servers
/// does not explain thus gets one more attempt, instead of endless ones.
#[derive(Debug, Default)]
pub struct HealthWatch {
    /// The nodes that did not reply at the last look.
    silent: BTreeSet<NodeId>,
    /// The number of actions that were done at the last retry.
    done_at_retry: Option<usize>,
    /// Since when the rollout has waited for those nodes.
    waiting_since_ms: Option<u64>,
}

impl HealthWatch {
    /// Takes in the nodes that are `silent` now, and the number of `done` actions.
    pub fn is_retry_due(&mut self, silent: BTreeSet<NodeId>, done: usize) -> bool {
        let has_recovery = !self.silent.is_subset(&silent);
        // The trouble can have ended before this first look.
        let is_first_look = self.done_at_retry != Some(done) && silent.is_empty();
        self.silent = silent;
        if has_recovery || is_first_look {
            self.done_at_retry = Some(done);
            self.waiting_since_ms = None;
        }
        has_recovery || is_first_look
    }

    pub fn has_silent_node(&self) -> bool {
        !self.silent.is_empty()
    }

    /// Returns whether some nodes are silent, but not yet for so long that the rollout should be blocked.
    pub fn may_still_recover(&mut self, now_ms: u64) -> bool {
        self.has_silent_node() && now_ms < *self.waiting_since_ms.get_or_insert(now_ms) + RECOVERY_WAIT_MS
    }
}

impl LocalProgress {
    /// Schedules a retry after a transient error, or fails the action after [`ATTEMPTS_MAX`] attempts.
    pub fn retry_later(&mut self, id: ActionId, cause: Cause, now_ms: u64) {
        let attempts = self.retries.get(&id).map_or(0, |retry| retry.attempts) + 1;
        if attempts >= ATTEMPTS_MAX {
            let message = format!("{} ({attempts} attempts)", cause.message);
            self.failed.insert(id, Cause { message, may_pass: true, ..cause });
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

    /// Schedules a retry of a partly applied action. Only an abort or a repair ends these retries.
    pub fn mark_incomplete(&mut self, id: ActionId, cause: Cause, now_ms: u64) {
        self.incomplete.insert(id, cause);
        self.has_new_incomplete_error = true;
        let attempts = self.retries.get(&id).map_or(0, |retry| retry.attempts) + 1;
        let not_before_ms = now_ms + doubled_delay_ms(attempts).min(INCOMPLETE_MS_MAX);
        self.retries.insert(id, Backoff { attempts, not_before_ms });
    }

    /// Returns whether an abort has waited long enough, and leaves partly applied actions to a repair.
    pub fn is_abort_overdue(&self, now_ms: u64) -> bool {
        self.last_state == Some(PlanState::Running(Activity::Aborting))
            && now_ms >= self.state_since_ms + ABORT_RETRY_MS
    }

    /// Postpones an action that could not begin or could not be reverted.
    pub fn defer(&mut self, id: ActionId, cause: Cause, now_ms: u64) {
        let attempts = self.deferred.get(&id).map_or(0, |deferral| deferral.attempts) + 1;
        // A rollback retries without a limit. If N actions keep failing, each waits N times `DEFER_SPACING_MS`, so that
        // the rate of their audit records does not grow with their number. This may exceed `DEFER_MS_MAX`.
        let persistent = self.deferred.values().filter(|deferral| deferral.is_persistent()).count();
        let spacing_ms = if attempts > ATTEMPTS_MAX { DEFER_SPACING_MS * persistent as u64 } else { 0 };
        let not_before_ms = now_ms + doubled_delay_ms(attempts).min(DEFER_MS_MAX).max(spacing_ms);
        self.deferred.insert(id, Deferral { attempts, not_before_ms, cause });
    }

    /// Returns the last error of the deferred action with the lowest ID.
    pub fn first_deferral_cause(&self) -> Option<&Cause> {
        self.deferred.values().next().map(|deferral| &deferral.cause)
    }
}

/// Returns the delay after `attempts` failed attempts: `DEFER_MS` after the first, and twice as much after each other.
fn doubled_delay_ms(attempts: u32) -> u64 {
    DEFER_MS << (attempts - 1).min(DOUBLINGS_MAX)
}
