//! Proposing plans. These checks do not trust the planner and apply to every plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionKind, Actor, Address, Plan, PlanId, PlanState, PlanVerb, Rejection, SlotSet,
};

use super::edit::apply_changes;
use super::inherit::inherit;
use super::policy::check_policy;
use super::staleness::invalid_plan_state;
use super::{Context, Outcome, change, healing};
use crate::state::{
    AuditEvent, Change, Cluster, Derivation, PlanRecord, Previous, ProposedPlan, Receipt, Request, Verdict,
};

/// Maximum number of open plans that one principal has in a cluster.
const OPEN_PLANS_MAX: usize = 16;

/// Validates and stores a plan. The nodes, the shards and the epoch stay as they are.
pub(super) fn propose(
    cluster: &mut Cluster,
    context: &Context<'_>,
    request: &Arc<Request>,
    derivation: &Arc<Derivation>,
    plan: &Arc<Plan>,
) -> Result<Outcome, Rejection> {
    change::authorize_addresses(cluster, context, &derivation.changes)?;
    let before = cluster.basis(derivation.follows_rollout);
    let mut planned = before.clone();
    let log = apply_changes(&mut planned, &derivation.changes)?;
    let mut record = PlanRecord::new(&before, &planned, Arc::clone(plan), Arc::clone(request), Arc::clone(derivation));
    if !record.is_urgent && !derivation.follows_rollout {
        cluster.ensure_no_rollout()?;
    }
    if cluster.ignores_slot_owners(&record) {
        planned.restore_assigned_slots(plan);
    }
    check_plan(&planned, context, plan)?;
    let auto_approved = check_policy(cluster, plan)?;
    let state = if auto_approved { PlanState::Approved } else { PlanState::Proposed };
    record.state = state;
    check_author(cluster, context, &record)?;
    let mut outcome = Outcome::default();
    outcome.audit.push(AuditEvent::PlanProposed(ProposedPlan {
        plan: plan.id.clone(),
        auto_approved,
        actions: plan.body.actions.len(),
        slots: plan.body.touched(),
        base_epoch: plan.base.version.epoch,
        supersedes: plan.supersedes.clone(),
        digest: record.digest,
    }));
    outcome.audit.extend(record.edits.iter().map(|edit| AuditEvent::ChangeRequested { change: edit.clone() }));
    if let Some(predecessor) = cluster.find_predecessor(derivation.previous.as_ref()) {
        outcome.audit.extend(inherit(&mut record, predecessor, context.now));
    }
    healing::schedule_leader_plan(&mut record);
    outcome.audit.extend(healing::approve_if_harmless(cluster, &mut record, context.now));
    let closed = close_previous(cluster, &record)?;
    outcome.events.extend(closed.map(|id| cluster.plan_changed(&id)));
    check_other_plans(cluster, &record)?;
    cluster.plans_proposed += 1;
    cluster.plans.insert(plan.id.clone(), Arc::new(record));
    outcome.events.push(cluster.plan_changed(&plan.id));
    outcome.subject = Some(plan.id.to_string());
    outcome.receipt = Receipt { plan: Some(plan.id.clone()), node: log.node, shard: log.shard, ..Receipt::default() };
    Ok(outcome)
}

/// Like [`propose`], for the plan of a failover or a maintenance.
pub(super) fn propose_own(
    cluster: &mut Cluster,
    context: &Context<'_>,
    changes: Vec<Change>,
    plan: &Arc<Plan>,
) -> Result<Outcome, Rejection> {
    let request = Arc::new(Request::of(plan, &changes));
    let derivation = Arc::new(Derivation { changes, ..Derivation::default() });
    propose(cluster, context, &request, &derivation, plan)
}

/// Checks that `plan` can run on `cluster`, which has its changes.
fn check_plan(cluster: &Cluster, context: &Context<'_>, plan: &Plan) -> Result<(), Rejection> {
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
    if plan.expires_at <= context.now || plan.expires_at > plan.created_at.plus_ms(cluster.policy.ttl_ms) {
        return Err(Rejection::invalid("plan.expires_at", &"must be in the future and within the policy's TTL"));
    }
    if let Some(reverts) = &plan.reverts {
        let state = cluster.record(reverts)?.state;
        if !state.is_complete() && state != PlanState::Aborted {
            return Err(invalid_plan_state(reverts, state, "revert"));
        }
    }
    Ok(())
}

