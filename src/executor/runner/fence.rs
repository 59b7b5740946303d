//! Makes sure that no other process changes the servers before the runner executes its first action.
//!
//! Two other parties could be doing so:
//!
//! - Another slotkeeper, such as a second controller group. The hold excludes it. The holder keeps a named connection
//!   to each server, which the others see in `CLIENT LIST`.
//! - A former leader of this group, whose commands may still be on their way. The driver *fences* such a leader by
//!   closing its connections.
//!
//! The runner calls `fence` until it succeeds. Meanwhile, it commits the obstacle as the rollout's cause, with a
//! remedy. Each `RunnerStep` here is one such commit: `Block` halts the rollout with a cause, `Retry` resumes it, and
//! `SetCause` changes only the explanation.

use std::time::Duration;

use slotkeeper_core::domain::{
    Action, ActionKind, Activity, Cause, CauseCode, FindingCode, PlanState, Remedy, Rollout, Slot, StopReason,
};
use slotkeeper_driver::hold::HoldState;
use slotkeeper_driver::{Driver, DriverError};
use tokio::time::sleep;
use tracing::warn;

use super::state::{RolloutRunner, backoff_ms, is_aborting};
use crate::controller::{Cluster, PlanRecord};
use crate::executor::scheduler::RunnerStep;

/// A failure to fence former leaders is reported only after both this time and this many attempts. Retries continue
/// after the report.
const FENCE_REPORT_AFTER: Duration = Duration::from_secs(2);
const FENCE_REPORT_ATTEMPTS: u32 = 3;
/// The longest pause between two attempts.
const FENCE_RETRY_MS_MAX: u64 = 2_000;

impl RolloutRunner {
    /// Makes one attempt to become the only one who changes the nodes, and sets `fenced` if it succeeds.
    ///
    /// `hold` is the servers' answer to the request for the hold, or `None` if the driver has no hold. A failed attempt
    /// sleeps before it returns, because the caller repeats it at once.
    pub(super) async fn fence(
        &mut self,
        hold: Option<&HoldState>,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
    ) {
        if let Some(cause) = self.find_interference(hold, record).await {
            for step in list_interference_steps(record, cause) {
                self.try_report(record, step).await;
            }
            return sleep(Duration::from_millis(FENCE_RETRY_MS_MAX)).await;
        }
        match driver.fence(&self.cluster, &cluster.topology(), &self.controller.rollouts().lease(self.term)).await {
            Ok(()) => self.fenced = true,
            Err(error) => self.handle_fence_error(record, &error).await,
        }
    }

    /// Returns a cause if another slotkeeper has the hold, or has moved slots while this one did not have it.
    async fn find_interference(&self, hold: Option<&HoldState>, record: &PlanRecord) -> Option<Cause> {
        let (message, remedy) = match hold? {
            HoldState::Refused(holder) => (holder.to_string(), Remedy::AwaitHolder),
            // This slotkeeper has the hold now, but another process may have had it since the request, and may have
            // moved slots. The plan would then be outdated. The operator is asked to abort it, so an abort must not be
            // stopped by this check.
            HoldState::Held { was_interrupted: true } if !is_aborting(record) => {
                let change = self.find_foreign_move(record).await?;
                let message = format!("the cluster changed while this rollout did not hold it: {change}");
                (message, Remedy::AbortAndReplan)
            }
            // The hold is intact, or the rollout is aborting, or no server can be asked. In the last case, the driver's
            // own fencing or its actions fail with the reason.
            _ => return None,
        };
        Some(Cause::new(CauseCode::FencingFailed, message).with_remedy(remedy))
    }

    /// Describes slots that another process has moved, unless this plan is meant to repair them.
    async fn find_foreign_move(&self, record: &PlanRecord) -> Option<String> {
        let is_repaired_by_plan = |slot| record.plan.body.actions.iter().any(|action| is_repair_of(action, slot));
        // The survey reports an unreachable node as drift too, and fails only if the cluster has been deleted.
        let findings = self.controller.nodes().drift(&self.cluster).await.ok()?.drift;
        // `ForeignClaim` means that a node owns slots which the recorded topology gives to another shard.
        let mut foreign_claims = findings.into_iter().filter(|drift| drift.code() == FindingCode::ForeignClaim);
        let unplanned = foreign_claims.find(|drift| !drift.slots.iter().all(is_repaired_by_plan))?;
        Some(unplanned.to_string())
    }

