//! Waits between the steps of a rollout, and checks its shards while no action runs. Even a paused or interrupted
//! rollout can lose the keys that it has moved, through a failover or a restart.
//!
//! After a failover, the check compares the new primary with the shard's checkpoint.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{ActionState, Cause, NodeState};
use slotkeeper_driver::Driver;
use slotkeeper_driver::nodes::Depth;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::state::{IDLE_CHECK_MS, RolloutRunner, WaitFor};
use crate::controller::{Cluster, PlanRecord};
use crate::executor::interrupted::check_interrupted;
use crate::executor::scheduler::{HealthWatch, LocalProgress, RunnerStep};
use crate::executor::shards::RolloutShards;

impl RolloutRunner {
    /// Waits for the condition in `wait_for`. `WaitFor::Change` ends when this cluster's state differs from `previous`;
    /// changes to other clusters do not end it.
    pub(super) async fn wait(&self, wait_for: WaitFor, previous: &Arc<Cluster>, applied: &mut watch::Receiver<u64>) {
        let wait_ms = match wait_for {
            WaitFor::Nothing => return,
            WaitFor::Delay(wait_ms) => return sleep(Duration::from_millis(wait_ms)).await,
            WaitFor::Change(wait_ms) => wait_ms,
        };
        let changed = async {
            while applied.changed().await.is_ok() {
                if !self.is_current(previous) {
                    break;
                }
            }
        };
        match wait_ms {
            None => changed.await,
            Some(wait_ms) => _ = timeout(Duration::from_millis(wait_ms), changed).await,
        }
    }

    /// Checks the shards while the rollout is paused, blocked or throttled, so that a failover or a loss of moved keys
    /// is noticed. Resumes a blocked rollout whose cause is gone. `wait_ms` is the scheduler's timeout.
    pub(super) async fn check_while_idle(
        &mut self,
        wait_ms: Option<u64>,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> WaitFor {
        // The record of a restored rollout may be outdated, so the servers are not compared with it.
        let Some(rollout) = record.rollout.as_ref().filter(|_| !record.state().is_restored()) else {
            return WaitFor::Change(wait_ms);
        };
        let due_in_ms = self.idle_check_ms.saturating_sub(self.now_ms());
        if due_in_ms > 0 {
            return WaitFor::Change(Some(wait_ms.map_or(due_in_ms, |wait_ms| wait_ms.min(due_in_ms))));
        }
        let shards = self.shards(cluster, record, driver);
        // The check reports lost keys through `self.progress`. It returns new checkpoints for the shards that have had
        // a failover or a restart.
        let report = shards.check(&[]).await;
        let step = if self.progress.pending_data_loss().is_some() {
            // The scheduler commits the loss first, because a new checkpoint would hide it from the next check.
            None
        } else if !report.checkpoints.is_empty() {
            Some(RunnerStep::AddCheckpoints(report.checkpoints))
        } else if let Some(cause) = &rollout.cause
            && record.is_retryable()
            && (shards.is_resolved(cause).await || has_health_improved(&shards, cause, &mut local.health).await)
        {
            // The rollout is blocked, no loss of data awaits an operator, and the cause, such as an outage, is over.
            Some(RunnerStep::Retry)
        } else {
            None
        };
        self.idle_check_ms = self.now_ms() + IDLE_CHECK_MS;
        match step {
            Some(step) => self.commit(step, cluster, record, driver, local).await,
            None => WaitFor::Nothing,
        }
    }

    /// Checks the shards of the interrupted rollouts if that is due, and then waits for a change.
    ///
    /// An interrupted rollout has no driver calls, but a failover can still lose the keys that it has moved. The check
    /// looks for that, and commits a new checkpoint for each shard whose primary has changed.
    pub(super) async fn watch_interrupted(&mut self, cluster: &Arc<Cluster>, applied: &mut watch::Receiver<u64>) {
        if self.now_ms() >= self.idle_check_ms {
            if let Some(driver) = self.drivers.get(&cluster.driver) {
                let checking = check_interrupted(&self.controller, self.term, cluster, driver.as_ref());
                // A dead server delays the check, but must not delay the urgent plan that replaces it.
                tokio::select! {
                    () = checking => {}
                    () = self.wait_for_active_rollout(applied) => {}
                }
            }
            self.idle_check_ms = self.now_ms() + IDLE_CHECK_MS;
        }
        // If the cluster has changed during the check, the main loop must look at it at once.
        if self.is_current(cluster) {
            let due_in_ms = self.idle_check_ms.saturating_sub(self.now_ms());
            self.wait(WaitFor::Change(Some(due_in_ms)), cluster, applied).await;
        }
    }

    /// Returns once a rollout is active, the cluster is deleted or the Raft group has shut down.
    async fn wait_for_active_rollout(&self, applied: &mut watch::Receiver<u64>) {
        let is_idle = || self.controller.cluster(&self.cluster).is_ok_and(|cluster| cluster.active.is_none());
        while is_idle() && applied.changed().await.is_ok() {}
    }

    /// Returns whether `cluster` is still the latest state. Each change of a cluster replaces its `Arc`.
    fn is_current(&self, cluster: &Arc<Cluster>) -> bool {
        self.controller.cluster(&self.cluster).is_ok_and(|latest| Arc::ptr_eq(&latest, cluster))
    }
}

/// Returns whether actions that have failed for a reason that can pass are worth another attempt.
pub(super) async fn has_health_improved(shards: &RolloutShards<'_>, cause: &Cause, watch: &mut HealthWatch) -> bool {
    let Some(nodes) = shards.driver.nodes() else { return false };
    if !cause.may_pass || shards.rollout.in_flight().next().is_some() {
        return false;
    }
    let topology = shards.cluster.planned_topology();
    let survey = nodes.survey(&topology, Depth::Views).await;
    let mut silent = BTreeSet::new();
    for node in topology.nodes() {
        if node.state != NodeState::Lost && survey.report(&node.id).is_none() {
            silent.insert(node.id.clone());
        }
    }
    watch.is_retry_due(silent, shards.rollout.in_state(&[ActionState::Done]).count())
}
