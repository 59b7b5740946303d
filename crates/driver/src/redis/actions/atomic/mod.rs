//! Atomic slot migration.
//!
//! There are two protocols, each a `Dialect`:
//!
//! - On Valkey 9, the source runs the task: `CLUSTER MIGRATESLOTS SLOTSRANGE 0 63 NODE <target>`.
//! - On Redis 8.4, the target runs the task: `CLUSTER MIGRATION IMPORT 0 63`.
//!
//! In both, the source lists the task as an *export*, and the target as an import. The source forks a child process
//! that sends a snapshot of the slots, and then streams the later writes. It pauses writes for the hand-over, which
//! ends the task.
//!
//! This file has the loop that polls the servers until then, and the state that it keeps between polls. Each poll reads
//! them (`observe`) and takes one step (`advance`). The step follows from what the servers report, so a new Raft leader
//! adopts a running task.

mod cancel;
pub(crate) mod capability;
mod copy;
pub(crate) mod fallback;
mod observe;
pub(in crate::redis) mod start;
mod watch;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use slotkeeper_core::domain::{Node, NodeId, Slot, SlotSet, TopologyShard};
use tokio::time::Instant;

use self::cancel::cancel_task;
use self::copy::PreparedCopy;
use self::fallback::FailedRoutes;
use self::observe::Observation;
use self::start::{BusyShards, ShardPermit};
use self::watch::HAND_OVER_PENDING;
use super::loss_check::LossCheck;
use crate::redis::actions::membership;
use crate::redis::actions::transfer_size::TransferSizer;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::probe::{NodeError, member_ids};
use crate::redis::protocol::atomic::{Dialect, FAILURES_MAX, Failures, MigrationRequest, Next};
use crate::redis::tasks::{self, POLL_INTERVAL};
use crate::redis::throttle::ByteRateLimiter;
use crate::redis::wait::{Interval, PollTimer};
use crate::redis::{hints, nodes};
use crate::{DriverError, Job, Reason, StopMode};

/// The shortest poll interval of an action that has locked its shards, for which other actions may be waiting.
const QUICK_POLL_INTERVAL: Duration = Duration::from_millis(4);

/// One attempt to migrate an action's slots atomically.
pub(crate) struct AtomicMigration<'a> {
    pub(crate) pool: &'a Arc<ConnectionPool>,
    pub(crate) job: &'a Job,
    pub(crate) from: &'a TopologyShard,
    pub(crate) to: &'a TopologyShard,
    pub(crate) dialect: Dialect,
    pub(crate) limiter: Arc<ByteRateLimiter>,
    /// The shards that concurrent actions have locked for their tasks.
    pub(crate) busy: &'a Arc<BusyShards>,
    /// The pairs of shards that have switched to classic migration.
    pub(crate) failed_routes: Arc<FailedRoutes>,
    /// What is known about the action's keys, to detect their loss.
    pub(crate) loss_check: &'a LossCheck,
    /// When this attempt first started a task, less the time that it took to copy the task's keys.
    pub(crate) started_at: OnceLock<Instant>,
}

