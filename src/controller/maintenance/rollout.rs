//! Starts the plan of a maintenance once it is approved, and waits briefly for its rollout.

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{PlanId, PlanState, Rejection};
use tokio::time::{Instant, timeout_at};

use super::{MaintenanceCall, has_started, is_cache};
use crate::controller::{Cluster, ControlError, PlanRecord};
use crate::state::MaintenanceStep;

/// How long a request waits for its switchovers before it answers that they are pending.
const ROLLOUT_WAIT: Duration = Duration::from_secs(5);

impl MaintenanceCall<'_> {
    /// Returns the maintenance's plan if it is running or can still start. A plan cannot start once it has expired, or
    /// is *stale* because the cluster has changed since it was made. The caller then makes a new one.
    pub(super) fn find_usable_plan<'c>(&self, cluster: &'c Cluster) -> Option<&'c Arc<PlanRecord>> {
        let record = cluster.maintenance_plan(&self.key)?;
        let is_fresh = || self.controller.now() < record.plan.expires_at && cluster.stale_reasons(record).is_empty();
        (has_started(record) || is_fresh()).then_some(record)
    }

    /// Starts the maintenance's plan if it is approved, and returns once it has succeeded.
    pub(super) async fn advance_plan(&self, cluster: &Cluster, record: &PlanRecord) -> Result<(), ControlError> {
        let id = &record.plan.id;
        match record.state {
            PlanState::Proposed => return Err(pending_on(id, format!("the plan {id} awaits approval"))),
            // Another rollout must stop first. The next step starts the plan, unless the last moves have made it stale.
            PlanState::Approved if cluster.active.is_some() => {
                return self.wait_for_rollout(|cluster| cluster.active.is_some()).await;
            }
            // A cache needs no checks here, because the executor probes a server before it promotes it.
            PlanState::Approved if is_cache(cluster) => {
                self.submit(MaintenanceStep::Start).await?;
            }
            PlanState::Approved => {
                // The servers can have changed during the review, so repeat the plan's checks. That also takes the
                // hold, which must last until the start is committed.
                let preflight = self.controller.nodes().repeat_preflight(cluster, record).await;
                let _hold = preflight.map_err(|failure| failure.error)?;
                self.submit(MaintenanceStep::Start).await?;
            }
            // The plan has already started.
            _ => Box::pin(self.undo_obsolete_rejoin(cluster, record)).await?,
        }
        self.wait_for_success(id).await
    }

    /// Waits while a rollout runs and `is_in_the_way` returns `true`. Fails with [`Rejection::MaintenancePending`]
    /// after [`ROLLOUT_WAIT`]. `applied` signals each change of the replicated state.
    pub(super) async fn wait_for_rollout(&self, is_in_the_way: fn(&Cluster) -> bool) -> Result<(), ControlError> {
        let deadline = Instant::now() + ROLLOUT_WAIT;
        let mut applied = self.controller.applied();
        loop {
            let cluster = self.controller.cluster(self.name)?;
            let Some(running) = cluster.active_plan() else { return Ok(()) };
            if !is_in_the_way(&cluster) {
                return Ok(());
            }
            if !matches!(timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
                let mut reason = format!("the rollout of the plan {} has not stopped yet", running.plan.id);
                if let Some(cause) = running.effective_cause() {
                    reason = format!("{reason}: {}", cause.message);
                }
                return Err(Rejection::MaintenancePending { plan: None, reason }.into());
            }
        }
    }

    /// Waits until the rollout of plan `id` has succeeded. Fails if it ends otherwise, or outlasts [`ROLLOUT_WAIT`].
    async fn wait_for_success(&self, id: &PlanId) -> Result<(), ControlError> {
        let deadline = Instant::now() + ROLLOUT_WAIT;
        let mut applied = self.controller.applied();
        loop {
            let cluster = self.controller.cluster(self.name)?;
            let record = cluster.plans.get(id);
            let state = record.map_or(PlanState::Approved, |record| record.state);
            let status = format!("the plan {id} is {state}");
            if !state.can_act() {
                return if state.has_succeeded() { Ok(()) } else { Err(Rejection::conflict(status).into()) };
            }
            if !matches!(timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
                let reason = match record.and_then(|record| record.effective_cause()) {
                    Some(cause) => format!("{status}: {}", cause.message),
                    None => status,
                };
                return Err(pending_on(id, reason));
            }
        }
    }
}

fn pending_on(plan: &PlanId, reason: String) -> ControlError {
    Rejection::MaintenancePending { plan: Some(plan.to_string()), reason }.into()
}
