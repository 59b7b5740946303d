//! Pauses, resumes, aborts, rolls back, retries or throttles a rollout, and checks the acknowledgements that an
//! operator gives for that.
//!
//! A pause, an abort and a rollback first enter `Pausing`, `Aborting` or `RollingBack`, because actions may still be
//! running on the servers. `end_when_idle` completes them once they have no work left.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    Ack, ActionKind, ActionState, Activity, Cause, CauseCode, Exposure, FindingCode, NodeId, PlanId, PlanState,
    PlanVerb, Rejection, Remedy, Rollout,
};

use super::block;
use crate::state::apply::active::{active_rollout, active_rollout_mut, change_rollout_state, end_when_idle};
use crate::state::apply::review::plan_outcome;
use crate::state::apply::staleness::invalid_plan_state;
use crate::state::apply::{Context, Outcome, problems};
use crate::state::effects::name_exposure;
use crate::state::{AuditEvent, Cluster, PlanRecord, SteerVerb};

/// The ack that an operator must give to roll back a cache cluster with plain keys. The slots return to their previous
/// owners, where clients may then find outdated values.
const STALE_CACHE: Ack = Ack::Check(FindingCode::StaleCache);

/// Pauses, resumes, aborts or rolls back a rollout at the request of an operator.
pub(in crate::state::apply) fn steer(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    command: SteerVerb,
    acks: &BTreeSet<Ack>,
) -> Result<Outcome, Rejection> {
    let name = match command {
        SteerVerb::Pause => "pause",
        SteerVerb::Resume => "resume",
        SteerVerb::Abort => "abort",
        SteerVerb::RollBack => "roll back",
    };
    let rollout = active_rollout(cluster, id, name)?;
    let record = &cluster.plans[id];
    // A running action can wait for an ack, for example when it meets a big key, or a node that seems to be dead.
    let action_acks = resolve_action_acks(cluster, acks)?;
    let verb = choose_verb(record, rollout, command);
    let (verb, state) = match record.state_without_interruption().after(verb) {
        Some(state) => (Some(verb), state),
        // A resume also delivers the acks for which an action in flight waits. That can happen in any state, even
        // during an abort or a rollback, so such a resume is accepted and leaves the state as it is.
        None if command == SteerVerb::Resume && !action_acks.is_empty() => (None, record.state_without_interruption()),
        None => return Err(invalid_plan_state(id, record.state(), name)),
    };
    if command == SteerVerb::RollBack {
        check_rollback(cluster, id, rollout, acks)?;
    }
    // After a report of lost keys, no more slots move until an operator has acknowledged the loss.
    let moves_slots = matches!(state, PlanState::Running(Activity::Moving | Activity::RollingBack));
    if moves_slots
        && let Some(ack) = rollout.data_loss.required_ack()
        && !acks.contains(&ack)
    {
        return Err(Rejection::AcknowledgementMissing { plan: id.to_string(), missing: vec![ack] });
    }

    change_rollout_state(cluster, id, verb, name)?;
    let rollout = active_rollout_mut(cluster, id)?;
    if moves_slots {
        // The check above has passed, so all reports so far count as acknowledged.
        rollout.data_loss.acknowledged = rollout.data_loss.reports.len();
    }
    enter_state(rollout, state, command, context.reason);

    let in_flight = rollout.in_flight().count();
    let mut events = vec![AuditEvent::RolloutControlled { command, in_flight }];
    for (ack, event) in action_acks {
        cluster.record_mut(id)?.acks.insert(ack);
        events.push(event);
    }
    if command == SteerVerb::Resume {
        events.extend(accept_new_risks(cluster, id, acks)?);
        events.extend(stop_for_new_risk(cluster, id)?);
    }
    if matches!(command, SteerVerb::Abort | SteerVerb::RollBack) {
        // If a person stops a plan of the leader, the leader must not propose it again.
        problems::note_refusal(cluster, context, id);
    }
    Ok(end_when_idle(cluster, context, id, events))
}

