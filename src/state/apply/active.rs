//! Helpers that look up a rollout and end it. A *rollout* is the execution of an approved plan.
//!
//! An operator can pause a rollout, abort it (stop and keep the finished moves), or roll it back (undo them). None of
//! these takes effect at once, because actions can still be running on the servers. The rollout first enters `Pausing`,
//! `Aborting` or `RollingBack`. Each handler that could finish the last piece of work therefore ends with
//! [`end_when_idle`], which moves the rollout on to its next state.
//!
//! The details depend on the cluster's *driver*, which executes the actions:
//!
//! - `redis` migrates keys. It alone can query the servers (the capability `observes_nodes`).
//! - `manual` lets external programs move the data. It and `redis` have the capability `moves_data`.
//! - `cache` changes a slot's owner as soon as the action starts. The action then stays in flight for the *overlap*, a
//!   period in which cache clients also read from the previous owner.
//! - `none` ends a rollout in the command that starts it.
//!
//! `RolloutVerb` and `PlanVerb` name state transitions. `state.after(verb)` returns the next state, or `None` if the
//! transition is not allowed.

use slotkeeper_core::domain::{Evidence, PlanId, PlanState, PlanVerb, Rejection, Rollout, RolloutState, RolloutVerb};

use super::discard::close_undo_log;
use super::review::plan_outcome;
use super::staleness::invalid_plan_state;
use super::{Context, Outcome};
use crate::state::{AuditEvent, Cluster, Event, PlanRecord};

/// Completes a pause, an abort or a rollback that has no work left, and builds the outcome of the command.
pub(super) fn end_when_idle(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    mut audit: Vec<AuditEvent>,
) -> Outcome {
    end_pause_when_idle(cluster, id);
    let rollout = cluster.plans[id].rollout.as_ref().expect("the plan has a rollout");
    if !must_end_later(cluster, context, id, rollout)
        && let Some(transition) = final_transition(rollout)
    {
        audit.extend(finish_rollout(cluster, context, id, transition));
    }
    rollout_outcome(cluster, id, audit)
}

/// Returns whether an abort or a rollback must stay unfinished even if it has no action left.
fn must_end_later(cluster: &Cluster, context: &Context<'_>, id: &PlanId, rollout: &Rollout) -> bool {
    // The leader first verifies the Redis nodes, and then ends the rollout with `Op::Complete`.
    if cluster.driver.capabilities().observes_nodes {
        return true;
    }
    // An urgent plan, such as a failover, has interrupted this rollout and is now the active one. The module `turns`
    // ends this rollout when it continues.
    if cluster.is_interrupted(id) {
        return true;
    }
    // The leader is still moving cached values to the new owners of these slots. Ending now would let the next plan
    // move the slots again, or remove their server.
    if !rollout.unmoved_values.is_empty() {
        return true;
    }
    // The end of a rollback removes the nodes that the plan has added, but cache clients read from them until the
    // overlap is over.
    let has_overlap = rollout.overlap_ends_at.is_some_and(|end| end > context.now);
    rollout.state == RolloutState::RollingBack && has_overlap
}

/// Takes a rollout from `Pausing` to `Paused` once no data is moving.
fn end_pause_when_idle(cluster: &mut Cluster, id: &PlanId) {
    let rollout = cluster.plans[id].rollout.as_ref().expect("the plan has a rollout");
    // Only a rollout that is `Pausing` has this transition.
    let Some(paused) = rollout.state.after(RolloutVerb::EndPause) else { return };
    // Without `moves_data`, a move in flight has changed its owner already and only waits for its overlap to end, so
    // the pause need not wait for it.
    if rollout.in_flight().next().is_none() || !cluster.driver.capabilities().moves_data {
        active_rollout_mut(cluster, id).expect("the plan exists").state = paused;
    }
}

/// If an abort or a rollback has no work left, returns the transitions that end the rollout and its plan, and the audit
/// event for that.
pub(super) fn final_transition(rollout: &Rollout) -> Option<(RolloutVerb, PlanVerb, AuditEvent)> {
    let idle = rollout.in_flight().next().is_none();
    // An action is *revertible* while it has an effect that a rollback must undo.
    let undone = !rollout.has_revertible();
    match rollout.state {
        RolloutState::Aborting if idle => Some((RolloutVerb::EndAbort, PlanVerb::Abort, AuditEvent::RolloutAborted)),
        RolloutState::RollingBack if idle && undone => {
            Some((RolloutVerb::EndRollBack, PlanVerb::RollBack, AuditEvent::RolloutRolledBack))
        }
        _ => None,
    }
}

/// Ends the rollout and its plan with the given transitions, and returns the audit events.
///
/// The start of a plan changes nodes and shards, for example by marking a node as draining, and keeps their former
/// values in an *undo log*. `close_undo_log` keeps these changes if the plan has completed, and takes them back
/// otherwise.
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
    // Clear what matters only to a running rollout. `restored` makes it wait for an operator after a restore from a
    // backup, `evidence` serves to detect lost keys, and `cause` says what is delaying it.
    rollout.restored = false;
    rollout.overlap_ends_at = None;
    rollout.evidence = Evidence::default();
    rollout.cause = None;
    cluster.active = None;
    std::iter::once(event).chain(close_undo_log(cluster, id)).collect()
}

/// Returns the plan's rollout. Fails if it has not started or has ended. `verb` names the caller's operation, such as
/// `stop`, for the error message.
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

/// Builds the outcome of a command that changed a rollout: its audit events, and the events that announce the change.
pub(super) fn rollout_outcome(cluster: &Cluster, id: &PlanId, audit: Vec<AuditEvent>) -> Outcome {
    let mut outcome = plan_outcome(cluster, id, audit);
    let state = cluster.plans[id].rollout.as_ref().expect("the plan has a rollout").state;
    let changed = Event::RolloutChanged { cluster: cluster.name.clone(), plan: id.clone(), state };
    // `plan_outcome` has added a `PlanChanged` event. Keep it only if the rollout has ended, because the plan stays
    // `Running` until then.
    if state.is_final() {
        outcome.events.push(changed);
    } else {
        outcome.events = vec![changed];
    }
    outcome
}
