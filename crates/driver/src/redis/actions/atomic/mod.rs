//! Atomic slot migration (Valkey 9, Redis 8.4), in which the servers transfer whole slots themselves.
//!
//! The driver creates an [`AtomicMigration`] for each attempt at a move. It starts a *task*, which is the servers' job
//! of transferring the slots. A *dialect* is one of the two protocols for that:
//!
//! - On Valkey, the source runs the task, an *export*: `CLUSTER MIGRATESLOTS SLOTSRANGE 0 63 NODE <target>`.
//! - On Redis, the target runs the task, an *import*: `CLUSTER MIGRATION IMPORT 0 63`.
//!
//! In both, the source forks a child process that sends a snapshot of the slots, and then streams the later writes. The
//! task ends with the *hand-over*, in which the source pauses writes and the target becomes the owner.
//!
//! The driver polls until the ownership has changed. It stores no step, so after a change of the Raft leader, the new
//! one adopts a running task. Each poll has three parts:
//!
//! 1. `observe` reads the task list, and takes a *probe* of the source and the target, which reads their
//!    `CLUSTER NODES`.
//! 2. [`crate::redis::protocol::atomic`] selects the next step from that.
//! 3. `advance` executes the step: it starts a task (see `start`), watches it, or cancels it (see `cancel`).
//!
//! If atomic migration is impossible or keeps failing, the attempt ends with [`AtomicOutcome::Classic`], and the caller
//! moves the slots key by key with `MIGRATE` (see `fallback`).
//!
//! A *stop* is the executor's request to end the move early, for example for a pause or an abort. No new task starts
//! then, and the remaining slots stay on the source. The methods end the polling loop by returning an `Interrupt` as
//! their error, even after a success.

pub(crate) mod busy_shards;
mod cancel;
pub(crate) mod capability;
pub(crate) mod fallback;
mod late_hand_over;
mod start;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use slotkeeper_core::domain::{MethodChoice, Node, NodeId, Remedy, Slot, SlotSet, TopologyShard};
use tokio::time::Instant;
use tracing::debug;

use self::busy_shards::{BusyShards, ShardPermit};
use self::cancel::{
    cancel_all_exports, cancel_export, cancel_failed_exports, cancel_import, cancel_task, unknown_status,
};
use self::capability::DialectCache;
use self::fallback::FailedRoutes;
use super::claims;
use super::loss_check::LossCheck;
use super::transfer_size::TransferSizer;
use crate::memory::Effort;
use crate::progress::STALLED_AFTER;
use crate::redis::config::MethodSetting;
use crate::redis::confirm::Replicas;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::field;
use crate::redis::hints::{self, REPORT_AFTER};
use crate::redis::ownership::authorize_claim;
use crate::redis::probe::{NodeError, NodeProbe, has_absorbed, member_ids, probe_primary};
use crate::redis::protocol::atomic::{
    self, Dialect, FAILURES_MAX, Failures, MigrationRequest, MigrationTask, Next, PendingSlots,
};
use crate::redis::replication::read_info;
use crate::redis::tasks::{self, POLL_INTERVAL, TaskList};
use crate::redis::throttle::ByteRateLimiter;
use crate::redis::wait::{Interval, PollTimer};
use crate::redis::{method, nodes};
use crate::{DriverError, Job, Reason, StopMode, Transfer};

/// The shortest poll interval of an action that has reserved its shards, for which other actions may be waiting.
const QUICK_POLL_INTERVAL: Duration = Duration::from_millis(4);
/// How often the target's replicas are checked while a task runs.
const LAG_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const HAND_OVER_PENDING: &str = "the source and the target disagree on which of them owns the slots";
const OTHER_TASK_RUNNING: &str = "the source or target has another task, and runs only one at a time";

/// The result of an atomic migration that did not fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AtomicOutcome {
    /// The target owns every slot.
    Migrated,
    /// The executor has asked for a stop. No task is running, and the source keeps `unmoved`.
    Stopped { unmoved: SlotSet },
    /// The caller must fall back to classic migration.
    Classic,
}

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

