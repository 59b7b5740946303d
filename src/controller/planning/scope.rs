//! Decides which shards may gain or lose slots in a plan. This is the plan's *scope*, which `draft` passes to the
//! planner.
//!
//! A cluster can be uneven on purpose, so a request to add one shard must not rebalance the others. Only a request with
//! a `Goal`, such as a rebalance, concerns all shards. Any other gets a [`Resize`] for each shard that it adds or
//! changes. A shard's *share* is the number of slots that its weight entitles it to:
//!
//! - `Growing`: the shard reaches its share, with slots from any shard. Example: a fourth shard joins three.
//! - `Replacing`: the shard gets the slots of the drained shards, whatever its share is. Example: a new shard takes the
//!   place of an old one with the same weight.
//! - `Inheriting`: the shard gets only slots that others give up anyway, up to its share. Example: one new shard takes
//!   the place of two.
//! - `Shrinking`: the shard gives up the slots above its share. Example: its weight is lowered.
//!
//! A *draining* shard is on its way out. It gives up its slots without a resize.
//!
//! Most of this file deals with unfinished work. Suppose that a new shard has 1,000 of its 4,096 slots when the
//! *rollout*, the execution of its plan, stops. The user repeats the request, which now changes nothing, and the shard
//! looks small on purpose. The evidence that it should still grow depends on why the rollout stopped:
//!
//! - An operator has aborted it. Moved slots stay where they are, and a half-drained shard becomes active again. The
//!   record of the old plan remains: its `intent.scope` has the resizes, and its `intent.drain` the drained shards.
//! - An *urgent* plan, such as the replacement of a dead node, has interrupted it. The record remains here too.
//! - An `apply` command was killed. It runs a controller of its own, so the next run may have no record. The command
//!   therefore leaves *marks* in the script cache of the Redis servers, which name each shard's resize.
//!
//! A plan is *open* until it starts. To *refresh* an open or aborted plan is to plan its request again.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Goal, NodeId, NodeState, Plan, PlanState, Resize, Resizes, Shard, ShardId, ShardState};
use slotkeeper_planner::{self as planner, Input, PlanError};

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
    /// Whether `goal` allows no move, because the shards that need moves are not part of this request. `draft` uses
    /// this only to explain why there is no plan.
    pub keeps_slots: bool,
    /// A warning for the reviewers, if the plan continues the moves of an interrupted `apply` command.
    pub note: Option<String>,
}

