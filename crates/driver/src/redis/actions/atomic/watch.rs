//! Looks after the running task of an atomic migration. Cancels it if the move must stop, if the target's replicas fall
//! behind, or if it has stalled. Tells the executor why the migration waits, and at the end how much it has moved.

use std::sync::atomic::Ordering;
use std::time::Duration;

use slotkeeper_core::domain::{Node, Remedy, SlotSet};
use tokio::time::Instant;
use tracing::debug;

use super::cancel::{cancel_all_exports, cancel_task};
use super::observe::Observation;
use super::{AtomicMigration, Child, Interrupt, NextPoll, PollState, Received};
use crate::memory::Effort;
use crate::progress::STALLED_AFTER;
use crate::redis::confirm::Replicas;
use crate::redis::conn::reply::{command, field, text};
use crate::redis::hints::{self, REPORT_AFTER};
use crate::redis::nodes;
use crate::redis::probe::NodeError;
use crate::redis::protocol::atomic::{self, Dialect, Next, SNAPSHOTTING, WAITING_TO_SNAPSHOT};
use crate::redis::replication::read_info;
use crate::{Reason, Transfer};

/// How often the target's replicas are checked while a task runs.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) const HAND_OVER_PENDING: &str = "the source and the target disagree on which of them owns the slots";