/// Adds those new exposures to the accepted ones that `acks` name. An acknowledgement covers only what holds now.
fn accept_new_risks(cluster: &mut Cluster, id: &PlanId, acks: &BTreeSet<Ack>) -> Result<Vec<AuditEvent>, Rejection> {
    let record = cluster.record(id)?;
    let mut events = Vec::new();
    for (shard, exposure) in cluster.list_new_exposures(record, &record.acks) {
        let ack = name_exposure(exposure);
        if acks.contains(&ack) {
            cluster.record_mut(id)?.exposures.insert(shard, exposure);
            events.push(AuditEvent::RiskAcknowledged { ack });
        }
    }
    Ok(events)
}

/// Blocks a running rollout whose remaining actions would now do more than was approved. A plan that has not started is
/// stale for the same reason. Every path on which a rollout goes on after a change of its nodes ends here.
pub(in crate::state::apply) fn stop_for_new_risk(
    cluster: &mut Cluster,
    id: &PlanId,
) -> Result<Vec<AuditEvent>, Rejection> {
    let record = cluster.record(id)?;
    if record.state() != PlanState::Running(Activity::Moving) {
        return Ok(Vec::new());
    }
    let Some((shard, exposure)) = cluster.list_new_exposures(record, &record.acks).pop_first() else {
        return Ok(Vec::new());
    };
    let cause = Cause::new(CauseCode::NewRisk, cluster.describe_exposure(&shard, exposure));
    let cause = Cause { needs_decision: true, ..cause }.with_remedy(Remedy::AcceptRisk(name_exposure(exposure)));
    Ok(block(cluster, id, &cause)?.audit)
}

fn choose_verb(record: &PlanRecord, rollout: &Rollout, command: SteerVerb) -> PlanVerb {
    match command {
        SteerVerb::Pause if record.is_retryable() => PlanVerb::PauseBlocked,
        SteerVerb::Pause => PlanVerb::Pause,
        SteerVerb::Resume => PlanVerb::Resume(rollout.direction),
        SteerVerb::Abort => PlanVerb::Abort,
        SteerVerb::RollBack => PlanVerb::RollBack,
    }
}

