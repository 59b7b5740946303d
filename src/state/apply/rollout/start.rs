//! Starts the execution of a plan: applies its changes to nodes and shards, and creates its rollout.
//!
//! With the driver `none`, the same command also runs all actions and gives the verdict. Clients therefore see only the
//! slot table before the plan and the one after it.

use std::sync::Arc;

use slotkeeper_core::domain::{ActionState, HealthStatus, PlanId, PlanVerb, Rejection, Rollout, SHORTFALLS_MAX};

use super::complete;
use crate::state::apply::active::active_rollout;
use crate::state::apply::edit::apply_changes;
use crate::state::apply::{Context, Outcome, actions, health, review, roll};
use crate::state::{AuditEvent, Cluster};

/// Starts the rollout of the plan that is next in the queue. Only `turns::take_turns` calls this.
pub(in crate::state::apply) fn start(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
) -> Result<Outcome, Rejection> {
    let starter = cluster.plans[id].start_by.clone().expect("the plan is queued");
    let context = &Context { by: &starter, ..*context };
    let mut outcome = open_rollout(cluster, context, id)?;

    let capabilities = cluster.driver.capabilities();
    if capabilities.runs_at_once {
        outcome.audit.extend(actions::finish_pending(cluster, context, id)?);
    }
    // A plan without actions has nothing left to do either, and neither has the failover of a cache.
    let done = active_rollout(cluster, id, "complete")?.in_state(&[ActionState::Done]).count();
    let plan = &cluster.plans[id].plan;
    if done == plan.body.actions.len() && (capabilities.runs_at_once || done == 0 || plan.author.is_system()) {
        outcome.append(complete(cluster, context, id)?);
    }
    if capabilities.runs_at_once {
        health::record_new_workers(cluster, context, id);
        outcome.audit.extend(conclude_at_once(cluster, context, id)?);
    }
    Ok(outcome)
}

/// Gives the verdict on a plan that has just run at once, from the recorded health of the nodes that its request lists.
/// A request that needs a follow-up is left to the leader.
fn conclude_at_once(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Vec<AuditEvent>, Rejection> {
    let record = cluster.record(id)?;
    let Some(expectation) = &record.derivation.expectation else { return Ok(Vec::new()) };
    if expectation.follow_up.is_some() || !record.awaits_verdict() {
        return Ok(Vec::new());
    }
    let mut shortfalls = Vec::new();
    for node in expectation.nodes.iter().filter(|node| cluster.health_status(node) == HealthStatus::Unhealthy) {
        shortfalls.extend(cluster.describe_listed_outage(node));
    }
    shortfalls.truncate(SHORTFALLS_MAX);
    Ok(review::conclude(cluster, context, id, &shortfalls)?.audit)
}

/// Applies the changes of an approved plan and creates its rollout, which is active afterwards.
fn open_rollout(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
    // `derivation` has what the controller has derived from the user's request, such as the nodes to add or to drain.
    let derivation = Arc::clone(&cluster.record(id)?.derivation);
    let mut audit = apply_changes(cluster, &derivation.changes)?.audit;
    // If the leader has proposed this plan to fail dead nodes over, note that they should return to service when they
    // recover.
    cluster.mark_ejected(id);
    let approvals = cluster.record(id)?.approvals.len();
    health::note_unreviewed_shares(cluster, approvals);
    let record = cluster.record_mut(id)?;
    record.state = record.state.after(PlanVerb::Start).expect("a queued plan is approved");
    // Some requests need a further plan after this one. The leader starts that in the name of the user who has started
    // this one, which `start_by` stores from here on.
    record.start_by = derivation.starts_on_approval.then(|| context.by.clone());
    record.start_delay = None;
    record.rollout = Some(Rollout::new(id.clone(), context.by.principal.clone(), context.now));
    let body = &record.plan.body;
    audit.insert(0, AuditEvent::RolloutStarted { actions: body.actions.len(), slots: body.touched() });
    cluster.active = Some(id.clone());
    // If the plan belongs to a rolling restart, its approvals also cover the later plans of that restart.
    roll::record_start(cluster, id, context.now);
    let mut outcome = review::plan_outcome(cluster, id, audit);
    if !cluster.driver.capabilities().moves_data {
        // Only the drivers `redis` and `manual` move data. For the others, such as `cache`, a new owner is only a
        // change of the slot table, so slots without a live owner get one in this same log entry.
        outcome.audit.extend(actions::restore_service(cluster, context, id)?);
    }
    Ok(outcome)
}
