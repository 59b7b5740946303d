//! Helpers that look up a rollout and end it.
//!
//! An operator can pause a rollout, abort it or roll it back. None of these takes effect at once, because actions can
//! still be running on the servers. The rollout first enters `Pausing`, `Aborting` or `RollingBack`. Each handler that
//! could finish the last piece of work therefore ends with [`end_when_idle`], which moves the rollout on to its next
//! state.
//!
//! The details depend on the cluster's driver:
//!
//! - `redis` migrates keys. It alone can query the servers (the capability `observes_nodes`).
//! - `manual` lets external programs move the data. It and `redis` have the capability `moves_data`.
//! - `cache` changes a slot's owner as soon as the action starts. The action then stays in flight for the overlap.
//! - `none` ends a rollout in the command that starts it.

use slotkeeper_core::domain::{
    ActionKind, ActionProgress, ActionState, Activity, DataLoss, Evidence, PlanId, PlanState, PlanVerb, Rejection,
    Rollout, Shortfall, ShortfallCode, StopReason,
};

use super::discard::close_undo_log;
use super::review::plan_outcome;
use super::staleness::invalid_plan_state;
use super::{Context, Outcome};
use crate::state::{AuditEvent, Cluster, PlanRecord};

/// Completes a pause, an abort or a rollback that has no work left, and builds the outcome of the command.
pub(super) fn end_when_idle(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    mut audit: Vec<AuditEvent>,
) -> Outcome {
    end_pause_when_idle(cluster, id);
    reopen_failed_joins(cluster, id);
    let record = &cluster.plans[id];
    let rollout = record.rollout.as_ref().expect("the plan has a rollout");
    if !must_end_later(cluster, context, id, rollout)
        && let Some(event) = find_early_end(record)
    {
        audit.extend(finish_rollout(cluster, context, id, event));
    }
    plan_outcome(cluster, id, audit)
}

/// Lets a rollback undo a join that has failed after its server had become a member, as during its first copy.
fn reopen_failed_joins(cluster: &mut Cluster, id: &PlanId) {
    let record = &cluster.plans[id];
    let Some(rollout) = record.rollout.as_ref().filter(|rollout| rollout.is_rolling_back()) else { return };
    let mut joins = Vec::new();
    for action in &record.plan.body.actions {
        if let ActionKind::Join { node, .. } = &action.kind
            && rollout.state_of(action.id) == Some(ActionState::Failed)
            && cluster.nodes.contains_key(node)
            && cluster.has_joined(node)
        {
            let progress = rollout.actions[&action.id].clone();
            joins.push((action.id, ActionProgress { state: ActionState::Stopped, error: None, ..progress }));
        }
    }
    for (action, progress) in joins {
        active_rollout_mut(cluster, id).expect("the rollout is unfinished").actions.insert(action, progress);
    }
}

/// Returns whether an abort or a rollback must stay unfinished even if it has no action left.
fn must_end_later(cluster: &Cluster, context: &Context<'_>, id: &PlanId, rollout: &Rollout) -> bool {
    // The leader first verifies the Redis nodes, and then ends the rollout with `Op::Complete`.
    if cluster.driver.capabilities().observes_nodes {
        return true;
    }
    // An urgent plan, such as a failover, has interrupted this rollout and is now the active one. The module `queue`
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
    rollout.is_rolling_back() && has_overlap
}

/// Takes a rollout from `Pausing` to `Paused` once no data is moving.
fn end_pause_when_idle(cluster: &mut Cluster, id: &PlanId) {
    let rollout = cluster.plans[id].rollout.as_ref().expect("the plan has a rollout");
    if cluster.plans[id].state() != PlanState::Running(Activity::Pausing) {
        return;
    }
    // Without `moves_data`, a move in flight has changed its owner already and only waits for its overlap to end, so
    // the pause need not wait for it.
    if rollout.in_flight().next().is_none() || !cluster.driver.capabilities().moves_data {
        change_rollout_state(cluster, id, Some(PlanVerb::EndPause), "pause").expect("the rollout is pausing");
    }
}