/// Clears what held the rollout in its former state, now that `command` has led to `state`.
fn enter_state(rollout: &mut Rollout, state: PlanState, command: SteerVerb, reason: Option<&str>) {
    match command {
        SteerVerb::Resume if state == PlanState::Running(Activity::Moving) => rollout.reason = None,
        // A resumed abort or rollback keeps its original reason.
        SteerVerb::Resume => {}
        _ => rollout.reason = reason.map(str::to_owned),
    }
    rollout.cause = None;
    rollout.lease_delays.clear();
    if state == PlanState::Running(Activity::Moving) {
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
    let state = cluster.plans[id].state_without_interruption();
    if state.is_restored() || !rollout.data_loss.unacknowledged().is_empty() {
        return Ok(Outcome::default());
    }
    // An urgent plan can have given the shard another replica.
    let record = &cluster.plans[id];
    let is_risk_gone = record.is_blocked_by_new_risk() && cluster.list_new_exposures(record, &record.acks).is_empty();
    if is_risk_gone || record.is_retryable() {
        return steer(cluster, context, id, SteerVerb::Resume, &BTreeSet::new());
    }
    let has_failures = rollout.in_state(&[ActionState::Failed]).next().is_some();
    if state != PlanState::Running(Activity::Moving) || !has_failures {
        return Ok(Outcome::default());
    }
    let in_flight = rollout.in_flight().count();
    active_rollout_mut(cluster, id)?.actions.forget_failed();
    let event = AuditEvent::RolloutControlled { command: SteerVerb::Resume, in_flight };
    Ok(plan_outcome(cluster, id, vec![event]))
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
    Ok(plan_outcome(cluster, id, vec![event]))
}

/// Checks that what the rollout has done so far can be undone, and that the operator accepts the risk of that.
fn check_rollback(cluster: &Cluster, id: &PlanId, rollout: &Rollout, acks: &BTreeSet<Ack>) -> Result<(), Rejection> {
    let body = &cluster.plans[id].plan.body;
    let mut has_removed = false;
    let mut has_assigned = false;
    for action in &body.actions {
        // Only the actions that have begun, and were not skipped as obsolete, have an effect to undo.
        let Some(state) = rollout.state_of(action.id).filter(|_| !rollout.is_obsolete(action.id)) else { continue };
        match action.kind {
            ActionKind::Remove { .. } => has_removed = true,
            ActionKind::AssignSlots { .. } => has_assigned |= state.is_in_flight() || rollout.is_revertible(action.id),
            _ => {}
        }
    }
    // Slots cannot return to a removed node. A plan that only removes nodes has no slots to return.
    if has_removed && !body.is_removal() {
        return Err(Rejection::conflict(format!(
            "cannot roll back plan {id}: it has begun to remove the drained nodes; let the rollout finish, or abort it"
        )));
    }
    // Assigned slots had no live owner, so their data has nowhere to return to.
    if has_assigned && cluster.driver.capabilities().moves_data {
        return Err(Rejection::conflict(format!(
            "cannot roll back plan {id}: no node could take the data that was written to the assigned slots; let the \
             rollout finish, or abort it"
        )));
    }
    let has_progress =
        rollout.in_state(&[ActionState::Begun, ActionState::Done, ActionState::Reverting]).next().is_some();
    if has_progress && cluster.can_revive_values() && !acks.contains(&STALE_CACHE) {
        return Err(Rejection::AcknowledgementMissing { plan: id.to_string(), missing: vec![STALE_CACHE] });
    }
    let single_node = name_exposure(Exposure::NoReplica);
    if removes_last_replica(cluster, &cluster.plans[id], rollout) && !acks.contains(&single_node) {
        return Err(Rejection::AcknowledgementMissing { plan: id.to_string(), missing: vec![single_node] });
    }
    Ok(())
}

/// Returns whether a rollback would leave a shard without a replica that had one before the plan. The shard has then
/// lost a node meanwhile, and relies on those that the plan has added.
fn removes_last_replica(cluster: &Cluster, record: &PlanRecord, rollout: &Rollout) -> bool {
    if !cluster.driver.capabilities().moves_data {
        return false;
    }
    let added = record.effects().admitted;
    let is_given_up = |node: &NodeId| cluster.is_lost(node) || record.acks.contains(&Ack::LostNode(node.clone()));
    for action in &record.plan.body.actions {
        let ActionKind::Join { node, replica_of: Some(id) } = &action.kind else { continue };
        let (Some(planned), Some(shard)) = (record.plan.nodes.get(id), cluster.shards.get(id)) else { continue };
        let has_copy = rollout.state_of(action.id) == Some(ActionState::Done) && !is_given_up(node);
        let before = planned.iter().filter(|node| !added.contains_key(&node.id)).count();
        let after = shard.value.nodes().filter(|node| !added.contains_key(node) && !is_given_up(node)).count();
        if has_copy && before > 1 && after <= 1 {
            return true;
        }
    }
    false
}

/// Returns those of `acks` for which an action in flight can wait, each with its audit event. An ack can name its node
/// by a prefix of the ID, which this expands.
fn resolve_action_acks(cluster: &Cluster, acks: &BTreeSet<Ack>) -> Result<Vec<(Ack, AuditEvent)>, Rejection> {
    let mut resolved = Vec::new();
    for ack in acks.iter().filter(|ack| ack.answers_action()) {
        let Some(prefix) = ack.node() else {
            resolved.push((ack.clone(), AuditEvent::RiskAcknowledged { ack: ack.clone() }));
            continue;
        };
        let node = resolve_node_prefix(cluster, prefix)?;
        resolved.push(match ack {
            Ack::DiscardValues(_) => (Ack::DiscardValues(node.clone()), AuditEvent::ValueLossAcknowledged { node }),
            _ => (Ack::LostNode(node.clone()), AuditEvent::NodeLossAcknowledged { node }),
        });
    }
    Ok(resolved)
}

/// Returns the only node whose ID starts with `prefix`.
fn resolve_node_prefix(cluster: &Cluster, prefix: &NodeId) -> Result<NodeId, Rejection> {
    let mut matches = cluster.nodes.keys().filter(|node| node.as_str().starts_with(prefix.as_str()));
    match (matches.next(), matches.next()) {
        (Some(node), None) => Ok(node.clone()),
        _ => Err(Rejection::invalid("acks", &format!("expected the id of one node, got {prefix}"))),
    }
}
