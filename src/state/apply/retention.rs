//! Bounds the number of finished plans that a cluster keeps.

use slotkeeper_core::domain::{Closure, PlanState};

use crate::state::Cluster;
use crate::state::cluster::{FINISHED_PLAN_SHARDS_MAX, FINISHED_PLANS_MAX};

impl Cluster {
    /// Deletes the oldest finished plans when there are more than the retention limit. Keeps any plan that the current
    /// command finished. Superseded plans are deleted first, so that repeated proposals do not evict the plans that
    /// actually ran.
    pub(super) fn evict_finished_plans(&mut self, before: &Self) {
        if self.plans.is_same(&before.plans) {
            return;
        }
        let finished = self.plans.values().filter(|record| record.state.is_final()).count();
        // Every plan lists all shards, so a large cluster keeps fewer plans to bound the size of the state.
        let limit = FINISHED_PLANS_MAX.min(FINISHED_PLAN_SHARDS_MAX / self.shards.len().max(1));
        let surplus = finished.saturating_sub(limit);
        if surplus == 0 {
            return;
        }
        let mut old: Vec<_> = before.plans.values().filter(|record| record.state.is_final()).collect();
        old.sort_by_key(|record| {
            let is_kept_longer = record.state != PlanState::Closed(Closure::Superseded);
            // A plan that has run ages from its end. Otherwise a long rollout would be the oldest plan when it ends,
            // and could be deleted before its author has read the outcome.
            let ended_at = record.rollout.as_ref().and_then(|rollout| rollout.ended_at);
            (is_kept_longer, ended_at.unwrap_or(record.plan.created_at), record.sequence)
        });
        for id in old.iter().take(surplus).map(|record| &record.plan.id) {
            self.plans.remove(id);
        }
    }
}
