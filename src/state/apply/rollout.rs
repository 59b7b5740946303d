//! Applies the Raft commands that change a rollout as a whole. A *plan* lists actions, such as slot moves, and a
//! *rollout* is its execution. The *executor* is the task on the leader that runs the actions. The module `actions`
//! applies the commands for single actions.
//!
//! - [`start`] applies the plan's changes to nodes and shards, and creates the rollout.
//! - Operators pause, resume, abort or roll it back with [`steer`], and slow it down with [`throttle`].
//! - The executor reports why the rollout waits (its *cause*) with [`set_cause`]. With [`block`], it also stops new
//!   actions from beginning, until [`retry`] or an operator resumes the rollout.
//! - The executor records the key counts and replication offsets of the targets (the *evidence*). If a target restarts
//!   or fails over, any later leader can compare with them and detect lost keys.
//! - [`complete`] ends the rollout after the executor has verified the result.
//!
//! An *ack* is an operator's acknowledgement of a named risk, given with `--ack NAME`. Some commands are rejected
//! without one.
//!
//! One rollout is active at a time. An *urgent* plan, such as the replacement of a dead primary, interrupts it, and it
//! continues afterwards. Its actions that can then no longer run or be undone are *obsolete*, and are skipped.
//!
//! `state.after(verb)` looks a transition up in the table of plan or rollout states, and returns `None` if it is not
//! allowed. A rollout is *restored* if it comes from a backup, and then does nothing until an operator steers it.
//! `end_when_idle` completes a pause, an abort or a rollback if no action is in flight. Each handler returns an
//! `Outcome`: the audit records and the events that announce the change.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{
    Ack, ActionId, ActionKind, ActionState, Arrival, Cause, CauseCode, Checkpoint, DataLossReport, FindingCode,
    Migrated, NodeId, Plan, PlanId, PlanVerb, Rejection, Rollout, RolloutState, RolloutVerb, ShardId, TargetMemory,
};

use super::active::{
    active_rollout, active_rollout_mut, end_when_idle, final_transition, finish_rollout, invalid_rollout_state,
    rollout_outcome,
};
use super::edit::apply_changes;
use super::policy::check_policy;
use super::staleness::{check_startable, invalid_plan_state};
use super::{Context, Outcome, TEXT_MAX_BYTES, actions, roll};
use crate::state::{AuditEvent, Cluster, SteerVerb};

/// The ack that an operator must give to roll back a cache cluster with *plain keys*, which do not change when their
/// slot changes its owner. The slots return to their previous owners, where clients may then find outdated values.
const STALE_CACHE: Ack = Ack::Check(FindingCode::StaleCache);
/// Maximum number of warnings stored on a rollout. The audit log has all of them.
const WARNINGS_MAX: usize = 16;

/// Starts the rollout of an approved plan. This is the first command with which the plan changes the cluster.
pub(super) fn start(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
    let record = cluster.record(id)?;
    let state = record.state.after(PlanVerb::Start).ok_or_else(|| invalid_plan_state(id, record.state, "start"))?;
    // No other rollout may be active. Only an urgent plan may start while others are interrupted.
    cluster.ensure_turn(record)?;
    check_startable(cluster, record, context.now, "start")?;
    // `check_policy` returns whether the present policy lets the plan run without an approval.
    if record.approvals.is_empty() && !check_policy(cluster, &record.plan)? {
        let reason = "it was approved automatically, but the policy now requires an approval";
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes: vec![reason.to_owned()] });
    }

    // `derivation` has what the controller has derived from the user's request, such as the nodes to add or to drain.
    let derivation = Arc::clone(&record.derivation);
    let mut audit = apply_changes(cluster, &derivation.changes)?.audit;
    // If the leader has proposed this plan to fail dead nodes over, note that they should return to service when they
    // recover.
    cluster.mark_ejected(id);
    let record = cluster.record_mut(id)?;
    record.state = state;
    // Some requests need a further plan after this one. The leader starts that in the name of the user who has started
    // this one, which `start_by` stores from here on.
    record.start_by = derivation.starts_follow_up.then(|| context.by.clone());
    record.start_delay = None;
    record.rollout = Some(Rollout::new(id.clone(), context.by.principal.clone(), context.now));
    let body = &record.plan.body;
    audit.insert(0, AuditEvent::RolloutStarted { actions: body.actions.len(), slots: body.touched() });
    cluster.active = Some(id.clone());
    // If the plan belongs to a rolling restart, its approvals also cover the later plans of that restart.
    roll::record_start(cluster, id, context.now);
    let mut outcome = rollout_outcome(cluster, id, audit);
    if !cluster.driver.capabilities().moves_data {
        // Only the drivers `redis` and `manual` move data. For the others, such as `cache`, a new owner is only a
        // change of the slot table, so slots without a live owner get one in this same log entry.
        outcome.audit.extend(actions::restore_service(cluster, context, id)?);
    }
    outcome.events.insert(0, cluster.plan_changed(id));
    Ok(outcome)
}

