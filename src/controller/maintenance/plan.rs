//! Drafts the plans of a maintenance, and waits briefly for them. They are reviewed like any other plan, and the queue
//! starts them.

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{CheckLevel, MaintenanceTarget, PlanId, PlanState, Rejection};
use slotkeeper_planner::Refusal;
use tokio::time::{Instant, timeout_at};

use super::{MaintenanceCall, has_started, refuse};
use crate::controller::planning::draft::draft;
use crate::controller::planning::inputs::Observations;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Change, Cluster, ControlError, PlanRecord, Proposal, Request, RequestKind, Switchover};

/// How long a request waits for its switchovers before it answers that they are pending.
const ROLLOUT_WAIT: Duration = Duration::from_secs(5);

impl MaintenanceCall<'_> {
    /// Returns the proposal that makes `switchover`, as [`Self::plan`] does.
    pub(super) fn plan_switchover(
        &self,
        cluster: &Cluster,
        switchover: Switchover,
        verb: &str,
        observations: Option<&Observations>,
    ) -> Result<Option<Proposal>, ControlError> {
        let task = Task::new(Strategy::Switchover(switchover.clone()), Vec::new());
        self.plan(cluster, RequestKind::Switchover(switchover), task, verb, observations)
    }

    /// Returns the proposal for `task`, or `None` if there is nothing to do. Fails if the plan fails one of its checks.
    ///
    /// `cluster` must already have the changes of `task`, such as the new nodes of a rejoin. `verb` is `begin` or
    /// `end`, for the reason that reviewers see.
    pub(in crate::controller) fn plan(
        &self,
        cluster: &Cluster,
        kind: RequestKind,
        mut task: Task,
        verb: &str,
        observations: Option<&Observations>,
    ) -> Result<Option<Proposal>, ControlError> {
        let Self { controller, caller, .. } = self;
        task.reason = self.describe_reason(cluster, &task, verb)?;
        task.roll = self.roll.map(str::to_owned);
        let random = &|| controller.random().bits();
        let Some(plan) = draft(cluster, &task, caller, controller.now(), random, observations)?.plan else {
            return Ok(None);
        };
        if let Some(check) = plan.checks.iter().find(|check| check.level == CheckLevel::Fail) {
            let reason = format!("the plan fails the check {}: {}", check.name, check.text);
            return Err(refuse(Refusal { shard: None, reason }));
        }
        Ok(Some(Proposal::queued(Request { kind, limits: None }, task.difference.changes, plan)))
    }

    /// Returns the reason that reviewers see, such as `begin maintenance of node 10.0.4.13:6379: new disk`.
    fn describe_reason(&self, cluster: &Cluster, task: &Task, verb: &str) -> Result<String, ControlError> {
        let Self { controller, caller, key, .. } = self;
        let nodes = controller.cluster(self.name)?.select_maintenance_nodes(key)?;
        // The reason names a single node by its address. After a rejoin, the new node has that address.
        let new_node = task.difference.changes.iter().flat_map(Change::new_nodes).next();
        let first_node = new_node.or_else(|| nodes.iter().find_map(|id| Some(&cluster.nodes.get(id)?.value)));
        let subject = match (&key.target, first_node) {
            (MaintenanceTarget::Node(_), Some(node)) => format!("node {node}"),
            (target, _) => target.to_string(),
        };
        let reason = caller.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        Ok(format!("{verb} maintenance of {subject}{reason}"))
    }
}

impl MaintenanceCall<'_> {
    /// Returns the maintenance's plan if it is running or can still start. The caller replaces one that has
    /// expired, is stale, or is no longer queued because its start was refused.
    pub(super) fn find_usable_plan<'c>(&self, cluster: &'c Cluster) -> Option<&'c Arc<PlanRecord>> {
        let record = cluster.maintenance_plan(&self.key)?;
        if has_started(record) {
            return Some(record);
        }
        let is_waiting = record.starts_on_approval() && !record.has_expired(self.controller.now());
        (is_waiting && cluster.stale_reasons(record).is_empty()).then_some(record)
    }

    /// Returns once the maintenance's plan has succeeded, or another step is due.
    pub(super) async fn await_plan(&self, cluster: &Cluster, record: &PlanRecord) -> Result<(), ControlError> {
        let id = &record.plan.id;
        if record.state() == PlanState::Proposed {
            return Err(pending_on(id, format!("the plan {id} awaits approval")));
        }
        if has_started(record) {
            Box::pin(self.undo_obsolete_rejoin(cluster, record)).await?;
        }
        self.wait_for_success(id).await
    }

    /// Waits until the active rollout has stopped for this maintenance. Fails with [`Rejection::MaintenancePending`]
    /// after [`ROLLOUT_WAIT`].
    pub(super) async fn wait_until_rollout_yields(&self) -> Result<(), ControlError> {
        let deadline = Instant::now() + ROLLOUT_WAIT;
        let mut applied = self.controller.applied();
        loop {
            let cluster = self.controller.cluster(self.name)?;
            let Some(running) = cluster.active_plan() else { return Ok(()) };
            if !cluster.must_yield() {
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
            let Some(record) = cluster.plans.get(id) else { return Ok(()) };
            if !has_started(record) {
                // The queue has replaced the plan, or has given up on it.
                if !record.is_queued() {
                    return Ok(());
                }
                if matches!(timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
                    continue;
                }
                let now = self.controller.now();
                let wait = cluster.describe_wait(record, &cluster.find_course(record, now), now);
                let subject = wait.map_or_else(|| "its start".to_owned(), |wait| wait.message);
                return Err(pending_on(id, format!("the plan {id} waits for {subject}")));
            }
            let state = record.state();
            let status = format!("the plan {id} is {state}");
            if !state.can_act() {
                return if state.has_succeeded() { Ok(()) } else { Err(Rejection::conflict(status).into()) };
            }
            if !matches!(timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
                let reason = match record.effective_cause() {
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
