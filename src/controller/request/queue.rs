//! The part of the queue that needs the servers. It is a background task of the leader, which checks the servers for
//! the next plan, replaces stale plans, and judges the results of finished ones. `state::apply::queue` has the other
//! part.
//!
//! [`queue_loop`] takes the [`Step`] in the [`Course`] of each plan. That follows from the replicated state, so a new
//! leader continues the steps.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{ClusterName, PlanId, Rejection};
use slotkeeper_planner::PlanError;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::Commit;
use super::workers::lists_workers;
use crate::controller::look::Look;
use crate::controller::rollouts::StartFailure;
use crate::controller::{
    Caller, Cluster, ControlError, Controller, Course, Ending, Obstacle, Op, PlanRecord, Start, SteerVerb, Step,
};

/// The minimum time between two looks at the plans.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// A look at many large plans is slow, so the loop also rests this many times as long as its last look has taken.
const REST_FACTOR: u32 = 10;
/// The time between two looks at the plans while one waits for its time window, which opens without a log entry.
const WINDOW_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest delay before a failed step is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// How long a start or a refresh may fail for a reason that can pass, such as a server that restarts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the leader keeps to a repair of its own that cannot start or go on. The servers may have changed for good,
/// and a new plan is then quicker than more retries.
const REMEDY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the refresh of a waiting plan is put off for other work, which often takes only seconds.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The leader stops refreshing a request that has had this many plans, so that refreshes cannot go on forever.
const PLANS_MAX: usize = 32;
/// The reason of a command may have 1024 bytes, and a character up to four.
const REASON_CHARS_MAX: usize = 256;

/// Spawns a task for each step that is due while this member is the leader. Never returns.
pub(in crate::controller) async fn queue_loop(controller: &Controller) {
    let mut leading = controller.leading();
    let mut applied = controller.applied();
    let mut tasks = JoinSet::new();
    // The steps that have a running task, so that none is taken twice at once.
    let mut under_way = BTreeSet::new();
    loop {
        let clusters = if leading.borrow_and_update().is_some() { controller.clusters() } else { Vec::new() };
        let began = Instant::now();
        let now = controller.now();
        let mut awaits_window = false;
        for cluster in clusters {
            for record in cluster.plans.values() {
                let course = cluster.find_course(record, now);
                awaits_window |= record.is_open() && matches!(course, Course::Waits(Obstacle::Window(_), _));
                let Some(step) = course.step().filter(|step| *step != Step::Execute) else { continue };
                let key = (cluster.name.clone(), record.plan.id.clone(), step);
                let is_new = under_way.insert(key.clone());
                if is_new {
                    let (controller, record) = (controller.clone(), Arc::clone(record));
                    tasks.spawn(async move {
                        take_step(&controller, &key.0, step, &record).await;
                        key
                    });
                }
            }
        }
        sleep(SCAN_INTERVAL.max(began.elapsed() * REST_FACTOR)).await;
        tokio::select! {
            Some(ended) = tasks.join_next() => match ended {
                Ok(key) => _ = under_way.remove(&key),
                Err(error) => assert!(error.is_cancelled(), "a step of a request has panicked"),
            },
            Ok(()) = applied.changed() => {}
            Ok(()) = leading.changed() => {}
            () = sleep(WINDOW_CHECK_INTERVAL), if awaits_window => {}
            // The channels are closed, so no more work can arrive.
            else => return std::future::pending().await,
        }
    }
}

/// Returns whether this member is still the leader, and `step` is still due.
fn is_due(controller: &Controller, name: &ClusterName, step: Step, plan: &PlanId) -> bool {
    let Ok(cluster) = controller.cluster(name) else { return false };
    let Some(record) = cluster.plans.get(plan) else { return false };
    controller.leading().borrow().is_some() && cluster.find_course(record, controller.now()).step() == Some(step)
}

/// Returns whether `step` is due throughout the time for which it is put off.
async fn stays_due(controller: &Controller, name: &ClusterName, step: Step, plan: &PlanId) -> bool {
    let delay = match step {
        Step::Abort => REMEDY_TIMEOUT,
        Step::RefreshLater => SETTLE_TIME,
        _ => Duration::ZERO,
    };
    let deadline = Instant::now() + delay;
    while Instant::now() < deadline {
        sleep(RETRY_DELAY).await;
        if !is_due(controller, name, step, plan) {
            return false;
        }
    }
    true
}

