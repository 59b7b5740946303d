//! The leader's background task that starts approved plans, replaces outdated ones, and checks the results of finished
//! ones.
//!
//! A *request* is what a user asks for, such as "add this node". A *plan* has the actions that fulfill it, and is
//! *open* until it starts. Its execution is a *rollout*.
//!
//! [`queue_loop`] runs on every controller of the Raft group, and looks at the plans whenever the state changes. On the
//! leader, it spawns a task for each [`Step`] that is due:
//!
//! - It starts the approved plans that were set to start on approval. Only one rollout acts on a cluster at a time, so
//!   a plan waits until it has its *turn*: until no other rollout is in its way.
//! - It *refreshes* such plans, and those that the leader has proposed itself, when a change of the cluster has made
//!   them *stale*. A refresh computes a new plan for the same request.
//! - It *concludes* each successful rollout: it checks whether the request is fulfilled, and either commits that
//!   verdict or proposes a follow-up plan.
//!
//! The loop derives the due steps from the replicated state each time, so a new leader continues them.
//!
//! A plan is *queued* if it is approved and waits for the leader to start it. An *urgent* plan, such as one that
//! replaces a dead node, has its turn as soon as the acting rollout has stopped for it. That rollout is then
//! *interrupted*. Any other plan has its turn only when all rollouts have ended.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{ClusterName, PlanId, PlanState, Rejection};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::Commit;
use crate::controller::rollouts::StartFailure;
use crate::controller::{Caller, Cluster, ControlError, Controller, Op, PlanRecord};

/// The minimum time between two looks at the plans.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// The shortest delay before a failed step is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// How long a start or a refresh may fail for a reason that can pass, such as a server that restarts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
/// The leader stops refreshing a request that has had this many plans, so that refreshes cannot go on forever.
const PLANS_MAX: usize = 32;

/// What the leader does for a plan.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Start,
    Refresh,
    Conclude,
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
        for cluster in clusters {
            for (step, record) in list_due_steps(&cluster) {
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
            // The channels are closed, so no more work can arrive.
            else => return std::future::pending().await,
        }
    }
}

/// Returns the steps that are due.
fn list_due_steps(cluster: &Cluster) -> Vec<(Step, &Arc<PlanRecord>)> {
    let mut steps = Vec::new();
    for record in cluster.plans.values().filter(|record| record.awaits_verdict()) {
        // `follow_up` is set if the plan was known to do only a part of the request. The conclusion then proposes the
        // next plan, so it waits until no other rollout is changing the cluster.
        if record.follow_up().is_none() || cluster.ensure_turn(record).is_ok() {
            steps.push((Step::Conclude, record));
        }
    }
    // Verdicts come first. The next rollout would change the cluster while it is being judged.
    if !steps.is_empty() {
        return steps;
    }
    // Go through the open plans in the order in which they would start. `is_kept_fresh` selects those that start on
    // approval or that the leader has proposed. The others are left to their authors.
    for open in cluster.list_waiting_plans().into_iter().filter(|open| open.is_kept_fresh()) {
        let has_turn = cluster.ensure_turn(open).is_ok();
        // A stale plan is normally refreshed only at its turn, when no rollout is changing the cluster. One that is
        // still under review is refreshed at once, because its reviewers need a current plan. While a rollout is
        // interrupted, that applies only to urgent plans.
        let may_refresh_early = open.state == PlanState::Proposed && (open.is_urgent || cluster.interrupted.is_empty());
        if !has_turn && !may_refresh_early {
            continue;
        }
        if cluster.stale_reasons(open).is_empty() {
            if open.is_queued() {
                steps.push((Step::Start, open));
            }
        } else if !cluster.awaits_former_primary(open) {
            // The exception is a primary that was switched over for maintenance, such as a restart. It can become the
            // primary again afterwards, which makes the plan current without a refresh.
            steps.push((Step::Refresh, open));
        }
        // The plans behind this one would be stale as soon as it starts.
        if has_turn && !steps.is_empty() {
            break;
        }
    }
    steps
}

