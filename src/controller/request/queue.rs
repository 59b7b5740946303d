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
use crate::controller::{Caller, Cluster, ControlError, Controller, Op, PlanRecord};

/// The minimum time between two looks at the plans.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a refresh may fail. After a failover, the checks fail until the replicas follow the new primary.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(30);
/// The leader gives up on a request that has had this many plans.
const PLANS_MAX: usize = 32;

/// A step of a request. A cluster has at most one start and one refresh under way.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Start,
    Refresh,
    Conclude(PlanId),
}

/// Returns whether the plan waits for the leader to start it.
pub(in crate::controller) fn is_queued(record: &PlanRecord) -> bool {
    record.state == PlanState::Approved && record.starts_on_approval()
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
                let key = (cluster.name.clone(), step);
                if under_way.insert(key.clone()) {
                    let (controller, record) = (controller.clone(), Arc::clone(record));
                    tasks.spawn(async move {
                        take_step(&controller, &key.0, &key.1, &record).await;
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

/// Returns the steps that are due, the most urgent first.
fn list_due_steps(cluster: &Cluster) -> Vec<(Step, &Arc<PlanRecord>)> {
    let is_idle = cluster.active.is_none();
    let has_follow_up = |record: &PlanRecord| {
        record.derivation.expectation.as_ref().is_some_and(|expected| expected.follow_up.is_some())
    };
    let unjudged =
        cluster.plans.values().filter(|record| record.awaits_verdict() && (is_idle || !has_follow_up(record)));
    let mut steps: Vec<_> = unjudged.map(|record| (Step::Conclude(record.plan.id.clone()), record)).collect();
    if !is_idle || !steps.is_empty() {
        return steps;
    }
    let mut waiting: Vec<_> = cluster.open_plans().filter(|open| open.is_kept_fresh()).collect();
    // A refresh changes the sequence number, but not the expiry time.
    waiting.sort_by_key(|open| (!is_queued(open), !open.request.is_repair(), open.plan.expires_at, open.sequence));
    for open in waiting {
        if cluster.stale_reasons(open).is_empty() {
            steps.extend(is_queued(open).then_some((Step::Start, open)));
        } else if !cluster.awaits_former_primary(open) {
            steps.push((Step::Refresh, open));
        }
    }
    steps.truncate(1);
    steps
}

/// Takes one step. A refusal of a start or a refresh is final, so that no plan starts hours after anyone expected it.
async fn take_step(controller: &Controller, name: &ClusterName, step: &Step, record: &PlanRecord) {
    let system = Caller::system("executor");
    let plan = &record.plan.id;
    let result = match (step, record.start_by.clone()) {
        (Step::Conclude(_), _) => Box::pin(controller.requests().conclude(&system, name, record)).await,
        (Step::Start, Some(actor)) => {
            Box::pin(controller.rollouts().start(&Caller { actor, ..system.clone() }, name, plan)).await.map(drop)
        }
        _ => Box::pin(refresh(controller, &system, name, record)).await,
    };
    let Err(error) = result else { return };
    let Ok(cluster) = controller.cluster(name) else { return };
    let is_unchanged = |open: &Arc<PlanRecord>| {
        open.plan.id == *plan && cluster.stale_reasons(open).is_empty() == (*step == Step::Start)
    };
    if !error.is_transient() && cluster.active.is_none() && cluster.open_plans().any(is_unchanged) {
        warn!(cluster = %name, %plan, %error, "could not start the plan");
        let op = Op::ScheduleStart { cluster: name.clone(), plan: plan.clone(), failure: Some(error.to_string()) };
        match controller.submit(&system, op).await {
            Ok(_) => return,
            Err(error) => warn!(cluster = %name, %plan, %error, "could not record the failed start"),
        }
    }
    sleep(RETRY_DELAY).await;
}

async fn refresh(
    controller: &Controller,
    caller: &Caller,
    name: &ClusterName,
    record: &PlanRecord,
) -> Result<(), ControlError> {
    if record.earlier.len() >= PLANS_MAX {
        return Err(Rejection::conflict(format!("the plan is stale again after {PLANS_MAX} refreshes")).into());
    }
    let started = Instant::now();
    loop {
        let result = controller.requests().plan_again(caller, name, &record.plan.id, Commit::Passing).await.map(drop);
        let may_pass = match &result {
            Err(ControlError::Rejected(Rejection::Conflict { .. })) => record.plan.driver.capabilities().observes_nodes,
            result => matches!(result, Err(ControlError::NodeUnreachable(_))),
        };
        if !may_pass || started.elapsed() >= REFRESH_TIMEOUT {
            return result;
        }
        sleep(RETRY_DELAY).await;
    }
}
