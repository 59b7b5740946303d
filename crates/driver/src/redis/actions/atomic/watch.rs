//! Looks after the running *task* of an atomic migration, in which the servers transfer the slots themselves. Cancels
//! it if the move must stop, if the target's replicas fall behind, or if it has stalled.

use std::time::Duration;

use slotkeeper_core::domain::SlotSet;
use tokio::time::Instant;
use tracing::debug;

use super::cancel::{cancel_all_exports, cancel_task};
use super::fork::describe_stall;
use super::observe::Observation;
use super::state::PollState;
use super::{AtomicMigration, Interrupt, NextPoll};
use crate::redis::confirm::Replicas;
use crate::redis::probe::NodeError;
use crate::redis::protocol::atomic::{self, Dialect};

/// How often the target's replicas are checked while a task runs.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_millis(500);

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
        let result = if replicas.is_empty() { Ok(()) } else { replicas.confirm_writes().await.map(drop) };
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