fn is_due(cluster: &Cluster, step: Step, plan: &PlanId) -> bool {
    list_due_steps(cluster).iter().any(|(due, record)| *due == step && record.plan.id == *plan)
}

/// Takes one step, and handles its failure:
///
/// - An obstacle on the servers that can go away (`may_pass`), such as a restarting node, is retried for
///   [`RETRY_TIMEOUT`]. The limit ensures that no plan starts hours after anyone expected it.
/// - If another rollout is in the way, the task waits for it and returns. The loop then decides again.
/// - A temporary error of the controller (`is_transient`), such as a missing leader, is retried without a limit.
/// - Any other failure is recorded in the plan, which then no longer starts by itself.
///
/// A failed conclusion is never given up.
async fn take_step(controller: &Controller, name: &ClusterName, step: Step, record: &PlanRecord) {
    let plan = &record.plan.id;
    let started = Instant::now();
    loop {
        let Err(failure) = try_step(controller, name, step, record).await else { return };
        let Ok(cluster) = controller.cluster(name) else { return };
        // The loop takes the step again if it is still due once this task has ended. The delay keeps that from
        // spinning.
        if step == Step::Conclude || !is_due(&cluster, step, plan) {
            return sleep(RETRY_DELAY).await;
        }
        let has_turn = cluster.ensure_turn(record).is_ok();
        let reason = failure.error.to_string();
        if failure.may_pass && started.elapsed() < RETRY_TIMEOUT {
            // Record once why the start is delayed, so that users can see what the plan waits for.
            let current = &cluster.plans[plan];
            if current.is_queued() && current.start_delay.is_none() {
                record_failure(controller, plan, Op::DelayStart { cluster: name.clone(), plan: plan.clone(), reason })
                    .await;
            }
        } else if !has_turn {
            // The obstacle may go away when the other rollout ends, so neither give up nor retry before then.
            return wait_for_other_rollout(controller, &cluster).await;
        } else if !failure.error.is_transient() {
            // Give up. The recorded failure takes the plan out of the queue.
            warn!(cluster = %name, %plan, error = reason, "could not start the plan");
            let op = Op::ScheduleStart { cluster: name.clone(), plan: plan.clone(), failure: Some(reason) };
            if record_failure(controller, plan, op).await {
                return;
            }
        }
        // The checks put load on the servers, so they become rarer.
        sleep((started.elapsed() / 4).clamp(RETRY_DELAY, RETRY_DELAY_MAX)).await;
        let is_leader = controller.leading().borrow().is_some();
        if !is_leader || !controller.cluster(name).is_ok_and(|cluster| is_due(&cluster, step, plan)) {
            return;
        }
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
        (Step::Start, Some(actor)) => {
            // The plan starts in the name of the user who has asked for that.
            let caller = Caller { actor, ..system };
            Box::pin(controller.rollouts().try_start(&caller, name, &record.plan.id)).await.map(drop)
        }
        (Step::Start | Step::Refresh, _) => Box::pin(refresh(controller, &system, name, record)).await,
    }
}

/// Replaces the stale plan of `record` with a new one, provided that the new one passes its checks.
async fn refresh(
    controller: &Controller,
    caller: &Caller,
    name: &ClusterName,
    record: &PlanRecord,
) -> Result<(), StartFailure> {
    if record.earlier.len() >= PLANS_MAX {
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
async fn record_failure(controller: &Controller, plan: &PlanId, op: Op) -> bool {
    let result = controller.submit(&Caller::system("executor"), op).await;
    result.inspect_err(|error| warn!(%plan, %error, "could not record the failed start")).is_ok()
}

/// Waits until the rollout that is active in `snapshot` has ended or has been interrupted.
async fn wait_for_other_rollout(controller: &Controller, snapshot: &Cluster) {
    let mut applied = controller.applied();
    while controller.cluster(&snapshot.name).is_ok_and(|now| now.active == snapshot.active && now.has_rollout()) {
        if applied.changed().await.is_err() {
            return;
        }
    }
}
