//! Commits the scheduler's next step to the Raft log, and updates `LocalProgress`, the leader's in-memory view of the
//! rollout. A step records progress, for example that actions begin, finish or fail.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use slotkeeper_core::domain::{ActionId, Cause, CauseCode, Rejection, Remedy};
use slotkeeper_driver::Driver;
use tracing::warn;

use super::record::{is_reverting, slot_count, with_merged};
use super::state::{RETRY_MS_MAX, RolloutRunner, WaitFor, backoff_ms};
use crate::controller::{Cluster, ControlError, PlanRecord};
use crate::executor::scheduler::{LocalProgress, RunnerStep};

/// After this many consecutive failed commits, the rollout is blocked if the state machine rejected the last one.
const COMMIT_FAILURES_MAX: u32 = 8;

impl RolloutRunner {
    /// Commits `step`, or the step that replaces it after a look at the servers.
    ///
    /// Returns what the main loop should wait for. A step that is not committed is not lost: the scheduler chooses it
    /// again if it still applies.
    pub(super) async fn commit(
        &mut self,
        step: RunnerStep,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> WaitFor {
        let step = match self.prepare(step, cluster, record, driver, local).await {
            ControlFlow::Continue(step) => step,
            ControlFlow::Break(wait_for) => return wait_for,
        };
        let step = self.attribute_to_outage(step, cluster, record, driver).await;
        if matches!(step, RunnerStep::Block(_)) {
            // Clear this even if the block is skipped below as a repetition, or the scheduler would choose it forever.
            local.has_new_incomplete_error = false;
        }
        if !self.is_leader() || repeats_block(&step, record) {
            return WaitFor::Nothing;
        }

        let result = self.submit(record, step.clone(), &local.arrivals).await;
        // A commit that has timed out may still be applied.
        let may_be_committed = matches!(result, Ok(()) | Err(ControlError::Timeout));
        if may_be_committed && let RunnerStep::Begin(actions) | RunnerStep::BeginMerged(actions) = &step {
            local.rate_limiter.take(slot_count(record, actions));
            local.undispatched.extend(actions);
        }
        match result {
            Ok(()) => {
                self.commit_failures = 0;
                self.after_commit(step, record, local);
                WaitFor::Nothing
            }
            Err(error) => self.handle_commit_error(&step, &error, record, local).await,
        }
    }

    /// Updates the local progress after `step` was committed. `record` is the state before the commit.
    fn after_commit(&self, step: RunnerStep, record: &PlanRecord, local: &mut LocalProgress) {
        if matches!(step, RunnerStep::Block(_) | RunnerStep::SetCause(_)) {
            local.cause_committed_at_ms = self.now_ms();
        }
        match step {
            RunnerStep::Fail(id, cause) => {
                // The slots have not moved, so they do not count against the rate limit.
                local.rate_limiter.refund(slot_count(record, &with_merged(record, id)));
                let has_reached_driver = !local.undispatched.remove(&id);
                // A rollback begins a failed revert again at once. Without a delay, it would call the driver in a loop.
                if has_reached_driver && is_reverting(record, id) {
                    local.defer(id, cause, self.now_ms());
                }
            }
            RunnerStep::Block(cause) => {
                local.block_request = None;
                local.last_block = Some(cause);
            }
            RunnerStep::SetCause(None) | RunnerStep::Retry => {
                local.block_request = None;
                local.last_block = None;
            }
            RunnerStep::Abort(_) => local.abort_request = None,
            // The driver's reports stay queued until they are committed, so that a failed commit loses none.
            RunnerStep::Warn(_) => self.progress.pop_warning(),
            RunnerStep::ReportDataLoss(_) => self.progress.pop_data_loss(),
            _ => {}
        }
    }

    /// Defers the action that was refused, if there is one, and otherwise backs off. Repeated rejections mean that the
    /// scheduler and the state machine disagree, so they block the rollout.
    async fn handle_commit_error(
        &mut self,
        step: &RunnerStep,
        error: &ControlError,
        record: &PlanRecord,
        local: &mut LocalProgress,
    ) -> WaitFor {
        // The state machine refused one action because the cluster has changed since planning. The others can proceed.
        if matches!(step, RunnerStep::Begin(_) | RunnerStep::BeginMerged(_))
            && let ControlError::Rejected(Rejection::ActionRefused { action, reason }) = error
            && let Ok(id) = action.parse::<ActionId>()
        {
            warn!(cluster = %self.cluster, %action, %error, "action cannot begin; deferring it");
            let cause = Cause::new(CauseCode::ActionRejected, reason).with_remedy(Remedy::AbortAndProposeRest);
            local.defer(id, cause.for_action(id), self.now_ms());
            return WaitFor::Nothing;
        }

        self.commit_failures += 1;
        warn!(cluster = %self.cluster, %error, failures = self.commit_failures, "could not commit a rollout step");
        if self.commit_failures.is_multiple_of(COMMIT_FAILURES_MAX) && matches!(error, ControlError::Rejected(_)) {
            let cause = Cause::new(CauseCode::CommitRejected, format!("the next rollout step was rejected: {error}"));
            if let Err(error) = self.submit(record, RunnerStep::Block(cause), &BTreeMap::new()).await {
                warn!(cluster = %self.cluster, %error, "could not block the rollout");
            }
        }
        WaitFor::Delay(backoff_ms(self.commit_failures, RETRY_MS_MAX))
    }
}

/// Returns whether `step` would tell the operator of a blocked rollout nothing new: its code is the stored one, and its
/// remedy has or extends the stored text. The message is not compared, because it varies between attempts.
fn repeats_block(step: &RunnerStep, record: &PlanRecord) -> bool {
    let (RunnerStep::Block(cause), Some(rollout)) = (step, &record.rollout) else { return false };
    let Some(stored) = &rollout.cause else { return false };
    if !record.state.is_blocked() || stored.code != cause.code {
        return false;
    }
    let describe_remedy = |cause: &Cause| cause.remedy.as_ref().map(Remedy::to_string).unwrap_or_default();
    describe_remedy(cause).starts_with(&describe_remedy(stored))
}
