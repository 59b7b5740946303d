//! Commits the scheduler's next step to the Raft log.
//!
//! A *rollout* executes the actions of a plan, and a `RunnerStep` records its progress, for example that actions begin,
//! finish or fail. The *scheduler* chooses the step without any I/O, so the main loop of the *runner*, the leader's
//! task for the rollout, calls `commit` to do the rest:
//!
//! 1. Query the servers if the step depends on them. That can replace the step or postpone it.
//! 2. If the step reports a failure, find out whether a shard is down. A rollout that such an *outage* has blocked
//!    continues by itself afterwards, whereas other failures wait for an operator.
//! 3. Submit the step.
//! 4. Update `LocalProgress`, the leader's in-memory view of the rollout, or back off if the commit has failed.
//!
//! A *blocked* rollout begins no further action. Its *cause* is the message that tells operators why, and the cause's
//! *remedy* says what they can do. `is_ending` is true during an abort or a rollback.
//!
//! An action is *incomplete* if the driver has left it partly applied, as with a slot that is still `MIGRATING`. Such
//! an action is normally retried. Moves are *merged* if they run as one transfer, which has the ID of the first.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use slotkeeper_core::domain::{
    Action, ActionId, Cause, CauseCode, Rejection, Remedy, Rollback, RolloutState, Slot, SlotSet,
};
use slotkeeper_driver::Driver;
use tracing::warn;

