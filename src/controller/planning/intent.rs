//! Builds the [`Intent`] of a plan: the summary of its goal, and of the shards that it adds, drains or reweights.
//!
//! Reviewers read the intent, and later plans use it to tell what an aborted or reverted plan was doing. It describes
//! the plan, and does not decide its actions.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Goal, Intent, NodeId, PlanBody, ShardId, ShardState, Weight};

use super::inputs::lost_shards;
use super::scope::MoveScope;
use super::task::{Strategy, Task};
use crate::controller::{Change, Cluster};
use crate::state::Edit;

/// Returns the intent of the plan for `task`. The caller fills in `remove` and `shutdown`, which depend on the actions.
///
/// `cluster` is a copy that already has the changes of `task`.
pub fn describe_intent(cluster: &Cluster, task: &Task, scope: MoveScope, body: &PlanBody) -> Intent {
    let mut add = list_added_shards(cluster, task, body);
    let mut drain = list_drained_shards(cluster, task);
    let interrupts_rollout = cluster.has_rollout();
    if interrupts_rollout || task.strategy.is_failover() {
        // Leave out the shards of the interrupted plan. If that drains shard A, and this one gives up the dead shard B,
        // both are draining, but only B belongs here. An interrupting plan can drain only a shard with a lost primary.
        let is_changed_by_task = |id: &ShardId| cluster.changes_nodes_of(&cluster.shards[id].value);
        add.retain(|(id, _)| is_changed_by_task(id));
        drain.retain(|id| is_changed_by_task(id) && cluster.is_lost(&cluster.shards[id].value.primary));
    }
    Intent {
        goal: scope.goal.unwrap_or(Goal::EXACT_BALANCE),
        scope: scope.shards,
        move_slots: task.strategy.named_move().cloned(),
        add,
        drain,
        remove: Vec::new(),
        reweight: list_new_weights(task),
        reason: task.reason.clone(),
        switchover: matches!(task.strategy, Strategy::Switchover(_)),
        // Only the switchovers of a rolling restart (`maintenance roll`) have a roll ID, which is set later.
        roll: None,
        shutdown: false,
    }
}

/// Returns the shards that the plan presents as added: the empty shards that are new or get their first slots.
fn list_added_shards(cluster: &Cluster, task: &Task, body: &PlanBody) -> Vec<(ShardId, Weight)> {
    let fills_all_empty_shards = match task.strategy {
        // This includes an empty shard that an earlier request has added.
        Strategy::Resize | Strategy::Rebalance(_) => true,
        Strategy::MoveSlots(_) => false,
        Strategy::Recovery { .. }
        | Strategy::Revert(_)
        | Strategy::Repair { .. }
        | Strategy::CleanUp { .. }
        | Strategy::Switchover(_)
        | Strategy::ReplaceReplicas => return Vec::new(),
    };
    let new_nodes = list_new_nodes(cluster);
    let refilled = list_refilled_shards(cluster, task);
    let receivers: BTreeSet<&ShardId> = body.actions.iter().filter_map(|action| action.kind.target()).collect();
    let mut added = Vec::new();
    for (shard, slots) in cluster.shards.values().zip(cluster.table.counts()) {
        let shard = &shard.value;
        let awaits_slots = slots == 0 && shard.state == ShardState::Active && shard.weight.get() > 0;
        let gets_first_slots = fills_all_empty_shards && receivers.contains(&shard.id) && !refilled.contains(&shard.id);
        // A reviewer must also see a new server that gets no slots, if no action joins it.
        let is_idle_and_new = body.actions.is_empty() && new_nodes.contains(&shard.primary);
        if is_idle_and_new || (awaits_slots && (new_nodes.contains(&shard.primary) || gets_first_slots)) {
            added.push((shard.id.clone(), shard.weight));
        }
    }
    added
}

/// Returns the nodes that the task adds, and those on record whose servers have yet to join.
fn list_new_nodes(cluster: &Cluster) -> BTreeSet<NodeId> {
    let mut new_nodes: BTreeSet<NodeId> = cluster.unjoined.keys().cloned().collect();
    for edit in cluster.list_edits() {
        if let Edit::AddNode { node, .. } = edit {
            new_nodes.insert(node);
        }
    }
    new_nodes
}

/// Returns the shards that get slots again because of an undrain or a new weight, which is not an addition.
fn list_refilled_shards<'a>(cluster: &'a Cluster, task: &'a Task) -> BTreeSet<&'a ShardId> {
    let mut refilled = BTreeSet::new();
    for change in &task.difference.changes {
        match change {
            Change::SetShard { shard, weight: Some(_), .. } => _ = refilled.insert(shard),
            Change::UndrainNode { node } => refilled.extend(cluster.shards.containing(node)),
            _ => {}
        }
    }
    refilled
}

/// Returns the shards that the plan empties.
fn list_drained_shards(cluster: &Cluster, task: &Task) -> Vec<ShardId> {
    match task.strategy {
        Strategy::Resize | Strategy::Rebalance(_) | Strategy::Revert(_) => list_draining_shards(cluster),
        // A recovery takes slots only from the shards whose data is lost.
        Strategy::Recovery { .. } => {
            let lost = lost_shards(cluster);
            list_draining_shards(cluster).into_iter().filter(|id| lost.contains(id)).collect()
        }
        Strategy::MoveSlots(_)
        | Strategy::Repair { .. }
        | Strategy::CleanUp { .. }
        | Strategy::Switchover(_)
        | Strategy::ReplaceReplicas => Vec::new(),
    }
}

/// Returns the draining shards that still own slots.
fn list_draining_shards(cluster: &Cluster) -> Vec<ShardId> {
    let mut draining = Vec::new();
    for (shard, slots) in cluster.shards.values().zip(cluster.table.counts()) {
        if shard.value.state == ShardState::Draining && slots > 0 {
            draining.push(shard.value.id.clone());
        }
    }
    draining
}

/// Returns the last weight that the task sets for each shard.
fn list_new_weights(task: &Task) -> Vec<(ShardId, Weight)> {
    let mut weights = BTreeMap::new();
    for change in &task.difference.changes {
        if let Change::SetShard { shard, weight: Some(weight), .. } = change {
            weights.insert(shard.clone(), *weight);
        }
    }
    weights.into_iter().collect()
}