/// Aborts the active rollout of a cache cluster, if any, within this log entry. An automatic failover uses this to drop
/// the actions of its plan that go beyond the failover.
///
/// Moves in flight count as finished. Clients can still fetch their values from the previous owners for the usual time.
pub(super) fn abort_at_once(cluster: &mut Cluster, context: &Context<'_>) -> Result<Outcome, Rejection> {
    let Some(id) = cluster.active.clone() else { return Ok(Outcome::default()) };
    let rollout = active_rollout_mut(cluster, &id)?;
    rollout.state = RolloutState::Aborting;
    rollout.reason = context.reason.map(str::to_owned);
    let in_flight: Vec<_> = rollout.in_flight().collect();
    let mut outcome = if in_flight.is_empty() {
        end_when_idle(cluster, context, &id, Vec::new())
    } else {
        actions::finish(cluster, context, &id, &in_flight, None, &[])?
    };
    outcome.audit.insert(0, AuditEvent::PlanPreempted { plan: id });
    Ok(outcome)
}

/// Pauses, resumes, aborts or rolls back a rollout at the request of an operator.
pub(super) fn steer(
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
    match verb {
        RolloutVerb::Resume if state == RolloutState::Running => rollout.reason = None,
        // A resumed abort or rollback keeps its original reason.
        RolloutVerb::Resume => {}
        _ => rollout.reason = context.reason.map(str::to_owned),
    }
    rollout.state = state;
    rollout.cause = None;
    rollout.rollback_interrupted = false;
    rollout.restored = false;
    if state == RolloutState::Running {
        // Retry failed actions. Their errors remain in the audit log.
        rollout.actions.forget_failed();
    }

    let in_flight = rollout.in_flight().count();
    let mut events = vec![AuditEvent::RolloutControlled { command, in_flight }];
    for (ack, event) in action_acks {
        cluster.record_mut(id)?.acks.insert(ack);
        events.push(event);
    }
    if matches!(command, SteerVerb::Abort | SteerVerb::RollBack) {
        // If a person stops a plan of the leader, the leader must not propose it again.
        super::healing::note_refusal(cluster, context, id);
    }
    Ok(end_when_idle(cluster, context, id, events))
}

/// Checks that what the rollout has done so far can be undone, and that the operator accepts the risk of that.
fn check_rollback(cluster: &Cluster, id: &PlanId, rollout: &Rollout, acks: &BTreeSet<Ack>) -> Result<(), Rejection> {
    let body = &cluster.plans[id].plan.body;
    let mut has_removed = false;
    let mut has_assigned = false;
    for action in &body.actions {
        // Only the actions that have begun, and were not skipped as obsolete, have an effect to undo.
        if rollout.state_of(action.id).is_some() && !rollout.is_obsolete(action.id) {
            has_removed |= matches!(action.kind, ActionKind::Remove { .. });
            has_assigned |= matches!(action.kind, ActionKind::AssignSlots { .. });
        }
    }
    // Slots cannot return to a removed node. A plan that only removes nodes has no slots to return.
    if has_removed && !body.is_removal() {
        return Err(Rejection::conflict(format!(
            "cannot roll back plan {id}: it has begun to remove the drained nodes; let the rollout finish, or abort it"
        )));
    }
    // `AssignSlots` gives slots an owner without moving keys, because they had no live one. With `external_movers` (the
    // `manual` driver), other programs move the data, and would have nowhere to return it.
    if has_assigned && cluster.driver.capabilities().external_movers {
        return Err(Rejection::conflict(format!(
            "cannot roll back plan {id}: no node could take the data that was written to the assigned slots; let the \
             rollout finish, or abort it"
        )));
    }
    // `can_revive_values` is true for a cache with plain keys; see `STALE_CACHE`.
    let has_progress =
        rollout.in_state(&[ActionState::Begun, ActionState::Done, ActionState::Reverting]).next().is_some();
    if has_progress && cluster.can_revive_values() && !acks.contains(&STALE_CACHE) {
        return Err(Rejection::AcknowledgementMissing { plan: id.to_string(), missing: vec![STALE_CACHE] });
    }
    Ok(())
}