/// If an abort or a rollback has no work left, returns the audit event for its end.
pub(super) fn find_early_end(record: &PlanRecord) -> Option<AuditEvent> {
    let rollout = record.rollout.as_ref()?;
    let idle = rollout.in_flight().next().is_none();
    // A rollback is complete when no action has an effect left to undo.
    let undone = !rollout.has_revertible();
    match record.state() {
        PlanState::Running(Activity::Aborting) if idle => Some(AuditEvent::RolloutAborted),
        PlanState::Running(Activity::RollingBack) if idle && undone => Some(AuditEvent::RolloutRolledBack),
        _ => None,
    }
}

/// Ends the rollout, and returns the audit events, of which `event` is the first.
///
/// `close_undo_log` keeps the plan's changes to nodes and shards if the plan has completed, and takes them back
/// otherwise.
pub(super) fn finish_rollout(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    event: AuditEvent,
) -> Vec<AuditEvent> {
    let record = cluster.record_mut(id).expect("the caller checked that the plan exists");
    record.change_state(PlanVerb::EndRollout, "end").expect("the caller checked the transition");
    let rollout = record.rollout.as_mut().expect("the plan is running");
    rollout.ended_at = Some(context.now);
    // Clear what matters only to a running rollout. `evidence` serves to detect lost keys, and `cause` says what
    // is delaying it.
    rollout.overlap_ends_at = None;
    rollout.evidence = Evidence::default();
    rollout.cause = None;
    cluster.active = None;
    let mut audit = vec![event];
    audit.extend(close_undo_log(cluster, id));
    conclude_if_known(cluster.record_mut(id).expect("the plan exists"));
    audit
}

/// Ends a plan whose rollout has just completed, if the leader need not verify it: the rollout has already shown that
/// the request fails, or the plan has no `expectation`.
fn conclude_if_known(record: &mut PlanRecord) {
    if !record.awaits_verdict() {
        return;
    }
    let rollout = record.rollout.as_ref().expect("the plan has run");
    let mut shortfalls = Vec::from_iter(describe_loss(&rollout.data_loss));
    shortfalls.append(&mut record.shortfalls);
    if !shortfalls.is_empty() || record.derivation.expectation.is_none() {
        record.conclude(shortfalls).expect("the plan is verifying");
    }
}

fn describe_loss(loss: &DataLoss) -> Option<Shortfall> {
    let evidence = &loss.reports.last()?.evidence;
    Some(if loss.is_certain() {
        ShortfallCode::DataLoss.with(format!("the rollout has lost keys; its last report is: {evidence}"))
    } else {
        ShortfallCode::PossibleDataLoss.with(format!("the rollout may have lost keys: {evidence}"))
    })
}

/// Applies `verb` to the state that an unfinished rollout has apart from an interruption. A rollout that has yielded to
/// other work is stopped afterwards, and no other. `name` is the operation, for the error.
pub(super) fn change_rollout_state(
    cluster: &mut Cluster,
    id: &PlanId,
    verb: Option<PlanVerb>,
    name: &str,
) -> Result<(), Rejection> {
    let direction = active_rollout(cluster, id, name)?.direction;
    let is_interrupted = cluster.is_interrupted(id);
    let record = cluster.record_mut(id)?;
    if record.state() == PlanState::Stopped(StopReason::Interrupted) {
        record.change_state(PlanVerb::EndInterruption(direction), name)?;
    }
    if let Some(verb) = verb {
        record.change_state(verb, name)?;
    }
    // A rollout that has stopped for another reason keeps that reason.
    if is_interrupted && record.state().after(PlanVerb::Interrupt).is_some() {
        record.change_state(PlanVerb::Interrupt, name)?;
    }
    Ok(())
}

/// Returns the plan's rollout. Fails if it has not started or has ended. `verb` names the caller's operation, such as
/// `stop`, for the error message.
pub(super) fn active_rollout<'a>(cluster: &'a Cluster, id: &PlanId, verb: &str) -> Result<&'a Rollout, Rejection> {
    let record = cluster.record(id)?;
    match &record.rollout {
        Some(rollout) if record.state().is_rolling_out() => Ok(rollout),
        _ => Err(invalid_plan_state(id, record.state(), verb)),
    }
}

pub(super) fn active_rollout_mut<'a>(cluster: &'a mut Cluster, id: &PlanId) -> Result<&'a mut Rollout, Rejection> {
    let record: &mut PlanRecord = cluster.record_mut(id)?;
    Ok(record.rollout.as_mut().expect("the caller checked that the plan has a rollout"))
}