/// The result of an atomic migration that did not fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AtomicOutcome {
    /// The target owns every slot.
    Migrated,
    /// The executor has asked for a stop, as for a pause. No task is running, and the source keeps `unmoved`.
    Stopped { unmoved: SlotSet },
    /// The caller must fall back to classic migration.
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
            state.polled_at = Instant::now();
            let observed = self.observe(&slots, &mut state).await;
            let read_time = state.polled_at.elapsed();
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
                Err(Interrupt::Node(error)) if self.may_retry(&error, state.age_of(last_success)) => {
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
        if self.job.stop.mode() >= Some(StopMode::CancelTransfer) {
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
    fn may_retry(&self, error: &NodeError, failing_for: Duration) -> bool {
        match error {
            NodeError::Permanent(_) => false,
            NodeError::Transient(_) => failing_for < hints::stall_timeout(self.pool, self.job),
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

/// What one attempt remembers between its polls. The fields are grouped by the code that mainly uses them.
struct PollState {
    /// When the current poll began.
    polled_at: Instant,

    // `observe`
    /// The primary of the source shard at the last poll.
    last_source: NodeId,
    /// The primary of the target shard at the last poll.
    last_target: NodeId,
    /// The one of these two that runs and lists the tasks.
    task_runner: Node,

    // `advance`
    /// The step that the last poll has selected.
    step: Option<Step>,
    /// How many tasks have failed during this attempt, and the last error.
    failures: Failures,
    /// Why the driver has cancelled a failing task. It is reported once that task has ended.
    cancelled_for: Option<String>,
    /// Since when the source has missed that the target owns slots. The time restarts when their link is renewed.
    claim_missed_since: Option<Instant>,

    // `start`
    /// Whether the target is known to hold no keys that an import would delete.
    target_is_empty: bool,
    rate: RateCharge,
    /// The keys of the next task, if the target has replicas.
    copy: Option<PreparedCopy>,
    /// Keeps other actions from starting a task on the locked shards.
    permit: Option<ShardPermit>,
    /// Checks that the slots fit into the target's memory.
    sizer: TransferSizer,
    /// Why the target could not take a transfer at the last check: its replicas lag, or it is out of memory.
    target_obstacle: Option<Reason>,
    /// Since when `target_obstacle` has been set without interruption.
    target_obstacle_since: Option<Instant>,
    /// The number of consecutive rejected start commands.
    rejected_starts: u64,
    /// Why the last attempt to start a task was rejected or postponed. Empty if it was not.
    start_obstacle: String,
    /// When the attempt began to wait for a task that it did not start, or that it has given up.
    other_task_since: Option<Instant>,

    // `watch`
    /// When the running task is cancelled, because the move must stop.
    cancel_at: Option<Instant>,
    replicas_checked_at: Instant,
    /// Whether the attempt has cancelled a task because it stalled.
    has_cancelled_stall: bool,

    // `never_forks`
    /// What the source's child process was doing when it was last read.
    child: Option<Child>,
    /// When the source was last seen with another child process, such as a `BGSAVE`, which keeps it from forking for
    /// the task. That time does not count as a stall.
    fork_blocked_at: Option<Instant>,

    // `report_wait`
    /// The number of slots that had not fully moved at the last poll.
    pending_count: usize,
    /// When a slot last moved or data was last sent. Reports of a wait count from this time.
    last_progress: Instant,
    /// What the target has received from other servers. It is measured only during a long transfer.
    received: Option<Received>,
}

/// A step, and since when each poll has selected it.
struct Step {
    next: Next,
    since: Instant,
}

/// What the attempt has charged to the plan's byte rate.
#[derive(Default)]
struct RateCharge {
    /// When the rate allows the next task to start.
    start_at: Option<Instant>,
    /// The bytes that the rate limiter has reserved from `start_at` on.
    reserved_bytes: u64,
    /// Whether the current task's bytes were charged.
    is_charged: bool,
}

/// A reading of the target's byte counter.
#[derive(Clone, Copy)]
struct Received {
    bytes: u64,
    changed_at: Instant,
}

/// The child process of a Valkey source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Child {
    /// The source has no child process.
    Absent,
    /// The child saves, rewrites the AOF or sends a snapshot.
    Working,
    /// The child was forked for an export that has failed, and has not exited. The server cannot fork another.
    Orphaned,
}

impl PollState {
    /// Returns how long ago `time` was when the current poll began. Timeouts use this, for the reason given in `wait`.
    fn age_of(&self, time: Instant) -> Duration {
        self.polled_at.saturating_duration_since(time)
    }

    fn new(dialect: Dialect, from: &TopologyShard, to: &TopologyShard, slots: &SlotSet) -> Self {
        let task_runner = if dialect == Dialect::Valkey { &from.primary } else { &to.primary };
        Self {
            polled_at: Instant::now(),
            last_source: from.primary.id.clone(),
            last_target: to.primary.id.clone(),
            task_runner: task_runner.clone(),
            step: None,
            failures: Failures::default(),
            cancelled_for: None,
            claim_missed_since: None,
            target_is_empty: false,
            rate: RateCharge::default(),
            copy: None,
            permit: None,
            sizer: TransferSizer::default(),
            target_obstacle: None,
            target_obstacle_since: None,
            rejected_starts: 0,
            start_obstacle: String::new(),
            other_task_since: None,
            cancel_at: None,
            replicas_checked_at: Instant::now(),
            has_cancelled_stall: false,
            child: None,
            fork_blocked_at: None,
            pending_count: slots.len(),
            last_progress: Instant::now(),
            received: None,
        }
    }

    /// Records that this poll has selected `next`. Returns since when every poll has.
    fn record_step(&mut self, next: &Next) -> Instant {
        let since = match &self.step {
            Some(step) if step.next == *next => step.since,
            _ => Instant::now(),
        };
        self.step = Some(Step { next: next.clone(), since });
        since
    }
}

impl AtomicMigration<'_> {
    /// Selects the step that follows from one poll, and executes it.
    ///
    /// A step returns `Ok` to ask for another poll. It ends the attempt with an [`Interrupt`], even after a success.
    async fn advance(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<NextPoll, Interrupt> {
        let must_stop = self.job.stop.is_requested();
        let request = MigrationRequest {
            dialect: self.dialect,
            slots,
            target: &observed.target.id,
            members: &member_ids(self.to),
            // A move that must stop does not retry a failed task.
            failures_max: if must_stop { 1 } else { FAILURES_MAX },
        };
        let next = match request.next(&observed.pending, &observed.tasks, &mut state.failures) {
            Ok(next) => next,
            // An error means that the tasks have failed too often, and that none is running. In a stop, `try_start`
            // then starts nothing and ends the move.
            Err(_) if must_stop => Next::Start,
            // A slot is `MIGRATING` or `IMPORTING`, and only classic migration can finish it.
            Err(reason) if is_about_open_slots(&reason) => return Err(Interrupt::Finished(AtomicOutcome::Classic)),
            Err(reason) => {
                let reason = state.cancelled_for.take().unwrap_or(reason);
                let reason = self.add_target_error(reason, observed, slots).await;
                return self.give_up(observed, slots, state, reason).await;
            }
        };
        let since = state.record_step(&next);
        self.report_wait(&next, since, observed, slots, state).await;
        match next {
            Next::Done => {
                self.check_hand_over(observed, slots).await?;
                self.reach("after-task").await;
                return Err(Interrupt::Finished(AtomicOutcome::Migrated));
            }
            // Only one of the two nodes names the target as the owner so far.
            Next::Settle => {
                if state.age_of(since) >= self.pool.settings().action_timeouts.stall {
                    return Err(self.incomplete(slots, HAND_OVER_PENDING));
                }
            }
            Next::Wait(status) => return self.watch_task(observed, slots, &status, since, state).await,
            // A task still exports to a former primary of the target shard, and blocks a new one.
            Next::Redirect => self.cancel_running_tasks(observed).await?,
            Next::Start => return self.try_start(observed, slots, state).await,
            // A Redis target would retry its failing import forever. `try_start` reports the failure once it has ended.
            Next::Cancel(id, reason) => {
                cancel_task(self.pool, self.job, &observed.target.node, &id).await?;
                if is_about_open_slots(&reason) {
                    return Err(Interrupt::Finished(AtomicOutcome::Classic));
                }
                state.cancelled_for = Some(reason);
            }
        }
        Ok(NextPoll::Later)
    }

    /// Completes the `reason` of a failed task. A Valkey source reports only that the target has closed the connection,
    /// so this asks the target for the cause.
    async fn add_target_error(&self, reason: String, observed: &Observation, slots: &SlotSet) -> String {
        if self.dialect == Dialect::Valkey
            && reason.contains("Connection lost")
            && let Some(status) = tasks::target_error(self.pool, self.job, &observed.target.node, slots).await
        {
            return format!("{reason}; {} reports: {}", observed.target.node, status.escape_debug());
        }
        reason
    }

    /// Reports a possible loss of writes if the target took `slots` after the source had given up its task. The source
    /// then accepted writes again, and discarded them when it learned of the new owner.
    async fn check_hand_over(&self, observed: &Observation, slots: &SlotSet) -> Result<(), NodeError> {
        let nodes = (&observed.source.node, &observed.target.node);
        cancel::report(self.dialect, self.pool, self.job, nodes, slots).await
    }

    /// Renews the cluster bus link from the source to the target once a second, while the source has missed that the
    /// target owns slots. After an outage of the bus, TCP can delay that news on the old link. The source would
    /// meanwhile stop pausing writes, and lose those that it then accepts.
    async fn renew_link_if_claim_missed(&self, observed: &Observation, state: &mut PollState) {
        const INTERVAL: Duration = Duration::from_secs(1);
        let has_source_missed_claim = observed.pending.unconfirmed.iter().any(|slot| observed.target.owns(slot));
        if !has_source_missed_claim {
            state.claim_missed_since = None;
            return;
        }
        let waited = state.claim_missed_since.get_or_insert_with(Instant::now).elapsed();
        if waited >= INTERVAL {
            let servers = nodes::Servers::new(Arc::clone(self.pool));
            let guard = membership::guard(self.job);
            servers.renew_link(&guard, &self.job.topology, &observed.source.id, &observed.target.id).await;
            state.claim_missed_since = Some(Instant::now());
        }
    }
}