impl AtomicMigration<'_> {
    /// Checks a running task that has had `status` since `since`.
    pub(super) async fn watch_task(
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
            if is_overdue || state.target_obstacle.is_some() {
                self.cancel_running_tasks(observed).await?;
                return Ok(NextPoll::Later);
            }
            if state.replicas_checked_at.elapsed() >= REPLICA_CHECK_INTERVAL {
                // The check takes time, in which the hand-over can begin. Read the tasks again before acting on it.
                self.check_replicas(observed, state).await;
                return Ok(NextPoll::Now);
            }
        }
        if self.has_stalled(observed, status, since, state).await {
            let reason = describe_stall(status, state.child);
            // Cancel a stalled task only once, and only if classic migration can take over, which `switch_to_classic`
            // records. Otherwise the task keeps running, and the next attempt adopts it.
            if !may_cancel || state.has_cancelled_stall || !self.switch_to_classic(observed, &reason).await? {
                return Err(self.incomplete(slots, &reason));
            }
            self.cancel_running_tasks(observed).await?;
            state.has_cancelled_stall = true;
        }
        Ok(NextPoll::Later)
    }

    /// Records whether the target's replicas keep up with it.
    pub(super) async fn check_replicas(&self, observed: &Observation, state: &mut PollState) {
        let replicas = Replicas::of(self.pool, self.job, &observed.target);
        let result = if replicas.is_empty() { Ok(None) } else { replicas.confirm_writes().await.map(Some) };
        if let Ok(Some(confirmed)) = &result {
            self.loss_check.transit.confirm(self.job, &observed.target, confirmed);
        }
        state.target_obstacle = result.err().map(|error| error.reason().clone());
        state.replicas_checked_at = Instant::now();
        if state.target_obstacle.is_some() {
            state.target_obstacle_since.get_or_insert(state.replicas_checked_at);
        } else {
            state.target_obstacle_since = None;
        }
    }

    /// Returns whether the task has kept `status` for too long, or waits for a snapshot that its source never begins.
    async fn has_stalled(&self, observed: &Observation, status: &str, since: Instant, state: &mut PollState) -> bool {
        state.age_of(since) >= self.time_limit(status) || self.never_forks(observed, status, since, state).await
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

    /// Cancels the running tasks. On Valkey, this affects every export of the source.
    pub(super) async fn cancel_running_tasks(&self, observed: &Observation) -> Result<(), NodeError> {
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

impl AtomicMigration<'_> {
    /// Returns whether the source has failed to fork for the task within the `fork` timeout. The task has been in the
    /// state `status` since `since`.
    ///
    /// A server has only one child process at a time, so the task rightly waits during a `BGSAVE`. But Valkey 9.1 with
    /// I/O threads can also wait forever without a child, or behind the child of a failed export, which blocks on its
    /// pipe.
    async fn never_forks(&self, observed: &Observation, status: &str, since: Instant, state: &mut PollState) -> bool {
        let limit = self.pool.settings().action_timeouts.fork;
        // Most tasks fork at once, so do not query the source during the first tenth of the limit.
        if status != WAITING_TO_SNAPSHOT || since.elapsed() < limit / 10 {
            return false;
        }
        state.child = self.read_child(observed).await;
        // A working child justifies the wait, and one that could not be read might. The limit counts from the last such
        // poll, or else from the start of the wait.
        if state.child.is_none_or(|child| child == Child::Working) {
            state.fork_blocked_at = Some(Instant::now());
        }
        state.age_of(state.fork_blocked_at.map_or(since, |at| at.max(since))) >= limit
    }

    /// Returns whether the task waits for the source's child process. A server has only one at a time, and uses it for
    /// saves, AOF rewrites and the snapshots of transfers.
    async fn awaits_save(&self, next: &Next, observed: &Observation) -> bool {
        // `may_last` is true for the states in which a task waits for its snapshot or sends it.
        let awaits_fork = matches!(next, Next::Wait(status) if self.dialect.may_last(status));
        awaits_fork && self.read_child(observed).await == Some(Child::Working)
    }

    /// Asks the source for its child process. Returns `None` if the query fails or its reply lacks the field.
    async fn read_child(&self, observed: &Observation) -> Option<Child> {
        let conn = self.pool.shared(&self.job.cluster, &observed.source.node).await.ok()?;
        let reply = conn.call(&command(&["INFO", "persistence"])).await.ok()?;
        let info = text(&reply)?;
        let is_snapshotting = observed.tasks.iter().any(|task| task.state == SNAPSHOTTING);
        if !is_snapshotting && field(info, "slot_migration_fork_in_progress") == Some("1") {
            return Some(Child::Orphaned);
        }
        // Every kind of child process sets this field; see `serverFork` in Valkey 9.
        Some(if field(info, "current_save_keys_total")? == "0" { Child::Absent } else { Child::Working })
    }
}

/// Returns the message for a task that is stuck in the state `status`. `child` is `None` if it was not read.
fn describe_stall(status: &str, child: Option<Child>) -> String {
    let mut reason = format!("the task is not progressing: {status}");
    if child == Some(Child::Orphaned) {
        reason += "; the source still runs the process valkey-slot-migration-to-target of a failed transfer, and \
                   cannot save or serve a full synchronization until you end that process with `kill -USR1`";
    }
    reason
}

impl AtomicMigration<'_> {
    /// Tells the executor why the action is waiting, or clears that reason if the migration has made progress. The step
    /// has been `next` since `since`. `hints::report_wait` stays silent for the first few seconds of a wait.
    pub(super) async fn report_wait(
        &self,
        next: &Next,
        since: Instant,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) {
        let Observation { source, target, pending, .. } = observed;
        let is_sending = matches!(next, Next::Wait(status) if self.dialect.sends(status));
        let is_long_transfer = is_sending && since.elapsed() >= REPORT_AFTER;
        state.received = if is_long_transfer { self.read_received(&target.node, state.received).await } else { None };
        if let Some(Received { changed_at, .. }) = state.received
            && changed_at.elapsed() >= STALLED_AFTER
        {
            let message = format!("{} receives no data from {}", target.node, source.node);
            let reason = Reason::new(message, Remedy::CheckTransfer);
            return hints::report_wait(self.job, changed_at, || self.with_context(slots, &reason));
        }

        let pending_count = pending.remaining.len() + pending.unconfirmed.len();
        let has_progress = pending_count != state.pending_count || is_sending;
        if has_progress {
            state.pending_count = pending_count;
            state.last_progress = Instant::now();
            self.job.progress.set_waiting(self.job.action.id, None);
        } else if let Some(reason) = self.explain_wait(next, observed, state).await {
            hints::report_wait(self.job, state.last_progress, || self.with_context(slots, &reason));
        }
    }

    /// Reads how many bytes `target` has received from other servers. `last` is the previous reading.
    async fn read_received(&self, target: &Node, last: Option<Received>) -> Option<Received> {
        let counter = match self.dialect {
            Dialect::Valkey => "total_net_cluster_slot_import_bytes",
            Dialect::Redis => "total_net_repl_input_bytes",
        };
        let bytes: u64 = field(&read_info(self.pool, self.job, target).await, counter)?.parse().ok()?;
        match last {
            Some(last) if last.bytes == bytes => Some(last),
            _ => Some(Received { bytes, changed_at: Instant::now() }),
        }
    }

    /// Returns why the migration makes no progress, if that is known.
    async fn explain_wait(&self, next: &Next, observed: &Observation, state: &PollState) -> Option<Reason> {
        if let Some(obstacle) = &state.target_obstacle {
            return Some(obstacle.clone());
        }
        if state.last_progress.elapsed() >= REPORT_AFTER && self.awaits_save(next, observed).await {
            let message = format!("the transfer waits for a background save of {}", observed.source.node);
            return Some(Reason::new(message, Remedy::AwaitSave));
        }
        let message = match next {
            Next::Wait(status) => format!("the task is not progressing: {status}"),
            Next::Settle => HAND_OVER_PENDING.to_owned(),
            Next::Start if !state.start_obstacle.is_empty() => state.start_obstacle.clone(),
            Next::Start if state.failures.count > 0 => format!("the last task failed: {}", state.failures.message),
            Next::Start | Next::Redirect | Next::Cancel(..) | Next::Done => return None,
        };
        Some(message.into())
    }

    /// Reports the size and duration of a finished migration. The servers do not report the size of a task, so the
    /// bytes are extrapolated from a sample.
    pub(crate) async fn record_migrated(&self) {
        // Each attempt finds the slots moved again while the action waits for a replica.
        if self.loss_check.is_counted.swap(true, Ordering::Relaxed) {
            return;
        }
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

    pub(super) async fn estimate_bytes(&self, owner: &Node, slots: &SlotSet) -> Option<u64> {
        let sample = nodes::sample_server(self.pool, &owner.into(), slots, Effort::Estimate).await.ok()?;
        sample.bytes_in(slots.iter())
    }
}
