//! Pauses, resumes, aborts, rolls back, retries or throttles a *rollout*, which is the execution of a plan.
//!
//! A pause, an abort and a rollback first enter `Pausing`, `Aborting` or `RollingBack`, because actions may still be
//! running on the servers. `end_when_idle` completes them once they have no work left.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Ack, ActionState, CauseCode, PlanId, Rejection, Rollout, RolloutState, RolloutVerb};

use super::acks::{check_rollback, resolve_action_acks};
use crate::state::apply::active::{
    active_rollout, active_rollout_mut, end_when_idle, invalid_rollout_state, rollout_outcome,
};
use crate::state::apply::{Context, Outcome, problems};
use crate::state::{AuditEvent, Cluster, SteerVerb};

/// Pauses, resumes, aborts or rolls back a rollout at the request of an operator.
pub(in crate::state::apply) fn steer(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    command: SteerVerb,
    acks: &BTreeSet<Ack>,
) -> Result<Outcome, Rejection> {
    let (verb, name) = match command {
        SteerVerb::Pause => (RolloutVerb::Pause, "pause"),
        SteerVerb::Resume => (RolloutVerb::Resume, "resume"),
        SteerVerb::Abort => (RolloutVerb::Abort, "abort"),
        SteerVerb::RollBack => (RolloutVerb::RollBack, "roll back"),
    };
    let rollout = active_rollout(cluster, id, name)?;
    // A running action can wait for an ack, for example when it meets a big key, or a node that seems to be dead.
    let action_acks = resolve_action_acks(cluster, acks)?;
    let state = match next_state(rollout, verb) {
        Some(state) => state,
        // A resume also delivers the acks for which an action in flight waits. That can happen in any state, even
        // during an abort or a rollback, so such a resume is accepted and leaves the state as it is.
        None if verb == RolloutVerb::Resume && !action_acks.is_empty() => rollout.state,
        None => return Err(invalid_rollout_state(rollout, name)),
    };
    if verb == RolloutVerb::RollBack {
        check_rollback(cluster, id, rollout, acks)?;
    }
    // After a report of lost keys, no more slots move until an operator has acknowledged the loss.
    let moves_slots = matches!(state, RolloutState::Running | RolloutState::RollingBack);
    if moves_slots
        && let Some(ack) = rollout.data_loss.required_ack()
        && !acks.contains(&ack)
    {
        return Err(Rejection::AcknowledgementMissing { plan: id.to_string(), missing: vec![ack] });
    }

    let rollout = active_rollout_mut(cluster, id)?;
    if moves_slots {
        // The check above has passed, so all reports so far count as acknowledged.
        rollout.data_loss.acknowledged = rollout.data_loss.reports.len();
    }
    enter_state(rollout, state, verb, context.reason);

    let in_flight = rollout.in_flight().count();
    let mut events = vec![AuditEvent::RolloutControlled { command, in_flight }];
    for (ack, event) in action_acks {
        cluster.record_mut(id)?.acks.insert(ack);
        events.push(event);
    }
    if matches!(command, SteerVerb::Abort | SteerVerb::RollBack) {
        // If a person stops a plan of the leader, the leader must not propose it again.
        problems::note_refusal(cluster, context, id);
    }
    Ok(end_when_idle(cluster, context, id, events))
}

/// Returns the rollout's state after the operator command `verb`, or `None` if the command is not allowed now.
fn next_state(rollout: &Rollout, verb: RolloutVerb) -> Option<RolloutState> {
    // A report of lost keys has blocked a rollback. Resuming must continue that rollback, and not the plan.
    if rollout.rollback_interrupted && verb == RolloutVerb::Resume {
        return Some(RolloutState::RollingBack);
    }
    // An operator must be able to keep a blocked rollout from resuming by itself.
    if verb == RolloutVerb::Pause && resumes_by_itself(rollout) {
        return Some(RolloutState::Pausing);
    }
    // A restore from a backup suspends an abort or a rollback. The operator continues it by resuming, or by repeating
    // the original command.
    let continues = match rollout.state {
        RolloutState::Aborting => matches!(verb, RolloutVerb::Resume | RolloutVerb::Abort),
        RolloutState::RollingBack => matches!(verb, RolloutVerb::Resume | RolloutVerb::RollBack),
        _ => false,
    };
    if rollout.restored && continues { Some(rollout.state) } else { rollout.state.after(verb) }
}

