//! Records what the leader tells operators about a rollout: its warnings, its lost keys, and its *cause*, which is the
//! message that says why it waits or is blocked.

use slotkeeper_core::domain::{Cause, CauseCode, DataLossReport, PlanId, Rejection, RolloutState, RolloutVerb};

use crate::state::apply::active::{active_rollout, active_rollout_mut, invalid_rollout_state, rollout_outcome};
use crate::state::apply::{Outcome, TEXT_MAX_BYTES};
use crate::state::{AuditEvent, Cluster};

/// Maximum number of warnings stored on a rollout. The audit log has all of them.
const WARNINGS_MAX: usize = 16;

/// Records that the executor cannot make progress, and why.
pub(in crate::state::apply) fn block(cluster: &mut Cluster, id: &PlanId, cause: &Cause) -> Result<Outcome, Rejection> {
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
/// can only clear the cause, and `block` sets it.
pub(in crate::state::apply) fn set_cause(
    cluster: &mut Cluster,
    id: &PlanId,
    cause: Option<&Cause>,
) -> Result<Outcome, Rejection> {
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
    Ok(rollout_outcome(cluster, id, vec![event]))
}