/// Retries failed actions and resumes a blocked rollout. This runs when the obstacle may be gone: an outage has ended,
/// a node has a new address, a shard has a new primary, or an urgent plan has finished.
///
/// Does nothing after a pause, a restore from backup or unacknowledged data loss, when only an operator may resume.
pub(super) fn retry(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
    use CauseCode::{ActionFailed, ActionIncomplete, FencingFailed, MoverFailed, Outage, VerificationFailed};
    let rollout = active_rollout(cluster, id, "retry")?;
    if rollout.restored || !rollout.data_loss.unacknowledged().is_empty() {
        return Ok(Outcome::default());
    }
    let has_failures = rollout.in_state(&[ActionState::Failed]).next().is_some();
    // Only the causes that another attempt can end are resumed. Others, such as a full target, need an operator.
    match (rollout.state, rollout.cause.as_ref().map(|cause| cause.code)) {
        (
            RolloutState::Blocked,
            Some(ActionFailed | ActionIncomplete | FencingFailed | MoverFailed | Outage | VerificationFailed),
        ) => steer(cluster, context, id, SteerVerb::Resume, &BTreeSet::new()),
        (RolloutState::Running, _) if has_failures => {
            let in_flight = rollout.in_flight().count();
            active_rollout_mut(cluster, id)?.actions.forget_failed();
            let event = AuditEvent::RolloutControlled { command: SteerVerb::Resume, in_flight };
            Ok(rollout_outcome(cluster, id, vec![event]))
        }
        _ => Ok(Outcome::default()),
    }
}

/// Records the process ID (`run_id`) and the replication offset of the primary of each receiving shard. A later reading
/// shows whether that primary has restarted or failed over, and so may have lost keys.
pub(super) fn add_checkpoints(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    checkpoints: &[(ShardId, Checkpoint)],
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "record a checkpoint")?;
    let evidence = &mut active_rollout_mut(cluster, id)?.evidence;
    let mut audit = Vec::new();
    for (shard, checkpoint) in checkpoints {
        evidence.add_checkpoint(shard, context.now, checkpoint.clone());
        audit.push(AuditEvent::CheckpointAdded { shard: shard.clone(), node: checkpoint.node.clone() });
    }
    Ok(rollout_outcome(cluster, id, audit))
}

/// Records the slots that the target of an unfinished move has announced as its own, or is about to, with their key
/// counts. If a failover gives such a slot back to the source, the target deletes its keys, and this record lets any
/// leader notice that. `None` clears the record.
pub(super) fn set_claim(
    cluster: &mut Cluster,
    id: &PlanId,
    action: ActionId,
    claim: Option<&Arrival>,
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "record a claim")?;
    let rollout = active_rollout_mut(cluster, id)?;
    if !rollout.state_of(action).is_some_and(ActionState::is_in_flight) {
        return Err(Rejection::conflict(format!("cannot record a claim: action {action} is not in flight")));
    }
    match claim {
        Some(claim) => rollout.evidence.claims.insert(action, Arc::new(claim.clone())),
        None => rollout.evidence.claims.remove(&action),
    };
    let slots = claim.iter().flat_map(|claim| &claim.keys).map(|(slot, _)| *slot).collect();
    Ok(rollout_outcome(cluster, id, vec![AuditEvent::SlotsClaimed { action, slots }]))
}

/// Records what the executor has measured on a shard that receives slots: its memory growth and its evictions.
pub(super) fn set_target_memory(
    cluster: &mut Cluster,
    id: &PlanId,
    shard: &ShardId,
    memory: TargetMemory,
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "record the memory of a target")?;
    active_rollout_mut(cluster, id)?.evidence.memory.insert(shard.clone(), memory);
    Ok(rollout_outcome(cluster, id, vec![AuditEvent::MemoryMeasured { shard: shard.clone(), memory }]))
}

