//! Finds the shards that a request changes. Without a goal, slots move only to or from them. See decision 0007.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Goal, NodeId, NodeState, Plan, PlanState, Resize, Resizes, Shard, ShardId, ShardState};
use slotkeeper_planner::{self as planner, Input, PlanError};

use super::task::{Strategy, Task};
use crate::controller::{Change, Cluster, FollowUp, PlanRecord};
use crate::state::{Edit, ShardSettings};

/// The limit on the moves of a plan.
#[derive(Default)]
pub struct Scope {
    /// The goal for all shards, if there is one.
    pub goal: Option<Goal>,
    /// The resized shards, or `None` if the request has a goal for all shards.
    pub shards: Option<Resizes>,
    /// Whether no slot may move, because the only shards that would need it are no part of the request.
    pub keeps_slots: bool,
    /// A warning for the shards that an interrupted run was resizing.
    pub note: Option<String>,
}

/// Returns the scope of `task`, whose changes must already be applied to `cluster`.
pub fn find_scope(cluster: &Cluster, input: &Input<'_>, task: &Task) -> Result<Scope, PlanError> {
    if cluster.has_rollout() {
        // The plan interrupts a rollout, whose moves it must leave alone. It only gives owners to unserved slots.
        let unserved = count_lost_slots(cluster, input);
        let goal = Some(Goal::Budget { max_moves: unserved });
        return Ok(Scope { goal, shards: Some(Resizes::new()), keeps_slots: unserved == 0, note: None });
    }
    match task.strategy {
        Strategy::Rebalance(goal) => Ok(Scope { goal: Some(goal), ..Scope::default() }),
        Strategy::Recovery { .. } => {
            // This budget covers the slots of the lost shards and no others.
            let max_moves = count_lost_slots(cluster, input);
            Ok(Scope { goal: Some(Goal::Budget { max_moves }), ..Scope::default() })
        }
        Strategy::MoveSlots(_) => Ok(Scope { shards: Some(Resizes::new()), ..Scope::default() }),
        _ => find_resized_shards(cluster, input, task),
    }
}

fn count_lost_slots(cluster: &Cluster, input: &Input<'_>) -> u32 {
    input.lost.iter().map(|shard| cluster.table.count_of(shard)).sum()
}

fn find_resized_shards(cluster: &Cluster, input: &Input<'_>, task: &Task) -> Result<Scope, PlanError> {
    let former = list_former_shards(cluster, &task.difference.changes);
    let mut resizes = planner::find_resizes(input, &former);
    let mut marks = task.difference.resumed.clone();
    if !marks.is_empty() {
        marks = planner::find_unfinished(input, marks)?;
    }
    let is_active = |id: &ShardId| cluster.shards[id].value.state == ShardState::Active;
    let is_resumed = marks.keys().any(|id| is_active(id) && !resizes.contains_key(id));
    let note = is_resumed.then(|| "the plan continues the moves of an interrupted run".to_owned());
    let mut continued = find_stopped_growth(cluster);
    continued.retain(|id, _| task.difference.listed_shards.contains(id));
    continued.extend(find_continued(cluster, task, &resizes));
    continued.extend(marks);
    if former.is_empty() && continued.is_empty() && is_beside_unfinished_shards(cluster, input, task) {
        let goal = Some(Goal::Budget { max_moves: 0 });
        return Ok(Scope { goal, shards: Some(Resizes::new()), keeps_slots: true, note });
    }
    // The weights no longer tell what a half-done request has asked for, not even of a shard that is still empty.
    let is_empty = |id: &ShardId| cluster.table.count_of(id) == 0;
    continued.retain(|id, _| is_active(id) && !is_empty(id));
    if let Some(&earlier) = continued.values().find(|resize| **resize != Resize::Shrinking) {
        resizes.iter_mut().filter(|(id, _)| is_empty(id)).for_each(|(_, resize)| *resize = earlier);
    }
    resizes.extend(continued);
    Ok(Scope { goal: None, shards: Some(resizes), keeps_slots: false, note })
}

/// Returns the resizes of the plan that the request refreshes, or repeats after an abort. An abort makes the addition
/// of a partly filled shard permanent, so only the plan remembers it.
fn find_continued(cluster: &Cluster, task: &Task, requested: &Resizes) -> Resizes {
    let aborted = task.superseded().and_then(|id| cluster.plans.get(id)).filter(|record| !record.is_open());
    let open = cluster.find_predecessor(task.previous.as_ref()).filter(|old| old.is_open());
    let refreshed = aborted.or(open).map(|record| &*record.plan);
    let is_leaving = |id| cluster.shards.get(id).is_none_or(|shard| shard.value.state == ShardState::Draining);
    let repeated = find_last_abort(cluster).filter(|plan| plan.intent.drain.iter().all(is_leaving));
    let Some(plan) = refreshed.or(repeated) else { return Resizes::new() };
    let resizes = plan.body.shards.iter().filter_map(|planned| {
        let resize = *plan.intent.scope.as_ref()?.get(&planned.id)?;
        let has_same_weight = cluster.shards.get(&planned.id)?.value.weight == planned.weight;
        let is_requested = refreshed.is_some() || requested.contains_key(&planned.id);
        (has_same_weight && is_requested).then(|| (planned.id.clone(), resize))
    });
    resizes.collect()
}

