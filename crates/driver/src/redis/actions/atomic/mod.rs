//! Atomic slot migration, in which the servers transfer whole slots themselves, as a *task*.
//!
//! There are two protocols, or *dialects*:
//!
//! - On Valkey 9, the source runs the task, an *export*: `CLUSTER MIGRATESLOTS SLOTSRANGE 0 63 NODE <target>`.
//! - On Redis 8.4, the target runs the task, an *import*: `CLUSTER MIGRATION IMPORT 0 63`.
//!
//! In both, the source forks a child process that sends a snapshot of the slots, and then streams the later writes. The
//! task ends with the hand-over, in which the source pauses writes and the target becomes the owner.
//!
//! This file has the loop that polls the servers until then. Each poll reads them (`observe`) and takes one step
//! (`advance`). The step follows from what the servers report, so a new Raft leader adopts a running task.

mod advance;
pub(crate) mod busy_shards;
mod cancel;
pub(crate) mod capability;
mod clean_up;
pub(crate) mod fallback;
mod fork;
mod late_hand_over;
mod observe;
mod progress;
mod rate_limit;
mod start;
mod state;
mod target_keys;
mod watch;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use slotkeeper_core::domain::{Slot, SlotSet, TopologyShard};
use tokio::time::Instant;

use self::busy_shards::BusyShards;
use self::fallback::FailedRoutes;
use self::observe::Observation;
use self::state::PollState;
use super::loss_check::LossCheck;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::hints;
use crate::redis::probe::NodeError;
use crate::redis::protocol::atomic::Dialect;
use crate::redis::tasks::POLL_INTERVAL;
use crate::redis::throttle::ByteRateLimiter;
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job, Reason, StopMode};

/// The shortest poll interval of an action that has reserved its shards, for which other actions may be waiting.
const QUICK_POLL_INTERVAL: Duration = Duration::from_millis(4);

/// One attempt to migrate an action's slots atomically.
pub(crate) struct AtomicMigration<'a> {
    pub(crate) pool: &'a Arc<ConnectionPool>,
    pub(crate) job: &'a Job,
    pub(crate) from: &'a TopologyShard,
    pub(crate) to: &'a TopologyShard,
    pub(crate) dialect: Dialect,
    pub(crate) limiter: Arc<ByteRateLimiter>,
    /// The shards that concurrent actions have reserved for their tasks.
    pub(crate) busy: &'a Arc<BusyShards>,
    /// The pairs of shards that have switched to classic migration.
    pub(crate) failed_routes: Arc<FailedRoutes>,
    /// What is known about the action's keys, to detect their loss.
    pub(crate) loss_check: &'a LossCheck,
    /// When this attempt first started a task.
    pub(crate) started_at: OnceLock<Instant>,
}

/// The result of an atomic migration that did not fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AtomicOutcome {
    /// The target owns every slot.
    Migrated,
    /// The executor has asked for a stop, as for a pause. No task is running, and the source keeps `unmoved`.
    Stopped { unmoved: SlotSet },
    /// The caller must fall back to classic migration, which moves key by key with `MIGRATE`.
    Classic,
}

/// When to poll again after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextPoll {
    /// After the poll interval.
    Later,
    /// Poll immediately, because the driver has just waited and its last observation of the nodes is stale.
    Now,
}

/// What ends a step early. It travels as the step's error, even after a success, so that `?` leads back to the loop.
enum Interrupt {
    /// The attempt has reached a result.
    Finished(AtomicOutcome),
    /// The attempt has failed.
    Driver(DriverError),
    /// A node could not be queried. Polling continues if the error is transient, until the stall timeout.
    Node(NodeError),
}

impl From<NodeError> for Interrupt {
    fn from(error: NodeError) -> Self {
        Self::Node(error)
    }
}

