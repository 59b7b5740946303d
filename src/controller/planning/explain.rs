//! Answers the questions of the `explain` API in sentences: who owns a slot, and why a plan moves it or leaves it.
//!
//! The planner crate explains the decisions of a plan. This module adds what only the replicated state knows: the
//! present owner, the progress of the rollout, and what later plans have done with the slot.

use std::cmp::Reverse;

use slotkeeper_core::domain::{ActionState, PlanId, PlanState, Rejection, Serving, ShardId, Slot};
use slotkeeper_planner::{self as planner, SlotHistory};

use super::history;
use crate::controller::{Cluster, ControlError, Explanation, PlanRecord};

/// The part of a plan to explain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Why a slot moves or stays.
    Slot(Slot),
    /// Why a shard gains, loses or keeps slots.
    Shard(ShardId),
}

/// Explains a plan's decision about a slot or a shard.
///
/// # Errors
/// Returns [`Rejection::NotFound`] if the plan or the shard does not exist.
pub fn explain_plan(cluster: &Cluster, plan: &PlanId, subject: &Subject) -> Result<Vec<String>, ControlError> {
    let record = cluster.plans.get(plan).ok_or_else(|| Rejection::not_found("plan", plan))?;
    match subject {
        Subject::Slot(slot) => Ok(explain_in_plan(cluster, record, *slot)),
        Subject::Shard(shard) => {
            let lines = planner::explain_shard(&record.plan, shard);
            Ok(lines.ok_or_else(|| Rejection::not_found("shard", shard))?)
        }
    }
}

/// Explains who owns a slot and what the active or open plan does with it.
#[must_use]
pub fn explain_slot(cluster: &Cluster, slot: Slot) -> Explanation {
    let owner = cluster.table.owner(slot).cloned();
    // Explain the plan that moves the slot first. If none does, explain the one that is likely to run first.
    let mut open: Vec<&PlanRecord> = cluster.open_plans().map(|record| -> &PlanRecord { record }).collect();
    open.sort_by_key(|record| (record.state() != PlanState::Approved, Reverse(record.sequence)));
    let candidates: Vec<&PlanRecord> =
        cluster.list_rollouts().map(|record| -> &PlanRecord { record }).chain(open).collect();
    let moves_slot =
        |record: &&PlanRecord| record.plan.body.actions.iter().any(|action| action.kind.affects_slot(slot));
    let record = candidates.iter().copied().find(moves_slot).or(candidates.first().copied());
    let mut because = describe_owner(cluster, slot);
    because.extend(describe_move(cluster, slot));
    match record {
        None => because.push("no plan is open".to_owned()),
        Some(record) => {
            because.push(format!("plan {} is {}:", record.plan.id, record.state()));
            because.extend(explain_in_plan(cluster, record, slot));
        }
    }
    Explanation { slot, owner, plan: record.map(|record| record.plan.id.clone()), because }
}

fn describe_owner(cluster: &Cluster, slot: Slot) -> Vec<String> {
    let Some(owner) = cluster.table.owner(slot) else { return vec![format!("slot {slot} has no owner")] };
    let shard = &cluster.shards[owner].value;
    let mut lines = vec![format!("slot {slot} is on {}", cluster.nodes[&shard.primary].value)];
    if shard.pinned.contains(slot) {
        lines.push("the slot is pinned to this shard, so plans do not move it".to_owned());
    }
    lines
}

/// Describes the move of `slot` that clients see now, if there is one.
fn describe_move(cluster: &Cluster, slot: Slot) -> Option<String> {
    let moves = cluster.published_moves();
    let moving = moves.iter().find(|moving| moving.range.contains(slot))?;
    let serving = match moving.serving {
        Serving::From => "the source serves it until the move finishes",
        Serving::To => "the target already serves it, and the source may still hold cached values",
    };
    Some(format!("range {} is moving from {} to {}: {serving}", moving.range, moving.from, moving.to))
}

/// Explains what a plan does with a slot, including the progress of its action.
fn explain_in_plan(cluster: &Cluster, record: &PlanRecord, slot: Slot) -> Vec<String> {
    let previous_owners = history::owner_history(cluster, Some(record));
    let later = history::first_later_move(cluster, record, slot);
    // The explanation needs the owner at the time of the plan. If a later plan has moved the slot, that is its source.
    let owner = match later {
        Some((_, later_move)) => later_move.source(),
        None => cluster.table.owner(slot),
    };
    let slot_history = SlotHistory { owner, previous_owner: previous_owners.previous_owner(slot) };
    let mut lines = planner::explain_slot(&record.plan, &slot_history, slot);
    let action = record.plan.body.actions.iter().find(|action| action.kind.affects_slot(slot));
    if let (Some(action), Some(rollout)) = (action, &record.rollout) {
        let state = describe_progress(rollout.state_of(action.id));
        lines.push(format!("action {} is {state}", action.id));
    }
    if let Some((plan, later_move)) = later
        && let Some(to) = later_move.target()
    {
        lines.push(format!("plan {plan} later moved it to {to}"));
    }
    lines
}

const fn describe_progress(state: Option<ActionState>) -> &'static str {
    match state {
        None => "pending",
        Some(ActionState::Begun) => "in flight",
        Some(ActionState::Done) => "done",
        Some(ActionState::Stopped) => "partly done",
        Some(ActionState::Failed) => "failed",
        Some(ActionState::Reverting) => "being reverted",
        Some(ActionState::Reverted) => "reverted",
    }
}
