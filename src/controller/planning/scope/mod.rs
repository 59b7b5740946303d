//! Decides which shards may gain or lose slots in a plan. This is the plan's *scope*.
//!
//! A cluster can be uneven on purpose, so a request to add one shard must not rebalance the others. Only a request with
//! a `Goal`, such as a rebalance, concerns all shards. Any other gets a [`Resize`] for each shard that it adds or
//! changes. A draining shard gives up its slots without a resize.
//!
//! | Request | Resize of the new or changed shard |
//! |---|---|
//! | A fourth shard joins three | `Growing`: it reaches its share of the slots, from any shard |
//! | A new shard replaces one of the same weight | `Replacing`: it gets the slots of the drained shard |
//! | A new shard replaces two | `Inheriting`: it gets only slots that others give up anyway, up to its share |
//! | A weight is lowered | `Shrinking`: it gives up the slots above its share |

mod former;
mod unfinished;

use slotkeeper_core::domain::{Goal, NodeId, NodeState, Resize, Resizes, ShardId, ShardState};
use slotkeeper_planner::{self as planner, Input, PlanError};

use self::former::list_former_shards;
use self::unfinished::find_continued_resizes;
use super::task::{Strategy, Task};
use crate::controller::Cluster;
use crate::state::Edit;

/// Which shards a plan may resize, and how many slots it may move.
#[derive(Default)]
pub struct MoveScope {
    /// The goal for all shards, if there is one. This module also uses `Goal::Budget`, to limit the number of moves.
    pub goal: Option<Goal>,
    /// The resized shards, or `None` if the request has a goal for all shards.
    pub shards: Option<Resizes>,
    /// Whether `goal` allows no move, because the shards that need moves are not part of this request.
    pub forbids_moves: bool,
    /// A warning for the reviewers, if the plan continues the moves of an interrupted `apply` command.
    pub note: Option<String>,
}

/// Returns the scope of `task`. `cluster` must already have the task's changes, and `input` is the planner's view of
/// it.
pub fn find_scope(cluster: &Cluster, input: &Input<'_>, task: &Task) -> Result<MoveScope, PlanError> {
    if cluster.has_rollout() || task.strategy.is_failover() {
        // The plan must leave the moves of other requests alone, such as those of the rollout that it interrupts. It
        // only gives new owners to the slots of shards whose nodes are all dead, because no node serves those.
        let unserved = count_lost_slots(cluster, input);
        let goal = Some(Goal::Budget { max_moves: unserved });
        return Ok(MoveScope { goal, shards: Some(Resizes::new()), forbids_moves: unserved == 0, note: None });
    }
    match task.strategy {
        Strategy::Rebalance(goal) => Ok(MoveScope { goal: Some(goal), ..MoveScope::default() }),
        Strategy::Recovery { .. } => {
            // A recovery is a repair that gives up dead nodes. This budget covers their slots and no others.
            let max_moves = count_lost_slots(cluster, input);
            Ok(MoveScope { goal: Some(Goal::Budget { max_moves }), ..MoveScope::default() })
        }
        // The request names its slots, so no shard is resized.
        Strategy::MoveSlots(_) => Ok(MoveScope { shards: Some(Resizes::new()), ..MoveScope::default() }),
        _ => find_resized_shards(cluster, input, task),
    }
}

/// Counts the slots of the shards that have lost all their nodes.
fn count_lost_slots(cluster: &Cluster, input: &Input<'_>) -> u32 {
    input.lost.iter().map(|shard| cluster.table.count_of(shard)).sum()
}