use super::record::{is_aborting, is_ending, is_reverting, merged_action, slot_count, with_merged};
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
        let mut step = match self.prepare(step, cluster, record, driver, local).await {
            ControlFlow::Continue(step) => step,
            ControlFlow::Break(wait_for) => return wait_for,
        };
        if matches!(step, RunnerStep::Block(_) | RunnerStep::Fail(..)) && !is_ending(record) {
            step = self.attribute_to_outage(step, cluster, record, driver).await;
        }
        if matches!(step, RunnerStep::Block(_)) {
            // Clear this even if the block is skipped below as a repetition, or the scheduler would choose it forever.
            local.has_new_incomplete_error = false;
        }
        if !self.is_leader() || repeats_block(&step, record) {
            return WaitFor::Nothing;
        }

        // `arrivals` says which keys each executed move has brought to its target. It is committed with the move's
        // outcome, so that a later leader can tell if the target loses them.
        let result = self.submit(record, step.clone(), &local.arrivals).await;
        // Count the actions as begun even after a timeout, because the commit may still be applied.
        if let RunnerStep::Begin(actions) | RunnerStep::BeginMerged(actions) = &step
            && matches!(result, Ok(()) | Err(ControlError::Timeout))
        {
            local.rate_limiter.take(slot_count(record, actions));
            // *Undispatched* actions have begun, but have not been passed to the driver yet. Their first call therefore
            // need not look for a half-done attempt.
            local.undispatched.extend(actions);
        }
        let Err(error) = result else {
            self.commit_failures = 0;
            self.after_commit(step, record, local);
            return WaitFor::Nothing;
        };
        // The state machine refused one action because the cluster has changed since planning. Retry that action later,
        // so that the others can proceed.
        if matches!(step, RunnerStep::Begin(_) | RunnerStep::BeginMerged(_))
            && let ControlError::Rejected(Rejection::ActionRefused { action, reason }) = &error
            && let Ok(id) = action.parse::<ActionId>()
        {
            warn!(cluster = %self.cluster, %action, %error, "action cannot begin; deferring it");
            let cause = Cause::new(CauseCode::ActionRejected, reason).with_remedy(Remedy::AbortAndProposeRest);
            local.defer(id, cause.for_action(id), self.now_ms());
            return WaitFor::Nothing;
        }
        self.handle_commit_error(&error, record).await
    }

    /// Does what must precede the commit of `step`. Continues with the step to commit, which may be another one. Breaks
    /// with what to wait for if there is nothing to commit now.
    async fn prepare(
        &mut self,
        step: RunnerStep,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> ControlFlow<WaitFor, RunnerStep> {
        match step {
            RunnerStep::Begin(ids) => {
                self.mark_resizes(&ids, cluster, record, driver).await;
                match self.prepare_begin(ids, cluster, record, driver, local).await {
                    Some(prepared) => ControlFlow::Continue(prepared),
                    None => ControlFlow::Break(WaitFor::Nothing),
                }
            }
            // The scheduler gives up an incomplete action only to let an abort or an urgent repair go ahead.
            RunnerStep::Fail(id, cause) if cause.code == CauseCode::ActionIncomplete => {
                // If the action may not be given up, turn its failure back into a retry.
                if !self.prepare_to_give_up(id, cluster, record, driver).await {
                    local.failed.remove(&id);
                    local.mark_incomplete(id, cause, self.now_ms());
                    return ControlFlow::Break(WaitFor::Nothing);
                }
                ControlFlow::Continue(RunnerStep::Fail(id, cause.with_remedy(Remedy::FixFindings)))
            }
            RunnerStep::Finish(ref ids) => {
                // Warn if clients have begun to read from replicas, which can answer nil for keys that have moved.
                if let Some(warning) = self.readers.check(&self.controller, cluster, record, ids).await {
                    self.try_report(record, RunnerStep::Warn(warning)).await;
                }
                ControlFlow::Continue(step)
            }
            RunnerStep::ReportDataLoss(_) => {
                // The same fault may have hit finished actions. The check queues a report for each loss that it finds,
                // so its result is not needed. The operator then sees the entire loss.
                self.shards(cluster, record, driver).check(&[]).await;
                ControlFlow::Continue(step)
            }
            RunnerStep::Complete => self.prepare_completion(cluster, record, driver, local).await,
            step => ControlFlow::Continue(step),
        }
    }

    /// Commits the warning about an action that is left unfinished. Returns `false` if it must stay in flight.
    async fn prepare_to_give_up(
        &self,
        id: ActionId,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
    ) -> bool {
        // Giving up leaves the slots to a repair, which would return the moved keys to their source. That is impossible
        // if the source cannot read the target's data, as in a move to a newer Redis version. Such a plan refuses a
        // rollback. Only this action can then close the slots, so it keeps trying while its shards are up.
        let is_one_way = record.plan.rollback() == Rollback::Refused;
        if is_one_way && !self.shards(cluster, record, driver).has_outage(&[id]).await {
            return false;
        }
        let warning = Cause::new(CauseCode::ActionWarning, describe_unfinished(record, &merged_action(record, id)));
        self.submit(record, RunnerStep::Warn(warning.for_action(id)), &BTreeMap::new()).await.is_ok()
    }

    /// Marks a failure that an outage explains, so that the rollout continues by itself afterwards.
    async fn attribute_to_outage(
        &self,
        step: RunnerStep,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
    ) -> RunnerStep {
        let shards = self.shards(cluster, record, driver);
        match step {
            RunnerStep::Fail(id, cause) if cause.code == CauseCode::ActionFailed && shards.has_outage(&[id]).await => {
                RunnerStep::Fail(id, Cause { code: CauseCode::Outage, ..cause })
            }
            // The outage is already over, so retry the failed actions instead of blocking the rollout.
            RunnerStep::Block(cause) if cause.code == CauseCode::Outage && shards.is_resolved(&cause).await => {
                RunnerStep::Retry
            }
            // An outage does not explain a lack of memory, so these causes are kept.
            RunnerStep::Block(cause) if matches!(cause.code, CauseCode::TargetFull | CauseCode::KeysEvicted) => {
                RunnerStep::Block(cause)
            }
            // Report the outage instead of the original error, which is often only a symptom, such as `CLUSTERDOWN`
            // from a healthy node.
            RunnerStep::Block(cause) => RunnerStep::Block(match driver.find_outage(&shards.topology).await {
                Some(outage) if cause.code == CauseCode::ActionFailed => outage.to_cause(CauseCode::Outage),
                Some(outage) => outage.to_cause(cause.code),
                None => cause,
            }),
            step => step,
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
                let was_undispatched = local.undispatched.remove(&id);
                // If undoing an action fails, a rollback begins that again at once. Delay it if the driver has really
                // tried, or it would retry without a pause.
                if !was_undispatched && is_reverting(record, id) {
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

    /// Backs off after a failed commit. Repeated rejections mean that the scheduler and the state machine disagree, so
    /// they block the rollout.
    async fn handle_commit_error(&mut self, error: &ControlError, record: &PlanRecord) -> WaitFor {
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
    if rollout.state != RolloutState::Blocked || stored.code != cause.code {
        return false;
    }
    let describe_remedy = |cause: &Cause| cause.remedy.as_ref().map(Remedy::to_string).unwrap_or_default();
    describe_remedy(cause).starts_with(&describe_remedy(stored))
}

/// Returns the warning for an action that is given up, with the slots that it may have left open.
fn describe_unfinished(record: &PlanRecord, action: &Action) -> String {
    let subject = if is_aborting(record) { "the abort" } else { "the interruption for a repair" };
    let slots: SlotSet = Slot::all().filter(|slot| action.kind.affects_slot(*slot)).collect();
    if slots.is_empty() {
        return format!("{subject} left this action unfinished: {}", action.kind);
    }
    format!("{subject} left this action unfinished; keys may be unavailable or lost in slots {slots}")
}
