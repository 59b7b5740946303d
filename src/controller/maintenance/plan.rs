//! Drafts the plans of a maintenance. They are reviewed like any other plan.

use std::sync::Arc;

use slotkeeper_core::domain::{CheckLevel, Finding, FindingCode, MaintenanceTarget, Plan};
use slotkeeper_planner::Refusal;

use super::{MaintenanceCall, refuse};
use crate::controller::planning::draft::draft;
use crate::controller::planning::inputs::Observations;
use crate::controller::planning::task::Task;
use crate::controller::{Change, Cluster, ControlError};

impl MaintenanceCall<'_> {
    /// Returns the plan for `task`, or `None` if there is nothing to do. Fails if the plan fails one of its checks.
    ///
    /// `cluster` must already have the changes of `task`, such as the new nodes of a rejoin. `verb` is `begin` or
    /// `end`, for the reason that reviewers see.
    pub(super) fn plan(
        &self,
        cluster: &Cluster,
        mut task: Task,
        verb: &str,
        observations: Option<&Observations>,
    ) -> Result<Option<Arc<Plan>>, ControlError> {
        let Self { controller, caller, .. } = self;
        task.reason = self.describe_reason(cluster, &task, verb)?;
        let random = &|| controller.random().bits();
        let Some(mut plan) = draft(cluster, &task, caller, controller.now(), random, observations)?.plan else {
            return Ok(None);
        };
        if let Some(check) = plan.checks.iter().find(|check| check.level == CheckLevel::Fail) {
            let reason = format!("the plan fails the check {}: {}", check.name, check.text);
            return Err(refuse(Refusal { shard: None, reason }));
        }
        if let Some(roll) = self.roll {
            add_to_roll(&mut plan, roll);
        }
        Ok(Some(Arc::new(plan)))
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

/// Adapts `plan` to a roll, which restarts every node under one approval.
fn add_to_roll(plan: &mut Plan, roll: &str) {
    // This check warns that the former primary runs an older version, and could not load a full copy from the promoted
    // replica. A roll upgrades the former primary next, so the warning does not apply.
    plan.checks.retain(|check| check.name != FindingCode::DataFormat);
    // The approval of this plan also covers the later switchovers of the roll, and the reviewers must see that.
    if plan.approvals_required > 0 {
        plan.intent.roll = Some(roll.to_owned());
        let nodes = plan.nodes.values().flatten().count() - plan.body.removed_nodes().count();
        let finding = Finding::CoversRoll { author: Box::new(plan.author.clone()), nodes };
        plan.checks.push(finding.into());
    }
}
