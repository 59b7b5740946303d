//! Decides whether a request interrupts the unfinished rollouts, or waits for them. See decision 0026.

use slotkeeper_core::domain::Plan;

use super::Attempt;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Cluster, ControlError, FollowUp};

impl Attempt<'_> {
    /// Returns the task with which the request takes its turn. `task` was derived for the present cluster.
    pub(super) async fn choose_turn(self, cluster: &Cluster, mut task: Task) -> Result<Task, ControlError> {
        if !cluster.has_rollout() || task.strategy.repairs() || matches!(task.strategy, Strategy::Switchover(_)) {
            return Ok(task);
        }
        let planned = cluster.with_changes(&task.difference.changes)?;
        let asks_for_moves = task.strategy != Strategy::Resize || planned.changes_shares();
        // A plan beside a rollout moves no slots, so this trial shows what else the request needs.
        match self.draft(&planned, &task, None).map(|draft| draft.plan) {
            Ok(Some(plan)) if asks_for_moves && plan.body.has_assignments() => {
                task.difference.follow_up = Some(FollowUp::Remainder);
                Ok(task)
            }
            Ok(Some(Plan { body, .. })) if !asks_for_moves && planned.is_urgent(&body) => Ok(task),
            // Such changes take effect at once, as the drain of a cache's replica does.
            Ok(None) if !asks_for_moves && !planned.has_same_members(cluster) => Ok(task),
            _ => {
                let later = Box::pin(self.derive_task(&cluster.after_rollouts())).await?;
                Ok(Task { follows_rollout: true, statistics: task.statistics.or(later.statistics), ..later })
            }
        }
    }
}