/// Records how many keys and bytes the rollout has moved so far.
pub(super) fn set_migrated(cluster: &mut Cluster, id: &PlanId, total: Migrated) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "record progress")?;
    active_rollout_mut(cluster, id)?.migrated = total;
    Ok(rollout_outcome(cluster, id, vec![AuditEvent::KeysMigrated { keys: total.keys, bytes: total.bytes }]))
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

/// Returns whether the rollout is blocked by a cause whose end the executor watches for, and then calls [`retry`]. That
/// function accepts further causes, which only an event such as a node's new address makes it retry.
fn resumes_by_itself(rollout: &Rollout) -> bool {
    use CauseCode::{ActionIncomplete, FencingFailed, Outage};
    if rollout.state != RolloutState::Blocked || !rollout.data_loss.unacknowledged().is_empty() {
        return false;
    }
    rollout.cause.as_ref().is_some_and(|cause| matches!(cause.code, ActionIncomplete | FencingFailed | Outage))
}

/// Sets a rate in slots per second that is at most the plan's approved limit. `None` returns to that limit.
pub(super) fn throttle(cluster: &mut Cluster, id: &PlanId, rate: Option<u32>) -> Result<Outcome, Rejection> {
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

/// Records that the executor cannot make progress, and why.
pub(super) fn block(cluster: &mut Cluster, id: &PlanId, cause: &Cause) -> Result<Outcome, Rejection> {
    let rollout = active_rollout(cluster, id, "block")?;
    let state = match rollout.state {
        // An abort or a rollback keeps its state. Only its cause is updated.
        RolloutState::Aborting | RolloutState::RollingBack => rollout.state,
        // The actions in flight continue while a rollout is blocked, and can meet another obstacle.
        RolloutState::Blocked if cause.code == CauseCode::ActionIncomplete => rollout.state,
        state => state.after(RolloutVerb::Block).ok_or_else(|| invalid_rollout_state(rollout, "block"))?,
    };
    let rollout = active_rollout_mut(cluster, id)?;
    rollout.state = state;
    let cause = cause.truncated(TEXT_MAX_BYTES);
    rollout.cause = Some(cause.clone());
    Ok(rollout_outcome(cluster, id, vec![AuditEvent::RolloutBlocked { cause }]))
}

/// Sets or clears `cause`, which tells operators why the rollout is waiting. During an abort or rollback, this function
/// can only clear the cause, and [`block`] sets it.
pub(super) fn set_cause(cluster: &mut Cluster, id: &PlanId, cause: Option<&Cause>) -> Result<Outcome, Rejection> {
    let rollout = active_rollout(cluster, id, "update")?;
    match rollout.state {
        RolloutState::Running | RolloutState::Pausing | RolloutState::Paused => {}
        RolloutState::Aborting | RolloutState::RollingBack if cause.is_none() => {}
        _ => return Err(invalid_rollout_state(rollout, "update")),
    }
    let cause = cause.map(|cause| cause.truncated(TEXT_MAX_BYTES));
    let event = AuditEvent::RolloutWaiting { cause: cause.clone() };
    active_rollout_mut(cluster, id)?.cause = cause;
    Ok(rollout_outcome(cluster, id, vec![event]))
}

/// Records a report of lost keys. If keys are missing, the rollout is blocked until an operator acknowledges that,
/// unless it is aborting and so starts no new actions anyway. Other kinds of report are only recorded.
///
/// A duplicate of a report that no operator has acknowledged yet is ignored. A duplicate of an acknowledged report is
/// recorded as a new loss.
pub(super) fn report_data_loss(
    cluster: &mut Cluster,
    id: &PlanId,
    report: &DataLossReport,
) -> Result<Outcome, Rejection> {
    let report = DataLossReport { evidence: report.evidence.truncated(TEXT_MAX_BYTES), ..report.clone() };
    if active_rollout(cluster, id, "report data loss")?.data_loss.unacknowledged().contains(&report) {
        return Ok(Outcome::default());
    }
    let event = AuditEvent::DataLossReported { report: report.clone() };
    let rollout = active_rollout_mut(cluster, id)?;
    if !report.kind.is_missing() {
        // The report is about values that conflict, or about a loss that an operator has chosen.
        rollout.data_loss.add_without_ack(report);
        return Ok(rollout_outcome(cluster, id, vec![event]));
    }
    // With the old key counts, the next check would find the same loss again.
    rollout.evidence.forget_keys(&report.slots);
    rollout.data_loss.reports.push(report);
    // The state becomes `Blocked`, so remember that a resume must continue the rollback and not the plan.
    rollout.rollback_interrupted |= rollout.state == RolloutState::RollingBack;
    rollout.state = rollout.state.after(RolloutVerb::ReportDataLoss).unwrap_or(rollout.state);
    Ok(rollout_outcome(cluster, id, vec![event]))
}

/// Records a warning. Duplicates are ignored, because the executor retries if it misses the response.
pub(super) fn warn(cluster: &mut Cluster, id: &PlanId, warning: &Cause) -> Result<Outcome, Rejection> {
    let warning = warning.truncated(TEXT_MAX_BYTES);
    if active_rollout(cluster, id, "add a warning")?.warnings.contains(&warning) {
        return Ok(Outcome::default());
    }
    let event = AuditEvent::RolloutWarning { warning: warning.clone() };
    let warnings = &mut active_rollout_mut(cluster, id)?.warnings;
    if warnings.len() == WARNINGS_MAX {
        warnings.remove(0);
    }
    warnings.push(warning);
    Ok(rollout_outcome(cluster, id, vec![event]))
}

/// Ends a rollout. Success requires that all actions are done and all slots have their planned owners.
pub(super) fn complete(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
    let rollout = active_rollout(cluster, id, "complete")?;
    if cluster.is_interrupted(id) {
        return Err(Rejection::conflict(format!("cannot complete plan {id}: its rollout has yielded to urgent work")));
    }
    // An abort or a rollback ends here. The rest of the function is for a rollout that has run to its end.
    if let Some(transition) = final_transition(rollout) {
        let audit = finish_rollout(cluster, context, id, transition);
        return Ok(rollout_outcome(cluster, id, audit));
    }
    if rollout.state.after(RolloutVerb::Succeed).is_none() {
        return Err(invalid_rollout_state(rollout, "complete"));
    }
    let plan = &cluster.plans[id].plan;
    check_all_done(cluster, plan, rollout)?;
    let actions = plan.body.actions.len();
    let event = AuditEvent::RolloutCompleted { actions, data_loss: rollout.data_loss.is_certain() };
    let transition = if rollout.data_loss.is_empty() {
        (RolloutVerb::Succeed, PlanVerb::Succeed, event)
    } else if rollout.data_loss.is_certain() {
        (RolloutVerb::CompleteWithDataLoss, PlanVerb::CompleteWithDataLoss, event)
    } else {
        (RolloutVerb::CompleteWithPossibleLoss, PlanVerb::CompleteWithPossibleLoss, event)
    };
    let audit = finish_rollout(cluster, context, id, transition);
    Ok(rollout_outcome(cluster, id, audit))
}

/// Checks that every action is done, and that its slots belong to its target.
fn check_all_done(cluster: &Cluster, plan: &Plan, rollout: &Rollout) -> Result<(), Rejection> {
    let id = &plan.id;
    let actions = &plan.body.actions;
    let open = actions.iter().filter(|action| rollout.state_of(action.id) != Some(ActionState::Done)).count();
    if open > 0 {
        let all = actions.len();
        return Err(Rejection::conflict(format!("{open} of {all} actions of plan {id} are not done")));
    }
    // An obsolete action was skipped, because an urgent plan has changed its slots or nodes.
    for action in actions.iter().filter(|action| !rollout.is_obsolete(action.id)) {
        let Some(target) = action.kind.target() else { continue };
        let mut slots = action.kind.ranges().iter().flat_map(|range| range.slots());
        if let Some(slot) = slots.find(|slot| cluster.table.owner(*slot) != Some(target)) {
            return Err(Rejection::conflict(format!(
                "slot {slot} is not owned by the target of {} in plan {id}",
                action.id
            )));
        }
    }
    Ok(())
}
