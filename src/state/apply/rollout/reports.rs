//! Records what the leader reports about a rollout: its cause, its warnings, its lost keys, and what it has measured on
//! the servers.
//!
//! The measurements are the rollout's evidence. If a shard that has received slots restarts or fails over, any later
//! leader can compare the shard with them, and so detect lost keys.

use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionId, ActionState, Activity, Arrival, Cause, CauseCode, Checkpoint, DataLossReport, Migrated, PlanId,
    PlanState, PlanVerb, Rejection, ShardId, StopReason, TargetMemory,
};

use crate::state::apply::active::{active_rollout, active_rollout_mut, change_rollout_state};
use crate::state::apply::review::plan_outcome;
use crate::state::apply::staleness::invalid_plan_state;
use crate::state::apply::{Context, Outcome, TEXT_MAX_BYTES};
use crate::state::{AuditEvent, Cluster};

/// Maximum number of warnings stored on a rollout. The audit log has all of them.
const WARNINGS_MAX: usize = 16;

/// Records that the executor cannot make progress, and why.
pub(in crate::state::apply) fn block(cluster: &mut Cluster, id: &PlanId, cause: &Cause) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "block")?;
    let record = &cluster.plans[id];
    let verb = match record.state_without_interruption() {
        // An abort or a rollback keeps its state. Only its cause is updated.
        PlanState::Running(Activity::Aborting | Activity::RollingBack) => None,
        // The actions in flight continue while a rollout is blocked, and can meet another obstacle.
        PlanState::Stopped(StopReason::Blocked) if cause.code == CauseCode::ActionIncomplete => None,
        _ => Some(PlanVerb::Block),
    };
    change_rollout_state(cluster, id, verb, "block")?;
    let rollout = active_rollout_mut(cluster, id)?;
    let cause = cause.truncated(TEXT_MAX_BYTES);
    rollout.cause = Some(cause.clone());
    Ok(plan_outcome(cluster, id, vec![AuditEvent::RolloutBlocked { cause }]))
}

/// Sets or clears `cause`, which tells operators why the rollout is waiting. During an abort or rollback, this function
/// can only clear the cause, and `block` sets it.
pub(in crate::state::apply) fn set_cause(
    cluster: &mut Cluster,
    id: &PlanId,
    cause: Option<&Cause>,
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "update")?;
    let record = &cluster.plans[id];
    match record.state_without_interruption() {
        PlanState::Running(Activity::Moving | Activity::Pausing) | PlanState::Stopped(StopReason::Paused) => {}
        PlanState::Running(Activity::Aborting | Activity::RollingBack) if cause.is_none() => {}
        _ => return Err(invalid_plan_state(id, record.state(), "update")),
    }
    let cause = cause.map(|cause| cause.truncated(TEXT_MAX_BYTES));
    let event = AuditEvent::RolloutWaiting { cause: cause.clone() };
    active_rollout_mut(cluster, id)?.cause = cause;
    Ok(plan_outcome(cluster, id, vec![event]))
}

/// Records a report of lost keys. If keys are missing, the rollout is blocked until an operator acknowledges that,
/// unless it is aborting and so starts no new actions anyway. Other kinds of report are only recorded.
///
/// A duplicate of a report that no operator has acknowledged yet is ignored. A duplicate of an acknowledged report is
/// recorded as a new loss.
pub(in crate::state::apply) fn report_data_loss(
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
        return Ok(plan_outcome(cluster, id, vec![event]));
    }
    // With the old key counts, the next check would find the same loss again.
    rollout.evidence.forget_keys(&report.slots);
    rollout.data_loss.reports.push(report);
    if cluster.plans[id].state_without_interruption().after(PlanVerb::ReportDataLoss).is_some() {
        change_rollout_state(cluster, id, Some(PlanVerb::ReportDataLoss), "report data loss")?;
    }
    Ok(plan_outcome(cluster, id, vec![event]))
}

/// Records a warning. Duplicates are ignored, because the executor retries if it misses the response.
pub(in crate::state::apply) fn warn(cluster: &mut Cluster, id: &PlanId, warning: &Cause) -> Result<Outcome, Rejection> {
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
    Ok(plan_outcome(cluster, id, vec![event]))
}

/// Records the process ID (`run_id`) and the replication offset of the primary of each receiving shard. A later reading
/// shows whether that primary has restarted or failed over, and so may have lost keys.
pub(in crate::state::apply) fn add_checkpoints(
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
    Ok(plan_outcome(cluster, id, audit))
}

/// Records the slots that the target of an unfinished move has announced as its own, or is about to, with their key
/// counts. If a failover gives such a slot back to the source, the target deletes its keys, and this record lets any
/// leader notice that. `None` clears the record.
pub(in crate::state::apply) fn set_claim(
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
    Ok(plan_outcome(cluster, id, vec![AuditEvent::SlotsClaimed { action, slots }]))
}

/// Records what the executor has measured on a shard that receives slots: its memory growth and its evictions.
pub(in crate::state::apply) fn set_target_memory(
    cluster: &mut Cluster,
    id: &PlanId,
    shard: &ShardId,
    memory: TargetMemory,
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "record the memory of a target")?;
    active_rollout_mut(cluster, id)?.evidence.memory.insert(shard.clone(), memory);
    Ok(plan_outcome(cluster, id, vec![AuditEvent::MemoryMeasured { shard: shard.clone(), memory }]))
}

/// Records how many keys and bytes the rollout has moved so far.
pub(in crate::state::apply) fn set_migrated(
    cluster: &mut Cluster,
    id: &PlanId,
    total: Migrated,
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "record progress")?;
    active_rollout_mut(cluster, id)?.migrated = total;
    Ok(plan_outcome(cluster, id, vec![AuditEvent::KeysMigrated { keys: total.keys, bytes: total.bytes }]))
}
