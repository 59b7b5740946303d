//! Runs one cluster's rollout during one leader term: performs the steps that the scheduler chooses.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, ActionState, Arrival, Cause, CauseCode, Checkpoint, ClusterName, Continuation,
    FindingCode, NodeId, PlanId, Rejection, Remedy, Rollback, Rollout, RolloutState, Slot, SlotSet, Topology,
};
use slotkeeper_driver::drift::{ExpectedChanges, drift};
use slotkeeper_driver::hold::HoldState;
use slotkeeper_driver::nodes::Depth;
use slotkeeper_driver::{Direction, Driver, DriverError, Job, ProgressReporter, Reason};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument as _, debug, error, info, info_span, warn};

use super::admission::{admit, check_load, stop_if_overloaded};
use super::backoff::{AutomaticBackoff, LoadLimits, RecoveryWait};
use super::claims::ReplicatedClaims;
use super::in_flight::{CallResult, InFlightCalls, drive_calls_until};
use super::interrupted::check_interrupted;
use super::movers::IdleTimer;
use super::readers::ReaderWatch;
use super::scheduler::{
    ATTEMPTS_MAX, LocalProgress, OutageWait, Step, next_step, request_stops, route_of, surveys_max,
};
use super::shards::RolloutShards;
use super::{Drivers, evictions, resizes, values};
use crate::controller::{Caller, Cluster, ControlError, Controller, Op, PlanRecord, SteerVerb, hold_if_busy};

/// Base and maximum of the exponential backoff after a failed commit.
const RETRY_MS: u64 = 100;
const RETRY_MS_MAX: u64 = 5_000;
/// After this many consecutive failed commits, the rollout is blocked if the state machine rejected the last one.
const COMMIT_FAILURES_MAX: u32 = 8;
/// Initial retry delay of the final verification. It is short because nodes that disagree with the slot table just
/// after the last move are usually only waiting for gossip.
const VERIFY_RETRY_MS: u64 = 5;
/// Number of verification retries before the rollout is blocked. They take about 45 s in total, because peers keep a
/// restarted primary marked as failed for twice the default node timeout of 15 s, and then until its next pong.
const VERIFICATIONS_MAX: u32 = 17;
/// A failure to fence former leaders is reported only after both this time and this many attempts. Retries continue
/// after the report.
const FENCE_REPORT_AFTER: Duration = Duration::from_secs(2);
const FENCE_REPORT_ATTEMPTS: u32 = 3;
const FENCE_RETRY_MS_MAX: u64 = 2_000;
/// Grace period after a node's address changes, during which failures do not count against the retry limits. Peers keep
/// a restarted primary marked as failed for twice the `cluster-node-timeout`: 2 × 15 s by default.
const REJOIN_MS: u64 = 60_000;
const REJOIN_RETRY_MS: u64 = 1_000;

/// While a shard is down, it is checked at this interval. The outage is reported after the second time, and blocks the
/// rollout after the third. These match the times after which the Redis driver reports and ends a stalled attempt.
const OUTAGE_CHECK_MS: u64 = 250;
const OUTAGE_REPORT_MS: u64 = 4_000;
const OUTAGE_BLOCK_MS: u64 = 25_000;
/// The time between two checks of the shards while no action runs.
const IDLE_CHECK_MS: u64 = 2_000;
/// The time between two checks of the load and the time windows while keys move.
const MOVING_CHECK_MS: u64 = 500;
/// The minimum time between two commits of the number of migrated keys.
const MIGRATED_INTERVAL_MS: u64 = 2_000;

/// What to wait for before the next step.
enum WaitFor {
    Nothing,
    /// Wait until the cluster's replicated state changes, with an optional timeout in milliseconds.
    Change(Option<u64>),
    /// Wait for this many milliseconds, even if the cluster's replicated state changes.
    Delay(u64),
}

/// Executes the active rollout of one cluster.
pub struct RolloutRunner {
    controller: Controller,
    drivers: Arc<Drivers>,
    load_limits: Option<LoadLimits>,
    cluster: ClusterName,
    term: u64,
    leading: watch::Receiver<Option<u64>>,
    caller: Caller,
    started: Instant,
    commit_failures: u32,
    verifications: u32,
    /// The plan that is being executed.
    plan: Option<PlanId>,
    /// The plan whose resizes are marked on the servers.
    marked: Option<PlanId>,
    /// The plan and rollout state to which the attempt count in `verifications` applies.
    verifying: Option<(PlanId, RolloutState)>,
    /// Wait reasons, warnings and data loss reports from the driver.
    progress: ProgressReporter,
    /// Whether the driver has fenced the leaders of earlier terms.
    fenced: bool,
    fence_attempts: u32,
    readers: ReaderWatch,
    /// The cluster state from which node addresses were last passed to the driver.
    addresses: Option<Arc<Cluster>>,
    /// When the grace period after the last address change ends.
    rejoin_until_ms: u64,
    /// When the shards are checked next, if no action runs.
    idle_check_ms: u64,
    /// When the load is checked next, if keys move.
    moving_check_ms: u64,
    /// When the number of migrated keys is committed next, if it has changed.
    migrated_due_ms: u64,
    idle: IdleTimer,
}

impl RolloutRunner {
    pub fn new(
        controller: Controller,
        drivers: Arc<Drivers>,
        load_limits: Option<LoadLimits>,
        cluster: ClusterName,
        term: u64,
    ) -> Self {
        Self {
            leading: controller.leading(),
            controller,
            drivers,
            load_limits,
            cluster,
            term,
            caller: Caller::system("executor"),
            started: Instant::now(),
            commit_failures: 0,
            verifications: 0,
            plan: None,
            marked: None,
            verifying: None,
            progress: ProgressReporter::default(),
            fenced: false,
            fence_attempts: 0,
            readers: ReaderWatch::default(),
            addresses: None,
            rejoin_until_ms: 0,
            idle_check_ms: IDLE_CHECK_MS,
            moving_check_ms: 0,
            migrated_due_ms: 0,
            idle: IdleTimer::default(),
        }
    }

    /// Runs until the cluster has no unfinished rollout, the term ends or the hold changes hands. That cancels the driver
    /// calls, and the next runner reads the nodes afresh.
    pub async fn run(mut self) {
        let Ok(cluster) = self.controller.cluster(&self.cluster) else { return };
        let Some(mut hold) = hold_if_busy(&self.controller, &cluster) else { return self.run_steps(None).await };
        let state = hold.wait_for_answer().await;
        tokio::select! {
            biased;
            () = hold.wait_for_change() => {}
            () = self.run_steps(Some(&state)) => {}
        }
    }

