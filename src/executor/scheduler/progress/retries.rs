//! Decides when an action that has not succeeded is tried again.
//!
//! | What happened | Function | Delays in seconds | End |
//! |---|---|---|---|
//! | A transient error | `retry_later` | 0.25, 0.5, 1, 2 | The fifth error fails the action |
//! | It is partly applied | `mark_incomplete` | 1, 2, 4, 5, 5, ... | An abort or a repair gives it up |
//! | It could not begin or be reverted | `defer` | 1, 2, 4, 8, 16, 30, ... | The rollout blocks; a rollback goes on |

use std::collections::BTreeSet;

use slotkeeper_core::domain::{ActionId, Activity, Cause, NodeId, PlanState};

use super::LocalProgress;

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

    /// Returns whether some nodes are silent, but not yet for so long that the rollout should be blocked.
    pub fn may_still_recover(&mut self, now_ms: u64) -> bool {
        !self.silent.is_empty() && now_ms < *self.waiting_since_ms.get_or_insert(now_ms) + RECOVERY_WAIT_MS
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