/// Takes one step, and tries again for as long as it is due and its failure can pass.
async fn take_step(controller: &Controller, name: &ClusterName, step: Step, record: &PlanRecord) {
    let plan = &record.plan.id;
    let started = Instant::now();
    if !stays_due(controller, name, step, plan).await {
        return;
    }
    let mut failing_since = Instant::now();
    loop {
        let (look, result) = Look::take(Box::pin(try_step(controller, name, step, record))).await;
        let failure = match result {
            Err(failure) => failure,
            // An equal request is running, so the plan stays stale until that has ended.
            Ok(()) if is_early_refresh(step) && is_due(controller, name, step, plan) => {
                return sleep(RETRY_DELAY_MAX).await;
            }
            Ok(()) => return,
        };
        let Ok(cluster) = controller.cluster(name) else { return };
        // The loop takes the step again if it is still due once this task has ended. The delay keeps that from
        // spinning.
        if matches!(step, Step::Conclude | Step::Abort | Step::Withdraw) || !is_due(controller, name, step, plan) {
            return sleep(RETRY_DELAY).await;
        }
        let reason = failure.error.to_string();
        // A plan that is not next yet has time, so it outlasts a trouble that people already know of.
        if is_early_refresh(step) && failure.may_pass && has_known_trouble(&cluster) {
            failing_since = Instant::now();
        }
        match choose_reaction(&cluster, step, record, &failure, look.proves_since(failing_since)) {
            Reaction::WaitForServers => {
                // Record once why the start is delayed, so that users can see what the plan waits for.
                let current = &cluster.plans[plan];
                if current.is_queued() && matches!(current.start(), Start::Scheduled { delay: None, .. }) {
                    let op = Op::DelayStart { cluster: name.clone(), plan: plan.clone(), reason };
                    record_failure(controller, plan, op, None).await;
                }
            }
            Reaction::Retry => {}
            Reaction::Close => {
                if withdraw(controller, name, plan, &reason).await.is_ok() {
                    return;
                }
            }
            Reaction::GiveUp => {
                warn!(cluster = %name, %plan, error = reason, "could not start the plan");
                let (op, reason) = if record.is_remedy() {
                    (Op::Withdraw { cluster: name.clone(), plan: plan.clone() }, Some("the plan could not start"))
                } else {
                    (Op::ScheduleStart { cluster: name.clone(), plan: plan.clone(), failure: Some(reason) }, None)
                };
                if record_failure(controller, plan, op, reason).await {
                    return;
                }
            }
        }
        // The checks put load on the servers, so they become rarer.
        sleep((started.elapsed() / 4).clamp(RETRY_DELAY, RETRY_DELAY_MAX)).await;
        if !is_due(controller, name, step, plan) {
            return;
        }
    }
}

/// What the leader does after a start or a refresh has failed.
enum Reaction {
    /// An obstacle on the servers can go away, such as a restarting node. The leader retries only for
    /// [`RETRY_TIMEOUT`], so that no plan starts hours after anyone expected it.
    WaitForServers,
    /// The controller has a temporary error, such as a missing leader, or other work has changed the cluster during
    /// the refresh.
    Retry,
    /// The request cannot be planned for the present cluster, so an operator could do nothing with its plan.
    Close,
    /// The failure is recorded in the plan, which then no longer starts by itself.
    GiveUp,
}

fn has_known_trouble(cluster: &Cluster) -> bool {
    let is_rollout_waiting = cluster.list_rollouts().any(|record| record.effective_cause().is_some());
    is_rollout_waiting || !cluster.problems.is_empty() || !cluster.maintenance.is_empty()
}

const fn is_early_refresh(step: Step) -> bool {
    matches!(step, Step::RefreshEarly | Step::RefreshLater)
}

/// Returns whether a refresh has failed because of the request, and not because of the servers or the controller.
fn is_request_impossible(cluster: &Cluster, record: &PlanRecord, error: &ControlError) -> bool {
    match error {
        ControlError::Planning(
            PlanError::StatisticsMissing { .. } | PlanError::ColumnMissing { .. } | PlanError::SlotsMissing { .. },
        ) => false,
        ControlError::Planning(_) | ControlError::Rejected(Rejection::NotFound { .. } | Rejection::Invalid { .. }) => {
            true
        }
        // A conflict counts if the recorded nodes and shards alone explain it, as when the last shard is to be drained.
        ControlError::Rejected(rejection) => {
            cluster.after_rollouts().with_changes(&record.derivation.changes).is_err_and(|own| own == *rejection)
        }
        _ => false,
    }
}

fn choose_reaction(
    cluster: &Cluster,
    step: Step,
    record: &PlanRecord,
    failure: &StartFailure,
    elapsed: Duration,
) -> Reaction {
    if step != Step::Start && !record.is_remedy() && is_request_impossible(cluster, record, &failure.error) {
        return match step {
            // The interrupted rollouts wait for this plan, so it cannot wait for them to make its request possible.
            Step::Refresh if cluster.has_rollout() => Reaction::GiveUp,
            Step::Refresh => Reaction::Close,
            // The refresh was for the result of other work, which can still be aborted.
            _ => Reaction::Retry,
        };
    }
    let timeout = if record.is_remedy() { REMEDY_TIMEOUT } else { RETRY_TIMEOUT };
    if failure.may_pass && elapsed < timeout {
        Reaction::WaitForServers
    } else if (is_early_refresh(step) && elapsed < SETTLE_TIME) || failure.error.is_transient() {
        Reaction::Retry
    } else {
        Reaction::GiveUp
    }
}

