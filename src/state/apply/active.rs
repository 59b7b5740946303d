//! Finds and ends a cluster's active rollout. Both `rollout` and `actions` build on these steps.

use slotkeeper_core::domain::{Evidence, PlanId, PlanState, PlanVerb, Rejection, Rollout, RolloutState, RolloutVerb};

use super::discard::close_undo_log;
use super::review::plan_outcome;
use super::staleness::invalid_plan_state;
use super::{Context, Outcome};
use crate::state::{AuditEvent, Cluster, Event, PlanRecord};

/// Completes a pause, an abort or a rollback that has no work left. With a driver that can query nodes, an abort or a
/// rollback stays active: the executor verifies the nodes first and then ends it. An interrupted rollout ends only when
/// it has its turn again.
pub(super) fn end_when_idle(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    mut audit: Vec<AuditEvent>,
) -> Outcome {
    end_pause_when_idle(cluster, id);
    let rollout = cluster.plans[id].rollout.as_ref().expect("the plan has a rollout");
    // The end of a rollback removes the nodes from which clients read during an overlap. The executor ends it later.
    let has_overlap = rollout.overlap_ends_at.is_some_and(|end| end > context.now);
    let is_rolling_back = rollout.state == RolloutState::RollingBack;
    // The next plan could move the slots again, or remove the server that still has their values.
    let has_unmoved_values = !rollout.unmoved_values.is_empty();
    let must_wait = cluster.is_interrupted(id) || has_unmoved_values || is_rolling_back && has_overlap;
    if !cluster.driver.capabilities().observes_nodes
        && !must_wait
        && let Some(transition) = final_transition(rollout)
    {
        audit.extend(finish_rollout(cluster, context, id, transition));
    }
    rollout_outcome(cluster, id, audit)
}

fn end_pause_when_idle(cluster: &mut Cluster, id: &PlanId) {
    let rollout = cluster.plans[id].rollout.as_ref().expect("the plan has a rollout");
    let Some(paused) = rollout.state.after(RolloutVerb::EndPause) else { return };
    // A cache move in flight has changed its owner already, and only waits for its overlap to end.
    if rollout.in_flight().next().is_none() || !cluster.driver.capabilities().moves_data {
        active_rollout_mut(cluster, id).expect("the plan exists").state = paused;
    }
}

/// Returns the transition that ends an abort or rollback, if no work is left.
pub(super) fn final_transition(rollout: &Rollout) -> Option<(RolloutVerb, PlanVerb, AuditEvent)> {
    let idle = rollout.in_flight().next().is_none();
    let undone = !rollout.has_revertible();
    match rollout.state {
        RolloutState::Aborting if idle => Some((RolloutVerb::EndAbort, PlanVerb::Abort, AuditEvent::RolloutAborted)),
        RolloutState::RollingBack if idle && undone => {
            Some((RolloutVerb::EndRollBack, PlanVerb::RollBack, AuditEvent::RolloutRolledBack))
        }
        _ => None,
    }
}

pub(super) fn finish_rollout(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    (verb, plan_verb, event): (RolloutVerb, PlanVerb, AuditEvent),
) -> Vec<AuditEvent> {
    let record = cluster.record_mut(id).expect("the caller checked that the plan exists");
    record.state = record.state.after(plan_verb).expect("the plan is running");
    let rollout = record.rollout.as_mut().expect("the plan is running");
    rollout.state = rollout.state.after(verb).expect("the caller checked the transition");
    rollout.ended_at = Some(context.now);
    rollout.restored = false;
    rollout.overlap_ends_at = None;
    rollout.evidence = Evidence::default();
    rollout.cause = None;
    cluster.active = None;
    std::iter::once(event).chain(close_undo_log(cluster, id)).collect()
}

/// Returns the plan's rollout. Fails if it has not started or has ended.
pub(super) fn active_rollout<'a>(cluster: &'a Cluster, id: &PlanId, verb: &str) -> Result<&'a Rollout, Rejection> {
    let record = cluster.record(id)?;
    match &record.rollout {
        Some(rollout) if record.state == PlanState::Running => Ok(rollout),
        Some(rollout) => Err(invalid_rollout_state(rollout, verb)),
        None => Err(invalid_plan_state(id, record.state, verb)),
    }
}

pub(super) fn active_rollout_mut<'a>(cluster: &'a mut Cluster, id: &PlanId) -> Result<&'a mut Rollout, Rejection> {
    let record: &mut PlanRecord = cluster.record_mut(id)?;
    Ok(record.rollout.as_mut().expect("the caller checked that the plan has a rollout"))
}

pub(super) fn invalid_rollout_state(rollout: &Rollout, verb: &str) -> Rejection {
    let plan = rollout.plan.to_string();
    let state = rollout.state.as_str().to_owned();
    Rejection::RolloutState { plan, state, verb: verb.to_owned() }
}

/// Builds the outcome of a command that changed a rollout.
pub(super) fn rollout_outcome(cluster: &Cluster, id: &PlanId, audit: Vec<AuditEvent>) -> Outcome {
    let mut outcome = plan_outcome(cluster, id, audit);
    let state = cluster.plans[id].rollout.as_ref().expect("the plan has a rollout").state;
    let changed = Event::RolloutChanged { cluster: cluster.name.clone(), plan: id.clone(), state };
    if state.is_final() {
        outcome.events.push(changed);
    } else {
        outcome.events = vec![changed];
    }
    outcome
}
