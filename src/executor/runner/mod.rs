//! Runs one cluster's rollout during one leader term. The scheduler decides what happens next, and the runner performs
//! the I/O for it. This file has its main loop:
//!
//! 1. Read the cluster from the replicated state.
//! 2. Before the first action, make sure that no other process changes the servers (`fence`).
//! 3. Update `LocalProgress`, which has the results and timers that only this leader knows (`refresh`).
//! 4. Ask the scheduler for the next `RunnerStep`.
//! 5. Call the driver, which changes the servers (`calls`), or commit the step through Raft (`prepare`, `state`).
//! 6. Wait for a driver call to return, for the state to change or for a timer (`waiting`).
//!
//! An urgent plan can interrupt a rollout, so one runner may execute several rollouts one after another.

mod calls;
mod complete;
mod fence;
mod prepare;
mod refresh;
mod saves;
mod state;
mod waiting;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use slotkeeper_core::domain::{Cause, CauseCode};
use slotkeeper_driver::Driver;
use slotkeeper_driver::hold::HoldState;
use tokio::time::sleep;
use tracing::debug;

use self::fence::needs_fence;
pub use self::state::RolloutRunner;
use self::state::{RETRY_MS_MAX, WaitFor};
use super::admission::stop_if_overloaded;
use super::in_flight::{InFlightCalls, drive_calls_until};
use super::scheduler::{LocalProgress, RunnerStep, next_step};
use crate::controller::{Cluster, PlanRecord, hold_if_busy};

/// The time between two checks of the servers' load while keys move. The main loop then also wakes at least this often,
/// so that it notices when one of the plan's time windows closes.
const MOVING_CHECK_MS: u64 = 500;
/// The minimum time between two commits of the number of migrated keys, which operators see as progress. That number
/// changes with each batch of keys, and each commit is a Raft entry.
const MIGRATED_INTERVAL_MS: u64 = 2_000;

impl RolloutRunner {
    /// Runs until the cluster has no unfinished rollout, the term ends or the hold changes hands.
    ///
    /// Returning cancels the driver calls. If a rollout remains, the next runner reads the nodes afresh.
    pub async fn run(mut self) {
        let Ok(cluster) = self.controller.cluster(&self.cluster) else { return };
        // Only some drivers have a hold. A restored rollout does not request it either, unless nodes are reserved for
        // maintenance, which needs the hold too.
        let Some(mut hold) = hold_if_busy(&self.controller, &cluster) else { return self.run_steps(None).await };
        // The answer may be a refusal. The main loop then runs too, but gets no further than `fence`, which reports the
        // other holder. Any later change of the answer ends this runner, so `state` stays accurate while the loop runs.
        let state = hold.wait_for_answer().await;
        tokio::select! {
            biased;
            () = hold.wait_for_change() => {}
            () = self.run_steps(Some(&state)) => {}
        }
    }

    /// The main loop. `hold` is the servers' answer to the request for the hold, if one was made.
    async fn run_steps(&mut self, hold: Option<&HoldState>) {
        // This channel signals each Raft entry that this member has applied.
        let mut applied = self.controller.applied();
        // `switch_to` replaces this value before its first use.
        let mut local = LocalProgress::new(0);
        let mut calls = InFlightCalls::new();
        loop {
            // Mark the signal as seen before reading the state, so that the wait below cannot miss a later change.
            applied.borrow_and_update();
            let Ok(cluster) = self.controller.cluster(&self.cluster) else { return };
            let Some(record) = cluster.active_plan() else {
                // No rollout is active, but an interrupted one may be waiting to continue.
                if !cluster.has_rollout() || !self.is_leader() {
                    return;
                }
                // Forget the plan, so that a rollout that continues after its interruption starts with fresh local
                // progress.
                self.plan = None;
                self.watch_interrupted(&cluster, &mut applied).await;
                continue;
            };
            if self.plan.as_ref() != Some(&record.plan.id) {
                // A rollout ends or is interrupted only when it has no action in flight, so its calls are no longer
                // needed.
                local = self.switch_to(record);
                calls = InFlightCalls::new();
            }
            let Some(driver) = self.drivers.get(&cluster.driver).cloned() else {
                return self.block_without_driver(&cluster, record).await;
            };
            self.update_addresses(&cluster, driver.as_ref(), &mut local);
            // Before the first command to a server, close the connections of former leaders. `fence` makes one attempt,
            // and sleeps if that fails, so this branch repeats until it has set `self.fenced`.
            let must_fence = driver.is_executor_driven() && !self.fenced && needs_fence(record);
            if must_fence {
                // A rollout that was restored from a backup needs no hold until it is resumed. This runner has started
                // without one, so it makes way for a new runner that takes the hold.
                if hold.is_none() && hold_if_busy(&self.controller, &cluster).is_some() {
                    return;
                }
                self.fence(hold, &cluster, record, driver.as_ref()).await;
                if !self.is_leader() {
                    return;
                }
                continue;
            }
            self.update_progress(&cluster, record, &mut local);
            let step = self.choose_step(&cluster, record, driver.as_ref(), &mut local);
            if !matches!(step, RunnerStep::Wait(_)) {
                debug!(cluster = %self.cluster, ?step, "scheduled step");
            }
            let wait_for = self.perform(step, &cluster, record, &driver, &mut local, &mut calls).await;
            if !self.is_leader() {
                return;
            }
            // `progress.changed()` returns when a running driver call has reported something, such as a warning.
            let progress = self.progress.clone();
            tokio::select! {
                // Record finished calls before scheduling more work.
                biased;
                Some(result) = calls.next() => self.record_result(result, record, &mut local),
                () = progress.changed() => {}
                () = self.wait(wait_for, &cluster, &mut applied) => {}
            }
        }
    }