/// Makes one attempt at `step`.
async fn try_step(
    controller: &Controller,
    name: &ClusterName,
    step: Step,
    record: &PlanRecord,
) -> Result<(), StartFailure> {
    let system = Caller::system("executor");
    match (step, record.starter().cloned()) {
        (Step::Conclude, _) => Ok(Box::pin(controller.requests().conclude(&system, name, record)).await?),
        (Step::Execute, _) => unreachable!("the executor takes this step"),
        (Step::Withdraw, _) => {
            let cluster = controller.cluster(name)?;
            let Course::Closes(Ending::ShardRemoved(shard)) = cluster.find_course(record, controller.now()) else {
                return Ok(());
            };
            let primary = record.plan.nodes.get(shard).and_then(|nodes| nodes.first());
            let shard = primary.map_or_else(|| shard.to_string(), |primary| primary.address.to_string());
            Ok(withdraw(controller, name, &record.plan.id, &format!("shard {shard} has left the cluster")).await?)
        }
        (Step::Abort, _) => {
            let caller = Caller { reason: Some("the repair stayed blocked".to_owned()), ..system };
            let plan = record.plan.id.clone();
            let op = Op::Steer { cluster: name.clone(), plan, verb: SteerVerb::Abort, acks: BTreeSet::new() };
            Ok(controller.submit(&caller, op).await.map(drop)?)
        }
        (Step::Start, Some(actor)) => {
            // The plan starts in the name of the user who has asked for that.
            let caller = Caller { actor, ..system.clone() };
            match Box::pin(controller.rollouts().try_start(&caller, name, &record.plan.id)).await {
                // A worker has failed since the list was planned. A new plan gives it no slots.
                Err(StartFailure { error: ControlError::NodeUnreachable(_), .. })
                    if lists_workers(record.plan.driver, &record.request) =>
                {
                    Box::pin(refresh(controller, &system, name, record)).await
                }
                result => result.map(drop),
            }
        }
        (Step::Start | Step::Refresh | Step::RefreshEarly | Step::RefreshLater, _) => {
            Box::pin(refresh(controller, &system, name, record)).await
        }
    }
}

/// Replaces the stale plan of `record` with a new one, provided that the new one passes its checks.
async fn refresh(
    controller: &Controller,
    caller: &Caller,
    name: &ClusterName,
    record: &PlanRecord,
) -> Result<(), StartFailure> {
    let cluster = controller.cluster(name)?;
    // Each failover or switchover can cost a refresh. That is harmless if no reviewer has to look at the new plan.
    let earlier = record.earlier.iter().filter_map(|id| cluster.plans.get(id));
    let costly =
        earlier.filter(|old| !record.is_queued() || old.plan.base.version.epoch >= cluster.members_epoch).count();
    if costly >= PLANS_MAX {
        let reason = format!("the plan is stale again after {PLANS_MAX} refreshes");
        return Err(ControlError::from(Rejection::conflict(reason)).into());
    }
    // `Commit::Passing` stores the new plan only if none of its checks fails.
    match controller.requests().plan_again(caller, name, &record.plan.id, Commit::Passing).await {
        Ok(_) => Ok(()),
        // After a failover, the checks fail until the replicas follow the new primary. A conflict can therefore be
        // temporary if the checks query the servers, which `observes_nodes` says.
        Err(error @ ControlError::Rejected(Rejection::Conflict { .. })) => {
            Err(StartFailure { error, may_pass: record.plan.driver.capabilities().observes_nodes })
        }
        Err(error) => Err(error.into()),
    }
}

/// Closes a plan whose request no longer applies.
async fn withdraw(controller: &Controller, name: &ClusterName, plan: &PlanId, why: &str) -> Result<(), ControlError> {
    let reason = format!("the request no longer applies: {why}").chars().take(REASON_CHARS_MAX).collect();
    let caller = Caller { reason: Some(reason), ..Caller::system("executor") };
    controller.submit(&caller, Op::Withdraw { cluster: name.clone(), plan: plan.clone() }).await.map(drop)
}

/// Commits why a plan has not started. Returns whether that has succeeded.
async fn record_failure(controller: &Controller, plan: &PlanId, op: Op, reason: Option<&str>) -> bool {
    let caller = Caller { reason: reason.map(str::to_owned), ..Caller::system("executor") };
    let result = controller.submit(&caller, op).await;
    result.inspect_err(|error| warn!(%plan, %error, "could not record the failed start")).is_ok()
}
