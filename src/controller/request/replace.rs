//! Finds the open plan that a new request replaces. Its author can *amend* a plan by naming it with `--replaces`, and a
//! new list of the cluster's servers replaces their previous list. Performs no I/O.

use std::sync::Arc;

use slotkeeper_core::domain::{Closure, PlanId, PlanState, Rejection};

use crate::controller::{Caller, Cluster, PlanRecord, Request};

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
    let superseded = cluster.plans.get(id).filter(|old| old.state == PlanState::Closed(Closure::Superseded));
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
/// executed afterwards, and not all three in turn.
pub(super) fn find_replaced_list<'c>(
    cluster: &'c Cluster,
    caller: &Caller,
    request: &Request,
) -> Option<&'c Arc<PlanRecord>> {
    if !lists_cluster(request) {
        return None;
    }
    let mut replaced = None;
    for open in cluster.open_plans().filter(|open| open.plan.author.is(&caller.actor.principal)) {
        // A repeated request gets its own open plan, and replaces none.
        if *open.request == *request {
            return None;
        }
        if lists_cluster(&open.request) {
            replaced = Some(open);
        }
    }
    replaced
}

/// Returns whether `request` has a list of the cluster's servers, as from a cluster file.
fn lists_cluster(request: &Request) -> bool {
    request.patch().is_some_and(|patch| patch.layout.is_some())
}