    /// Backs off after a fencing failure, and reports the failure if it persists.
    async fn handle_fence_error(&mut self, record: &PlanRecord, error: &DriverError) {
        warn!(cluster = %self.cluster, %error, "could not fence former leaders; retrying");
        self.fence_attempts += 1;
        if self.fence_attempts >= FENCE_REPORT_ATTEMPTS
            && self.started.elapsed() >= FENCE_REPORT_AFTER
            && let Some(step) = fence_failure_step(record, error)
        {
            self.try_report(record, step).await;
        }
        sleep(Duration::from_millis(backoff_ms(self.fence_attempts, FENCE_RETRY_MS_MAX))).await;
    }
}

/// Returns whether the rollout may still send commands that change the nodes.
pub(super) fn needs_fence(record: &PlanRecord) -> bool {
    let Some(rollout) = &record.rollout else { return false };
    // A rollout that was restored from a backup does nothing until an operator resumes it.
    if record.state().is_restored() {
        return false;
    }
    // An abort begins no new action, so it only sends commands for those in flight.
    !rollout.is_aborting() || rollout.in_flight().next().is_some()
}

/// Returns the step that reports a fencing failure, unless the failure is already reported.
fn fence_failure_step(record: &PlanRecord, error: &DriverError) -> Option<RunnerStep> {
    let rollout = record.rollout.as_ref()?;
    if rollout.cause.as_ref().is_some_and(|cause| cause.code == CauseCode::FencingFailed) {
        return None;
    }
    let cause = error.reason().to_cause(CauseCode::FencingFailed).context("cannot fence former leaders");
    report_step(record.state(), rollout, cause)
}

/// Returns the steps that report another slotkeeper, unless that is already reported.
fn list_interference_steps(record: &PlanRecord, cause: Cause) -> Vec<RunnerStep> {
    let Some(rollout) = &record.rollout else { return Vec::new() };
    match &rollout.cause {
        // The operator already sees this message.
        Some(reported) if cause.is_stored_as(reported) => Vec::new(),
        // The rollout is already blocked for another reason, and a blocked rollout accepts no new cause. So resume it
        // and block it again. That is done only for these three causes, which can end without an operator, and only if
        // no loss of data awaits an acknowledgement. Any other cause must stay visible.
        Some(Cause { code: CauseCode::FencingFailed | CauseCode::Outage | CauseCode::ActionIncomplete, .. })
            if record.is_retryable() =>
        {
            vec![RunnerStep::Retry, RunnerStep::Block(cause)]
        }
        _ => Vec::from_iter(report_step(record.state(), rollout, cause)),
    }
}

fn is_repair_of(action: &Action, slot: Slot) -> bool {
    matches!(action.kind, ActionKind::RepairSlot { slot: repaired, .. } if repaired == slot)
}

/// Returns the step that shows `cause` to the operator, if the rollout's state allows one.
fn report_step(state: PlanState, rollout: &Rollout, cause: Cause) -> Option<RunnerStep> {
    match state {
        // During an abort or a rollback, this step records the cause without changing the state.
        PlanState::Running(Activity::Moving | Activity::Aborting | Activity::RollingBack) => {
            Some(RunnerStep::Block(cause))
        }
        // An action in flight can have left slots half-moved. That affects clients even during a pause, so report the
        // failure. Without such an action, there is nothing to report.
        PlanState::Running(Activity::Pausing) | PlanState::Stopped(StopReason::Paused) => {
            Some(RunnerStep::SetCause(Some(cause.for_action(rollout.in_flight().next()?))))
        }
        // The rollout is already blocked, or has ended.
        _ => None,
    }
}
