//! The part of the queue that needs the servers. It is a background task of the leader, which checks the servers for
//! the next plan, replaces stale plans, and judges the results of finished ones. `state::apply::queue` has the other
//! part.
//!
//! [`queue_loop`] derives each [`Step`] that is due from the replicated state, so a new leader continues them.
//!
//! An urgent plan is next as soon as the acting rollout has stopped for it, and any other plan when all rollouts have
//! ended.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{self, ClusterName, PlanId, PlanState, Rejection};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::Commit;
use super::workers::lists_workers;
use crate::controller::rollouts::StartFailure;
use crate::controller::{Caller, Cluster, ControlError, Controller, Op, PlanRecord, SteerVerb};

/// The minimum time between two looks at the plans.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);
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

/// What the leader does for a plan.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// Start an approved plan that was set to start on approval.
    Start,
    /// Replace a stale plan that is next with a new one for the same request.
    Refresh,
    /// Refresh a plan before it is next, so that its reviewers hear now if they are needed again.
    RefreshEarly,
    /// The same after [`SETTLE_TIME`], because other work is about to make the new plan stale too.
    RefreshLater,
    /// Commit the verdict on a successful rollout, or propose its follow-up.
    Conclude,
    /// Abort a repair that stays blocked, and that no person is watching.
    Abort,
}

impl Step {
    const fn is_early_refresh(self) -> bool {
        matches!(self, Self::RefreshEarly | Self::RefreshLater)
    }
}