/// Returns the shards whose growth an abort or urgent work has cut short, and that no later plan has brought to their
/// size.
fn find_stopped_growth(cluster: &Cluster) -> Resizes {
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
            (state, Some(resized)) if state.is_complete() => {
                stopped.retain(|id, _| !resized.contains_key(id));
            }
            (PlanState::Succeeded, None) if matches!(intent.goal, Goal::Balance { .. } | Goal::BalanceLoad { .. }) => {
                stopped.clear();
            }
            _ => {}
        }
    }
    stopped
}

/// Returns whether the plan has moved fewer slots than its request needs, because it has interrupted another rollout
/// or was interrupted itself.
fn is_cut_short(record: &PlanRecord) -> bool {
    let has_obsolete_actions = record.rollout.as_ref().is_some_and(|rollout| !rollout.obsolete.is_empty());
    record.follow_up() == Some(FollowUp::Remainder) && (record.is_urgent || has_obsolete_actions)
}

/// Returns the shards that `plan` was to fill, and that still have the weight for which it did so.
fn list_growing_shards(cluster: &Cluster, plan: &Plan) -> Resizes {
    let mut drained = plan.intent.drain.iter().filter_map(|id| cluster.shards.get(id));
    let repeats_drains = drained.all(|shard| shard.value.state == ShardState::Draining);
    let mut growing = Resizes::new();
    for planned in &plan.body.shards {
        let Some(shard) = cluster.shards.get(&planned.id) else { continue };
        if shard.value.weight != planned.weight || planned.after <= planned.before {
            continue;
        }
        let resize = match plan.intent.scope.as_ref().and_then(|scope| scope.get(&planned.id)) {
            Some(resize) if repeats_drains => *resize,
            // Without those drains, the shard has no slots to inherit.
            Some(_) => Resize::Growing,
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

/// Returns whether a shard is empty or half drained, as after a revert or a move budget, and the request is about none
/// of these. Slots that nobody serves concern every request.
fn is_beside_unfinished_shards(cluster: &Cluster, input: &Input<'_>, task: &Task) -> bool {
    let mut named = task.difference.named.clone();
    if named.is_empty() {
        return false;
    }
    named.extend(cluster.list_edits().into_iter().filter_map(|change| match change {
        Edit::AddNode { node, .. } | Edit::SetState { node, .. } => Some(node),
        _ => None,
    }));
    let wants_slots = |shard: &Shard| shard.state == ShardState::Active && shard.weight.get() > 0;
    let counted = input.shards.iter().zip(cluster.table.counts());
    let mut unfinished = counted.filter(|(shard, count)| wants_slots(shard) == (*count == 0)).peekable();
    cluster.table.unassigned_count() == 0
        && unfinished.peek().is_some()
        && unfinished.all(|(shard, _)| !input.lost.contains(&shard.id) && !shard.nodes().any(|id| named.contains(id)))
}

/// Returns the shards that the request adds, undrains or gives other settings, as they were before. An added shard
/// counts as formerly draining.
fn list_former_shards(cluster: &Cluster, changes: &[Change]) -> Vec<Shard> {
    let mut former = BTreeMap::new();
    let mut formerly_inactive = BTreeSet::new();
    let mut formerly_active = BTreeSet::new();
    for change in cluster.list_edits() {
        match change {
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
    let was_active = |node: &NodeId| {
        !formerly_inactive.contains(node)
            && (formerly_active.contains(node) || cluster.nodes[node].value.state == NodeState::Active)
    };
    let is_activated = |shard: &&Shard| shard.state == ShardState::Active && !shard.nodes().any(was_active);
    let shards = cluster.shards.values().map(|shard| &shard.value);
    let half_drained = find_half_drained(cluster, changes);
    for shard in shards.filter(|shard| is_activated(shard) || half_drained.contains(&shard.id)) {
        former.insert(shard.id.clone(), Shard { state: ShardState::Draining, ..shard.clone() });
    }
    former.into_values().collect()
}

/// Returns the shards that `changes` undrain after the last rollout was aborted while draining them. The abort has
/// already made them active, so the undo log does not show them.
fn find_half_drained(cluster: &Cluster, changes: &[Change]) -> Vec<ShardId> {
    let aborted = find_last_abort(cluster);
    let undrained = changes.iter().filter_map(|change| match change {
        Change::UndrainShard { shard } => Some(shard),
        Change::UndrainNode { node } => cluster.shards.containing(node),
        _ => None,
    });
    undrained.filter(|id| aborted.is_some_and(|plan| plan.intent.drain.contains(id))).cloned().collect()
}