/// Checks that a new plan can wait beside the open ones.
fn check_other_plans(cluster: &Cluster, new: &PlanRecord) -> Result<(), Rejection> {
    let author = &new.plan.author;
    let own = || cluster.open_plans().filter(|open| open.plan.author.is(author));
    if own().count() >= OPEN_PLANS_MAX {
        return Err(Rejection::LimitExceeded { what: format!("open plans of {author}"), limit: OPEN_PLANS_MAX as u64 });
    }
    let is_twin = |open: &&Arc<PlanRecord>| {
        open.request == new.request
            && open.derivation.previous == new.derivation.previous
            && open.plan.base == new.plan.base
            && open.plan.body.actions == new.plan.body.actions
    };
    if let Some(twin) = own().find(is_twin) {
        let changes = vec![format!("plan {} was proposed first for the same request", twin.plan.id)];
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    // A generated ID must stay free for its plan. The ID of a Redis server is the same under all of its addresses.
    if cluster.driver.capabilities().observes_nodes {
        return Ok(());
    }
    let planned: BTreeMap<_, _> = cluster.list_planned_nodes().map(|(plan, node)| (&node.id, (plan, node))).collect();
    for node in new.derivation.changes.iter().flat_map(Change::new_nodes) {
        if let Some((plan, other)) = planned.get(&node.id).filter(|(_, other)| Address::from(*other) != node.into()) {
            return Err(Rejection::conflict(format!(
                "cannot add {node} as {}: plan {plan} gives that ID to {other}",
                node.id
            )));
        }
    }
    Ok(())
}

/// Ends the plan from which `new` follows, and returns its ID. An aborted plan stays as it is.
fn close_previous(cluster: &mut Cluster, new: &PlanRecord) -> Result<Option<PlanId>, Rejection> {
    let Some(previous) = &new.derivation.previous else { return Ok(None) };
    let (Previous::Refreshed(id) | Previous::Amended(id) | Previous::Finished(id)) = previous;
    let old = cluster.record(id)?;
    match previous {
        Previous::Refreshed(_) if old.state == PlanState::Aborted => return Ok(None),
        Previous::Finished(_) if old.awaits_verdict() => {
            cluster.record_mut(id)?.verdict = Some(Verdict::Continued(new.plan.id.clone()));
        }
        Previous::Finished(_) => return Err(invalid_plan_state(id, old.state, "continue")),
        Previous::Refreshed(_) | Previous::Amended(_) => {
            let old = cluster.record_mut(id)?;
            old.state =
                old.state.after(PlanVerb::Supersede).ok_or_else(|| invalid_plan_state(id, old.state, "supersede"))?;
            old.superseded_by = Some(new.plan.id.clone());
        }
    }
    Ok(Some(id.clone()))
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

/// Checks that the author has asked for the changes of the plan. A submitter who named someone else could approve
/// their own plan.
fn check_author(cluster: &Cluster, context: &Context<'_>, new: &PlanRecord) -> Result<(), Rejection> {
    let previous = new.derivation.previous.as_ref();
    if new.plan.supersedes.as_ref() != previous.and_then(Previous::superseded) {
        return Err(Rejection::invalid("plan.supersedes", &"differs from the request"));
    }
    let predecessor = cluster.find_predecessor(previous).filter(|old| old.request == new.request);
    let author = match (previous, predecessor) {
        (_, Some(old)) => &old.plan.author,
        (Some(Previous::Refreshed(id) | Previous::Amended(id) | Previous::Finished(id)), None) => {
            if cluster.record(id)?.state != PlanState::Aborted {
                cluster.check_amendment(id, context.by)?;
            }
            &context.by.principal
        }
        (None, None) => &context.by.principal,
    };
    if !new.plan.author.is(author) {
        return Err(Rejection::invalid("plan.author", &format!("must be {author}, not {}", new.plan.author)));
    }
    Ok(())
}

impl Cluster {
    /// Checks that `by` may replace plan `id` with another request.
    ///
    /// # Errors
    /// Fails if the plan is not open, or has another author.
    pub fn check_amendment(&self, id: &PlanId, by: &Actor) -> Result<(), Rejection> {
        let old = self.record(id)?;
        if !old.is_open() {
            return Err(invalid_plan_state(id, old.state, "supersede"));
        }
        if !old.plan.author.is(&by.principal) {
            let action = format!("replace plan {id}, because its author is {}", old.plan.author);
            return Err(Rejection::Forbidden { role: by.role.to_string(), action });
        }
        Ok(())
    }
}
