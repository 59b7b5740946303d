//! Runs one cluster's rollout during one leader term. A rollout is the execution of a plan's actions.
//!
//! The executor starts a `RolloutRunner` for each cluster that has an unfinished rollout. The scheduler decides what
//! happens next, and the runner performs the I/O for it. This file has its main loop:
//!
//! 1. Read the cluster from the replicated state.
//! 2. Before the first action, make sure that no other process changes the servers (`fence`).
//! 3. Update `LocalProgress`, which is what only this leader knows: results that are not committed yet, and timers.
//! 4. Ask the scheduler for the next `RunnerStep`.
//! 5. Call the driver (`calls`), or commit the step through Raft (`commit`). The steps that begin actions or end the
//!    rollout query the servers first (`begin`, `complete`).
//! 6. Wait for a driver call to return, for the state to change or for a timer.
//!
//! An urgent plan can *interrupt* a rollout, which is then set aside until that plan has ended. One runner therefore
//! executes several rollouts in turn. The runner's fields are in `state`.
//!
//! The *driver* is the code that executes actions on one kind of cluster. Three kinds take different branches here:
//!
//! - Redis Cluster: the runner's driver calls move the keys, and count them (`counts_bytes`).
//! - A cache (`caches_values`): an action only changes the owner of slots. Jobs in `executor::values` move the values.
//! - The `manual` driver, for which `is_executor_driven` is false: external programs execute the actions, so the runner
//!   never calls the driver for them.
//!
//! Terms:
//!
//! - The *hold* is a lock on the servers that keeps any other slotkeeper from changing them.
//! - A `PlanRecord` (`record`) is a plan with its approvals and its rollout, as Raft has committed them.
//! - An action is *in flight* from the commit of its beginning to the commit of its result.
//! - A *cause* is the message that tells operators why a rollout waits, or why it is *blocked* (halted by a fault).
//! - A rollout is *ending* during an abort or a rollback.
//! - A rollout is *restored* if it comes from a backup. It then does nothing until an operator resumes it.
//! - A *checkpoint* is a primary's replication offset. After a failover, a check compares the new primary with it, to
//!   tell whether moved keys were lost.

mod begin;
mod calls;
mod commit;
mod complete;
mod fence;
mod record;
mod state;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use slotkeeper_core::domain::{Cause, CauseCode, Migrated, NodeId, Rollout};
use slotkeeper_driver::hold::HoldState;
use slotkeeper_driver::{Driver, ProgressReporter};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info};

use self::fence::needs_fence;
use self::record::may_resume_by_itself;
pub use self::state::RolloutRunner;
use self::state::{IDLE_CHECK_MS, REJOIN_MS, RETRY_MS_MAX, WaitFor};
use super::admission::stop_if_overloaded;
use super::backoff::AutomaticBackoff;
use super::claims::ReplicatedClaims;
use super::in_flight::{InFlightCalls, drive_calls_until};
use super::interrupted::check_interrupted;
use super::movers::IdleTimer;
use super::readers::ReaderWatch;
use super::scheduler::{LocalProgress, RunnerStep, next_step, request_stops, surveys_max};
use super::values;
use crate::controller::{Cluster, PlanRecord, hold_if_busy};

