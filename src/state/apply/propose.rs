//! Proposing plans. These checks do not trust the planner and apply to every plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{Action, ActionKind, Plan, PlanState, PlanVerb, Rejection, SlotSet};

use super::Context;
use super::policy::check_policy;
use super::staleness::invalid_plan_state;
use crate::state::{AuditEvent, Cluster, Event, PlanRecord, ProposedPlan};

/// Maximum number of open independent plans that one principal has in a cluster.
const INDEPENDENT_PLANS_MAX: usize = 16;

/// Validates and stores a plan. Unless it is independent, it supersedes [`Cluster::open_plan`], and inherits the
/// cluster's pending changes.
pub(super) fn propose(
    cluster: &mut Cluster,
    context: &Context<'_>,
    plan: &Arc<Plan>,
    events: &mut Vec<Event>,
) -> Result<AuditEvent, Rejection> {
    cluster.ensure_no_rollout()?;
    if cluster.plans.contains_key(&plan.id) {
        return Err(Rejection::Exists { what: "plan".to_owned(), id: plan.id.to_string() });
    }
    if plan.base.version.epoch > cluster.epoch && plan.base.version.generation == cluster.generation {
        let reason = format!("epoch {} is ahead of the current epoch {}", plan.base.version.epoch, cluster.epoch);
        return Err(Rejection::invalid("plan.base", &reason));
    }
    check_actions(plan)?;
    let changes = cluster.base_changes(plan);
    if !changes.is_empty() {
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    check_author(cluster, context, plan)?;
    let approved = check_policy(cluster, plan)?;
    if let Some(reverts) = &plan.reverts {
        let state = cluster.record(reverts)?.state;
        if !matches!(state, PlanState::Succeeded | PlanState::CompletedWithDataLoss | PlanState::Aborted) {
            return Err(invalid_plan_state(reverts, state, "revert"));
        }
    }
    supersede(cluster, plan, events)?;
    if plan.intent.independent {
        check_independent(cluster, plan)?;
    }
    let state = if approved { PlanState::Approved } else { PlanState::Proposed };
    let record = PlanRecord { state, ..PlanRecord::new(cluster, Arc::clone(plan)) };
    let digest = record.digest;
    cluster.plans_proposed += 1;
    cluster.plans.insert(plan.id.clone(), Arc::new(record));
    events.push(cluster.plan_changed(&plan.id));
    Ok(AuditEvent::PlanProposed(ProposedPlan {
        plan: plan.id.clone(),
        auto_approved: approved,
        actions: plan.body.actions.len(),
        slots: plan.body.touched(),
        base_epoch: plan.base.version.epoch,
        supersedes: plan.supersedes.clone(),
        digest,
    }))
}

/// Checks that `plan` can wait and run beside the plan that owns the pending changes.
fn check_independent(cluster: &Cluster, plan: &Plan) -> Result<(), Rejection> {
    let is_allowed = |action: &Action| match action.kind {
        ActionKind::Promote { .. } => plan.intent.switchover,
        _ => action.kind.is_repair(),
    };
    if !plan.body.actions.iter().all(is_allowed) || !cluster.driver.capabilities().observes_nodes {
        return Err(Rejection::invalid("plan", &"only a repair or a switchover with the redis driver is independent"));
    }
    let own =
        cluster.open_plans().filter(|open| open.plan.intent.independent && open.plan.author.name == plan.author.name);
    if own.count() >= INDEPENDENT_PLANS_MAX {
        let what = format!("open repairs and switchovers of {}", plan.author.name);
        return Err(Rejection::LimitExceeded { what, limit: INDEPENDENT_PLANS_MAX as u64 });
    }
    Ok(())
}

/// Marks the plan named by `plan.supersedes` as superseded. A plan that is not independent must name
/// [`Cluster::open_plan`], if any. Otherwise, an aborted plan may be named: it stays aborted, and the new plan
/// inherits its authors.
fn supersede(cluster: &mut Cluster, plan: &Plan, events: &mut Vec<Event>) -> Result<(), Rejection> {
    let open = cluster.open_plan().filter(|_| !plan.intent.independent);
    if let Some(open) = open.filter(|open| plan.supersedes.as_ref() != Some(&open.plan.id)) {
        let changes = vec![format!("plan {} was proposed first", open.plan.id)];
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    let Some(old) = &plan.supersedes else { return Ok(()) };
    let record = Arc::clone(cluster.record(old)?);
    if record.state == PlanState::Aborted {
        if !plan.intent.independent || cluster.undo.is_empty() {
            cluster.undo.authors.extend(record.authors.iter().cloned());
        }
        return Ok(());
    }
    let state = record.state.after(PlanVerb::Supersede);
    let state = state.ok_or_else(|| invalid_plan_state(old, record.state, "supersede"))?;
    let record = cluster.record_mut(old)?;
    record.state = state;
    record.superseded_by = Some(plan.id.clone());
    events.push(cluster.plan_changed(old));
    Ok(())
}

/// Checks the plan's structure: consecutive action ids, action sizes, no repeated slots and one wave per action.
fn check_actions(plan: &Plan) -> Result<(), Rejection> {
    let invalid = |field: &str, reason: String| Err(Rejection::invalid(&format!("plan.{field}"), &reason));
    let actions = &plan.body.actions;
    if actions.is_empty() {
        return invalid("actions", "must not be empty".to_owned());
    }
    let mut moved = SlotSet::new();
    let mut keys = BTreeSet::new();
    for (number, action) in (1..).zip(actions) {
        if action.id.0 != number {
            return invalid("actions", format!("expected a-{number}, found {}", action.id));
        }
        if action.kind.slots() > plan.limits.slots_per_move as usize {
            let id = action.id;
            let slots = action.kind.slots();
            let limit = plan.limits.slots_per_move;
            return invalid("actions", format!("{id} moves {slots} slots, but slots_per_move is {limit}"));
        }
        if action.kind.source().is_some() && action.kind.source() == action.kind.target() {
            return invalid("actions", format!("{} has the same source and target", action.id));
        }
        let in_order = action.kind.ranges().is_sorted_by(|a, b| a.last() < b.first());
        let once = action.kind.ranges().iter().flat_map(|range| range.slots()).all(|slot| moved.insert(slot));
        if !in_order || !once {
            return invalid("actions", format!("{} repeats a slot or has unsorted ranges", action.id));
        }
        let key = match &action.kind {
            ActionKind::Join { node, .. } | ActionKind::Remove { node } => format!("membership {node}"),
            ActionKind::Promote { shard, .. } => format!("promote {shard}"),
            ActionKind::SetReplicaOf { node, .. } => format!("replica {node}"),
            ActionKind::RepairSlot { slot, .. } => format!("repair {slot}"),
            ActionKind::RepairNode { node, repair } => format!("{} {node}", repair.as_str()),
            kind if kind.slots() == 0 => return invalid("actions", format!("{} moves no slot", action.id)),
            _ => continue,
        };
        if !keys.insert(key) {
            return invalid("actions", format!("{} duplicates an earlier action", action.id));
        }
    }
    // A repair and an assignment could give an unassigned slot different owners.
    let covering = actions.iter().filter(|action| action.kind.source().is_none());
    let covered: SlotSet = covering.flat_map(|action| action.kind.ranges()).flat_map(|range| range.slots()).collect();
    let repairs_moved_slot =
        |action: &&Action| matches!(&action.kind, ActionKind::RepairSlot { slot, .. } if covered.contains(*slot));
    if let Some(action) = actions.iter().find(repairs_moved_slot) {
        return invalid("actions", format!("{} repairs a slot that the plan moves", action.id));
    }
    let mut wave_counts: BTreeMap<u32, u32> = BTreeMap::new();
    plan.body.waves.iter().flatten().for_each(|id| *wave_counts.entry(id.0).or_default() += 1);
    let each_once = wave_counts.len() == actions.len() && wave_counts.values().all(|&times| times == 1);
    if !each_once || wave_counts.keys().ne(actions.iter().map(|action| &action.id.0)) {
        return invalid("waves", "the waves do not list each action exactly once".to_owned());
    }
    Ok(())
}

/// Checks that the plan's expiry time is valid, and that its author is its submitter or the author of the plan that it
/// refreshes. A submitter who named someone else could approve their own plan.
fn check_author(cluster: &Cluster, context: &Context<'_>, plan: &Plan) -> Result<(), Rejection> {
    if plan.author.name != context.by.name && cluster.find_open_author(plan.supersedes.as_ref()) != Some(&plan.author) {
        let reason = format!("must be the submitter {}, not {}", context.by.name, plan.author.name);
        return Err(Rejection::invalid("plan.author", &reason));
    }
    if plan.expires_at <= context.now || plan.expires_at > plan.created_at.plus_ms(cluster.policy.ttl_ms) {
        return Err(Rejection::invalid("plan.expires_at", &"must be in the future and within the policy's TTL"));
    }
    Ok(())
}
