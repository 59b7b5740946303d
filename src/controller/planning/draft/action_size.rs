//! Chooses how many slots one action of a plan may have.
//!
//! Small actions let a rollout slow down or pause between them. Two kinds of plan gain nothing from that, and get the
//! largest actions: one that only assigns the unserved slots of a cache, and the first assignment of all slots of a
//! Redis cluster.
//!
//! Only the actions show whether a plan is of such a kind, but the planner needs their size first. `draft` therefore
//! begins with a guess, and plans again if that was wrong.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Limits, PlanBody, ShardId};

use crate::controller::Cluster;
use crate::controller::planning::task::{Strategy, Task};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ActionSize {
    /// The request has its own limits, which always apply.
    Requested,
    /// The size in the cluster's policy.
    Policy,
    Largest,
}

impl ActionSize {
    /// Predicts the size before there are any actions. `lost` has the shards without a running node.
    pub(super) fn guess(cluster: &Cluster, task: &Task, lost: &BTreeSet<ShardId>) -> Self {
        if task.limits.is_some() {
            Self::Requested
        } else if may_assign_cache_slots(cluster, &task.strategy, lost) {
            Self::Largest
        } else {
            Self::Policy
        }
    }

    /// Returns the right size for the actions in `body`.
    pub(super) fn of(cluster: &Cluster, task: &Task, body: &PlanBody) -> Self {
        if task.limits.is_some() {
            Self::Requested
        } else if body.allows_large_actions(cluster.driver) {
            Self::Largest
        } else {
            Self::Policy
        }
    }

    pub(super) fn apply(self, cluster: &Cluster, limits: &mut Limits) {
        match self {
            Self::Requested => {}
            Self::Policy => limits.slots_per_move = cluster.policy.limits.slots_per_move,
            Self::Largest => limits.slots_per_move = Limits::SLOTS_PER_MOVE_MAX,
        }
    }
}

fn may_assign_cache_slots(cluster: &Cluster, strategy: &Strategy, lost: &BTreeSet<ShardId>) -> bool {
    let changes_owners = matches!(strategy, Strategy::Resize | Strategy::Rebalance(_) | Strategy::MoveSlots(_));
    if cluster.driver.capabilities().moves_data || !changes_owners {
        return false;
    }
    cluster.table.unassigned_count() > 0 || lost.iter().any(|shard| cluster.table.count_of(shard) > 0)
}
