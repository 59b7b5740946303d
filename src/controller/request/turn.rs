//! Decides whether a new request interrupts the unfinished rollouts, or waits for them.
//!
//! A *rollout* executes a plan, and only one acts on a cluster at a time. An *urgent* plan, which restores service or
//! redundancy or changes a primary, interrupts the rollout, so it is made for the present cluster. Any other plan
//! waits, so it is made for the cluster that the rollouts will leave. The choice is part of the *task*, which says what
//! the next plan of the request has to do. It is made after the task is derived, and before the plan is drafted. See
//! decision 0026.

use super::Attempt;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Cluster, ControlError, FollowUp};

impl Attempt<'_> {
    /// Returns the task to plan. That is `task`, which was derived for the present cluster, unless the request must
    /// wait.
    pub(super) async fn choose_turn(self, cluster: &Cluster, mut task: Task) -> Result<Task, ControlError> {
        let is_always_urgent = task.strategy.repairs() || matches!(task.strategy, Strategy::Switchover(_));
        if !cluster.has_rollout() || is_always_urgent {
            return Ok(task);
        }
        let planned = cluster.with_changes(&task.difference.changes)?;
        // The request asks for moves if it is a rebalance, a revert or names slots, or if it adds, drains or resizes a
        // shard. An *assignment* is no move: it gives an owner to slots that nobody serves.
        let asks_for_moves = task.strategy != Strategy::Resize || planned.changes_shares();
        // A plan that interrupts a rollout migrates no slots, so a trial draft shows what else the request needs.
        match self.draft(&planned, &task, None).map(|draft| draft.plan) {
            // Slots that nobody serves need an owner now. A follow-up plan makes the requested moves later.
            Ok(Some(plan)) if asks_for_moves && plan.body.has_assignments() => {
                task.difference.follow_up = Some(FollowUp::Remainder);
                Ok(task)
            }
            // The whole request is urgent, for example because it adds a replica.
            Ok(Some(plan)) if !asks_for_moves && planned.is_urgent(&plan.body) => Ok(task),
            // The changes need no action and take effect at once, as the drain of a cache's replica does.
            Ok(None) if !asks_for_moves && !planned.has_same_members(cluster) => Ok(task),
            // The request waits. So does one whose trial has failed, because it may be possible after the rollouts.
            _ => {
                let later = Box::pin(self.derive_task(&cluster.after_rollouts())).await?;
                Ok(Task { follows_rollout: true, statistics: task.statistics.or(later.statistics), ..later })
            }
        }
    }
}
