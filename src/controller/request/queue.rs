//! The leader's work on requests: it refreshes and starts the plans that are to start on approval, one at a time, and
//! gives the verdict after each rollout.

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
const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// How long a start or a refresh may fail for a reason that can pass, such as a server that restarts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
/// The leader gives up on a request that has had this many plans.
const PLANS_MAX: usize = 32;

/// What the leader does for a plan.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Start,
    Refresh,
    Conclude,
}

pub(in crate::controller) async fn queue_loop(controller: &Controller) {
    let mut leading = controller.leading();
    let mut applied = controller.applied();
    let mut tasks = JoinSet::new();
    let mut under_way = BTreeSet::new();
    loop {
        let clusters = if leading.borrow_and_update().is_some() { controller.clusters() } else { Vec::new() };
        for cluster in clusters {
            for (step, record) in list_due_steps(&cluster) {
                let key = (cluster.name.clone(), record.plan.id.clone(), step);
                if under_way.insert(key.clone()) {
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
            else => return std::future::pending().await,
        }
    }
}

/// Returns the steps that are due.
fn list_due_steps(cluster: &Cluster) -> Vec<(Step, &Arc<PlanRecord>)> {
    let mut steps = Vec::new();
    for record in cluster.plans.values().filter(|record| record.awaits_verdict()) {
        if record.follow_up().is_none() || cluster.ensure_turn(record).is_ok() {
            steps.push((Step::Conclude, record));
        }
    }
    if !steps.is_empty() {
        return steps;
    }
    for open in cluster.list_waiting_plans().into_iter().filter(|open| open.is_kept_fresh()) {
        let has_turn = cluster.ensure_turn(open).is_ok();
        // A reviewer needs a fresh plan now. An approved one is refreshed at its turn, when the cluster is at rest.
        let awaits_review = open.state == PlanState::Proposed && (open.is_urgent || cluster.interrupted.is_empty());
        if !has_turn && !awaits_review {
            continue;
        }
        if cluster.stale_reasons(open).is_empty() {
            steps.extend(open.is_queued().then_some((Step::Start, open)));
        } else if !cluster.awaits_former_primary(open) {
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

/// Takes one step, and repeats it while it fails for a reason that can pass. After that, the refusal of a start or a
/// refresh is final, so that no plan starts hours after anyone expected it.
async fn take_step(controller: &Controller, name: &ClusterName, step: Step, record: &PlanRecord) {
    let plan = &record.plan.id;
    let started = Instant::now();
    loop {
        let Err(failure) = try_step(controller, name, step, record).await else { return };
        let Ok(cluster) = controller.cluster(name) else { return };
        if step == Step::Conclude || !is_due(&cluster, step, plan) {
            return sleep(RETRY_DELAY).await;
        }
        let has_turn = cluster.ensure_turn(record).is_ok();
        let reason = failure.error.to_string();
        if failure.may_pass && started.elapsed() < RETRY_TIMEOUT {
            let current = &cluster.plans[plan];
            if current.is_queued() && current.start_delay.is_none() {
                report(controller, plan, Op::DelayStart { cluster: name.clone(), plan: plan.clone(), reason }).await;
            }
        } else if !has_turn {
            // The end of the rollout may remove the obstacle, and nothing else would.
            return wait_for_other_rollout(controller, &cluster).await;
        } else if !failure.error.is_transient() {
            warn!(cluster = %name, %plan, error = reason, "could not start the plan");
            let op = Op::ScheduleStart { cluster: name.clone(), plan: plan.clone(), failure: Some(reason) };
            if report(controller, plan, op).await {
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
            let caller = Caller { actor, ..system };
            Box::pin(controller.rollouts().try_start(&caller, name, &record.plan.id)).await.map(drop)
        }
        (Step::Start | Step::Refresh, _) => Box::pin(refresh(controller, &system, name, record)).await,
    }
}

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
    match controller.requests().plan_again(caller, name, &record.plan.id, Commit::Passing).await {
        Ok(_) => Ok(()),
        // After a failover, the checks fail until the replicas follow the new primary.
        Err(error @ ControlError::Rejected(Rejection::Conflict { .. })) => {
            Err(StartFailure { error, may_pass: record.plan.driver.capabilities().observes_nodes })
        }
        Err(error) => Err(error.into()),
    }
}

/// Commits why a plan has not started. Returns whether that has succeeded.
async fn report(controller: &Controller, plan: &PlanId, op: Op) -> bool {
    let result = controller.submit(&Caller::system("executor"), op).await;
    result.inspect_err(|error| warn!(%plan, %error, "could not record the failed start")).is_ok()
}

/// Waits until the rollout that is active in `seen` has ended or yielded.
async fn wait_for_other_rollout(controller: &Controller, seen: &Cluster) {
    let mut applied = controller.applied();
    while controller.cluster(&seen.name).is_ok_and(|now| now.active == seen.active && now.has_rollout()) {
        if applied.changed().await.is_err() {
            return;
        }
    }
}
