//! Handles `Op::Propose`, which checks a new plan and stores it for review. The plan changes nothing until it starts.
//!
//! The command has a request, its plan and a derivation. The derivation has the changes to nodes and shards that the
//! start will apply, and names the previous plan, if any:
//!
//! - `Refreshed`: the same request is planned again, for example because the cluster has changed.
//! - `Amended`: its author replaces it with another request.
//! - `Finished`: it has succeeded, but the request needs a follow-up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionKind, Actor, Address, Instant, Plan, PlanId, PlanState, PlanVerb, Principal, Rejection, SlotSet,
};

use super::approval::{self, check_policy};
use super::change::{self, apply_changes};
use super::staleness::invalid_plan_state;
use super::{Context, Outcome, maintenance};
use crate::state::{
    AuditEvent, Change, Cluster, CommandReceipt, Derivation, PlanRecord, Previous, Proposal, ProposedPlan, Request,
    VERSION_18,
};

/// Maximum number of open plans that one principal has in a cluster.
const OPEN_PLANS_MAX: usize = 16;

/// Maximum length of [`PlanRecord::earlier`]. The first plan stays in the list, because scripts wait on its URL.
const EARLIER_PLANS_MAX: usize = 64;

/// Validates and stores a plan, and approves it if it has a ground. The nodes, the shards and the epoch stay as they
/// are.
pub(super) fn propose(
    cluster: &mut Cluster,
    context: &Context<'_>,
    request: &Arc<Request>,
    derivation: &Arc<Derivation>,
    plan: &Arc<Plan>,
) -> Result<Outcome, Rejection> {
    // A plan that sets an address is never small, so under such a policy a reviewer sees the address.
    if cluster.policy.approvals == 0 {
        change::authorize_addresses(cluster, context, &derivation.changes)?;
    }
    // `before` is the cluster that the plan will find: as it is now, or as the unfinished rollouts will leave it.
    // `planned` also has the plan's changes.
    let before = cluster.at_plan_start(derivation.follows_rollout);
    let mut planned = before.clone();
    let log = apply_changes(&mut planned, &derivation.changes, context.version >= VERSION_18)?;
    let mut record = PlanRecord::new(
        &before,
        &planned,
        Arc::clone(plan),
        Arc::clone(request),
        Arc::clone(derivation),
        context.version,
    );
    maintenance::adopt_plan(cluster, &record)?;
    // During a rollout, a plan must either interrupt it or be made for the cluster that it will leave.
    if !record.is_urgent && !derivation.follows_rollout {
        cluster.ensure_no_rollout()?;
    }
    // The running rollout keeps moving slots, so an urgent plan would be stale before anyone could approve it. Its slot
    // owners are therefore checked only at its start. To let `check_plan` pass until then, the copy gets the owners
    // that the plan expects.
    if cluster.ignores_slot_owners(&record) {
        planned.restore_assigned_slots(plan);
    }
    check_plan(&planned, context, plan)?;

    check_policy(cluster, &record)?;
    // A later plan of the request keeps its windows, and obeys those of a changed policy too.
    let predecessor = cluster.find_predecessor(derivation.previous.as_ref());
    if predecessor.is_none() {
        approval::check_windows(cluster, &plan.limits.windows)?;
    }
    check_author(cluster, context, &record)?;

    let mut approval_events = Vec::new();
    if let Some(predecessor) = predecessor {
        approval_events.extend(inherit(&mut record, predecessor, context.now));
    }
    let is_queued_now = queue_if_asked(cluster, context, &mut record);
    approval_events.extend(approval::grant(cluster, &mut record, context));
    let auto_approved = record.state() == PlanState::Approved && record.approvals.is_empty();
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
    outcome.audit.extend(approval_events);

    // The previous plan is closed first, so that it does not count against the limit or hold on to its node IDs.
    let closed = close_previous(cluster, &record)?;
    outcome.events.extend(closed.map(|id| cluster.plan_changed(&id)));
    check_other_plans(cluster, &record)?;
    cluster.plans_proposed += 1;
    cluster.plans.insert(plan.id.clone(), Arc::new(record));
    outcome.events.push(cluster.plan_changed(&plan.id));
    // The proposer has just probed the servers. A Redis cluster also needs its hold and a rehearsal before a start.
    if is_queued_now && !cluster.driver.capabilities().observes_nodes {
        outcome.checked_plan = Some(plan.id.clone());
    }
    outcome.subject = Some(plan.id.to_string());
    outcome.receipt =
        CommandReceipt { plan: Some(plan.id.clone()), node: log.node, shard: log.shard, ..CommandReceipt::default() };
    Ok(outcome)
}

