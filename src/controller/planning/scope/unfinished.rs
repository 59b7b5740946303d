//! Finds the resizes that earlier plans have left unfinished, and that a request continues.
//!
//! Suppose that a new shard has 1,000 of its 4,096 slots when its rollout is aborted. The user repeats the request,
//! which now changes nothing, and the shard looks small on purpose. Only the record of the old plan shows that it
//! should still grow: `intent.scope` has that plan's resizes, and `intent.drain` the shards that it was draining.

use slotkeeper_core::domain::{Goal, Plan, PlanState, Resize, Resizes, ShardState};

use crate::controller::planning::task::Task;
use crate::controller::{Cluster, FollowUp, PlanRecord};

/// Returns the resizes of earlier plans that `task` continues. `requested` has those that follow from its own changes.
pub(super) fn find_continued_resizes(cluster: &Cluster, task: &Task, requested: &Resizes) -> Resizes {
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
        match (record.state, &intent.scope) {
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
pub(super) fn find_last_abort(cluster: &Cluster) -> Option<&Plan> {
    let started = cluster.plans.values().filter(|record| record.rollout.is_some());
    let last = started.max_by_key(|record| record.sequence)?;
    (last.state == PlanState::Aborted).then_some(&last.plan)
}

/// Returns whether each shard that `plan` has drained is draining now, or has left the cluster.
fn are_drains_in_effect(cluster: &Cluster, plan: &Plan) -> bool {
    let mut remaining = plan.intent.drain.iter().filter_map(|id| cluster.shards.get(id));
    remaining.all(|shard| shard.value.state == ShardState::Draining)
}
