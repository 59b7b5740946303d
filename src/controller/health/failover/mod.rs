//! Decides after each round of probes whether the leader takes dead primaries out of service (`eject`), or brings
//! recovered ones back (`readmit`).
//!
//! Both are plans. The cluster's setting `healing` says who approves them: a person with `propose`, and the state
//! machine with `automatic` (see `state::apply::healing`). With `report`, the leader proposes nothing.

mod eject;
mod readmit;

use slotkeeper_core::domain::{HealingMode, NodeId};

use super::HealthChecker;
use crate::controller::planning::draft::draft;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Caller, Change, Cluster, ControlError, Op, Proposal, Request, RequestKind};

impl HealthChecker {
    /// Takes the step that the health of the nodes calls for, if there is one.
    pub(super) async fn eject_or_readmit(&mut self) -> Result<(), ControlError> {
        let cluster = self.controller.cluster(&self.cluster)?;
        if cluster.policy.healing == HealingMode::Report {
            return Ok(());
        }
        // A recovered memcached replica needs no plan. It takes no slots, and clients use a new key prefix for it, so
        // they never read its old values.
        if !cluster.list_recovered_replicas().is_empty() {
            self.submit(&Caller::system("failover"), Op::ReturnReplicas { cluster: self.cluster.clone() }).await?;
        }

        let cluster = self.controller.cluster(&self.cluster)?;
        // The next outage of a node that has recovered gets a new proposal.
        self.proposed_failovers.retain(|node| cluster.health_status(node).is_in_outage());
        let mut failed = self.tracker.failed_nodes(&cluster);
        // If a person has rejected a node's failover, that holds for the whole outage.
        failed.retain(|node| !cluster.is_ejection_declined(node));

        if failed.iter().any(|node| self.needs_failover(&cluster, node)) {
            self.eject(&cluster, &failed).await
        } else if cluster.is_idle() {
            // This is not urgent, so it waits until there is no rollout and no other proposal of the leader.
            self.readmit(&cluster).await
        } else {
            self.withdraw_if_recovered(&cluster).await
        }
    }

    /// Plans `request` for the cluster `after`, which already has `changes`. Returns `None` if no action is needed.
    fn plan(
        &self,
        caller: &Caller,
        request: Request,
        after: &Cluster,
        changes: &[Change],
    ) -> Result<Option<Proposal>, ControlError> {
        let strategy = match request.kind {
            RequestKind::Rebalance { goal, .. } => Strategy::Rebalance(goal),
            _ => Strategy::Resize,
        };
        let mut task = Task::new(strategy, changes.to_vec());
        task.difference.failing = self.tracker.list_failing(after);
        task.reason = caller.reason.clone().unwrap_or_default();
        let now = self.controller.now();
        let random = &|| self.controller.random().bits();
        let plan = draft(after, &task, caller, now, random, None)?.plan;
        Ok(plan.map(|plan| Proposal::queued(request, changes.to_vec(), plan)))
    }
}

/// Returns a caller with a reason such as `failover of 10.0.0.1:11211 and 2 more`.
fn failover_caller<'a>(prefix: &str, cluster: &Cluster, mut nodes: impl Iterator<Item = &'a NodeId>) -> Caller {
    let reason = nodes.next().map(|first| match nodes.count() {
        0 => format!("{prefix} {}", cluster.nodes[first].value),
        more => format!("{prefix} {} and {more} more", cluster.nodes[first].value),
    });
    Caller { reason, ..Caller::system("failover") }
}
