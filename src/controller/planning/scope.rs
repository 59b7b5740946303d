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
//!
//! The resizes come from comparing the shards before and after the request's changes, and from earlier plans that have
//! left theirs unfinished.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Goal, NodeId, NodeState, Plan, PlanState, Resize, Resizes, Shard, ShardId, ShardState};
use slotkeeper_planner as planner;
use slotkeeper_planner::{Input, PlanError};

use super::task::{Strategy, Task};
use crate::controller::{Change, Cluster, FollowUp, PlanRecord};
use crate::state::{Edit, ShardSettings};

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

/// Returns the former state of each shard that the request adds, undrains or gives other settings. `cluster` already
/// has the request's `changes`. The planner compares the result with the present shards to find which ones the request
/// resizes.
///
/// A shard that the request adds or undrains is returned as draining, which the planner takes to mean that it is new.
fn list_former_shards(cluster: &Cluster, changes: &[Change]) -> Vec<Shard> {
    let mut former = BTreeMap::new();
    // The nodes whose state the request changes, by the state that they had. A new node counts as inactive.
    let mut formerly_inactive = BTreeSet::new();
    let mut formerly_active = BTreeSet::new();
    for edit in cluster.list_edits() {
        match edit {
            Edit::SetShard { shard, from, .. } => {
                let ShardSettings { weight, min_slots, max_slots, pinned } = from;
                let pinned = pinned.iter().flat_map(|range| range.slots()).collect();
                let current = cluster.shards[&shard].value.clone();
                former.insert(shard, Shard { weight, min_slots, max_slots, pinned, ..current });
            }
            Edit::SetState { node, from: NodeState::Active, .. } => _ = formerly_active.insert(node),
            Edit::SetState { node, .. } | Edit::AddNode { node, .. } => {
                formerly_inactive.insert(node);
            }
            Edit::SetZone { .. } | Edit::SetAddress { .. } | Edit::RemoveNode { .. } => {}
        }
    }
    // A node that is in neither set had the state that it has now.
    let was_active = |node: &NodeId| {
        !formerly_inactive.contains(node)
            && (formerly_active.contains(node) || cluster.nodes[node].value.state == NodeState::Active)
    };
    let half_drained = find_half_drained(cluster, changes);
    for shard in cluster.shards.values().map(|shard| &shard.value) {
        // A shard is active if one of its nodes is.
        let is_activated = shard.state == ShardState::Active && !shard.nodes().any(was_active);
        if is_activated || half_drained.contains(&shard.id) {
            former.insert(shard.id.clone(), Shard { state: ShardState::Draining, ..shard.clone() });
        }
    }
    former.into_values().collect()
}

/// Returns the shards that `changes` undrain after the last rollout was aborted while draining them.
///
/// The user wants such a shard to get its slots back. The abort has already made it active, so the undrain changes no
/// state, and `Cluster::list_edits` does not show it.
fn find_half_drained(cluster: &Cluster, changes: &[Change]) -> Vec<ShardId> {
    let Some(aborted) = find_last_abort(cluster) else { return Vec::new() };
    let undrained = changes.iter().filter_map(|change| match change {
        Change::UndrainShard { shard } => Some(shard),
        Change::UndrainNode { node } => cluster.shards.containing(node),
        _ => None,
    });
    undrained.filter(|id| aborted.intent.drain.contains(id)).cloned().collect()
}

/// Returns the resizes of earlier plans that `task` continues. `requested` has those that follow from its own changes.
///
/// Suppose that a new shard has 1,000 of its 4,096 slots when its rollout is aborted. The user repeats the request,
/// which now changes nothing, and the shard looks small on purpose. Only the record of the old plan shows that it
/// should still grow: `intent.scope` has that plan's resizes, and `intent.drain` the shards that it was draining.
fn find_continued_resizes(cluster: &Cluster, task: &Task, requested: &Resizes) -> Resizes {
    let mut continued = find_stopped_growth(cluster);
    // A request does not fill the shards that it does not list.
    continued.retain(|id, _| task.difference.listed_shards.contains(id));
    continued.extend(find_predecessor_resizes(cluster, task, requested));
    continued
}

/// Returns the shards whose growth an abort or urgent work has cut short, and that no later plan has brought to their
/// size.
fn find_stopped_growth(cluster: &Cluster) -> Resizes {
    // Replay the plans from the oldest to the newest.
    let mut records: Vec<_> = cluster.plans.values().filter(|record| record.rollout.is_some()).collect();
    records.sort_by_key(|record| record.sequence);
    let mut stopped = Resizes::new();
    for record in records {
        let intent = &record.plan.intent;
        match (record.state(), &intent.scope) {
            (PlanState::Aborted, _) => stopped.extend(list_growing_shards(cluster, &record.plan)),
            (state, _) if state.has_succeeded() && is_cut_short(record) => {
                stopped.extend(list_growing_shards(cluster, &record.plan));
            }
            // This plan has finished the resizes in its scope.
            (state, Some(resized)) if state.is_complete() => {
                stopped.retain(|id, _| !resized.contains_key(id));
            }
            // A rebalance has brought every shard to its size.
            (state, None)
                if state.has_succeeded() && matches!(intent.goal, Goal::Balance { .. } | Goal::BalanceLoad { .. }) =>
            {
                stopped.clear();
            }
            _ => {}
        }
    }
    stopped
}