/// The time between two checks of the servers' load while keys move. The main loop then also wakes at least this often,
/// so that it notices when a *time window* closes. Those are the hours in which the plan may move slots.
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
            if driver.is_executor_driven() && !self.fenced && needs_fence(record) {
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

    /// Forgets what the runner knows about the previous rollout. Returns the initial progress of the new one.
    fn switch_to(&mut self, record: &PlanRecord) -> LocalProgress {
        info!(cluster = %self.cluster, plan = %record.plan.id, term = self.term, "executing rollout");
        self.plan = Some(record.plan.id.clone());
        self.idle = IdleTimer::default();
        self.progress = self.create_reporter(record);
        self.readers = ReaderWatch::default();
        let mut local = LocalProgress::new(self.now_ms());
        local.automatic_backoff = self.load_limits.map(AutomaticBackoff::new);
        local
    }

    /// Checks the shards of the interrupted rollouts if that is due, and then waits for a change.
    ///
    /// An interrupted rollout has no driver calls, but a failover can still lose the keys that it has moved. The check
    /// looks for that, and commits a new checkpoint for each shard whose primary has changed.
    async fn watch_interrupted(&mut self, cluster: &Arc<Cluster>, applied: &mut watch::Receiver<u64>) {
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

    /// Passes the replicated state to `local` and to the running actions, and their reports to `local`.
    fn update_progress(&self, cluster: &Cluster, record: &PlanRecord, local: &mut LocalProgress) {
        // A rollout *yields* if an urgent plan waits to interrupt it. Normally it first finishes the slots that are
        // half migrated. If the urgent plan is a repair, that plan will finish them, so the runner may give up a move
        // that is stuck.
        local.must_yield = cluster.must_yield();
        local.yields_to_repair = cluster.yields_to_repair();
        if let Some(rollout) = &record.rollout {
            // `observe` drops from `local` what the replicated state has made obsolete: results that are committed by
            // now, the stop signals of ended moves, and old timers. `request_stops` reads those timers, so it comes
            // second. `now_ms` is this runner's own clock, and `controller.now()` is the time of day.
            local.observe(rollout, self.now_ms(), self.controller.now());
            // Signal the running moves to stop early if the rollout is pausing, ending, yielding or out of its window.
            request_stops(record, rollout, local, self.now_ms(), self.controller.now());
            if rollout.is_ending() {
                // Tell the driver calls that began before the abort or the rollback.
                self.progress.mark_ending();
                // `local.last_block` is the cause that this runner has committed. While a rollout is ending, the
                // scheduler clears only that cause. One that a former leader or `fence` has committed would stay
                // forever, so treat it as this runner's own. The exception is while commits fail: the cause may then be
                // `CommitRejected`, which the operator must keep seeing.
                if local.last_block.is_none() && self.commit_failures == 0 {
                    local.last_block.clone_from(&rollout.cause);
                }
            }
        }
        // *Acks* are the risks that an operator has accepted, such as the loss of a node. A running call may be waiting
        // for one.
        self.progress.set_acks(&cluster.list_acks(record));
        // The reports are read after the results were recorded and before the next step is chosen, so that the
        // scheduler never sees an action's result without its reports.
        local.action_wait = self.progress.wait_cause();
        local.warning = self.progress.pending_warning();
        local.data_loss = self.progress.pending_data_loss();
        // Some actions read `CLUSTER NODES` from every primary, and each reply has a line per node. The larger the
        // cluster, the fewer of them may run at once.
        local.surveys_max = surveys_max(cluster.shards.len(), cluster.nodes.len());
        local.followed_primaries = list_followed_primaries(cluster, record);
        if cluster.driver.capabilities().caches_values {
            // Make promotions and the end of the rollout wait for the jobs that copy values. This must follow the
            // assignment of `local.action_wait` above, because it adds its own reason only if the driver has none.
            values::hold_for_values(cluster, record, local);
        }
    }

    /// Creates the object through which the driver's calls report their progress, starting from the committed count.
    fn create_reporter(&self, record: &PlanRecord) -> ProgressReporter {
        let mut migrated = record.rollout.as_ref().map(Rollout::total_migrated).unwrap_or_default();
        // The byte count can be missing although keys have moved, if a leader has failed before it committed its count.
        // The bytes of uncounted keys are estimated from the mean size of the counted ones. Keys without any bytes
        // would distort that mean, so the count then starts from zero.
        if migrated.bytes == 0 {
            migrated = Migrated::default();
        }
        // Through `claims`, the driver commits which slots a target is about to take. A failover of the source can take
        // such slots back, and the target then deletes their keys. The servers keep no trace of that, so only this
        // record lets a leader notice the loss.
        let claims = ReplicatedClaims {
            controller: self.controller.clone(),
            cluster: self.cluster.clone(),
            plan: record.plan.id.clone(),
            term: self.term,
        };
        ProgressReporter::new(self.controller.counters().migration(&self.cluster), migrated, Box::new(claims))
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

    /// Passes the node addresses to the driver. A node whose address has changed needs time to find its peers again, so
    /// for the next `REJOIN_MS`, failures do not count against the retry limits.
    fn update_addresses(&mut self, cluster: &Arc<Cluster>, driver: &dyn Driver, local: &mut LocalProgress) {
        // `is_same` compares pointers, so this is cheap in the usual case that no node has changed.
        if self.addresses.as_ref().is_some_and(|previous| previous.nodes.is_same(&cluster.nodes)) {
            return;
        }
        driver.set_addresses(&self.cluster, &cluster.planned_topology());
        // The first call has no earlier addresses to compare with.
        let Some(previous) = self.addresses.replace(Arc::clone(cluster)) else { return };
        let mut remaining_nodes =
            previous.nodes.values().map(|old| &old.value).filter(|old| cluster.nodes.contains_key(&old.id));
        // A node that still exists has moved if it is no longer the one at its former address.
        let has_address_changed = remaining_nodes.any(|old| cluster.nodes.at(&old.host, old.port) != Some(&old.id));
        if has_address_changed {
            self.rejoin_until_ms = self.now_ms() + REJOIN_MS;
            // The earlier attempts may have failed because of the old address, so retry them at once.
            local.retries.clear();
            local.incomplete.clear();
        }
    }

    /// Checks the shards while the rollout is paused, blocked or throttled, so that a failover or a loss of moved keys
    /// is noticed. Resumes a blocked rollout whose cause is gone. `wait_ms` is the scheduler's timeout.
    async fn check_while_idle(
        &mut self,
        wait_ms: Option<u64>,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> WaitFor {
        // The record of a restored rollout may be outdated, so the servers are not compared with it.
        let Some(rollout) = record.rollout.as_ref().filter(|rollout| !rollout.restored) else {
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
            && may_resume_by_itself(rollout)
            && shards.is_resolved(cause).await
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

    /// Waits for the condition in `wait_for`. `WaitFor::Change` ends when this cluster's state differs from `previous`;
    /// changes to other clusters do not end it.
    async fn wait(&self, wait_for: WaitFor, previous: &Arc<Cluster>, applied: &mut watch::Receiver<u64>) {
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

    /// Returns whether `cluster` is still the latest state. Each change of a cluster replaces its `Arc`.
    fn is_current(&self, cluster: &Arc<Cluster>) -> bool {
        self.controller.cluster(&self.cluster).is_ok_and(|latest| Arc::ptr_eq(&latest, cluster))
    }

    /// Reports that this member cannot execute the rollout. The runner ends afterwards and the executor starts a new
    /// one at once, so the sleep keeps that from becoming a busy loop.
    async fn block_without_driver(&self, cluster: &Cluster, record: &PlanRecord) {
        let message = format!("the {} driver is not available on the leader", cluster.driver.as_str());
        self.try_report(record, RunnerStep::Block(Cause::new(CauseCode::DriverUnavailable, message))).await;
        sleep(Duration::from_millis(RETRY_MS_MAX)).await;
    }
}

/// Returns the nodes that the plan removes, but that are now primaries with replicas, for example after a failover. A
/// primary cannot leave before its replicas, so the scheduler removes these nodes last.
fn list_followed_primaries(cluster: &Cluster, record: &PlanRecord) -> BTreeSet<NodeId> {
    let has_replicas = |node: &&NodeId| {
        cluster.shard_of(node).is_some_and(|shard| shard.value.primary == **node && !shard.value.replicas.is_empty())
    };
    record.plan.body.removed_nodes().filter(has_replicas).cloned().collect()
}