    /// Performs one step of the scheduler, and returns what to wait for before the next one.
    ///
    /// The driver calls advance only while they are polled. The arms that await a commit or a load check therefore use
    /// `drive_calls_until`, and then record the results of the calls that have ended meanwhile.
    async fn perform(
        &mut self,
        step: RunnerStep,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &Arc<dyn Driver>,
        local: &mut LocalProgress,
        calls: &mut InFlightCalls,
    ) -> WaitFor {
        match step {
            RunnerStep::Execute(ids) => {
                self.execute(&ids, cluster, record, driver, local, calls);
                WaitFor::Nothing
            }
            // No driver call is running. Use the wait to check whether the shards have lost keys.
            RunnerStep::Wait(wait_ms) if calls.is_empty() && driver.is_executor_driven() => {
                self.check_while_idle(wait_ms, cluster, record, driver.as_ref(), local).await
            }
            // Keys are moving, and a check of the load is due. It asks the moves to stop if a server is overloaded.
            RunnerStep::Wait(_) if !calls.is_empty() && self.now_ms() >= self.moving_check_ms => {
                let checking = stop_if_overloaded(cluster, record, driver.as_ref(), local);
                let ((), results) = drive_calls_until(checking, calls).await;
                for result in results {
                    self.record_result(result, record, local);
                }
                self.moving_check_ms = self.now_ms() + MOVING_CHECK_MS;
                WaitFor::Nothing
            }
            RunnerStep::Wait(wait_ms) => WaitFor::Change(wait_ms),
            step => {
                // All other steps change the replicated state.
                let committing = self.commit(step, cluster, record, driver.as_ref(), local);
                let (wait_for, results) = drive_calls_until(committing, calls).await;
                for result in results {
                    self.record_result(result, record, local);
                }
                wait_for
            }
        }
    }

    /// Returns the scheduler's next step, unless the number of migrated keys must be committed first.
    fn choose_step(
        &mut self,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> RunnerStep {
        let now_ms = self.now_ms();
        let step = next_step(record, cluster.driver, driver.is_executor_driven(), local, now_ms, self.controller.now());
        if !driver.is_executor_driven() {
            // External programs execute the actions. If the scheduler has nothing to do and no timer, the idle timer
            // takes over. It reports a cause once the rollout has not changed for too long.
            if step == RunnerStep::Wait(None) {
                return self.idle.next_step(cluster, record, now_ms, self.controller.now());
            }
            return step;
        }
        // The values of a cache are moved and counted outside the driver's calls.
        if cluster.driver.capabilities().caches_values {
            return step;
        }
        let total = self.progress.total();
        let is_count_due = match step {
            // Commit the count before the rollout ends, and before the stop of its last running move. Otherwise,
            // operators would see the count rise during a pause, or see a final count that is too low.
            RunnerStep::Complete => true,
            RunnerStep::Stop(..) => local.executing.is_empty(),
            RunnerStep::Wait(_) => now_ms >= self.migrated_due_ms,
            _ => false,
        };
        if is_count_due && record.rollout.as_ref().is_some_and(|rollout| rollout.migrated != total) {
            self.migrated_due_ms = now_ms + MIGRATED_INTERVAL_MS;
            return RunnerStep::SetMigrated(total);
        }
        match step {
            // The driver does not wake the runner for each batch of keys, so poll while keys move.
            RunnerStep::Wait(wait_ms) if cluster.driver.capabilities().counts_bytes && !local.executing.is_empty() => {
                RunnerStep::Wait(Some(wait_ms.map_or(MOVING_CHECK_MS, |ms| ms.min(MOVING_CHECK_MS))))
            }
            step => step,
        }
    }

    /// Reports that this member cannot execute the rollout. The runner ends afterwards and the executor starts a new
    /// one at once, so the sleep keeps that from becoming a busy loop.
    async fn block_without_driver(&self, cluster: &Cluster, record: &PlanRecord) {
        let message = format!("the {} driver is not available on the leader", cluster.driver.as_str());
        self.try_report(record, RunnerStep::Block(Cause::new(CauseCode::DriverUnavailable, message))).await;
        sleep(Duration::from_millis(RETRY_MS_MAX)).await;
    }
}