/// Returns the scope of `task`, which is one request to plan. `input` is the planner's view of `cluster`.
///
/// `cluster` must already have the request's changes, `task.difference.changes`. `Cluster::list_edits` then lists what
/// they have replaced, such as a shard's former weight.
pub fn find_scope(cluster: &Cluster, input: &Input<'_>, task: &Task) -> Result<MoveScope, PlanError> {
    if cluster.has_rollout() {
        // The plan interrupts a rollout, whose moves it must leave alone. It only gives new owners to the slots of
        // shards whose nodes are all dead, because no node serves those.
        let unserved = count_lost_slots(cluster, input);
        let goal = Some(Goal::Budget { max_moves: unserved });
        return Ok(MoveScope { goal, shards: Some(Resizes::new()), keeps_slots: unserved == 0, note: None });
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
    // The planner finds the request's own resizes by comparing the shards with what they were before.
    let former = list_former_shards(cluster, &task.difference.changes);
    let mut resizes = planner::find_resizes(input, &former);

    // An interrupted `apply` command has marked its resizes on the servers, and the caller has read those marks. Keep
    // the marks of the shards that have not reached their size.
    let mut marked = task.difference.resumed.clone();
    if !marked.is_empty() {
        marked = planner::find_unfinished(input, marked)?;
    }
    let is_active = |id: &ShardId| cluster.shards[id].value.state == ShardState::Active;
    // If a mark adds a resize, the plan moves slots that the request alone does not explain, so tell the reviewers.
    let is_resumed = marked.keys().any(|id| is_active(id) && !resizes.contains_key(id));
    let note = is_resumed.then(|| "the plan continues the moves of an interrupted run".to_owned());

    // Collect the unfinished resizes from three sources: any earlier plan that left a shard half filled, the plan that
    // this request repeats, and the marks. If several name a shard, the last one decides. The first source counts only
    // for the shards that the request lists, so that an unrelated request does not fill them.
    let mut continued = find_stopped_growth(cluster);
    continued.retain(|id, _| task.difference.listed_shards.contains(id));
    continued.extend(find_predecessor_resizes(cluster, task, &resizes));
    continued.extend(marked);

    // The planner would fill any empty shard and empty any draining one. A request that only concerns other nodes, such
    // as one for a new replica, must not start those moves.
    let resizes_nothing = former.is_empty() && continued.is_empty();
    if resizes_nothing && leaves_unfinished_shards_alone(cluster, input, task) {
        let goal = Some(Goal::Budget { max_moves: 0 });
        return Ok(MoveScope { goal, shards: Some(Resizes::new()), keeps_slots: true, note });
    }

    // Only the resizes of partly filled, active shards are taken over. `find_resizes` treats an empty shard as new
    // anyway, and a draining shard releases its slots without a resize.
    let is_empty = |id: &ShardId| cluster.table.count_of(id) == 0;
    continued.retain(|id, _| is_active(id) && !is_empty(id));
    // The planner derives the kind of resize from the weights, but once a request is half done, they no longer show
    // what it has asked for. Suppose that two new shards replace two old ones, and the rollout stops when one new shard
    // has slots and the other has none. The planner now sees one new shard for two drained ones. The shards that are
    // still empty therefore get the kind of those that are partly filled.
    if let Some(&earlier) = continued.values().find(|resize| **resize != Resize::Shrinking) {
        for (id, resize) in &mut resizes {
            if is_empty(id) {
                *resize = earlier;
            }
        }
    }
    resizes.extend(continued);
    Ok(MoveScope { goal: None, shards: Some(resizes), keeps_slots: false, note })
}

/// Returns the resizes of the plan that the task refreshes, or that the request repeats after an abort. `requested` has
/// the resizes that follow from the request's own changes.
///
/// After an abort, a partly filled shard is an ordinary member. A request that adds it again changes nothing, so only
/// the aborted plan shows that the shard was to grow.
fn find_predecessor_resizes(cluster: &Cluster, task: &Task, requested: &Resizes) -> Resizes {
    let mut resizes = Resizes::new();
    let refreshed = find_refreshed_plan(cluster, task);
    // An abort makes the shards that its plan was draining active again. If all of them are draining now, or there were
    // none, the request is taken to repeat that plan.
    let repeated = find_last_abort(cluster).filter(|plan| are_drains_in_effect(cluster, plan));
    let Some(plan) = refreshed.or(repeated) else { return resizes };
    // A plan with a goal for all shards has no resizes.
    let Some(scope) = &plan.intent.scope else { return resizes };
    for planned in &plan.body.shards {
        let Some(resize) = scope.get(&planned.id) else { continue };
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
    // `find_predecessor` does not return an aborted plan. A superseded plan that is not open must be one, because only
    // open and aborted plans can be planned again.
    let aborted = task.superseded().and_then(|id| cluster.plans.get(id)).filter(|record| !record.is_open());
    // `task.previous` can also name a finished plan, if the task plans the rest of its request. That is no refresh.
    let open = cluster.find_predecessor(task.previous.as_ref()).filter(|record| record.is_open());
    aborted.or(open).map(|record| &*record.plan)
}

/// Returns whether each shard that `plan` has drained is draining now, or has left the cluster.
fn are_drains_in_effect(cluster: &Cluster, plan: &Plan) -> bool {
    let mut remaining = plan.intent.drain.iter().filter_map(|id| cluster.shards.get(id));
    remaining.all(|shard| shard.value.state == ShardState::Draining)
}

/// Returns the shards whose growth an abort or urgent work has cut short, and that no later plan has brought to their
/// size.
fn find_stopped_growth(cluster: &Cluster) -> Resizes {
    // Replay the plans from the oldest to the newest.
    let mut records: Vec<_> = cluster.plans.values().collect();
    records.sort_by_key(|record| record.sequence);
    let mut stopped = Resizes::new();
    for record in records {
        let intent = &record.plan.intent;
        match (record.state, &intent.scope) {
            (PlanState::Aborted, _) => stopped.extend(list_growing_shards(cluster, &record.plan)),
            (PlanState::Succeeded, _) if is_cut_short(record) => {
                stopped.extend(list_growing_shards(cluster, &record.plan));
            }
            // This plan has finished the resizes in its scope.
            (state, Some(resized)) if state.is_complete() => {
                stopped.retain(|id, _| !resized.contains_key(id));
            }
            // A rebalance has brought every shard to its size.
            (PlanState::Succeeded, None) if matches!(intent.goal, Goal::Balance { .. } | Goal::BalanceLoad { .. }) => {
                stopped.clear();
            }
            _ => {}
        }
    }
    stopped
}

/// Returns whether a successful plan has moved fewer slots than its request needs.
///
/// `FollowUp::Remainder` says that the request needs another plan, which alone does not mean that moves are missing.
/// They are missing in two cases:
///
/// - The plan was urgent. If it interrupts a rollout, it postpones its own moves (see `find_scope`).
/// - The plan was interrupted, and has skipped its *obsolete* actions, whose nodes or slots the urgent plan changed.
fn is_cut_short(record: &PlanRecord) -> bool {
    let has_obsolete_actions = record.rollout.as_ref().is_some_and(|rollout| !rollout.obsolete.is_empty());
    record.follow_up() == Some(FollowUp::Remainder) && (record.is_urgent || has_obsolete_actions)
}

/// Returns the shards that `plan` was to fill, and that still have the weight for which it did so.
fn list_growing_shards(cluster: &Cluster, plan: &Plan) -> Resizes {
    let repeats_drains = are_drains_in_effect(cluster, plan);
    let mut growing = Resizes::new();
    for planned in &plan.body.shards {
        let Some(shard) = cluster.shards.get(&planned.id) else { continue };
        // Skip a shard that has another weight by now, or whose slot count the plan was not to raise.
        // `before` and `after` are the shard's slot counts in that plan.
        if shard.value.weight != planned.weight || planned.after <= planned.before {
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

/// Returns the plan of the last rollout, if that was aborted.
fn find_last_abort(cluster: &Cluster) -> Option<&Plan> {
    let started = cluster.plans.values().filter(|record| record.rollout.is_some());
    let last = started.max_by_key(|record| record.sequence)?;
    (last.state == PlanState::Aborted).then_some(&last.plan)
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
        // No node serves the slots of a lost shard, so they also concern every request.
        if input.lost.contains(&shard.id) || shard.nodes().any(|id| named.contains(id)) {
            return false;
        }
        has_unfinished_shard = true;
    }
    has_unfinished_shard
}

/// Returns the shards that the request adds, undrains or gives other settings, as they were before. An added shard
/// counts as formerly draining.
///
/// `planner::find_resizes` treats a shard that was draining as new. A shard is active if one of its nodes is.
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