impl AtomicMigration<'_> {
    /// Migrates the slots, or determines that classic migration is needed.
    pub(crate) async fn run(&self, slots: &[Slot]) -> Result<AtomicOutcome, DriverError> {
        let slots: SlotSet = slots.iter().copied().collect();
        let mut state = PollState::new(self.dialect, self.from, self.to, &slots);
        let started = Instant::now();
        // If a primary is already unreachable, the stall timeout counts from the start of its outage.
        let mut last_success = started;
        for shard in [self.from, self.to] {
            last_success = last_success.min(self.pool.outages.unreachable_since(&shard.primary));
        }
        loop {
            // Continue only while this controller is the Raft leader.
            self.job.lease.held().await;
            self.schedule_cancellation(&mut state);
            let polled_at = Instant::now();
            let observed = self.observe(&slots, &mut state).await;
            let read_time = polled_at.elapsed();
            let result = match observed {
                Ok(Some(observed)) => self.act_on(&observed, &slots, &mut state).await,
                // The slots have moved, and the emptied source has become a replica.
                Ok(None) => return Ok(AtomicOutcome::Migrated),
                Err(error) => Err(Interrupt::Node(error)),
            };
            match result {
                Ok(next_poll) => {
                    last_success = Instant::now();
                    if next_poll == NextPoll::Now {
                        continue;
                    }
                }
                Err(Interrupt::Finished(outcome)) => return Ok(outcome),
                Err(Interrupt::Driver(error)) => return Err(error),
                Err(Interrupt::Node(error)) if self.may_retry(&error, last_success) => {
                    hints::report_wait(self.job, last_success, || self.with_context(&slots, error.reason()));
                }
                // No poll has got as far as a step, so the nodes may no longer support atomic migration.
                Err(Interrupt::Node(_)) if state.step.is_none() => return Ok(AtomicOutcome::Classic),
                Err(Interrupt::Node(error)) => {
                    return Err(DriverError::Incomplete(self.with_context(&slots, error.reason())));
                }
            }
            let step_since = state.step.as_ref().map_or(started, |step| step.since);
            PollTimer::start_at(step_since, poll_interval(&state, read_time)).pause().await;
        }
    }

    /// Sets `cancel_at` when a stop first asks to cancel the running task. Until then, the task may still finish.
    fn schedule_cancellation(&self, state: &mut PollState) {
        if self.job.stop.mode() == Some(StopMode::CancelTransfer) {
            state.cancel_at.get_or_insert(Instant::now() + self.pool.settings().action_timeouts.cancel_grace);
        }
    }

    async fn act_on(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<NextPoll, Interrupt> {
        self.renew_link_if_claim_missed(observed, state).await;
        let result = Box::pin(self.advance(observed, slots, state)).await;
        if matches!(result, Err(Interrupt::Finished(AtomicOutcome::Classic))) {
            self.prepare_fallback(observed, slots).await;
        }
        result
    }

    /// Returns whether polling continues after `error`. `last_success` is the last time that a whole poll has
    /// succeeded, so a server that answers the queries but keeps refusing a step also ends the attempt.
    fn may_retry(&self, error: &NodeError, last_success: Instant) -> bool {
        match error {
            NodeError::Permanent(_) => false,
            NodeError::Transient(_) => last_success.elapsed() < hints::stall_timeout(self.pool, self.job),
        }
    }

    fn with_context(&self, slots: &SlotSet, reason: &Reason) -> Reason {
        let from = &self.from.id;
        let to = &self.to.id;
        reason.context(format_args!("atomic migration of slots {slots} from shard {from} to {to}"))
    }

    /// Ends this attempt. The action stays in flight, and the executor repeats it.
    fn incomplete(&self, slots: &SlotSet, reason: &str) -> Interrupt {
        Interrupt::Driver(DriverError::Incomplete(self.with_context(slots, &reason.into())))
    }

    /// Lets a test pause the driver here.
    async fn reach(&self, name: &'static str) {
        self.pool.settings().failpoints.reach(name).await;
    }
}

/// Returns a sixteenth of the time that the step has lasted so far, within bounds. `read_time` is how long the last
/// poll took to read the servers.
fn poll_interval(state: &PollState, read_time: Duration) -> Interval {
    let (usual_min, max) = POLL_INTERVAL;
    let min = if state.permit.is_some() {
        // Other actions may be waiting for these shards, so poll quickly, but do not keep slow servers busy.
        (2 * read_time).clamp(QUICK_POLL_INTERVAL, usual_min)
    } else {
        usual_min
    };
    Interval::Growing { divisor: 16, min, max }
}

/// Returns the error that stops this attempt. `Failed` promises that nothing has changed, so it is used only if no slot
/// has moved yet. `Incomplete` makes the executor repeat the action.
fn abandon(observed: &Observation, slots: &SlotSet, reason: String) -> Interrupt {
    Interrupt::Driver(if observed.pending.remaining == *slots {
        DriverError::Failed(reason.into())
    } else {
        DriverError::Incomplete(reason.into())
    })
}

/// Returns whether a server error reports an open (`MIGRATING` or `IMPORTING`) slot. An open slot rules out atomic
/// migration on both Valkey and Redis.
fn is_about_open_slots(reason: &str) -> bool {
    ["being manually", "must be STABLE"].iter().any(|phrase| reason.contains(phrase))
}
