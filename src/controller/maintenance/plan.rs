//! Drafts the plans of a maintenance. They are reviewed like any other plan.

use slotkeeper_core::domain::{CheckLevel, MaintenanceTarget};
use slotkeeper_planner::Refusal;

use super::{MaintenanceCall, refuse};
use crate::controller::planning::draft::draft;
use crate::controller::planning::inputs::Observations;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Change, Cluster, ControlError, Proposal, Request, RequestKind, Switchover};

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
    pub(super) fn plan(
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