/// Makes a new plan start on approval if its author has asked for that, and returns whether it has done so. A later
/// plan of a user's request inherits its start instead.
///
/// If the plan moves data, a user's call queues it with its next command, after the checks whose failure it must
/// report.
fn queue_if_asked(cluster: &Cluster, context: &Context<'_>, record: &mut PlanRecord) -> bool {
    // A plan with a failed check could never start.
    if !record.plan.list_failures().is_empty() {
        return false;
    }
    // No operator is waiting to start a plan of the leader.
    if let Principal::System { name } = &record.plan.author {
        record.set_starter(Some(Actor::system(name.as_str())));
        return true;
    }
    let is_first_plan = matches!(record.derivation.previous, None | Some(Previous::Amended(_)));
    let has_no_next_command = cluster.driver.capabilities().runs_at_once || cluster.is_for_maintenance(&record.plan.id);
    if !is_first_plan || !record.derivation.starts_on_approval || !has_no_next_command {
        return false;
    }
    record.set_starter(Some(context.by.clone()));
    true
}

/// Calls [`propose`] for the plan of a failover or a maintenance.
pub(super) fn submit(cluster: &mut Cluster, context: &Context<'_>, proposal: &Proposal) -> Result<Outcome, Rejection> {
    propose(cluster, context, &proposal.request, &proposal.derivation, &proposal.plan)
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
    let changes = cluster.list_differences(plan);
    if !changes.is_empty() {
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    if plan.expires_at <= context.now || plan.expires_at > plan.created_at.plus_ms(cluster.policy.ttl_ms) {
        return Err(Rejection::invalid("plan.expires_at", &"must be in the future and within the policy's TTL"));
    }
    if let Some(reverts) = &plan.reverts {
        let reverted = cluster.record(reverts)?;
        if !reverted.is_revertible() {
            return Err(invalid_plan_state(reverts, reverted.state(), "revert"));
        }
    }
    Ok(())
}

/// Checks that a new plan can wait beside the open ones.
fn check_other_plans(cluster: &Cluster, new: &PlanRecord) -> Result<(), Rejection> {
    let author = &new.plan.author;
    let own_plans: Vec<_> = cluster.open_plans().filter(|open| open.plan.author.is(author)).collect();
    if own_plans.len() >= OPEN_PLANS_MAX {
        return Err(Rejection::LimitExceeded { what: format!("open plans of {author}"), limit: OPEN_PLANS_MAX as u64 });
    }
    if let Some(duplicate) = own_plans.iter().find(|open| is_duplicate(open, new)) {
        let changes = vec![format!("plan {} was proposed first for the same request", duplicate.plan.id)];
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    // A list replaces its author's previous one, which a concurrent request can have sent. Its proposer plans again.
    if new.has_rules_of_18()
        && new.derivation.previous.is_none()
        && new.request.lists_cluster()
        && let Some(list) = own_plans.iter().find(|open| open.request.lists_cluster() && open.request != new.request)
    {
        let changes = vec![format!("plan {} was proposed first for another list", list.plan.id)];
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    // A Redis server reports its own ID, which is the same under all of its addresses.
    if cluster.driver.capabilities().observes_nodes {
        return Ok(());
    }
    // Other nodes get their IDs from the request or the controller. Two plans must not give one ID to different
    // servers.
    let planned: BTreeMap<_, _> = cluster.list_planned_nodes().map(|(plan, node)| (&node.id, (plan, node))).collect();
    for node in new.derivation.changes.iter().flat_map(Change::new_nodes) {
        if let Some((plan, other)) = planned.get(&node.id)
            && Address::from(*other) != Address::from(node)
        {
            return Err(Rejection::conflict(format!(
                "cannot add {node} as {}: plan {plan} gives that ID to {other}",
                node.id
            )));
        }
    }
    Ok(())
}

/// Returns whether both plans do the same for the same request, as happens when it is sent twice at the same time.
fn is_duplicate(open: &PlanRecord, new: &PlanRecord) -> bool {
    open.request == new.request
        && open.derivation.previous == new.derivation.previous
        && open.plan.base == new.plan.base
        && open.plan.body.actions == new.plan.body.actions
}

/// Ends the plan from which `new` follows, and returns its ID. An aborted plan stays as it is.
fn close_previous(cluster: &mut Cluster, new: &PlanRecord) -> Result<Option<PlanId>, Rejection> {
    let Some(previous) = &new.derivation.previous else { return Ok(None) };
    let (Previous::Refreshed(id) | Previous::Amended(id) | Previous::Finished(id)) = previous;
    let (verb, name) = match previous {
        Previous::Refreshed(_) if cluster.record(id)?.state() == PlanState::Aborted => return Ok(None),
        // The verdict on the old plan is that the new plan continues the work.
        Previous::Finished(_) => (PlanVerb::Continue, "continue"),
        Previous::Refreshed(_) | Previous::Amended(_) => (PlanVerb::Supersede, "supersede"),
    };
    let old = cluster.record_mut(id)?;
    old.change_state(verb, name)?;
    old.next = Some(new.plan.id.clone());
    Ok(Some(id.clone()))
}

/// Checks that the plan names the right author: the submitter, or the original author if the same request is planned
/// again. A submitter who could name someone else could then approve their own plan.
fn check_author(cluster: &Cluster, context: &Context<'_>, new: &PlanRecord) -> Result<(), Rejection> {
    let previous = new.derivation.previous.as_ref();
    if new.plan.supersedes.as_ref() != previous.and_then(Previous::superseded) {
        return Err(Rejection::invalid("plan.supersedes", &"differs from the request"));
    }
    let predecessor = cluster.find_predecessor(previous).filter(|old| old.request == new.request);
    let author = match (previous, predecessor) {
        // A refresh or a follow-up of the same request keeps its author, regardless of which user submits it.
        (_, Some(old)) => &old.plan.author,
        (Some(Previous::Refreshed(id) | Previous::Amended(id) | Previous::Finished(id)), None) => {
            // Anyone may plan the request of an aborted plan again, but only its author may replace an open plan.
            if cluster.record(id)?.state() != PlanState::Aborted {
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
            return Err(invalid_plan_state(id, old.state(), "supersede"));
        }
        if !old.plan.author.is(&by.principal) {
            let action = format!("replace plan {id}, because its author is {}", old.plan.author);
            return Err(Rejection::Forbidden { role: by.role.to_string(), action });
        }
        Ok(())
    }
}

/// Makes `new` the successor of `old`, which is open or has just succeeded. Returns the event for the audit log if
/// approvals were carried over, and otherwise `None`.
///
/// After a refresh and for a follow-up alike, the new plan keeps the user's wish that the leader start it once it is
/// approved. A refresh also keeps the approvals, if they cover it.
pub(super) fn inherit(new: &mut PlanRecord, old: &PlanRecord, now: Instant) -> Option<AuditEvent> {
    new.earlier.clone_from(&old.earlier);
    new.earlier.push(old.plan.id.clone());
    if new.earlier.len() > EARLIER_PLANS_MAX {
        // Drop the oldest plan but the first.
        new.earlier.remove(1);
    }

    let is_follow_up = !old.is_open();
    if is_follow_up {
        inherit_scheduled_start(new, old);
        return None;
    }
    // Nothing that anyone has agreed to outlives the expiry of an open plan.
    if old.has_expired(now) {
        return None;
    }
    inherit_scheduled_start(new, old);
    let event = approval::carry_over(new, old);

    // The new plan expires with the old one. Repeated refreshes could otherwise keep an approval or a scheduled start
    // valid forever. But if a queued plan needs a second review, its reviewers get the full time.
    let has_inherited = !new.approvals.is_empty() || (new.starter().is_some() && !old.is_queued());
    let is_exempt_from_review = old.is_queued() && old.approvals.is_empty();
    if (has_inherited || is_exempt_from_review) && now < old.plan.expires_at {
        Arc::make_mut(&mut new.plan).expires_at = new.plan.expires_at.min(old.plan.expires_at);
    }
    event
}

/// A plan with a failed check cannot start, so it records that failure instead.
fn inherit_scheduled_start(new: &mut PlanRecord, old: &PlanRecord) {
    let Some(starter) = old.starter() else { return };
    match new.plan.list_failures().into_iter().next() {
        None => new.schedule_start(starter.clone()),
        Some(failure) => new.refuse_start(failure),
    }
}

/// Checks the plan's structure: consecutive action ids, action sizes, no repeated slots and one wave per action.
///
/// The state machine does not trust the planner.
fn check_actions(plan: &Plan) -> Result<(), Rejection> {
    let actions = &plan.body.actions;
    let mut seen_slots = SlotSet::new();
    let mut seen_keys = BTreeSet::new();
    for (number, action) in (1..).zip(actions) {
        if action.id.0 != number {
            return Err(invalid_actions(&format!("expected a-{number}, found {}", action.id)));
        }
        check_action_slots(plan, action, &mut seen_slots)?;
        // Two actions with the same key would change the same thing twice.
        let key = match &action.kind {
            ActionKind::Join { node, .. } | ActionKind::Remove { node } => format!("membership {node}"),
            ActionKind::Promote { shard, .. } => format!("promote {shard}"),
            ActionKind::SetReplicaOf { node, .. } => format!("replica {node}"),
            ActionKind::RepairSlot { slot, .. } => format!("repair {slot}"),
            ActionKind::RepairNode { node, repair } => format!("{} {node}", repair.as_str()),
            kind if kind.slots() == 0 => return Err(invalid_actions(&format!("{} moves no slot", action.id))),
            // Moves and assignments need no key, because their slots were checked above.
            _ => continue,
        };
        if !seen_keys.insert(key) {
            return Err(invalid_actions(&format!("{} duplicates an earlier action", action.id)));
        }
    }
    check_slot_repairs(actions)?;
    check_waves(plan)
}

/// Checks the slots of one action, and adds them to `seen_slots`, which has those of the earlier actions.
fn check_action_slots(plan: &Plan, action: &Action, seen_slots: &mut SlotSet) -> Result<(), Rejection> {
    let id = action.id;
    let slots = action.kind.slots();
    let limit = plan.limits.slots_per_move;
    let is_limited = matches!(action.kind, ActionKind::MoveSlots { .. }) || plan.driver.capabilities().external_movers;
    if is_limited && slots > limit as usize {
        return Err(invalid_actions(&format!("{id} moves {slots} slots, but slots_per_move is {limit}")));
    }
    if action.kind.source().is_some() && action.kind.source() == action.kind.target() {
        return Err(invalid_actions(&format!("{id} has the same source and target")));
    }
    let ranges = action.kind.ranges();
    let is_sorted = ranges.is_sorted_by(|a, b| a.last() < b.first());
    // `insert` adds the slot, and returns `false` if it was there already.
    let has_only_new_slots = ranges.iter().flat_map(|range| range.slots()).all(|slot| seen_slots.insert(slot));
    if !is_sorted || !has_only_new_slots {
        return Err(invalid_actions(&format!("{id} repeats a slot or has unsorted ranges")));
    }
    Ok(())
}

/// Checks that no unassigned slot has both an assignment and a repair, which could give it different owners.
fn check_slot_repairs(actions: &[Action]) -> Result<(), Rejection> {
    let without_source = actions.iter().filter(|action| action.kind.source().is_none());
    let assigned: SlotSet =
        without_source.flat_map(|action| action.kind.ranges()).flat_map(|range| range.slots()).collect();
    for action in actions {
        if let ActionKind::RepairSlot { slot, .. } = &action.kind
            && assigned.contains(*slot)
        {
            return Err(invalid_actions(&format!("{} repairs a slot that the plan moves", action.id)));
        }
    }
    Ok(())
}

/// Checks that each action is in exactly one wave.
fn check_waves(plan: &Plan) -> Result<(), Rejection> {
    let mut listed: Vec<_> = plan.body.waves.iter().flatten().map(|id| id.0).collect();
    listed.sort_unstable();
    // The caller has checked that the actions are numbered in ascending order.
    if listed.into_iter().ne(plan.body.actions.iter().map(|action| action.id.0)) {
        return Err(Rejection::invalid("plan.waves", &"the waves do not list each action exactly once"));
    }
    Ok(())
}

fn invalid_actions(reason: &str) -> Rejection {
    Rejection::invalid("plan.actions", &reason)
}
