//! Decides whether a repeated request gets its existing open plan, so that the reviewers need not start over. Otherwise
//! a new plan replaces that one.
//!
//! Also finds the open plan that a different request replaces. Its author can *amend* a plan by naming it with
//! `--replaces`, and a new list of the cluster's servers replaces their previous list.

use std::sync::Arc;

use slotkeeper_core::domain::{ActionKind, Closure, Instant, Plan, PlanId, PlanState, Rejection};
use slotkeeper_planner as planner;

use crate::controller::planning::inputs::Observations;
use crate::controller::planning::task::Task;
use crate::controller::{Caller, Cluster, PlanRecord, Request};

/// Returns the caller's open plan for an equal request.
pub(super) fn find_open_plan<'c>(
    cluster: &'c Cluster,
    caller: &Caller,
    request: &Request,
    task: &Task,
) -> Option<&'c Arc<PlanRecord>> {
    cluster.open_plans().find(|open| {
        if *open.request != *request || !open.plan.author.is(&caller.actor.principal) {
            return false;
        }
        // If the task replaces or follows up a plan, the open plan must do so too.
        let has_same_origin = task.previous.is_none() || task.previous == open.derivation.previous;
        // The plan of a maintenance is withdrawn with it, so no other request may reuse that.
        has_same_origin && !cluster.is_for_maintenance(&open.plan.id)
    })
}

/// Returns whether the open plan `old` is as good as the `new` one for the same request. `planned` is the cluster with
/// the changes of that request.
pub(super) fn is_as_good(
    old: &PlanRecord,
    new: &PlanRecord,
    planned: &Cluster,
    observations: Option<&Observations>,
    now: Instant,
) -> bool {
    if old.has_expired(now) || new.plan.has_risks_beyond(&old.plan) {
        return false;
    }
    let does_the_same =
        old.edits == new.edits && old.plan.limits == new.plan.limits && have_same_actions(&old.plan, &new.plan);
    if !does_the_same {
        return false;
    }
    // While the review is still going on, a plan that is easier to approve is worth the replacement.
    if old.state() != PlanState::Approved && needs_stricter_review(&old.plan, &new.plan) {
        return false;
    }
    // If the old plan cannot start, the new one is better only if it can.
    can_start(planned, &old.plan, observations) || !can_start(planned, &new.plan, observations)
}

fn have_same_actions(old: &Plan, new: &Plan) -> bool {
    if old.body.actions.len() != new.body.actions.len() || old.intent.remove != new.intent.remove {
        return false;
    }
    old.body.actions.iter().zip(&new.body.actions).all(|(old, new)| match (&old.kind, &new.kind) {
        // The planner promotes the replica with the highest offset, which can differ each time the nodes are queried.
        (ActionKind::Promote { shard, .. }, ActionKind::Promote { shard: same, .. }) => shard == same,
        (old, new) => old == new,
    })
}

/// Returns whether the old plan has a stricter approval policy, or needs a person because of a risk that has gone.
fn needs_stricter_review(old: &Plan, new: &Plan) -> bool {
    let remains = |name| new.checks.iter().any(|check| check.name == name && check.needs_ack);
    let is_harm_gone = old.list_harmful_warnings().next().is_some() && new.list_harmful_warnings().next().is_none();
    old.checks.iter().any(|check| check.needs_ack && !remains(check.name))
        || (old.author.is_system() && is_harm_gone)
        || old.approvals_required > new.approvals_required
        || (new.author_may_approve && !old.author_may_approve)
        || (new.tokens_may_approve && !old.tokens_may_approve)
}

/// Returns whether the plan has passed its checks, and the observed servers do not stand in its way.
fn can_start(planned: &Cluster, plan: &Plan, observations: Option<&Observations>) -> bool {
    let shards: Vec<_> = planned.shards.values().map(|shard| shard.value.clone()).collect();
    plan.list_failures().is_empty()
        && observations.is_none_or(|observed| planner::obstacles(&plan.body, &shards, &observed.facts).is_empty())
}

/// Returns the open plan that `request` replaces, if its author has sent it with `--replaces` and the plan `id`. If a
/// refresh has replaced that plan since, returns the newest refresh.
///
/// Returns `None` if nothing is left to replace: an equal request has done so, as when the command is repeated, or
/// another one has done so and has started. Fails if the plan is otherwise not open, or has another author.
pub(super) fn find_amended(
    cluster: &Cluster,
    caller: &Caller,
    id: &PlanId,
    request: &Request,
) -> Result<Option<PlanId>, Rejection> {
    // The author may name a plan that a refresh has replaced, so go to its newest refresh. If that has been superseded
    // too, it was by another request: the `amendment`.
    let id = cluster.follow_refreshes(id);
    let superseded = cluster.plans.get(id).filter(|old| old.state() == PlanState::Closed(Closure::Superseded));
    let amendment = superseded.and_then(|old| cluster.find_latest(old.next.as_ref()?));
    let has_started = amendment.is_some_and(|amendment| amendment.rollout.is_some());
    if has_started || amendment.is_some_and(|amendment| *amendment.request == *request) {
        return Ok(None);
    }
    cluster.check_amendment(id, &caller.actor).map(|()| Some(id.clone()))
}

/// Returns the caller's open plan that `request` replaces, because both list all servers of the cluster.
///
/// For example, an autoscaler asks for 6, then 8, then 7 servers while a rollout runs. Only the last list should be
/// executed afterwards, and not all three one after another.
pub(super) fn find_replaced_list<'c>(
    cluster: &'c Cluster,
    caller: &Caller,
    request: &Request,
) -> Option<&'c Arc<PlanRecord>> {
    if !request.lists_cluster() {
        return None;
    }
    let mut replaced = None;
    for open in cluster.open_plans().filter(|open| open.plan.author.is(&caller.actor.principal)) {
        // A repeated request gets its own open plan, and replaces none.
        if *open.request == *request {
            return None;
        }
        if open.request.lists_cluster() {
            replaced = Some(open);
        }
    }
    replaced
}