/// Spawns a task for each step that is due while this member is the leader. Never returns.
pub(in crate::controller) async fn queue_loop(controller: &Controller) {
    let mut leading = controller.leading();
    let mut applied = controller.applied();
    let mut tasks = JoinSet::new();
    // The steps that have a running task, so that none is taken twice at once.
    let mut under_way = BTreeSet::new();
    loop {
        let clusters = if leading.borrow_and_update().is_some() { controller.clusters() } else { Vec::new() };
        let now = controller.now();
        let awaits_window = clusters.iter().any(|cluster| has_plan_before_window(cluster, now));
        for cluster in clusters {
            for (step, record) in list_due_steps(&cluster, now) {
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
        sleep(SCAN_INTERVAL).await;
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

fn has_plan_before_window(cluster: &Cluster, now: domain::Instant) -> bool {
    cluster.open_plans().any(|open| open.is_queued() && cluster.find_start_window(open, now).is_some())
}

/// Returns the steps that are due.
fn list_due_steps(cluster: &Cluster, now: domain::Instant) -> Vec<(Step, &Arc<PlanRecord>)> {
    let mut steps = Vec::new();
    for record in cluster.plans.values().filter(|record| record.awaits_verdict()) {
        // A follow-up is planned only when no other rollout is changing the cluster.
        if record.follow_up().is_none() || may_go_first(cluster, record) {
            steps.push((Step::Conclude, record));
        }
    }
    // Verdicts come first, because the next rollout would change the cluster while it is being judged. Only the end of
    // an outage cannot wait for them.
    let is_judging = !steps.is_empty();

    // The leader looks after the plans that start on approval, and after its own. They are in the order of their
    // starts.
    let mut is_behind_next = false;
    for open in cluster.list_waiting_plans().into_iter().filter(|open| open.is_kept_fresh()) {
        let Some(step) = choose_start_or_refresh(cluster, open, now) else { continue };
        let is_held = is_behind_next || (is_judging && !open.ends_outage);
        if may_go_first(cluster, open) && !is_held {
            steps.push((step, open));
            is_behind_next = !cluster.lets_others_pass(open);
        } else if step == Step::Refresh {
            let is_change_near = is_held || is_change_near(cluster, open);
            steps.push((if is_change_near { Step::RefreshLater } else { Step::RefreshEarly }, open));
        }
    }
    if let Some(record) = cluster.active_plan().filter(|record| is_blocked_unattended(record)) {
        steps.push((Step::Abort, record));
    }
    steps
}

/// Returns whether `record` is a blocked repair that only the leader has approved, for example one whose server has
/// crashed again. After a loss of data, a person must decide how it goes on.
fn is_blocked_unattended(record: &PlanRecord) -> bool {
    let is_unattended = is_remedy(record) && record.approvals.iter().all(|approval| approval.by.is_system());
    let has_lost_keys = record.rollout.as_ref().is_some_and(|rollout| !rollout.data_loss.is_empty());
    is_unattended && record.state.is_blocked() && !has_lost_keys && record.request.is_repair()
}

/// Returns whether the leader has proposed the plan for a problem, and proposes another as long as that lasts.
fn is_remedy(record: &PlanRecord) -> bool {
    record.plan.author.is_system() && record.plan.driver.capabilities().observes_nodes
}

fn may_go_first(cluster: &Cluster, record: &PlanRecord) -> bool {
    cluster.ensure_no_earlier_work(record).is_ok()
}

/// Returns whether a plan that is not next would soon be stale again, because urgent work is under way.
fn is_change_near(cluster: &Cluster, open: &PlanRecord) -> bool {
    if open.is_urgent {
        return open.state != PlanState::Proposed;
    }
    let runs_urgent_work = cluster.active_plan().is_some_and(|active| {
        active.has_urgent_work() && active.rollout.as_ref().is_some_and(|rollout| rollout.cause.is_none())
    });
    runs_urgent_work && !cluster.interrupted.is_empty()
}

fn choose_start_or_refresh(cluster: &Cluster, open: &PlanRecord, now: domain::Instant) -> Option<Step> {
    let is_stale = !cluster.stale_reasons(open).is_empty();
    if !is_stale {
        let may_start = open.is_queued() && cluster.find_start_window(open, now).is_none();
        return may_start.then_some(Step::Start);
    }
    // A primary that was switched over for maintenance can become the primary again afterwards, which makes the plan
    // current without a refresh.
    if cluster.awaits_former_primary(open) { None } else { Some(Step::Refresh) }
}

fn is_due(controller: &Controller, cluster: &Cluster, step: Step, plan: &PlanId) -> bool {
    list_due_steps(cluster, controller.now()).iter().any(|(due, record)| *due == step && record.plan.id == *plan)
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
        let is_leader = controller.leading().borrow().is_some();
        if !is_leader || !controller.cluster(name).is_ok_and(|cluster| is_due(controller, &cluster, step, plan)) {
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
        let Err(failure) = try_step(controller, name, step, record).await else { return };
        let Ok(cluster) = controller.cluster(name) else { return };
        // The loop takes the step again if it is still due once this task has ended. The delay keeps that from
        // spinning.
        if matches!(step, Step::Conclude | Step::Abort) || !is_due(controller, &cluster, step, plan) {
            return sleep(RETRY_DELAY).await;
        }
        let reason = failure.error.to_string();
        // A plan that is not next yet has time, so it outlasts a trouble that people already know of.
        if step.is_early_refresh() && failure.may_pass && has_known_trouble(&cluster) {
            failing_since = Instant::now();
        }
        match choose_reaction(step, record, &failure, failing_since.elapsed()) {
            Reaction::WaitForServers => {
                // Record once why the start is delayed, so that users can see what the plan waits for.
                let current = &cluster.plans[plan];
                if current.is_queued() && current.start_delay.is_none() {
                    let op = Op::DelayStart { cluster: name.clone(), plan: plan.clone(), reason };
                    record_failure(controller, plan, op, None).await;
                }
            }
            Reaction::Retry => {}
            Reaction::GiveUp => {
                warn!(cluster = %name, %plan, error = reason, "could not start the plan");
                let (op, reason) = if is_remedy(record) {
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
        let is_leader = controller.leading().borrow().is_some();
        if !is_leader || !controller.cluster(name).is_ok_and(|cluster| is_due(controller, &cluster, step, plan)) {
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
    /// The failure is recorded in the plan, which then no longer starts by itself.
    GiveUp,
}

fn has_known_trouble(cluster: &Cluster) -> bool {
    let is_rollout_waiting = cluster.list_rollouts().any(|record| record.effective_cause().is_some());
    is_rollout_waiting || !cluster.problems.is_empty() || !cluster.maintenance.is_empty()
}

fn choose_reaction(step: Step, record: &PlanRecord, failure: &StartFailure, elapsed: Duration) -> Reaction {
    let timeout = if is_remedy(record) { REMEDY_TIMEOUT } else { RETRY_TIMEOUT };
    if failure.may_pass && elapsed < timeout {
        Reaction::WaitForServers
    } else if (step.is_early_refresh() && elapsed < SETTLE_TIME) || failure.error.is_transient() {
        Reaction::Retry
    } else {
        Reaction::GiveUp
    }
}

/// Makes one attempt at `step`. `start_by` is the user who has asked for the plan to start on approval.
async fn try_step(
    controller: &Controller,
    name: &ClusterName,
    step: Step,
    record: &PlanRecord,
) -> Result<(), StartFailure> {
    let system = Caller::system("executor");
    match (step, record.start_by.clone()) {
        (Step::Conclude, _) => Ok(Box::pin(controller.requests().conclude(&system, name, record)).await?),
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

/// Commits why a plan has not started. Returns whether that has succeeded.
async fn record_failure(controller: &Controller, plan: &PlanId, op: Op, reason: Option<&str>) -> bool {
    let caller = Caller { reason: reason.map(str::to_owned), ..Caller::system("executor") };
    let result = controller.submit(&caller, op).await;
    result.inspect_err(|error| warn!(%plan, %error, "could not record the failed start")).is_ok()
}