/// Returns whether a successful plan has left moves to its follow-up. An urgent plan postpones its own moves, and an
/// interrupted one skips the actions whose nodes or slots the urgent plan has changed.
fn is_cut_short(record: &PlanRecord) -> bool {
    let needs_follow_up = record.follow_up() == Some(FollowUp::Remainder);
    let has_skipped_actions = record.rollout.as_ref().is_some_and(|rollout| !rollout.obsolete.is_empty());
    needs_follow_up && (record.is_urgent || has_skipped_actions)
}

/// Returns the shards that `plan` was to fill, and that still have the weight for which it did so.
fn list_growing_shards(cluster: &Cluster, plan: &Plan) -> Resizes {
    let repeats_drains = are_drains_in_effect(cluster, plan);
    let mut growing = Resizes::new();
    for planned in &plan.body.shards {
        let Some(shard) = cluster.shards.get(&planned.id) else { continue };
        let has_same_weight = shard.value.weight == planned.weight;
        let was_to_gain_slots = planned.after > planned.before;
        if !has_same_weight || !was_to_gain_slots {
            continue;
        }
        let resize = match plan.intent.scope.as_ref().and_then(|scope| scope.get(&planned.id)) {
            // The same shards release their slots as then, so the resize still fits.
            Some(resize) if repeats_drains => *resize,
            // The shard was to take over the slots of drained shards, which now keep them. It needs slots from all.
            Some(_) => Resize::Growing,
            // Of the shards outside the scope, as in a rebalance, only the new ones count.
            None if planned.before == 0 => Resize::Growing,
            None => continue,
        };
        growing.insert(planned.id.clone(), resize);
    }
    growing
}

/// Returns the resizes of the plan that the task refreshes, or that the request repeats after an abort. `requested` has
/// the resizes that follow from the request's own changes.
fn find_predecessor_resizes(cluster: &Cluster, task: &Task, requested: &Resizes) -> Resizes {
    let mut resizes = Resizes::new();
    let refreshed = find_refreshed_plan(cluster, task);
    // An abort makes the shards that its plan was draining active again. If all of them are draining now, or there were
    // none, the request is taken to repeat that plan.
    let repeated = find_last_abort(cluster).filter(|plan| are_drains_in_effect(cluster, plan));
    let Some(plan) = refreshed.or(repeated) else { return resizes };
    // A plan with a goal for all shards has no resizes.
    let Some(earlier_resizes) = &plan.intent.scope else { return resizes };
    for planned in &plan.body.shards {
        let Some(resize) = earlier_resizes.get(&planned.id) else { continue };
        // A resize was chosen for the weight that the shard had then, and does not apply to another one.
        let has_same_weight = cluster.shards.get(&planned.id).is_some_and(|now| now.value.weight == planned.weight);
        // A refresh continues all resizes. A new request continues only those of the shards that it resizes itself.
        let is_requested = refreshed.is_some() || requested.contains_key(&planned.id);
        if has_same_weight && is_requested {
            resizes.insert(planned.id.clone(), *resize);
        }
    }
    resizes
}

/// Returns the aborted or open plan whose request `task` plans again.
fn find_refreshed_plan<'a>(cluster: &'a Cluster, task: &Task) -> Option<&'a Plan> {
    // Only open and aborted plans can be superseded.
    let aborted = task.superseded().and_then(|id| cluster.plans.get(id)).filter(|record| !record.is_open());
    // `task.previous` can also name a finished plan, if the task plans the rest of its request. That is no refresh.
    let open = cluster.find_predecessor(task.previous.as_ref()).filter(|record| record.is_open());
    aborted.or(open).map(|record| &*record.plan)
}

/// Returns the plan of the last rollout, if that was aborted.
fn find_last_abort(cluster: &Cluster) -> Option<&Plan> {
    let started = cluster.plans.values().filter(|record| record.rollout.is_some());
    let last = started.max_by_key(|record| record.sequence)?;
    (last.state() == PlanState::Aborted).then_some(&last.plan)
}

/// Returns whether each shard that `plan` has drained is draining now, or has left the cluster.
fn are_drains_in_effect(cluster: &Cluster, plan: &Plan) -> bool {
    let mut remaining = plan.intent.drain.iter().filter_map(|id| cluster.shards.get(id));
    remaining.all(|shard| shard.value.state == ShardState::Draining)
}