/// The result of polling the source and the target.
struct Observation {
    source: NodeProbe,
    target: NodeProbe,
    /// The slots that have not fully moved. In `remaining`, both nodes still name the source as the owner. In
    /// `unconfirmed`, one of them names the target.
    pending: PendingSlots,
    /// The tasks on the node that drives them, newest first. That is the source on Valkey, and the target on Redis.
    tasks: Vec<MigrationTask>,
    /// Whether the target cannot accept another task now.
    busy: bool,
}

impl Observation {
    /// Returns whether moving all remaining slots at once would turn the source into a replica. Redis does that if an
    /// empty node takes a primary's last slots, regardless of `cluster-allow-replica-migration`.
    fn would_demote_source(&self) -> bool {
        !self.target.has_slots() && self.source.owned().collect::<SlotSet>() == self.pending.remaining
    }
}

/// State that is kept between polls.
struct PollState {
    /// How many tasks have failed during this attempt, and the last error.
    failures: Failures,
    /// The number of consecutive rejected start commands.
    rejections: u64,
    /// Why the last attempt to start a migration task was rejected or postponed.
    rejection: String,
    /// The number of pending slots at the last poll.
    remaining: usize,
    /// When a slot last moved or data was last sent. Reports of a wait count from this time.
    last_progress: Instant,
    /// Whether the target is known to hold no keys that an import would delete.
    target_is_empty: bool,
    /// When the plan's byte rate allows the next task to start. The servers cannot slow a task down, so the driver
    /// charges its bytes to the rate limiter and delays the next one instead.
    start_at: Option<Instant>,
    /// The bytes that the rate limiter has reserved from `start_at` on.
    reserved_bytes: u64,
    /// Whether the current task's bytes were charged to the rate limiter.
    is_charged: bool,
    /// Keeps other actions from starting a task on the reserved shards while it is `Some`. On Redis, which runs one
    /// task at a time, it reserves both shards. On Valkey, it reserves a target that has replicas.
    permit: Option<ShardPermit>,
    /// The failure to report once the cancelled task has ended.
    failure: Option<String>,
    /// When the attempt began to wait for a task that it did not start, or that it has given up.
    obstructed_since: Option<Instant>,
    /// Whether the attempt has cancelled a task because it stalled.
    has_cancelled_stall: bool,
    /// When the source was last seen with another child process, such as a `BGSAVE`, which keeps it from forking for
    /// the task. That time does not count as a stall.
    fork_blocked_at: Option<Instant>,
    /// What the source's child process was doing when it was last read. It explains a stall in the error message.
    child: Option<fallback::Child>,
    /// When the running task is cancelled, because the move must stop.
    cancel_at: Option<Instant>,
    /// The previous step, and when it was first selected.
    last: Option<(Next, Instant)>,
    /// The source and target primaries at the last poll.
    last_primaries: (NodeId, NodeId),
    /// The node that runs and lists the tasks.
    task_holder: Node,
    /// Why the target could not take a transfer at the last check: its replicas lag, or it is out of memory.
    lag: Option<Reason>,
    /// Since when `lag` has been set without interruption.
    lags_since: Option<Instant>,
    lag_checked_at: Instant,
    /// The bytes that the target has received from other servers, and when that number last changed.
    received: Option<(u64, Instant)>,
    /// Checks that the slots fit into the target's memory.
    sizer: TransferSizer,
    /// The start of the one-second timer of `repeat_claim`. It is `None` unless the target owns slots that the source
    /// does not attribute to it.
    announced_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextPoll {
    /// After the poll interval.
    Later,
    /// Poll immediately, because the driver has just waited and its last observation of the nodes is stale.
    Now,
}

/// An event that interrupts polling.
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
        let mut state = self.initial_state(&slots);
        let started = Instant::now();
        // The attempt ends when no poll has succeeded for the *stall timeout*. If a primary is already unreachable,
        // that time counts from the start of its outage.
        let mut last_success = started;
        for shard in [self.from, self.to] {
            last_success = last_success.min(self.pool.outages.unreachable_since(&shard.primary));
        }
        loop {
            // Wait until this controller is sure to be the Raft leader still. If it is not, the executor drops this
            // future.
            self.job.lease.held().await;
            self.schedule_cancellation(&mut state);
            let polled_at = Instant::now();
            let observed = self.observe(&slots, &mut state).await;
            // Pause for at least twice the duration of a poll, so that quick polling does not keep slow servers busy.
            let quick_interval = (2 * polled_at.elapsed()).clamp(QUICK_POLL_INTERVAL, POLL_INTERVAL.0);
            let result = match observed {
                Ok(Some(observed)) => {
                    self.repeat_claim(&observed, &mut state).await;
                    let result = self.advance(&observed, &slots, &mut state).await;
                    // A server that answers the polls but keeps refusing a step must also end the attempt.
                    if result.is_ok() {
                        last_success = Instant::now();
                    }
                    if matches!(result, Err(Interrupt::Finished(AtomicOutcome::Classic))) {
                        self.prepare_fallback(&observed, &slots).await;
                    }
                    result
                }
                Ok(None) => return Ok(AtomicOutcome::Migrated),
                Err(error) => Err(Interrupt::Node(error)),
            };
            match result {
                Ok(NextPoll::Now) => continue,
                Ok(NextPoll::Later) => {}
                Err(Interrupt::Finished(outcome)) => return Ok(outcome),
                Err(Interrupt::Driver(error)) => return Err(error),
                Err(Interrupt::Node(error)) => {
                    if matches!(error, NodeError::Permanent(_))
                        || last_success.elapsed() >= hints::stall_timeout(self.pool, self.job)
                    {
                        if state.last.is_none() {
                            // No poll has succeeded, so the nodes may no longer support atomic migration. Fall back to
                            // classic migration.
                            return Ok(AtomicOutcome::Classic);
                        }
                        return Err(DriverError::Incomplete(self.with_context(&slots, error.reason())));
                    }
                    hints::report_wait(self.job, last_success, || self.with_context(&slots, error.reason()));
                }
            }
            // Wait for a sixteenth of the time that the step has lasted so far, within the bounds `POLL_INTERVAL`,
            // which is `(min, max)`. Use a lower minimum while other actions may be waiting for these shards.
            let since = state.last.as_ref().map_or(started, |(_, since)| *since);
            let shortest_interval = if state.permit.is_some() { quick_interval } else { POLL_INTERVAL.0 };
            let interval = Interval::Growing { divisor: 16, min: shortest_interval, max: POLL_INTERVAL.1 };
            PollTimer::start_at(since, interval).pause().await;
        }
    }

    fn initial_state(&self, slots: &SlotSet) -> PollState {
        let task_holder = if self.dialect == Dialect::Valkey { &self.from.primary } else { &self.to.primary };
        PollState {
            failures: Failures::default(),
            rejections: 0,
            rejection: String::new(),
            remaining: slots.len(),
            last_progress: Instant::now(),
            target_is_empty: false,
            start_at: None,
            reserved_bytes: 0,
            is_charged: false,
            permit: None,
            failure: None,
            obstructed_since: None,
            has_cancelled_stall: false,
            fork_blocked_at: None,
            child: None,
            cancel_at: None,
            last: None,
            last_primaries: (self.from.primary.id.clone(), self.to.primary.id.clone()),
            task_holder: task_holder.clone(),
            lag: None,
            lags_since: None,
            sizer: TransferSizer::default(),
            announced_at: None,
            lag_checked_at: Instant::now(),
            received: None,
        }
    }

    /// Sets `cancel_at` when a stop first asks to cancel the running task. Until then, the task may still finish.
    fn schedule_cancellation(&self, state: &mut PollState) {
        if self.job.stop.mode() == Some(StopMode::CancelTransfer) {
            state.cancel_at.get_or_insert(Instant::now() + self.pool.settings().action_timeouts.cancel_grace);
        }
    }

    /// Reports the size and duration of a finished migration. The servers do not report the size of a task, so the
    /// bytes are extrapolated from a sample.
    pub(crate) async fn record_migrated(&self) {
        let duration = self.started_at.get().map(Instant::elapsed);
        let keys = self.loss_check.key_counts().map(|(_, keys)| keys).fold(0, u64::saturating_add);
        let bytes = if keys == 0 { 0 } else { self.arrived_bytes().await.unwrap_or(0) };
        self.job.progress.record_migrated(keys, bytes);
        if let Some(duration) = duration {
            let route = (self.from.id.clone(), self.to.id.clone());
            self.job.progress.record_transfer(self.job.action.id, Transfer { route, bytes, duration });
        }
    }

    /// Estimates the size of the moved slots from a sample on the target. Returns `None` if that fails.
    async fn arrived_bytes(&self) -> Option<u64> {
        let slots: SlotSet = self.loss_check.key_counts().map(|(slot, _)| slot).collect();
        self.estimate_bytes(&self.to.primary, &slots).await
    }

    async fn estimate_bytes(&self, owner: &Node, slots: &SlotSet) -> Option<u64> {
        let sample = nodes::sample_server(self.pool, &owner.into(), slots, Effort::Estimate).await.ok()?;
        sample.bytes_in(slots.iter())
    }

    /// Executes the next step.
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
                let mut reason = state.failure.take().unwrap_or(reason);
                // The source reports only that the target has closed the connection. Ask the target for the cause.
                if self.dialect == Dialect::Valkey
                    && reason.contains("Connection lost")
                    && let Some(status) = tasks::target_error(self.pool, self.job, &observed.target.node, slots).await
                {
                    reason = format!("{reason}; {} reports: {}", observed.target.node, status.escape_debug());
                }
                return self.give_up(observed, slots, state, reason).await;
            }
        };
        let since = match &state.last {
            Some((last, since)) if *last == next => *since,
            _ => Instant::now(),
        };
        state.last = Some((next.clone(), since));
        self.report_wait(&next, observed, slots, state).await;
        match next {
            Next::Done => {
                self.check_hand_over(observed, slots).await?;
                self.reach("after-task").await;
                return Err(Interrupt::Finished(AtomicOutcome::Migrated));
            }
            // Only one of the two nodes names the target as the owner so far.
            Next::Settle => {
                if since.elapsed() >= self.pool.settings().action_timeouts.stall {
                    return Err(self.incomplete(slots, HAND_OVER_PENDING));
                }
            }
            Next::Wait(status) => return self.watch_task(observed, slots, &status, since, state).await,
            // A task still exports to a former primary of the target shard, and blocks a new one.
            Next::Redirect => self.cancel(observed).await?,
            Next::Start => return self.try_start(observed, slots, state).await,
            // A Redis target would retry its failing import forever. `try_start` reports the failure once it has ended.
            Next::Cancel(id, reason) => {
                cancel_task(self.pool, self.job, &observed.target.node, &id).await?;
                if is_about_open_slots(&reason) {
                    return Err(Interrupt::Finished(AtomicOutcome::Classic));
                }
                state.failure = Some(reason);
            }
        }
        Ok(NextPoll::Later)
    }

    /// Looks after a running task that has had `status` since `since`. Cancels it if the move must stop, if the
    /// target's replicas fall behind, or if it has stalled.
    async fn watch_task(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        status: &str,
        since: Instant,
        state: &mut PollState,
    ) -> Result<NextPoll, Interrupt> {
        self.reach("in-task").await;
        // A task that an earlier leader has started counts against the plan's byte rate too.
        self.charge_inherited_task(observed, state).await;
        // Cancelling a task during its hand-over could lose writes.
        let may_cancel = !self.dialect.hands_over(&observed.tasks);
        if may_cancel {
            let is_overdue = state.cancel_at.is_some_and(|at| Instant::now() >= at);
            // If the target's replicas lag, a failover after the hand-over would lose the slots' keys. `try_start`
            // starts a new task once they have caught up.
            if is_overdue || state.lag.is_some() {
                self.cancel(observed).await?;
                return Ok(NextPoll::Later);
            }
            if state.lag_checked_at.elapsed() >= LAG_CHECK_INTERVAL {
                // The check takes time, in which the hand-over can begin. Read the tasks again before acting on it.
                self.check_replicas(observed, state).await;
                return Ok(NextPoll::Now);
            }
        }
        if self.has_stalled(observed, status, since, state).await {
            let reason = fallback::describe_stall(status, state.child);
            // Cancel a stalled task only once, and only if classic migration can take over, which `switch_to_classic`
            // records. Otherwise the task keeps running, and the next attempt adopts it.
            if !may_cancel || state.has_cancelled_stall || !self.switch_to_classic(observed, &reason).await? {
                return Err(self.incomplete(slots, &reason));
            }
            self.cancel(observed).await?;
            state.has_cancelled_stall = true;
        }
        Ok(NextPoll::Later)
    }

    /// Chooses between atomic and classic migration for the two primaries. The inner error says why neither works.
    async fn select_method(
        &self,
        observed: &Observation,
        setting: MethodSetting,
    ) -> Result<Result<MethodChoice, String>, NodeError> {
        let Observation { source, target, .. } = observed;
        Ok(method::select_for_action(self.pool, &self.job.cluster, &source.node, &target.node, setting).await?)
    }

    /// Returns whether the task has kept `status` for too long, or waits for a snapshot that its source never begins.
    async fn has_stalled(&self, observed: &Observation, status: &str, since: Instant, state: &mut PollState) -> bool {
        since.elapsed() >= self.time_limit(status) || self.never_forks(observed, status, since, state).await
    }

    /// Returns how long a task may keep `status`. It gets the long limit of a whole transfer if the status is expected
    /// to last, as while it sends data, or if it waits for another task.
    fn time_limit(&self, status: &str) -> Duration {
        let timeouts = self.pool.settings().action_timeouts;
        if self.dialect.may_last(status) || atomic::is_task_conflict(status) {
            timeouts.transfer
        } else {
            timeouts.task_stall
        }
    }

    /// Waits for a task that this attempt cannot cancel, within the limit of a transfer. `state.rejection` says why.
    fn wait_for_other_task(&self, slots: &SlotSet, state: &mut PollState) -> Result<NextPoll, Interrupt> {
        let waited = state.obstructed_since.get_or_insert_with(Instant::now).elapsed();
        if waited < self.pool.settings().action_timeouts.transfer {
            return Ok(NextPoll::Later);
        }
        Err(self.incomplete(slots, &state.rejection))
    }

    /// Records whether the target's replicas keep up with it.
    async fn check_replicas(&self, observed: &Observation, state: &mut PollState) {
        let replicas = Replicas::of(self.pool, self.job, &observed.target);
        let result = if replicas.is_empty() { Ok(()) } else { replicas.confirm_writes().await.map(drop) };
        state.lag = result.err().map(|error| error.reason().clone());
        state.lag_checked_at = Instant::now();
        state.lags_since = state.lag.as_ref().map(|_| state.lags_since.unwrap_or(state.lag_checked_at));
    }

    /// Renews the cluster bus link from the source to the target once a second, while the source has missed that the
    /// target owns slots. After an outage of the bus, TCP can delay that news on the old link. The source would
    /// meanwhile stop pausing writes, and lose those that it then accepts.
    async fn repeat_claim(&self, observed: &Observation, state: &mut PollState) {
        const INTERVAL: Duration = Duration::from_secs(1);
        let has_source_missed_claim = observed.pending.unconfirmed.iter().any(|slot| observed.target.owns(slot));
        if !has_source_missed_claim {
            state.announced_at = None;
            return;
        }
        let waited = state.announced_at.get_or_insert_with(Instant::now).elapsed();
        if waited >= INTERVAL {
            let servers = nodes::Servers::new(Arc::clone(self.pool));
            let guard = super::membership::guard(self.job);
            servers.renew_link(&guard, &self.job.topology, &observed.source.id, &observed.target.id).await;
            state.announced_at = Some(Instant::now());
        }
    }

    /// Reports a possible loss of writes if the target took `slots` after the source had given up its task. The source
    /// then accepted writes again, and discarded them when it learned of the new owner.
    async fn check_hand_over(&self, observed: &Observation, slots: &SlotSet) -> Result<(), NodeError> {
        let nodes = (&observed.source.node, &observed.target.node);
        late_hand_over::report(self.dialect, self.pool, self.job, nodes, slots).await
    }

    /// Returns the next value of [`PollState::received`], or `None` if it is unknown.
    async fn measure_transfer(&self, target: &Node, last: Option<(u64, Instant)>) -> Option<(u64, Instant)> {
        let counter = match self.dialect {
            Dialect::Valkey => "total_net_cluster_slot_import_bytes",
            Dialect::Redis => "total_net_repl_input_bytes",
        };
        let bytes = field(&read_info(self.pool, self.job, target).await, counter)?.parse().ok()?;
        match last {
            Some((before, _)) if before == bytes => last,
            _ => Some((bytes, Instant::now())),
        }
    }

    /// Tells the executor why the action is waiting, or clears that reason if the migration has made progress.
    async fn report_wait(&self, next: &Next, observed: &Observation, slots: &SlotSet, state: &mut PollState) {
        // The first of these cases applies: a long transfer receives no bytes, the move makes progress, the target
        // cannot take a transfer, the source is busy saving, or the step itself explains the wait. `hints::report_wait`
        // stays silent for the first few seconds.
        let sends = matches!(next, Next::Wait(status) if self.dialect.sends(status));
        let is_long = sends && state.last.as_ref().is_some_and(|(_, since)| since.elapsed() >= REPORT_AFTER);
        state.received =
            if is_long { self.measure_transfer(&observed.target.node, state.received).await } else { None };
        if let Some((_, since)) = state.received.filter(|(_, since)| since.elapsed() >= STALLED_AFTER) {
            let message = format!("{} receives no data from {}", observed.target.node, observed.source.node);
            let reason = Reason::new(message, Remedy::CheckTransfer);
            return hints::report_wait(self.job, since, || self.with_context(slots, &reason));
        }
        let remaining = observed.pending.remaining.len() + observed.pending.unconfirmed.len();
        if remaining != state.remaining || sends {
            state.remaining = remaining;
            state.last_progress = Instant::now();
            return self.job.progress.set_waiting(self.job.action.id, None);
        }
        if let Some(lag) = &state.lag {
            return hints::report_wait(self.job, state.last_progress, || self.with_context(slots, lag));
        }
        if state.last_progress.elapsed() >= REPORT_AFTER && self.awaits_save(next, observed).await {
            let message = format!("the transfer waits for a background save of {}", observed.source.node);
            let reason = Reason::new(message, Remedy::AwaitSave);
            return hints::report_wait(self.job, state.last_progress, || self.with_context(slots, &reason));
        }
        let reason = match next {
            Next::Wait(status) => format!("the task is not progressing: {status}"),
            Next::Settle => HAND_OVER_PENDING.to_owned(),
            Next::Start if !state.rejection.is_empty() => state.rejection.clone(),
            Next::Start if state.failures.count > 0 => format!("the last task failed: {}", state.failures.message),
            Next::Start | Next::Redirect | Next::Cancel(..) | Next::Done => return,
        };
        hints::report_wait(self.job, state.last_progress, || self.with_context(slots, &reason.into()));
    }

    /// Polls both nodes. Returns `None` if the slots have moved and the emptied source has become a replica.
    async fn observe(&self, slots: &SlotSet, state: &mut PollState) -> Result<Option<Observation>, NodeError> {
        let pool = self.pool;
        // Read tasks before ownership, so that a task that ends in between appears to be running and is polled again.
        let task_list = self.tasks(&state.task_holder).await;
        let (source, target) = futures::join!(
            probe_primary(pool, self.job.into(), self.from, &state.last_primaries.0, &[]),
            probe_primary(pool, self.job.into(), self.to, &state.last_primaries.1, &[])
        );
        let (source, target) = match (source, target) {
            // The source shard has no primary, because its nodes have become replicas after losing their last slot.
            (Err(_), Ok(target)) if has_absorbed(&target, self.from, slots.iter()) => {
                self.loss_check.transit.follow(self.job, &target, slots.iter());
                late_hand_over::report_for_shard(self.dialect, pool, self.job, (self.from, &target.node), slots).await;
                return Ok(None);
            }
            (source, target) => (source?, target?),
        };
        // A primary that is cut off does not know that it was replaced, so ask each node about the other.
        for (probe, other, shard) in [(&source, &target, self.from), (&target, &source, self.to)] {
            if let Some(reason) = probe.disputed_by(other, shard) {
                return Err(NodeError::Transient(reason.into()));
            }
        }
        // The first poll stores the key counts against which the end of the action checks for lost keys.
        let nodes = [&source.node, &target.node];
        let numbers: Vec<Slot> = slots.iter().collect();
        self.loss_check.record(pool, self.job, &nodes, &numbers).await?;
        let claimed: Vec<Slot> = slots.iter().filter(|slot| target.owns(*slot)).collect();
        // `transit` remembers the target's replication offset from when it received keys. `follow` compares that with
        // this probe, and reports a possible loss if the target has restarted or failed over. The call before it
        // excuses a failover whose new primary provably has every write.
        self.loss_check.transit.skip_lossless_failover(pool, self.job, &target).await;
        self.loss_check.transit.follow(self.job, &target, claimed.iter().copied());
        // The target can lose a slot again, for example to a replica of the source that is promoted without having
        // heard of the hand-over. The target then deletes its keys, and the servers look as if nothing had moved.
        // `record` therefore commits the target's slots to the Raft log, and `check` reports those that it has lost
        // since. The check comes first, because the new record can drop the lost slots.
        claims::check(pool, self.job, &source, &target).await?;
        claims::record(self.job, self.to, &target, &claimed).await?;
        state.last_primaries = (source.id.clone(), target.id.clone());
        // After a failover, the task list above came from the wrong node, so the poll must be repeated.
        let holder = if self.dialect == Dialect::Valkey { &source } else { &target };
        if holder.node != state.task_holder {
            state.task_holder = holder.node.clone();
            return Err(NodeError::Transient(format!("{} has become primary", holder.node).into()));
        }
        let pending = self.list_pending(slots, &source, &target).await?;
        let TaskList { tasks, busy, .. } = task_list?;
        Ok(Some(Observation { source, target, pending, tasks, busy }))
    }

    /// Returns the slots that the source or the target does not attribute to the target yet. Fails if a third node owns
    /// one.
    async fn list_pending(
        &self,
        slots: &SlotSet,
        source: &NodeProbe,
        target: &NodeProbe,
    ) -> Result<PendingSlots, NodeError> {
        let mut pending = PendingSlots::default();
        for slot in slots.iter() {
            let owners = [target, source].map(|probe| probe.owner(slot).map(|owner| &owner.id));
            if let Some(other) = owners.into_iter().flatten().find(|owner| ![&source.id, &target.id].contains(owner)) {
                if member_ids(self.to).contains(other) {
                    // A former primary of the target shard owns the slot. `authorize_claim` changes nothing. It is
                    // called for its error, which tells the operator what to do if that node is unreachable and may
                    // have keys.
                    let contested: Vec<Slot> = slots.iter().filter(|slot| !source.owns(*slot)).collect();
                    authorize_claim(self.pool, self.job, target, &[source], &contested).await?;
                }
                // If a failover caused the unexpected owner, gossip corrects it. If another tool moved the slot, this
                // error repeats until the attempt times out.
                return Err(NodeError::Transient(
                    format!("slot {slot} is owned by node {other}, not by the source or target").into(),
                ));
            }
            match owners.map(|owner| owner == Some(&target.id)) {
                [true, true] => {}
                [false, false] => _ = pending.remaining.insert(slot),
                _ => _ = pending.unconfirmed.insert(slot),
            }
        }
        Ok(pending)
    }

    async fn tasks(&self, server: &Node) -> Result<TaskList, NodeError> {
        tasks::list_tasks(self.dialect, self.pool, self.job, server).await
    }

    /// Lets a test pause the driver here.
    async fn reach(&self, name: &'static str) {
        self.pool.settings().failpoints.reach(name).await;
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

    /// Cancels the running tasks. On Valkey, this affects every export of the source.
    async fn cancel(&self, observed: &Observation) -> Result<(), NodeError> {
        if self.dialect == Dialect::Redis {
            let active = observed.tasks.iter().filter(|task| !self.dialect.has_ended(task));
            for task in active.filter(|task| task.target == observed.target.id.as_str()) {
                cancel_task(self.pool, self.job, &observed.target.node, &task.id).await?;
            }
            return Ok(());
        }
        let source = &observed.source.node;
        debug!(cluster = %self.job.cluster, action = %self.job.action.id, %source, "cancelling slot exports");
        // Ignore an error reply. It means that no export is running, or that slot ownership is already being handed
        // over.
        drop(cancel_all_exports(self.pool, self.job, &observed.source).await?);
        Ok(())
    }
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

impl DialectCache {
    /// Cancels all tasks for `slots`. A Redis target would otherwise retry indefinitely and could move the slots much
    /// later.
    ///
    /// # Errors
    /// Returns the reason why the slots may still move.
    pub(crate) async fn cancel_tasks(
        &self,
        pool: &Arc<ConnectionPool>,
        job: &Job,
        (from, to): (&TopologyShard, &TopologyShard),
        slots: &[Slot],
    ) -> Result<(), String> {
        let (source, target) = futures::join!(
            probe_primary(pool, job.into(), from, &from.primary.id, &[]),
            probe_primary(pool, job.into(), to, &to.primary.id, &[])
        );
        if let Ok(source) = &source
            && !source.knows_shard(to)
        {
            // A target that was removed from the cluster cannot receive slots.
            return Ok(());
        }
        let node = target.as_ref().map_or(&to.primary, |probe| &probe.node).clone();
        let dialect = match self.query_or_cached(pool, job, to, target).await {
            Ok(dialect) => dialect,
            // The target's protocol is unknown, but an earlier leader may have started a task there. Assume that the
            // target uses the same protocol as the source.
            Err(_) => self
                .query_or_cached(pool, job, from, source.clone())
                .await
                .map_err(|error| unknown_status(&node, &error.reason().message))?,
        };
        // A dialect of `None` means that the server has no atomic migration, and thus no task. A Valkey task can be
        // cancelled only on its source. If that is unreachable, `cancel_import` only checks that the target has no such
        // task. A Redis task is cancelled on the target, and then its failed exports on the source.
        match (dialect, source) {
            (None, _) => Ok(()),
            (Some(Dialect::Valkey), Ok(source)) => cancel_export(pool, job, &source, slots).await,
            (Some(dialect), source) => {
                cancel_import(pool, job, dialect, &node, slots).await?;
                let Some(source) = source.ok().filter(|_| dialect == Dialect::Redis) else { return Ok(()) };
                let result = cancel_failed_exports(pool, job, &source.node, slots).await;
                result.map_err(|error| unknown_status(&source.node, &error.reason().message))
            }
        }
    }
}