/// Returns the scope of a request without a goal: its own resizes, and the unfinished ones that it continues.
fn find_resized_shards(cluster: &Cluster, input: &Input<'_>, task: &Task) -> Result<MoveScope, PlanError> {
    let former = list_former_shards(cluster, &task.difference.changes);
    let requested = planner::find_resizes(input, &former);

    let resumed = find_resizes_of_killed_apply(input, task)?;
    let has_unrequested_moves = resumed.keys().any(|id| is_active(cluster, id) && !requested.contains_key(id));
    let note = has_unrequested_moves.then(|| "the plan continues the moves of an interrupted run".to_owned());
    let mut continued = find_continued_resizes(cluster, task, &requested);
    continued.extend(resumed);

    // The planner would fill any empty shard and empty any draining one. A request that only concerns other nodes, such
    // as one for a new replica, must not start those moves.
    let resizes_nothing = former.is_empty() && continued.is_empty();
    if resizes_nothing && leaves_unfinished_shards_alone(cluster, input, task) {
        let goal = Some(Goal::Budget { max_moves: 0 });
        return Ok(MoveScope { goal, shards: Some(Resizes::new()), forbids_moves: true, note });
    }
    let resizes = merge_resizes(cluster, requested, continued);
    Ok(MoveScope { goal: None, shards: Some(resizes), forbids_moves: false, note })
}

/// Returns the resizes that a killed `apply` command has not finished. That command may leave no record of its plan, so
/// it marks its resizes on the servers. The task has those marks.
fn find_resizes_of_killed_apply(input: &Input<'_>, task: &Task) -> Result<Resizes, PlanError> {
    let marked = task.difference.resumed.clone();
    if marked.is_empty() {
        return Ok(marked);
    }
    planner::find_unfinished(input, marked)
}

/// Returns whether the cluster has unfinished shards, and the request is about none of them. A shard is unfinished if
/// it should have slots and has none, or the reverse, as after a revert or a plan with a move budget.
fn leaves_unfinished_shards_alone(cluster: &Cluster, input: &Input<'_>, task: &Task) -> bool {
    // A request that names no node is about the whole cluster. Slots without an owner concern every request.
    if task.difference.named.is_empty() || cluster.table.unassigned_count() > 0 {
        return false;
    }
    // The request is also about the nodes that it adds, drains or undrains without naming them.
    let mut named = task.difference.named.clone();
    for edit in cluster.list_edits() {
        if let Edit::AddNode { node, .. } | Edit::SetState { node, .. } = edit {
            named.insert(node);
        }
    }
    let mut has_unfinished_shard = false;
    for (shard, slots) in input.shards.iter().zip(cluster.table.counts()) {
        let wants_slots = shard.state == ShardState::Active && shard.weight.get() > 0;
        let is_finished = if wants_slots { slots > 0 } else { slots == 0 };
        if is_finished {
            continue;
        }
        let mut named_nodes = shard.nodes().filter(|id| named.contains(*id));
        let is_requested = if wants_slots {
            // A user who drains a node of an empty shard does not ask for that shard to be filled.
            named_nodes.any(|id| is_active_node(cluster, id))
        } else {
            named_nodes.next().is_some()
        };
        // No node serves the slots of a lost shard, so they also concern every request.
        if is_requested || input.lost.contains(&shard.id) {
            return false;
        }
        has_unfinished_shard = true;
    }
    has_unfinished_shard
}

/// Adds the `continued` resizes of earlier plans to those that the request has asked for.
fn merge_resizes(cluster: &Cluster, mut requested: Resizes, mut continued: Resizes) -> Resizes {
    // Only partly filled shards need their earlier resize. The planner treats an empty shard as new anyway.
    let is_empty = |id: &ShardId| cluster.table.count_of(id) == 0;
    continued.retain(|id, _| is_active(cluster, id) && !is_empty(id));
    // Suppose that two new shards replace two old ones, and the rollout stops when one new shard has slots and the
    // other has none. The planner now sees one new shard for two drained ones, and would choose another kind of resize.
    // The shards that are still empty therefore get the kind of those that are partly filled.
    if let Some(&earlier) = continued.values().find(|resize| **resize != Resize::Shrinking) {
        for (id, resize) in &mut requested {
            if is_empty(id) {
                *resize = earlier;
            }
        }
    }
    requested.extend(continued);
    requested
}

fn is_active(cluster: &Cluster, shard: &ShardId) -> bool {
    cluster.shards[shard].value.state == ShardState::Active
}

fn is_active_node(cluster: &Cluster, node: &NodeId) -> bool {
    cluster.nodes[node].value.state == NodeState::Active
}
