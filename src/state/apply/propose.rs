//! Handles `Op::Propose`, which stores a new plan for review. The plan changes nothing until it starts.
//!
//! The command has three parts. The *request* is what the user asked for. The *plan* lists the actions. The
//! *derivation* has the changes to nodes and shards that the start will apply, and names the previous plan, if any:
//!
//! - `Refreshed`: the same request is planned again, for example because the cluster has changed.
//! - `Amended`: its author replaces it with another request.
//! - `Finished`: it has succeeded, but the request needs a second plan, the *follow-up*.

use std::collections::BTreeMap;
use std::sync::Arc;

use slotkeeper_core::domain::{Actor, Address, Plan, PlanId, PlanState, PlanVerb, Principal, Rejection};

use super::edit::apply_changes;
use super::inherit::inherit;
use super::policy::check_policy;
use super::staleness::invalid_plan_state;
use super::structure::check_actions;
use super::{Context, Outcome, approval, change, maintenance};
use crate::state::{
    AuditEvent, Change, Cluster, CommandReceipt, Derivation, PlanRecord, Previous, Proposal, ProposedPlan, Request,
};

/// Maximum number of open plans that one principal has in a cluster.
const OPEN_PLANS_MAX: usize = 16;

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
    let log = apply_changes(&mut planned, &derivation.changes)?;
    let mut record = PlanRecord::new(&before, &planned, Arc::clone(plan), Arc::clone(request), Arc::clone(derivation));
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
    check_author(cluster, context, &record)?;

    let mut approval_events = Vec::new();
    if let Some(predecessor) = cluster.find_predecessor(derivation.previous.as_ref()) {
        approval_events.extend(inherit(&mut record, predecessor, context.now));
    }
    let is_queued_now = queue_if_asked(cluster, context, &mut record);
    approval_events.extend(approval::grant(cluster, &mut record, context.now));
    let auto_approved = record.state == PlanState::Approved && record.approvals.is_empty();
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
        record.start_by = Some(Actor::system(name.as_str()));
        return true;
    }
    let is_first_plan = matches!(record.derivation.previous, None | Some(Previous::Amended(_)));
    let has_no_next_command = cluster.driver.capabilities().runs_at_once || cluster.is_for_maintenance(&record.plan.id);
    if !is_first_plan || !record.derivation.starts_on_approval || !has_no_next_command {
        return false;
    }
    record.start_by = Some(context.by.clone());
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
            return Err(invalid_plan_state(reverts, reverted.state, "revert"));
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
    let old = cluster.record(id)?;
    match previous {
        Previous::Refreshed(_) if old.state == PlanState::Aborted => return Ok(None),
        // After a rollout, the leader checks the servers and records a *verdict* on whether the request is fulfilled.
        // Here the verdict is that the new plan continues the work.
        Previous::Finished(_) if old.awaits_verdict() => {
            let old = cluster.record_mut(id)?;
            old.state = old.state.after(PlanVerb::Continue).expect("the plan is verifying");
            old.next = Some(new.plan.id.clone());
        }
        Previous::Finished(_) => return Err(invalid_plan_state(id, old.state, "continue")),
        Previous::Refreshed(_) | Previous::Amended(_) => {
            let old = cluster.record_mut(id)?;
            old.state =
                old.state.after(PlanVerb::Supersede).ok_or_else(|| invalid_plan_state(id, old.state, "supersede"))?;
            old.next = Some(new.plan.id.clone());
        }
    }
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
