//! Decides whether a new request interrupts the unfinished rollouts, or waits for them.
//!
//! Suppose that a rollout is moving slots:
//!
//! - A request to replace a dead replica is urgent. It interrupts the rollout, so its plan is made for the present
//!   cluster.
//! - A request to add a shard waits, so its plan is made for the cluster that the rollout will leave.

use slotkeeper_core::domain::{ActionKind, Plan, PlanBody};

use super::Attempt;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Cluster, ControlError, FollowUp};

impl Attempt<'_> {
    /// Returns the task to plan. `task` was computed for the present `cluster`. If the request must wait, the result is
    /// a new task for the cluster after the rollouts, with `follows_rollout` set.
    pub(super) async fn choose_precedence(self, cluster: &Cluster, mut task: Task) -> Result<Task, ControlError> {
        let is_always_urgent = task.strategy.repairs() || matches!(task.strategy, Strategy::Switchover(_));
        if !cluster.has_rollout() || is_always_urgent {
            return Ok(task);
        }
        let changed_cluster = cluster.with_changes(&task.difference.changes)?;
        // Every strategy that is left asks for slots to move, except `Resize`, which moves only what the changes need.
        // It needs moves if they alter how many slots a shard should own, as adding, draining or reweighting one does.
        let asks_for_moves = task.strategy != Strategy::Resize || changed_cluster.changes_shares();
        let may_overtake = task.difference.changes.iter().all(|change| cluster.may_overtake_rollouts(change));
        // Compute a trial plan, which is not stored, to see which actions the request needs. `None` means no action.
        // A replica that is declared lost needs a review but no action. A rollout can be waiting for that node.
        let trial = self.draft(&changed_cluster, &task, None).map(|draft| {
            let must_wait =
                |plan: &Plan| !changed_cluster.only_declares_loss(plan, &changed_cluster.list_abandoned_replicas(plan));
            draft.plan.or(draft.plan_for_review.filter(must_wait))
        });
        match trial {
            // A request that says when it is to run is not urgent.
            Ok(Some(_)) if self.submission.request.names_windows() => {
                Box::pin(self.follow_rollouts(cluster, task)).await
            }
            // Slots that no node serves cannot wait for their assignment. A plan that interrupts a rollout migrates no
            // slots, so `Remainder` has the request planned again afterwards for its moves.
            Ok(Some(plan)) if asks_for_moves && plan.body.has_assignments() => {
                task.difference.follow_up = Some(FollowUp::Remainder);
                Ok(task)
            }
            // The whole request is urgent, for example because it adds a replica.
            Ok(Some(plan)) if !asks_for_moves && changed_cluster.is_urgent(&plan.body) && !founds_shard(&plan.body) => {
                Ok(task)
            }
            // The request only edits the record of nodes and shards, so it takes effect at once, or after its review.
            Ok(None) if !asks_for_moves && !changed_cluster.has_same_members(cluster) && may_overtake => Ok(task),
            // The request waits. So does one whose trial has failed, because it may be possible after the rollouts.
            _ => Box::pin(self.follow_rollouts(cluster, task)).await,
        }
    }

    async fn follow_rollouts(self, cluster: &Cluster, task: Task) -> Result<Task, ControlError> {
        let later = Box::pin(self.derive_task(&cluster.after_rollouts())).await?;
        // `statistics` has the load of each slot, for a rebalance by load. Keep those already read.
        Ok(Task { follows_rollout: true, statistics: task.statistics.or(later.statistics), ..later })
    }
}

/// Returns whether the plan joins a primary. Without moves, that is one which a rollout has yet to join itself.
fn founds_shard(body: &PlanBody) -> bool {
    body.actions.iter().any(|action| matches!(action.kind, ActionKind::Join { replica_of: None, .. }))
}
