//! Plans a request once, for one state of the cluster. The result is one of these:
//!
//! - the plan that is already running for an equal request,
//! - no plan, because the cluster is as requested however an unfinished rollout ends,
//! - a proposed plan, which is new or was already open, and which can be without actions,
//! - no plan, because the changes need neither an action nor a review, and were applied at once.

use std::sync::Arc;

use super::immediate::Edits;
use super::{Attempt, ChangeResult, Commit, immediate, relate, reuse};
use crate::controller::planning::task::Task;
use crate::controller::{Cluster, ControlError, Op, PlanRecord, Previous};

impl Attempt<'_> {
    /// Plans the request for `snapshot`, the state of the cluster that this attempt has read.
    pub(super) async fn run(self, snapshot: &Arc<Cluster>) -> Result<ChangeResult, ControlError> {
        let request = &self.submission.request;
        let mut cluster = Arc::clone(snapshot);
        self.caller.check_precondition(&cluster)?;
        let mut equal = snapshot.list_rollouts().filter(|running| *running.request == *request);
        if let Some(running) = equal.find(|running| self.can_stand_in(snapshot, running)) {
            return self.repeat_running(snapshot, running).await;
        }
        // The request would otherwise get a second plan, which waits for the interrupted rollout.
        if self.submission.previous.is_none()
            && snapshot.has_rollout()
            && let Some(verified) = find_last_started(snapshot)
            && verified.awaits_verdict()
            && *verified.request == *request
        {
            return self.repeat_running(snapshot, verified).await;
        }
        // The controller of `apply --seed` may have no record of an earlier run that was killed, so it looks for that
        // run's traces on the servers (see `redis::interrupted_apply`).
        if let Some(patch) = request.patch()
            && !cluster.has_rollout()
            && self.controller.nodes().is_local()
        {
            if let Some(clean_up) = Box::pin(self.clean_up(&cluster, patch)).await? {
                return Ok(clean_up);
            }
            cluster = Box::pin(self.forget_half_joined(cluster, patch)).await?;
        }

        let mut task = Box::pin(self.derive_task(&cluster)).await?;
        let mut result = if relate::holds_during_rollout(&cluster, &task) {
            let reason = "the cluster is already as requested".to_owned();
            let unchanged = ChangeResult::without_plan(Arc::clone(&cluster), reason);
            Box::pin(self.settle(&task, Edits::default(), unchanged)).await?
        } else {
            // If a rollout is unfinished, decide whether the new plan interrupts it or waits for it.
            task = Box::pin(self.choose_precedence(&cluster, task)).await?;
            let mut result = Box::pin(self.propose(&cluster, task.clone())).await?;
            // A task without actions may still have changes to record, such as a new zone.
            let needs_no_action = result.plan.is_none() && result.receipt.is_none();
            task.needs_plan = needs_no_action && immediate::needs_plan(&task, &result)?;
            if task.needs_plan {
                result = Box::pin(self.propose(&cluster, task.clone())).await?;
            } else if needs_no_action {
                let edits = self.list_edits(&task, &result)?;
                result = Box::pin(self.settle(&task, edits, result)).await?;
            }
            result
        };

        self.add_notes(&cluster, task, &mut result);
        Ok(result)
    }

    /// Returns whether the rollout of an equal request can stand in for this one. It cannot if it waits for the result:
    /// an interrupted rollout waits for a follow-up, and for the refresh of an urgent plan.
    fn can_stand_in(self, cluster: &Cluster, running: &PlanRecord) -> bool {
        match &self.submission.previous {
            Some(Previous::Finished(_)) => false,
            Some(Previous::Refreshed(id)) if cluster.is_interrupted(&running.plan.id) => {
                !cluster.plans.get(id).is_some_and(|old| old.is_urgent && old.is_queued())
            }
            _ => true,
        }
    }

    /// Adds the warnings for the user to `result`, and the nodes that they should know about.
    fn add_notes(self, cluster: &Cluster, task: Task, result: &mut ChangeResult) {
        let stops_servers = result.plan.as_ref().is_some_and(|record| record.plan.intent.shutdown);
        if task.difference.node_actions.shutdown && !stops_servers {
            result.notes.push("no server is left to remove, so no further one is stopped".to_owned());
        }
        let (other_plans, withdrawals) =
            relate::describe_other_plans(cluster, self.caller, &task, result.plan.as_deref());
        result.notes.extend(task.difference.notes);
        result.notes.extend(other_plans);
        result.remedies.extend(task.difference.remedies);
        result.remedies.extend(withdrawals);
        result.unlisted = task.difference.unlisted;
        result.rejoining = task.difference.rejoining;
    }

    /// Answers a repeated request with the plan that is already running for it.
    ///
    /// Suppose that an autoscaler sends a cluster file with 6 servers. During that rollout, it sends one with 8, and
    /// then the one with 6 again. Its latest file counts, so the waiting plan for 8 servers is withdrawn.
    async fn repeat_running(
        self,
        cluster: &Arc<Cluster>,
        running: &Arc<PlanRecord>,
    ) -> Result<ChangeResult, ControlError> {
        let mut result = ChangeResult::uncommitted(Arc::clone(cluster), Some(Arc::clone(running)));
        let Some(replaced) = reuse::find_replaced_list(cluster, self.caller, &self.submission.request) else {
            return Ok(result);
        };
        let plan = replaced.plan.id.clone();
        result.notes.push(format!("this list replaces that of your plan {plan}, which is withdrawn"));
        result.withdrawn = Some(plan.clone());
        if self.commit != Commit::Nothing {
            let op = Op::Withdraw { cluster: cluster.name.clone(), plan };
            self.controller.submit(&self.caller.for_later_command(), op).await?;
        }
        Ok(result)
    }
}

/// Returns the newest plan that has a rollout.
fn find_last_started(cluster: &Cluster) -> Option<&Arc<PlanRecord>> {
    cluster.plans.values().filter(|record| record.rollout.is_some()).max_by_key(|record| record.sequence)
}