/// Returns whether the rollout is blocked by a cause that another attempt can end, so that [`retry`] resumes it. Other
/// causes, such as a full target, need an operator.
fn resumes_by_itself(rollout: &Rollout) -> bool {
    use CauseCode::{ActionFailed, ActionIncomplete, FencingFailed, MoverFailed, Outage, VerificationFailed};
    if rollout.state != RolloutState::Blocked || !rollout.data_loss.unacknowledged().is_empty() {
        return false;
    }
    let Some(cause) = &rollout.cause else { return false };
    matches!(cause.code, ActionFailed | ActionIncomplete | FencingFailed | MoverFailed | Outage | VerificationFailed)
}

/// Puts the rollout into the `state` to which `verb` leads, and clears what held it in its former state.
fn enter_state(rollout: &mut Rollout, state: RolloutState, verb: RolloutVerb, reason: Option<&str>) {
    match verb {
        RolloutVerb::Resume if state == RolloutState::Running => rollout.reason = None,
        // A resumed abort or rollback keeps its original reason.
        RolloutVerb::Resume => {}
        _ => rollout.reason = reason.map(str::to_owned),
    }
    rollout.state = state;
    rollout.cause = None;
    rollout.rollback_interrupted = false;
    rollout.restored = false;
    if state == RolloutState::Running {
        // Retry failed actions. Their errors remain in the audit log.
        rollout.actions.forget_failed();
    }
}

/// Retries failed actions and resumes a blocked rollout. This runs when the obstacle may be gone: an outage has ended,
/// a node has a new address, a shard has a new primary, or an urgent plan has finished.
///
/// Does nothing after a pause, a restore from backup or unacknowledged data loss, when only an operator may resume.
pub(in crate::state::apply) fn retry(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
) -> Result<Outcome, Rejection> {
    let rollout = active_rollout(cluster, id, "retry")?;
    if rollout.restored || !rollout.data_loss.unacknowledged().is_empty() {
        return Ok(Outcome::default());
    }
    if resumes_by_itself(rollout) {
        return steer(cluster, context, id, SteerVerb::Resume, &BTreeSet::new());
    }
    let has_failures = rollout.in_state(&[ActionState::Failed]).next().is_some();
    if rollout.state != RolloutState::Running || !has_failures {
        return Ok(Outcome::default());
    }
    let in_flight = rollout.in_flight().count();
    active_rollout_mut(cluster, id)?.actions.forget_failed();
    let event = AuditEvent::RolloutControlled { command: SteerVerb::Resume, in_flight };
    Ok(rollout_outcome(cluster, id, vec![event]))
}

/// Sets a rate in slots per second that is at most the plan's approved limit. `None` returns to that limit.
pub(in crate::state::apply) fn throttle(
    cluster: &mut Cluster,
    id: &PlanId,
    rate: Option<u32>,
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "throttle")?;
    let limit = cluster.plans[id].plan.limits.slots_per_second;
    if let Some(rate) = rate {
        if rate == 0 {
            return Err(Rejection::invalid("slots_per_second", &"must be at least 1; pause the rollout instead"));
        }
        if let Some(limit) = limit
            && rate > limit
        {
            let reason = format!("{rate} exceeds the approved limit of {limit}");
            return Err(Rejection::invalid("slots_per_second", &reason));
        }
    }
    active_rollout_mut(cluster, id)?.slots_per_second = rate;
    let event = match rate {
        Some(slots_per_second) => AuditEvent::ThrottleSet { slots_per_second },
        None => AuditEvent::ThrottleCleared { slots_per_second: limit },
    };
    Ok(rollout_outcome(cluster, id, vec![event]))
}
