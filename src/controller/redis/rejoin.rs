//! Takes back the Redis servers that have lost their node IDs during a maintenance.
//!
//! A server that restarts without its `nodes.conf` has a new node ID, and knows no peers. The plan joins it as a new
//! replica at the old address, and then removes the old node. It is an ordinary join, which refuses a server that has
//! keys of its own.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Activity, Address, NodeId, PlanState, Rejection, StopReason};

use crate::controller::maintenance::MaintenanceCall;
use crate::controller::planning::inputs::Observations;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Change, Cluster, ControlError, Patch, PlanRecord, RequestKind};
use crate::state::MaintenanceStep;

impl MaintenanceCall<'_> {
    /// Returns the step that takes back those of `nodes` that have lost their IDs, or `None` if there is none to take
    /// now.
    pub(in crate::controller) async fn plan_rejoin(
        &self,
        cluster: &Cluster,
        nodes: &BTreeSet<NodeId>,
        observations: &Observations,
    ) -> Result<Option<MaintenanceStep>, ControlError> {
        let (old_nodes, changes) = if is_ready_to_rejoin(nodes, observations) {
            self.controller.nodes().find_reset_replicas(cluster, nodes).await?
        } else {
            (list_unremoved_old_nodes(cluster, nodes), Vec::new())
        };
        if old_nodes.is_empty() {
            return Ok(None);
        }
        let after = cluster.with_changes(&changes)?;
        let request = RequestKind::Change(Patch { drain: old_nodes.clone(), lost: true, ..Patch::of(&changes) });
        let mut task = Task::new(Strategy::ReplaceReplicas, changes);
        task.difference.node_actions.removals = old_nodes;
        let Some(observations) = self.controller.nodes().observe_for_plan(&self.caller, cluster, &task).await else {
            return Ok(None);
        };
        let proposal = self.plan(&after, request, task, "end", Some(&observations))?;
        Ok(proposal.map(|proposal| MaintenanceStep::Rejoin { proposal }))
    }

    /// Rolls back a blocked rejoin if its server has lost its node ID once more, so that a new plan can replace it.
    /// Fails with [`Rejection::MaintenancePending`] until the rollback has ended.
    pub(in crate::controller) async fn undo_obsolete_rejoin(
        &self,
        cluster: &Cluster,
        record: &PlanRecord,
    ) -> Result<(), ControlError> {
        let Some(rollout) = &record.rollout else { return Ok(()) };
        // `Blocked` means that the rollout cannot go on by itself. `RollingBack` may be the work of an earlier call. A
        // rollout that was `restored` from a backup is left to an operator.
        let is_blocked_or_undone = matches!(
            record.state_without_interruption(),
            PlanState::Stopped(StopReason::Blocked) | PlanState::Running(Activity::RollingBack)
        );
        if !is_blocked_or_undone {
            return Ok(());
        }
        // Only a rejoin adds nodes, so this function does nothing for a plan of switchovers.
        let joining: Vec<_> = record.derivation.changes.iter().flat_map(Change::new_nodes).collect();
        for node in joining {
            if self.controller.nodes().find_other_id(cluster, node).await.is_none() {
                continue;
            }
            let mut reason = format!("{node} has lost its ID again, so the plan {} is rolling back", record.plan.id);
            if record.state().is_blocked() {
                self.submit(MaintenanceStep::UndoRejoin).await?;
            } else if let Some(cause) = rollout.effective_cause(record.state()) {
                reason = format!("{reason}: {}", cause.message);
            }
            // Do not name the plan: a caller that watched it would take the rollback for an operator's decision to
            // stop.
            return Err(Rejection::MaintenancePending { plan: None, reason }.into());
        }
        Ok(())
    }
}

/// Returns whether all of `nodes` reply, and at least one reports another node ID than its recorded one.
///
/// The servers of a host come back one after another. A rejoin of the first one could not finish, because every running
/// node must forget the old node, and the others are still down. So one plan takes them all back.
fn is_ready_to_rejoin(nodes: &BTreeSet<NodeId>, observations: &Observations) -> bool {
    let mut has_new_id = false;
    for recorded in nodes {
        let Some(reported) = observations.facts.nodes.get(recorded).and_then(|facts| facts.id.as_ref()) else {
            return false;
        };
        has_new_id |= reported != recorded;
    }
    has_new_id
}

/// Returns the old nodes that an earlier rejoin has left behind, because it was aborted between its join and its
/// removal.
fn list_unremoved_old_nodes(cluster: &Cluster, nodes: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let joined = nodes.iter().filter(|id| cluster.has_joined(id));
    let replaced = joined.filter_map(|id| cluster.find_replaced_at(&Address::from(&cluster.nodes[id].value)));
    replaced.filter(|id| nodes.contains(id)).cloned().collect()
}