    async fn run_steps(&mut self, hold: Option<&HoldState>) {
        let mut applied = self.controller.applied();
        let mut local = LocalProgress::new(0);
        let mut calls = InFlightCalls::new();
        loop {
            applied.borrow_and_update();
            let Ok(cluster) = self.controller.cluster(&self.cluster) else { return };
            let Some(record) = cluster.active_plan() else {
                if !cluster.has_rollout() || !self.is_leader() {
                    return;
                }
                self.plan = None;
                self.watch_interrupted(&cluster, &mut applied).await;
                continue;
            };
            if self.plan.as_ref() != Some(&record.plan.id) {
                local = self.switch_to(record);
                calls = InFlightCalls::new();
            }
            let Some(driver) = self.drivers.get(&cluster.driver).cloned() else {
                return self.block_without_driver(&cluster, record).await;
            };
            self.update_addresses(&cluster, driver.as_ref(), &mut local);
            if driver.is_executor_driven() && !self.fenced && needs_fence(record) {
                // A restored rollout has no hold until it is resumed.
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
            if !matches!(step, Step::Wait(_)) {
                debug!(cluster = %self.cluster, ?step, "scheduled step");
            }
            let wait_for = match step {
                Step::Execute(ids) => {
                    self.execute(&ids, &cluster, record, &driver, &mut local, &calls);
                    WaitFor::Nothing
                }
                Step::Wait(wait_ms) if calls.is_empty() && driver.is_executor_driven() => {
                    self.check_while_idle(wait_ms, &cluster, record, driver.as_ref(), &mut local).await
                }
                Step::Wait(_) if !calls.is_empty() && self.now_ms() >= self.moving_check_ms => {
                    let checking = stop_if_overloaded(&cluster, record, driver.as_ref(), &mut local);
                    let ((), results) = drive_calls_until(checking, &mut calls).await;
                    for result in results {
                        self.record_result(result, record, &mut local);
                    }
                    self.moving_check_ms = self.now_ms() + MOVING_CHECK_MS;
                    WaitFor::Nothing
                }
                Step::Wait(wait_ms) => WaitFor::Change(wait_ms),
                step => {
                    let committing = self.commit(step, &cluster, record, driver.as_ref(), &mut local);
                    let (wait_for, results) = drive_calls_until(committing, &mut calls).await;
                    for result in results {
                        self.record_result(result, record, &mut local);
                    }
                    wait_for
                }
            };
            if !self.is_leader() {
                return;
            }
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
        let is_current = self.controller.cluster(&self.cluster).is_ok_and(|now| Arc::ptr_eq(&now, cluster));
        if is_current {
            let due_in_ms = self.idle_check_ms.saturating_sub(self.now_ms());
            self.wait(WaitFor::Change(Some(due_in_ms)), cluster, applied).await;
        }
    }

    async fn wait_for_active_rollout(&self, applied: &mut watch::Receiver<u64>) {
        let is_idle = || self.controller.cluster(&self.cluster).is_ok_and(|cluster| cluster.active.is_none());
        while is_idle() && applied.changed().await.is_ok() {}
    }

    /// Passes the replicated state to `local` and to the running actions, and their reports to `local`.
    fn update_progress(&self, cluster: &Cluster, record: &PlanRecord, local: &mut LocalProgress) {
        local.must_yield = cluster.must_yield();
        local.yields_to_repair = cluster.yields_to_repair();
        if let Some(rollout) = &record.rollout {
            local.observe(rollout, self.now_ms(), self.controller.now());
            request_stops(record, rollout, local, self.now_ms(), self.controller.now());
            if rollout.is_ending() {
                self.progress.mark_ending();
                // `rollout.cause` may have been set by a former leader or after a fencing failure. Copy it to
                // `local.reported`, so that the scheduler clears it when it no longer applies. Skip this while
                // commits fail, so that a `CommitRejected` cause stays visible.
                if local.reported.is_none() && self.commit_failures == 0 {
                    local.reported.clone_from(&rollout.cause);
                }
            }
        }
        self.progress.set_acks(&cluster.list_acks(record));
        self.read_driver_reports(local);
        local.surveys_max = surveys_max(cluster.shards.len(), cluster.nodes.len());
        local.followed_primaries = list_followed_primaries(cluster, record);
        if cluster.driver.capabilities().caches_values {
            values::hold_for_values(cluster, record, local);
        }
    }

    fn create_reporter(&self, record: &PlanRecord) -> ProgressReporter {
        let migrated = record.rollout.as_ref().map(Rollout::total_migrated).unwrap_or_default();
        // Keys of unknown size would distort the mean from which the total is completed.
        let migrated = Some(migrated).filter(|migrated| migrated.bytes > 0).unwrap_or_default();
        let claims = ReplicatedClaims {
            controller: self.controller.clone(),
            cluster: self.cluster.clone(),
            plan: record.plan.id.clone(),
            term: self.term,
        };
        ProgressReporter::new(self.controller.counters().migration(&self.cluster), migrated, Box::new(claims))
    }

    /// Makes one attempt to become the only one who changes the nodes, and sets `fenced` if it succeeds.
    async fn fence(&mut self, hold: Option<&HoldState>, cluster: &Cluster, record: &PlanRecord, driver: &dyn Driver) {
        if let Some(cause) = self.find_interference(hold, record).await {
            for step in list_interference_steps(record, cause) {
                self.try_report(record, step).await;
            }
            return sleep(Duration::from_millis(FENCE_RETRY_MS_MAX)).await;
        }
        match driver.fence(&self.cluster, &cluster.topology(), &self.controller.rollouts().lease(self.term)).await {
            Ok(()) => self.fenced = true,
            Err(error) => self.handle_fence_error(record, &error).await,
        }
    }

    /// Returns a cause if another slotkeeper has the hold, or has moved slots while this one did not have it.
    async fn find_interference(&self, hold: Option<&HoldState>, record: &PlanRecord) -> Option<Cause> {
        let (message, remedy) = match hold? {
            HoldState::Refused(holder) => (holder.to_string(), Remedy::AwaitHolder),
            HoldState::Held { was_interrupted: true } if !is_aborting(record) => {
                let is_planned = |slot| record.plan.body.actions.iter().any(|action| is_repair_of(action, slot));
                let mut drift = self.controller.nodes().drift(&self.cluster).await.ok()?.drift.into_iter();
                let change = drift
                    .find(|drift| drift.code() == FindingCode::ForeignClaim && !drift.slots.iter().all(is_planned))?;
                let message = format!("the cluster changed while this rollout did not hold it: {change}");
                (message, Remedy::AbortAndReplan)
            }
            _ => return None,
        };
        Some(Cause::new(CauseCode::FencingFailed, message).with_remedy(remedy))
    }

    /// Returns the scheduler's next step. In place of a wait or of the end, commits the number of migrated keys.
    fn choose_step(
        &mut self,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> Step {
        let now_ms = self.now_ms();
        let step = next_step(record, cluster.driver, driver.is_executor_driven(), local, now_ms, self.controller.now());
        if !driver.is_executor_driven() {
            let is_idle = step == Step::Wait(None);
            return if is_idle { self.idle.next_step(cluster, record, now_ms, self.controller.now()) } else { step };
        }
        // The values of a cache are moved and counted outside the driver's calls.
        if cluster.driver.capabilities().caches_values {
            return step;
        }
        let total = self.progress.total();
        let is_due = match step {
            // The count must not rise after the rollout has paused or ended.
            Step::Complete => true,
            Step::Stop(..) => local.executing.is_empty(),
            Step::Wait(_) => now_ms >= self.migrated_due_ms,
            _ => false,
        };
        if is_due && record.rollout.as_ref().is_some_and(|rollout| rollout.migrated != total) {
            self.migrated_due_ms = now_ms + MIGRATED_INTERVAL_MS;
            return Step::SetMigrated(total);
        }
        match step {
            // The driver does not wake the runner for each batch of keys.
            Step::Wait(wait_ms) if cluster.driver.capabilities().counts_bytes && !local.executing.is_empty() => {
                Step::Wait(Some(wait_ms.map_or(MOVING_CHECK_MS, |ms| ms.min(MOVING_CHECK_MS))))
            }
            step => step,
        }
    }

    /// Passes the node addresses to the driver. If an address has changed, starts the `REJOIN_MS` grace period, during
    /// which failures do not count against the retry limits.
    fn update_addresses(&mut self, cluster: &Arc<Cluster>, driver: &dyn Driver, local: &mut LocalProgress) {
        if self.addresses.as_ref().is_some_and(|previous| previous.nodes.is_same(&cluster.nodes)) {
            return;
        }
        driver.set_addresses(&self.cluster, &cluster.planned_topology());
        let Some(previous) = self.addresses.replace(Arc::clone(cluster)) else { return };
        let mut kept = previous.nodes.values().map(|old| &old.value).filter(|old| cluster.nodes.contains_key(&old.id));
        if kept.any(|old| cluster.nodes.at(&old.host, old.port) != Some(&old.id)) {
            self.rejoin_until_ms = self.now_ms() + REJOIN_MS;
            local.retries.clear();
            local.incomplete.clear();
        }
    }

    /// Returns whether a node's address changed so recently that the node may still be rejoining the cluster. Always
    /// returns false during an abort or a rollback, which do not wait for such a node.
    fn is_rejoining(&self) -> bool {
        self.now_ms() < self.rejoin_until_ms && !self.progress.is_ending()
    }

    /// Copies the driver's wait reason, warning and data loss report into `local`. Call this after recording action
    /// results and before scheduling, so that the scheduler never sees an action's result without its reports.
    fn read_driver_reports(&self, local: &mut LocalProgress) {
        local.waiting = self.progress.wait_cause();
        local.warning = self.progress.pending_warning();
        local.data_loss = self.progress.pending_data_loss();
    }

    fn shards<'a>(&'a self, cluster: &'a Cluster, record: &'a PlanRecord, driver: &'a dyn Driver) -> RolloutShards<'a> {
        let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
        let nodes = self.controller.nodes();
        RolloutShards {
            driver,
            nodes,
            cluster,
            topology: cluster.topology(),
            record,
            rollout,
            progress: &self.progress,
        }
    }

    /// Keeps the evidence up to date while the rollout is paused, blocked or throttled, and resumes a blocked rollout
    /// whose cause is gone. `wait_ms` is the scheduler's timeout.
    async fn check_while_idle(
        &mut self,
        wait_ms: Option<u64>,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> WaitFor {
        let Some(rollout) = record.rollout.as_ref().filter(|rollout| !rollout.restored) else {
            return WaitFor::Change(wait_ms);
        };
        if let Some(due_in_ms) = self.idle_check_ms.checked_sub(self.now_ms()).filter(|ms| *ms > 0) {
            return WaitFor::Change(Some(wait_ms.map_or(due_in_ms, |wait_ms| wait_ms.min(due_in_ms))));
        }
        let shards = self.shards(cluster, record, driver);
        let report = shards.check(&[]).await;
        let is_blocked = rollout.state == RolloutState::Blocked && rollout.data_loss.unacknowledged().is_empty();
        let step = match &rollout.cause {
            _ if self.progress.pending_data_loss().is_some() => None,
            _ if !report.checkpoints.is_empty() => Some(Step::AddCheckpoints(report.checkpoints)),
            Some(cause) if is_blocked && shards.is_resolved(cause).await => Some(Step::Retry),
            _ => None,
        };
        self.idle_check_ms = self.now_ms() + IDLE_CHECK_MS;
        match step {
            Some(step) => self.commit(step, cluster, record, driver, local).await,
            None => WaitFor::Nothing,
        }
    }

    /// Returns the step to commit instead of beginning `ids` now, or `None` if the rollout must wait or has a report to
    /// commit first.
    async fn prepare_begin(
        &self,
        ids: Vec<ActionId>,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> Option<Step> {
        let report = self.shards(cluster, record, driver).check(&ids).await;
        if self.progress.pending_data_loss().is_some() {
            return None;
        }
        if !report.checkpoints.is_empty() {
            return Some(Step::AddCheckpoints(report.checkpoints));
        }
        let since_ms = local.outage.take().map(|wait| wait.since_ms);
        let previous = local.recovery_wait.take();
        // A rollback does not wait, so that it can return the slots of the shards that are up.
        let outage = report.outage.filter(|_| !is_ending(record));
        let load = if outage.is_none() { check_load(&ids, cluster, record, driver, local).await } else { Vec::new() };
        let admission = if load.is_empty() { admit(ids, cluster, record, driver, local).await } else { Err(load) };
        match (admission, outage) {
            (Ok(step), None) => match local.reservations.admit(step, &self.shards(cluster, record, driver)).await {
                // A rollback has no blocked state, so it waits.
                Ok(Some(Step::Block(cause))) if is_ending(record) => {
                    let since_ms = self.now_ms();
                    local.outage =
                        Some(OutageWait { since_ms, next_check_ms: since_ms + IDLE_CHECK_MS, cause: Some(cause) });
                    None
                }
                Ok(Some(step)) => Some(step),
                Ok(None) => {
                    let since_ms = self.now_ms();
                    local.outage =
                        Some(OutageWait { since_ms, next_check_ms: since_ms + OUTAGE_CHECK_MS, cause: None });
                    None
                }
                Err(error) => self.wait_for_outage(&error.to_string().into(), since_ms, local),
            },
            (Ok(_), Some(outage)) => self.wait_for_outage(&outage, since_ms, local),
            (Err(violations), _) => {
                local.recovery_wait = RecoveryWait::after_check(previous, violations, self.now_ms());
                None
            }
        }
    }

    /// Schedules the next check of a shard that is down, or returns the step that blocks the rollout.
    fn wait_for_outage(&self, outage: &Reason, since_ms: Option<u64>, local: &mut LocalProgress) -> Option<Step> {
        let now_ms = self.now_ms();
        let since_ms = since_ms.unwrap_or(now_ms);
        let cause = outage.to_cause(CauseCode::Outage);
        if now_ms - since_ms >= OUTAGE_BLOCK_MS && !self.is_rejoining() {
            return Some(Step::Block(cause));
        }
        let cause = (now_ms - since_ms >= OUTAGE_REPORT_MS).then_some(cause);
        local.outage = Some(OutageWait { since_ms, next_check_ms: now_ms + OUTAGE_CHECK_MS, cause });
        None
    }

    /// Marks a failure that an outage explains, so that the rollout continues by itself afterwards.
    async fn attribute_to_outage(
        &self,
        step: Step,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
    ) -> Step {
        let shards = self.shards(cluster, record, driver);
        match step {
            Step::Fail(id, cause) if cause.code == CauseCode::ActionFailed && shards.has_outage(&[id]).await => {
                Step::Fail(id, Cause { code: CauseCode::Outage, ..cause })
            }
            Step::Block(cause) if cause.code == CauseCode::Outage && shards.is_resolved(&cause).await => Step::Retry,
            Step::Block(cause) if matches!(cause.code, CauseCode::TargetFull | CauseCode::KeysEvicted) => {
                Step::Block(cause)
            }
            // Report the outage instead of the original error, which is often only a symptom, such as `CLUSTERDOWN`
            // from a healthy node.
            Step::Block(cause) => Step::Block(match driver.find_outage(&shards.topology).await {
                Some(outage) if cause.code == CauseCode::ActionFailed => outage.to_cause(CauseCode::Outage),
                Some(outage) => outage.to_cause(cause.code),
                None => cause,
            }),
            step => step,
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
                if self.controller.cluster(&self.cluster).map_or(true, |now| !Arc::ptr_eq(&now, previous)) {
                    break;
                }
            }
        };
        match wait_ms {
            None => changed.await,
            Some(wait_ms) => _ = timeout(Duration::from_millis(wait_ms), changed).await,
        }
    }

    fn execute(
        &self,
        ids: &[ActionId],
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &Arc<dyn Driver>,
        local: &mut LocalProgress,
        calls: &InFlightCalls,
    ) {
        let topology = Arc::new(cluster.topology());
        let planned =
            if cluster.unjoined.is_empty() { Arc::clone(&topology) } else { Arc::new(cluster.planned_topology()) };
        let acks = Arc::new(cluster.list_acks(record));
        for id in ids {
            // A join cannot stop halfway. If it has stalled, it is undone as in an abort, so that urgent work can begin.
            let is_join = record.plan.body.action(*id).is_some_and(|job| matches!(job.kind, ActionKind::Join { .. }));
            let ending = is_ending(record) || is_join && local.must_yield && local.incomplete.contains_key(id);
            let direction = if is_reverting(record, *id) { Direction::Back } else { Direction::Forward };
            let job = Job {
                cluster: self.cluster.clone(),
                plan: record.plan.id.clone(),
                action: merged_action(record, *id),
                direction,
                topology: Arc::clone(&topology),
                planned: Arc::clone(&planned),
                came_from: record.rollout.as_ref().and_then(|rollout| rollout.actions.get(id)?.came_from.clone()),
                failed_over: cluster.failovers_during(record, *id),
                primary_replaced_ago: cluster
                    .find_last_replacement(record, *id)
                    .map(|at| Duration::from_millis(self.controller.now().since_ms(at))),
                shutdown: record.plan.intent.shutdown,
                resumed: !local.undispatched.contains(id),
                checkpoint: checkpoint_at_start(record, *id),
                memory: local.reservations.describe_move(record, &topology.table, *id, direction),
                limits: record.plan.limits.clone(),
                acks: Arc::clone(&acks),
                checks: record.plan.checks.as_slice().into(),
                ending,
                stop: local.stops.get(id).cloned().unwrap_or_default(),
                lease: self.controller.rollouts().lease(self.term),
                progress: self.progress.clone(),
            };
            for id in with_merged(record, *id) {
                local.undispatched.remove(&id);
            }
            local.executing.insert(*id);
            let driver = Arc::clone(driver);
            let id = *id;
            let span = info_span!("action", cluster = %job.cluster, plan = %job.plan, %id, ?direction);
            calls.push(Box::pin(async move { (id, direction, driver.execute(&job).await) }.instrument(span)));
        }
    }

    fn record_result(&self, (id, direction, result): CallResult, record: &PlanRecord, local: &mut LocalProgress) {
        local.executing.remove(&id);
        local.incomplete.remove(&id);
        self.progress.set_waiting(id, None);
        let transfer = self.progress.take_transfer(id);
        let arrival = self.progress.take_arrival(id);
        let unmoved = self.progress.take_unmoved(id);
        let Err(error) = result else {
            local.arrivals.extend(arrival.iter().flat_map(|arrival| split_arrival(record, id, arrival)));
            local.transfers.extend(transfer.map(|transfer| (transfer.route.clone(), transfer)));
            local.unmoved.extend(unmoved.map(|slots| (id, slots)));
            local.executed.insert(id, self.now_ms());
            return;
        };
        let cause = |code| error.reason().to_cause(code).for_action(id);
        let message = match &error {
            DriverError::Retry(_) | DriverError::Failed(_) | DriverError::Incomplete(_) if self.is_rejoining() => {
                local.retry_at(id, self.now_ms() + REJOIN_RETRY_MS);
                "action failed after an address change; retrying"
            }
            DriverError::Retry(_) => {
                local.retry_later(id, cause(CauseCode::ActionFailed), self.now_ms());
                "action failed with a transient error"
            }
            DriverError::Pause(_) => {
                local.block = Some(cause(CauseCode::ActionFailed));
                local.failed.insert(id, cause(CauseCode::ActionFailed));
                "action failed and needs an operator"
            }
            DriverError::Failed(_) => {
                local.failed.insert(id, cause(CauseCode::ActionFailed));
                "action failed"
            }
            DriverError::Incomplete(_) if local.is_abort_overdue(self.now_ms()) || local.yields_to_repair => {
                local.failed.insert(id, cause(CauseCode::ActionIncomplete));
                "action is incomplete, and is left to a repair"
            }
            DriverError::Incomplete(_) => {
                local.mark_incomplete(id, cause(CauseCode::ActionIncomplete), self.now_ms());
                "action is incomplete; retrying"
            }
            DriverError::Abort(_) => {
                local.abort = Some(cause(CauseCode::UnsafeToContinue));
                local.failed.insert(id, cause(CauseCode::UnsafeToContinue));
                "action failed; continuing the rollout is unsafe"
            }
        };
        warn!(cluster = %self.cluster, action = %id, ?direction, %error, "{message}");
    }

    /// Commits a step in this term. `Step::Begin` and `Step::Complete` query the nodes first.
    async fn commit(
        &mut self,
        mut step: Step,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> WaitFor {
        if let Step::Begin(ids) = step {
            if self.marked.as_ref() != Some(&record.plan.id) && slot_count(record, &ids) > 0 {
                self.marked = Some(record.plan.id.clone());
                resizes::mark(cluster, &record.plan, driver).await;
            }
            let Some(prepared) = self.prepare_begin(ids, cluster, record, driver, local).await else {
                return WaitFor::Nothing;
            };
            step = prepared;
        }
        if let Step::Fail(id, cause @ Cause { code: CauseCode::ActionIncomplete, .. }) = &mut step {
            if !self.prepare_to_give_up(*id, cluster, record, driver).await {
                local.failed.remove(id);
                local.mark_incomplete(*id, cause.clone(), self.now_ms());
                return WaitFor::Nothing;
            }
            *cause = cause.clone().with_remedy(Remedy::FixFindings);
        }
        if let Step::Finish(ids) = &step
            && let Some(warning) = self.readers.check(&self.controller, cluster, record, ids).await
        {
            self.try_report(record, Step::Warn(warning)).await;
        }
        if matches!(step, Step::ReportDataLoss(_)) {
            // The same fault may have hit finished actions. Find them now, so that the operator sees the entire loss.
            self.shards(cluster, record, driver).check(&[]).await;
        }
        if step == Step::Complete {
            // The end of a switchover lets a maintenance stop the former primary.
            check_interrupted(&self.controller, self.term, cluster, driver).await;
            match self.verify(cluster, record, driver).await {
                Verification::Passed if is_aborting(record) => {}
                Verification::Passed => match evictions::check(&self.shards(cluster, record, driver)).await {
                    Ok(None) => resizes::clear(cluster, &record.plan, driver).await,
                    Ok(Some(instead)) => step = instead,
                    // The next verification reports a target that stays unreachable.
                    Err(_) => return WaitFor::Delay(OUTAGE_CHECK_MS),
                },
                Verification::RetryAfter(delay_ms) => return WaitFor::Delay(delay_ms),
                Verification::Failed(cause) if local.reported.as_ref() == Some(&cause) => {
                    return WaitFor::Delay(RETRY_MS_MAX);
                }
                Verification::Failed(cause) => step = Step::Block(cause),
            }
        }
        if step == Step::Complete
            && let Some(warning) = evictions::find_warning(&self.shards(cluster, record, driver)).await
        {
            self.try_report(record, Step::Warn(warning)).await;
        }
        if matches!(step, Step::Block(_) | Step::Fail(..)) && !is_ending(record) {
            step = self.attribute_to_outage(step, cluster, record, driver).await;
        }
        local.has_new_stall &= !matches!(step, Step::Block(_));
        if !self.is_leader() || repeats_block(&step, record) {
            return WaitFor::Nothing;
        }
        let result = self.submit(record, step.clone(), &local.arrivals).await;
        // Count the actions as begun even after a timeout, because the commit may still be applied.
        if let (Step::Begin(actions) | Step::BeginMerged(actions), Ok(()) | Err(ControlError::Timeout)) =
            (&step, &result)
        {
            local.rate_limiter.take(slot_count(record, actions));
            local.undispatched.extend(actions);
        }
        let Err(error) = result else {
            self.commit_failures = 0;
            self.after_commit(step, record, local);
            return WaitFor::Nothing;
        };
        // The state machine refused one action because the cluster has changed since planning. Retry that action later,
        // so that the others can proceed.
        if let (
            Step::Begin(_) | Step::BeginMerged(_),
            ControlError::Rejected(Rejection::ActionRefused { action, reason }),
        ) = (&step, &error)
            && let Ok(id) = action.parse::<ActionId>()
        {
            warn!(cluster = %self.cluster, %action, %error, "action cannot begin; deferring it");
            let cause = Cause::new(CauseCode::ActionRejected, reason).with_remedy(Remedy::AbortAndProposeRest);
            local.defer(id, cause.for_action(id), self.now_ms());
            return WaitFor::Nothing;
        }
        self.handle_commit_error(&error, record).await
    }

    /// Commits the warning about an action that is left unfinished. Returns `false` if it must stay in flight.
    async fn prepare_to_give_up(
        &self,
        id: ActionId,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
    ) -> bool {
        // A repair returns keys to their source. If that cannot read them, only this action can still close its slots.
        let is_one_way = record.plan.rollback() == Rollback::Refused;
        if is_one_way && !self.shards(cluster, record, driver).has_outage(&[id]).await {
            return false;
        }
        let warning = Cause::new(CauseCode::ActionWarning, describe_unfinished(record, &merged_action(record, id)));
        self.submit(record, Step::Warn(warning.for_action(id)), &BTreeMap::new()).await.is_ok()
    }

    /// Updates the local progress after `step` was committed. `record` is the state before the commit.
    fn after_commit(&self, step: Step, record: &PlanRecord, local: &mut LocalProgress) {
        if matches!(step, Step::Block(_) | Step::SetCause(_)) {
            local.reported_at_ms = self.now_ms();
        }
        match step {
            Step::Fail(id, cause) => {
                local.rate_limiter.refund(slot_count(record, &with_merged(record, id)));
                let was_attempted = !local.undispatched.remove(&id);
                if was_attempted && is_reverting(record, id) {
                    local.defer(id, cause, self.now_ms());
                }
            }
            Step::Block(cause) => (local.block, local.reported) = (None, Some(cause)),
            Step::SetCause(None) | Step::Retry => (local.block, local.reported) = (None, None),
            Step::Abort(_) => local.abort = None,
            Step::Warn(_) => self.progress.pop_warning(),
            Step::ReportDataLoss(_) => self.progress.pop_data_loss(),
            _ => {}
        }
    }

    /// Checks that the nodes match the slot table or, after an abort or a rollback, that no slot is left open.
    async fn verify(&mut self, cluster: &Cluster, record: &PlanRecord, driver: &dyn Driver) -> Verification {
        let topology = cluster.topology();
        let ending = is_ending(record);
        let subject = record.rollout.as_ref().map(|rollout| (record.plan.id.clone(), rollout.state));
        if self.verifying != subject {
            self.verifying = subject;
            self.verifications = 0;
        }
        // A plan that does not touch the slots must be able to end in a cluster that has drift.
        let (mut result, retries_max, base_delay_ms) = if ending || record.plan.body.changes_only_membership() {
            (driver.verify_slots_closed(&topology, &begun_slots(record)).await, ATTEMPTS_MAX, RETRY_MS)
        } else {
            (driver.verify(&topology).await, VERIFICATIONS_MAX, VERIFY_RETRY_MS)
        };
        let report = self.shards(cluster, record, driver).check(&[]).await;
        if let Some(outage) = report.outage.filter(|_| result.is_ok()) {
            // An abort or a rollback must be able to end while a shard is down. It retries once, because a pooled
            // connection fails after a restart.
            match record
                .plan
                .body
                .actions
                .first()
                .filter(|_| ending && (self.verifications > 0 || has_unfinished(record)))
            {
                Some(first) => {
                    let slots = report.unchecked;
                    self.progress.warn(first.id, &format!("the moved keys could not be checked in slots {slots}"));
                }
                None => result = Err(DriverError::Retry(outage.message.into())),
            }
        }
        if result.is_ok() && !ending {
            self.warn_of_misplaced_nodes(&topology, record, driver).await;
        }
        // Let the scheduler commit what the check has reported. A finished rollout accepts no reports.
        if self.progress.pending_data_loss().is_some() || self.progress.pending_warning().is_some() {
            return Verification::RetryAfter(0);
        }
        let Err(error) = result else { return Verification::Passed };
        if self.is_rejoining() {
            warn!(cluster = %self.cluster, %error, "verification failed after an address change; retrying");
            return Verification::RetryAfter(REJOIN_RETRY_MS);
        }
        if matches!(error, DriverError::Retry(_)) && self.verifications < retries_max && !has_unfinished(record) {
            self.verifications += 1;
            warn!(cluster = %self.cluster, %error, "nodes do not match the slot table yet; retrying");
            return Verification::RetryAfter((base_delay_ms << self.verifications).min(RETRY_MS_MAX));
        }
        if is_aborting(record) {
            let message =
                format!("the abort leaves open slots, which need a repair; for example, {}", error.reason().message);
            let warning = Cause::new(CauseCode::SlotsOpen, message).with_remedy(Remedy::FixFindings);
            self.try_report(record, Step::Warn(warning)).await;
            return Verification::Passed;
        }
        self.verifications = 0;
        if ending {
            let cause = error.reason().to_cause(CauseCode::SlotsOpen).context("cannot end the rollback");
            return Verification::Failed(cause.or_remedy(Remedy::AbortAndCheck));
        }
        let cause = error.reason().to_cause(CauseCode::VerificationFailed).context("final verification failed");
        let remedy = cause.remedy.clone().unwrap_or(Remedy::FixFindings).then(Continuation::RolloutContinues);
        Verification::Failed(cause.with_remedy(remedy))
    }

    /// Reports the nodes that a failure during the rollout has left in the wrong role. Only a repair may change that.
    async fn warn_of_misplaced_nodes(&self, topology: &Topology, record: &PlanRecord, driver: &dyn Driver) {
        let (Some(nodes), Some(last)) = (driver.nodes(), record.plan.body.actions.last()) else { return };
        let survey = nodes.survey(topology, Depth::Views).await;
        for finding in drift(topology, &survey, &ExpectedChanges::default()) {
            if finding.code() == FindingCode::ReplicaElsewhere {
                self.progress.warn(last.id, &format!("the cluster needs a repair: {finding}"));
            }
        }
    }

    /// Backs off after a failed commit. Repeated rejections mean that the scheduler and the state machine disagree, so
    /// they block the rollout.
    async fn handle_commit_error(&mut self, error: &ControlError, record: &PlanRecord) -> WaitFor {
        self.commit_failures += 1;
        warn!(cluster = %self.cluster, %error, failures = self.commit_failures, "could not commit a rollout step");
        if self.commit_failures.is_multiple_of(COMMIT_FAILURES_MAX) && matches!(error, ControlError::Rejected(_)) {
            let cause = Cause::new(CauseCode::CommitRejected, format!("the next rollout step was rejected: {error}"));
            if let Err(error) = self.submit(record, Step::Block(cause), &BTreeMap::new()).await {
                warn!(cluster = %self.cluster, %error, "could not block the rollout");
            }
        }
        WaitFor::Delay((RETRY_MS << self.commit_failures.min(6)).min(RETRY_MS_MAX))
    }

    /// Backs off after a fencing failure, and reports the failure if it persists.
    async fn handle_fence_error(&mut self, record: &PlanRecord, error: &DriverError) {
        warn!(cluster = %self.cluster, %error, "could not fence former leaders; retrying");
        self.fence_attempts += 1;
        if self.fence_attempts >= FENCE_REPORT_ATTEMPTS
            && self.started.elapsed() >= FENCE_REPORT_AFTER
            && let Some(step) = fence_failure_step(record, error)
        {
            self.try_report(record, step).await;
        }
        sleep(Duration::from_millis((RETRY_MS << self.fence_attempts.min(6)).min(FENCE_RETRY_MS_MAX))).await;
    }

    async fn block_without_driver(&self, cluster: &Cluster, record: &PlanRecord) {
        let message = format!("the {} driver is not available on the leader", cluster.driver.as_str());
        self.try_report(record, Step::Block(Cause::new(CauseCode::DriverUnavailable, message))).await;
        sleep(Duration::from_millis(RETRY_MS_MAX)).await;
    }

    /// Commits a step that reports why the rollout is blocked or waiting. Errors are only logged, because callers
    /// report again while the condition lasts.
    async fn try_report(&self, record: &PlanRecord, step: Step) {
        if let Err(error) = self.submit(record, step, &BTreeMap::new()).await {
            debug!(cluster = %self.cluster, %error, "could not commit the rollout's cause");
        }
    }

    /// Submits a step tagged with this term, so that the state machine rejects it after a new leader has taken over.
    async fn submit(
        &self,
        record: &PlanRecord,
        step: Step,
        arrivals: &BTreeMap<ActionId, Arrival>,
    ) -> Result<(), ControlError> {
        let cluster = self.cluster.clone();
        let plan = record.plan.id.clone();
        let mut caller = self.caller.clone();
        let op = match step {
            Step::Begin(actions) => Op::Begin { cluster, plan, actions },
            Step::BeginMerged(actions) => Op::BeginMerged { cluster, plan, actions },
            Step::Finish(actions) => {
                let finished = actions.iter().flat_map(|id| with_merged(record, *id));
                let arrivals = finished.filter_map(|id| Some((id, arrivals.get(&id)?.clone()))).collect();
                Op::Finish { cluster, plan, actions, undone: None, arrivals }
            }
            Step::Stop(action, unmoved) => {
                let stopped = with_merged(record, action).into_iter();
                let arrivals = stopped.filter_map(|id| Some((id, arrivals.get(&id)?.clone()))).collect();
                Op::Stop { cluster, plan, action, unmoved, arrivals }
            }
            Step::AddCheckpoints(checkpoints) => Op::AddCheckpoints { cluster, plan, checkpoints },
            Step::SetTargetMemory(shard, memory) => Op::SetTargetMemory { cluster, plan, shard, memory },
            Step::SetMigrated(total) => Op::SetMigrated { cluster, plan, total },
            Step::Retry => Op::Retry { cluster, plan },
            Step::Fail(action, error) => Op::Fail { cluster, plan, action, error },
            Step::Block(cause) => Op::Block { cluster, plan, cause },
            Step::Abort(cause) => {
                caller.reason = Some(cause.to_string());
                Op::Steer { cluster, plan, verb: SteerVerb::Abort, acks: [].into() }
            }
            Step::SetCause(cause) => Op::SetCause { cluster, plan, cause },
            Step::Warn(warning) => Op::Warn { cluster, plan, warning },
            Step::ReportDataLoss(report) => Op::ReportDataLoss { cluster, plan, report },
            Step::Complete => Op::Complete { cluster, plan },
            Step::Execute(_) | Step::Wait(_) => unreachable!("`Execute` and `Wait` steps are never submitted to Raft"),
        };
        let op = Op::InTerm { term: self.term, what: Box::new(op) };
        self.controller.submit_in(self.term, &caller, op).await.map(drop)
    }

    fn is_leader(&self) -> bool {
        *self.leading.borrow() == Some(self.term)
    }

    /// Returns the milliseconds since this runner started, on a monotonic clock.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).expect("the uptime fits in 64 bits")
    }
}

/// The term can end before a data loss report is committed, and the next leader may be unable to detect the loss again.
/// Such reports are forwarded to the next leader.
impl Drop for RolloutRunner {
    fn drop(&mut self) {
        let (Some(plan), Ok(runtime)) = (&self.plan, tokio::runtime::Handle::try_current()) else { return };
        while let Some(report) = self.progress.pending_data_loss() {
            self.progress.pop_data_loss();
            let op = Op::ReportDataLoss { cluster: self.cluster.clone(), plan: plan.clone(), report };
            runtime.spawn(forward_report(self.controller.clone(), self.caller.clone(), op));
        }
    }
}

/// Submits a data loss report to whichever member is now the leader, retrying until the state machine accepts or
/// rejects it. The command carries no Raft term, so a leader change does not invalidate it.
async fn forward_report(controller: Controller, caller: Caller, op: Op) {
    loop {
        match controller.submit(&caller, op.clone()).await {
            Ok(_) => return,
            Err(ControlError::Unavailable(_) | ControlError::Timeout) => sleep(Duration::from_millis(RETRY_MS)).await,
            Err(error) => return error!(%error, report = ?op, "could not record data loss after losing leadership"),
        }
    }
}

/// The result of checking the nodes before a rollout ends.
enum Verification {
    Passed,
    /// The check failed, but may pass later. Repeat it after this many milliseconds.
    RetryAfter(u64),
    Failed(Cause),
}

/// Returns whether the rollout may still send commands that change the nodes.
fn needs_fence(record: &PlanRecord) -> bool {
    let Some(rollout) = record.rollout.as_ref().filter(|rollout| !rollout.restored) else { return false };
    rollout.state != RolloutState::Aborting || rollout.in_flight().next().is_some()
}

/// Returns the step that reports a fencing failure, unless the failure is already reported.
fn fence_failure_step(record: &PlanRecord, error: &DriverError) -> Option<Step> {
    let rollout = record.rollout.as_ref()?;
    if rollout.cause.as_ref().is_some_and(|cause| cause.code == CauseCode::FencingFailed) {
        return None;
    }
    let cause = error.reason().to_cause(CauseCode::FencingFailed).context("cannot fence former leaders");
    report_step(rollout, cause)
}

/// Returns the steps that report another slotkeeper, unless that is already reported.
fn list_interference_steps(record: &PlanRecord, cause: Cause) -> Vec<Step> {
    let Some(rollout) = &record.rollout else { return Vec::new() };
    let can_retry = rollout.state == RolloutState::Blocked && rollout.data_loss.unacknowledged().is_empty();
    match &rollout.cause {
        Some(reported) if cause.is_stored_as(reported) => Vec::new(),
        // Only a running rollout accepts a new cause. Those that end by themselves need not be kept.
        Some(Cause { code: CauseCode::FencingFailed | CauseCode::Outage | CauseCode::ActionIncomplete, .. })
            if can_retry =>
        {
            vec![Step::Retry, Step::Block(cause)]
        }
        _ => Vec::from_iter(report_step(rollout, cause)),
    }
}

/// Returns whether `step` would tell the operator of a blocked rollout nothing new. Messages vary between attempts.
fn repeats_block(step: &Step, record: &PlanRecord) -> bool {
    let (Step::Block(cause), Some(rollout)) = (step, &record.rollout) else { return false };
    let is_same = |stored: &Cause| {
        let [new_hint, stored_hint] =
            [cause, stored].map(|cause| cause.remedy.as_ref().map(Remedy::to_string).unwrap_or_default());
        stored.code == cause.code && new_hint.starts_with(&stored_hint)
    };
    rollout.state == RolloutState::Blocked && rollout.cause.as_ref().is_some_and(is_same)
}

fn list_followed_primaries(cluster: &Cluster, record: &PlanRecord) -> BTreeSet<NodeId> {
    let has_replicas = |node: &&NodeId| {
        cluster.shard_of(node).is_some_and(|shard| shard.value.primary == **node && !shard.value.replicas.is_empty())
    };
    record.plan.body.removed_nodes().filter(has_replicas).cloned().collect()
}

fn is_aborting(record: &PlanRecord) -> bool {
    record.rollout.as_ref().is_some_and(|rollout| rollout.state == RolloutState::Aborting)
}

/// Returns whether an abort has left an action partly applied, so that waiting cannot close its slots.
fn has_unfinished(record: &PlanRecord) -> bool {
    let mut errors =
        record.rollout.iter().flat_map(|rollout| rollout.actions.values()).flat_map(|action| &action.error);
    errors.any(|error| error.code == CauseCode::ActionIncomplete)
}

fn describe_unfinished(record: &PlanRecord, action: &Action) -> String {
    let subject = if is_aborting(record) { "the abort" } else { "the interruption for a repair" };
    let slots: SlotSet = Slot::all().filter(|slot| action.kind.affects_slot(*slot)).collect();
    if slots.is_empty() {
        return format!("{subject} left this action unfinished: {}", action.kind);
    }
    format!("{subject} left this action unfinished; keys may be unavailable or lost in slots {slots}")
}

fn is_repair_of(action: &Action, slot: Slot) -> bool {
    matches!(action.kind, ActionKind::RepairSlot { slot: repaired, .. } if repaired == slot)
}

fn report_step(rollout: &Rollout, cause: Cause) -> Option<Step> {
    match rollout.state {
        RolloutState::Running | RolloutState::Aborting | RolloutState::RollingBack => Some(Step::Block(cause)),
        // Report the failure even during a pause, because the actions in flight still affect clients.
        RolloutState::Pausing | RolloutState::Paused => {
            Some(Step::SetCause(Some(cause.for_action(rollout.in_flight().next()?))))
        }
        _ => None,
    }
}

/// Returns the slots of all actions that have begun. Repairs are excluded: their slots were open before the rollout.
fn begun_slots(record: &PlanRecord) -> SlotSet {
    let mut slots = SlotSet::new();
    let begun = record.rollout.iter().flat_map(|rollout| rollout.actions.keys());
    for action in begun.filter_map(|id| record.plan.body.action(*id)) {
        for range in action.kind.ranges() {
            slots.insert_range(*range);
        }
    }
    slots
}

fn with_merged(record: &PlanRecord, id: ActionId) -> Vec<ActionId> {
    record.rollout.as_ref().map_or_else(|| vec![id], |rollout| rollout.with_merged(&[id]))
}

/// Returns action `id` of the plan, without the slots that it has dealt with before a stop.
fn active_part(record: &PlanRecord, id: ActionId) -> Cow<'_, Action> {
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    rollout.active_part(record.plan.body.action(id).expect("the action is in the plan"))
}

/// Returns the active part of action `id`. If other moves were merged into its transfer, it includes their slots.
fn merged_action(record: &PlanRecord, id: ActionId) -> Action {
    let mut action = active_part(record, id).into_owned();
    if let ActionKind::MoveSlots { ranges, .. } = &mut action.kind {
        ranges.clear();
        for merged in with_merged(record, id) {
            ranges.extend(active_part(record, merged).kind.ranges());
        }
        ranges.sort_unstable();
    }
    action
}

/// Divides the arrival of job `id` among the actions that were merged into it.
fn split_arrival(record: &PlanRecord, id: ActionId, arrival: &Arrival) -> Vec<(ActionId, Arrival)> {
    let actions = with_merged(record, id).into_iter().filter_map(|id| record.plan.body.action(id));
    let share = |action: &Action| {
        let keys = arrival.keys.iter().copied().filter(|(slot, _)| action.kind.affects_slot(*slot)).collect();
        (action.id, Arrival { shard: arrival.shard.clone(), checkpoint: arrival.checkpoint.clone(), keys })
    };
    actions.map(share).collect()
}

/// Returns the checkpoint that the receiving shard had when move `id` began.
fn checkpoint_at_start(record: &PlanRecord, id: ActionId) -> Option<Checkpoint> {
    let rollout = record.rollout.as_ref()?;
    let (_, target) = route_of(record.plan.body.action(id)?, is_reverting(record, id))?;
    rollout.evidence.checkpoint_at(&target, rollout.actions.get(&id)?.since).cloned()
}

fn is_reverting(record: &PlanRecord, id: ActionId) -> bool {
    record.rollout.as_ref().and_then(|rollout| rollout.state_of(id)) == Some(ActionState::Reverting)
}

fn slot_count(record: &PlanRecord, actions: &[ActionId]) -> usize {
    actions.iter().map(|id| active_part(record, *id).kind.touched()).sum()
}

fn is_ending(record: &PlanRecord) -> bool {
    record.rollout.as_ref().is_some_and(Rollout::is_ending)
}
