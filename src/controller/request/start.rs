//! Starts the plans whose request has asked for that, as soon as they are approved.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::{ClusterName, PlanState, Rejection};
use tokio::time::sleep;
use tracing::warn;

use crate::controller::{Caller, Cluster, ControlError, Controller, Op, PlanRecord};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Controller {
    /// Starts an approved plan, or has the leader start it after its approval. Returns the updated record.
    ///
    /// # Errors
    /// Fails if the plan was closed or a check fails, and with the errors of [`Self::start`].
    pub async fn start_once_approved(
        &self,
        caller: &Caller,
        name: &ClusterName,
        record: &Arc<PlanRecord>,
    ) -> Result<Arc<PlanRecord>, ControlError> {
        let id = &record.plan.id;
        let result = match record.state {
            PlanState::Approved => self.start(caller, name, id).await.map(drop),
            PlanState::Proposed if !record.plan.list_failures().is_empty() => {
                Err(Rejection::ChecksFailed { plan: id.to_string(), failed: record.plan.list_failures() }.into())
            }
            _ if record.rollout.is_some() => Ok(()),
            _ => {
                let op = Op::ScheduleStart { cluster: name.clone(), plan: id.clone(), failure: None };
                self.submit(caller, op).await.map(drop)
            }
        };
        let current = Arc::clone(self.cluster(name)?.plans.get(id).unwrap_or(record));
        // A repetition of the request, or the leader, may have started the plan first.
        if current.rollout.is_some() { Ok(current) } else { result.map(|()| current) }
    }
}

pub(in crate::controller) async fn start_loop(controller: &Controller) {
    let leading = controller.leading();
    loop {
        sleep(POLL_INTERVAL).await;
        if leading.borrow().is_some() {
            let clusters = controller.clusters();
            let idle = clusters.iter().filter(|cluster| cluster.active.is_none());
            join_all(idle.map(|cluster| start_due_plan(controller, cluster))).await;
        }
    }
}

/// Starts a plan in the name of its requester. A refusal is final, so that no plan starts hours after its approval.
async fn start_due_plan(controller: &Controller, cluster: &Cluster) {
    let mut approved = cluster.plans.values().filter(|record| record.state == PlanState::Approved);
    let Some((principal, plan)) = approved.find_map(|record| Some((record.start_by.clone()?, &record.plan.id))) else {
        return;
    };
    let caller = Caller { principal, reason: None, idempotency: None, precondition: None };
    let error = match Box::pin(controller.start(&caller, &cluster.name, plan)).await {
        Ok(_)
        | Err(
            ControlError::Unavailable(_)
            | ControlError::Timeout
            | ControlError::Rejected(Rejection::RolloutActive { .. }),
        ) => return,
        Err(error) => error,
    };
    warn!(cluster = %cluster.name, %plan, %error, "could not start the approved plan");
    let op = Op::ScheduleStart { cluster: cluster.name.clone(), plan: plan.clone(), failure: Some(error.to_string()) };
    if let Err(error) = controller.submit(&Caller::system("executor"), op).await {
        warn!(cluster = %cluster.name, %plan, %error, "could not record the failed start");
    }
}
