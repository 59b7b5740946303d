//! Builds the [`Intent`] of a plan: the summary of its goal, and of the shards that it adds, drains or reweights.
//!
//! Reviewers read the intent, and later plans use it to tell what an aborted or reverted plan was doing. It describes
//! the plan, and does not decide its actions.
//!
//! The input is a `Task`. Its `difference.changes` are the edits that the user has asked for, such as "add this node"
//! or "set this weight", and its `strategy` is the kind of plan. `cluster` is a copy to which those edits are already
//! applied, and `Cluster::list_edits` lists their effect.
//!
//! A *draining* shard is to give up all its slots, and a *lost* node has been given up as dead. An *unjoined* node is
//! on record, but its server is not in the cluster yet.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Goal, Intent, NodeId, ShardId, ShardState, Weight};

use super::inputs::lost_shards;
use super::scope::MoveScope;
use super::task::{Strategy, Task};
use crate::controller::{Change, Cluster};
use crate::state::Edit;

/// Returns the intent of the plan for `task`. The caller fills in `remove` and `shutdown`, which depend on the actions.
///
/// `scope` says which slots the plan may move. It has a `goal` if all shards are to be balanced, and `shards` if only
/// those shards are to grow or shrink.
pub fn describe_intent(cluster: &Cluster, task: &Task, scope: MoveScope) -> Intent {
    let (mut add, mut drain) = match task.strategy {
        Strategy::Resize | Strategy::Rebalance(_) => (list_added_shards(cluster, task), list_draining_shards(cluster)),
        // The user has named the slots to move, so the plan empties no draining shard.
        Strategy::MoveSlots(_) => (list_added_shards(cluster, task), Vec::new()),
        Strategy::Recovery { .. } => {
            // A recovery takes slots only from the shards whose data is lost.
            let lost = lost_shards(cluster);
            (Vec::new(), list_draining_shards(cluster).into_iter().filter(|id| lost.contains(id)).collect())
        }
        // A revert moves the slots of an earlier plan back, so it adds no shard.
        Strategy::Revert(_) => (Vec::new(), list_draining_shards(cluster)),
        // These plans fix servers or change the roles of nodes. They neither fill nor empty a shard.
        Strategy::Repair { .. } | Strategy::CleanUp | Strategy::Switchover(_) | Strategy::ReplaceReplicas => {
            (Vec::new(), Vec::new())
        }
    };
    if cluster.has_rollout() {
        // Another plan is still being executed, and this one interrupts it. Suppose that the other plan drains shard A,
        // and this one gives up the dead shard B. Both shards are draining, but only B belongs in this intent. So keep
        // only the shards in which this task adds a node or changes a node's state. An interrupting plan can drain a
        // shard only if its primary is lost.
        let is_changed_by_task = |id: &ShardId| cluster.changes_nodes_of(&cluster.shards[id].value);
        add.retain(|(id, _)| is_changed_by_task(id));
        drain.retain(|id| is_changed_by_task(id) && cluster.is_lost(&cluster.shards[id].value.primary));
    }
    let mut weights = BTreeMap::new();
    for change in &task.difference.changes {
        if let Change::SetShard { shard, weight: Some(weight), .. } = change {
            weights.insert(shard.clone(), *weight);
        }
    }
    Intent {
        goal: scope.goal.unwrap_or(Goal::EXACT_BALANCE),
        scope: scope.shards,
        move_slots: task.strategy.named_move().cloned(),
        add,
        drain,
        remove: Vec::new(),
        reweight: weights.into_iter().collect(),
        reason: task.reason.clone(),
        switchover: matches!(task.strategy, Strategy::Switchover(_)),
        // Only the switchovers of a rolling restart (`maintenance roll`) have a roll ID, which is set later.
        roll: None,
        shutdown: false,
    }
}

/// Returns the shards that the plan presents as added: the empty shards that are new or get their first slots.
fn list_added_shards(cluster: &Cluster, task: &Task) -> Vec<(ShardId, Weight)> {
    let mut new_nodes: BTreeSet<NodeId> = cluster.unjoined.keys().cloned().collect();
    for edit in cluster.list_edits() {
        if let Edit::AddNode { node, .. } = edit {
            new_nodes.insert(node);
        }
    }
    // An empty shard that gets slots again because of an undrain or a new weight is not an addition.
    let mut refilled = BTreeSet::new();
    for change in &task.difference.changes {
        match change {
            Change::SetShard { shard, weight: Some(_), .. } => _ = refilled.insert(shard),
            Change::UndrainNode { node } => refilled.extend(cluster.shards.containing(node)),
            _ => {}
        }
    }
    let mut added = Vec::new();
    for (shard, slots) in cluster.shards.values().zip(cluster.table.counts()) {
        let shard = &shard.value;
        if slots > 0 || shard.state != ShardState::Active || shard.weight.get() == 0 {
            continue;
        }
        // A plan normally fills every empty shard that has a weight, even one that an earlier request has added. If the
        // user has named the slots to move, the other empty shards stay empty, so only a shard with a new primary
        // counts.
        let gets_first_share = task.strategy.named_move().is_none() && !refilled.contains(&shard.id);
        if new_nodes.contains(&shard.primary) || gets_first_share {
            added.push((shard.id.clone(), shard.weight));
        }
    }
    added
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
