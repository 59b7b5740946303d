//! Looks at the servers before a step is committed. The scheduler chooses its steps without any I/O, so what the
//! servers show can replace a step or postpone it.
//!
//! Above all, the servers must be ready for the actions that the scheduler wants to begin. If they are not, the runner
//! stores a wait in `LocalProgress`. That tells the scheduler when to try again, and what to show to operators
//! meanwhile.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use slotkeeper_core::domain::{Action, ActionId, Cause, CauseCode, Remedy, Rollback, Slot, SlotSet};
use slotkeeper_driver::{Driver, Reason};

use super::state::{
    IDLE_CHECK_MS, OUTAGE_CHECK_MS, RolloutRunner, WaitFor, is_aborting, is_ending, merged_action, slot_count,
};
use super::waiting::has_health_improved;
use crate::controller::{Cluster, PlanRecord};
use crate::executor::admission::{admit, check_load};
use crate::executor::backoff::{RecoveryWait, Violation};
use crate::executor::resizes;
use crate::executor::scheduler::{LocalProgress, OutageWait, RunnerStep};
use crate::executor::shards::RolloutShards;

/// The time between two looks at the servers after an action has failed because one did not reply.
const RECOVERY_CHECK_MS: u64 = 500;

/// An outage is reported after the first of these times, and blocks the rollout after the second. They match the times
/// after which the Redis driver reports and ends a stalled attempt.
const OUTAGE_REPORT_MS: u64 = 4_000;

const OUTAGE_BLOCK_MS: u64 = 25_000;

impl RolloutRunner {
    /// Does what must precede the commit of `step`. Continues with the step to commit, which may be another one. Breaks
    /// with what to wait for if there is nothing to commit now.
    pub(super) async fn prepare(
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
                    Some(RunnerStep::Begin(ids)) if !self.may_erase(&ids, cluster, record, driver, local).await => {
                        ControlFlow::Break(WaitFor::Nothing)
                    }
                    Some(prepared) => ControlFlow::Continue(prepared),
                    None => ControlFlow::Break(WaitFor::Nothing),
                }
            }
            // An incomplete action is partly applied, as with a slot that is still `MIGRATING`. The scheduler gives it
            // up only to let an abort or an urgent repair go ahead.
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
            // A server that is back within seconds is no reason to block the rollout, and to call a person.
            RunnerStep::Block(cause) if cause.may_pass && !is_ending(record) => {
                let shards = self.shards(cluster, record, driver);
                let looked_at_ms = self.now_ms();
                if has_health_improved(&shards, &cause, &mut local.health).await {
                    return ControlFlow::Continue(RunnerStep::Retry);
                }
                if local.health.may_still_recover(looked_at_ms) {
                    return ControlFlow::Break(WaitFor::Change(Some(RECOVERY_CHECK_MS)));
                }
                // If every server replies, no change of their health will lead to another attempt.
                ControlFlow::Continue(RunnerStep::Block(Cause { may_pass: local.health.has_silent_node(), ..cause }))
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

    /// Marks a failure that an outage explains. The rollout then continues by itself afterwards, whereas other failures
    /// wait for an operator. Returns any other step unchanged.
    pub(super) async fn attribute_to_outage(
        &self,
        step: RunnerStep,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
    ) -> RunnerStep {
        let reports_failure = matches!(step, RunnerStep::Block(_) | RunnerStep::Fail(..));
        if !reports_failure || is_ending(record) {
            return step;
        }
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
                None => shards.explain_replaced_server(cause).await,
            }),
            step => step,
        }
    }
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

impl RolloutRunner {
    /// Returns the step to commit now, which either begins actions or records something that must come first. Returns
    /// `None` if there is nothing to commit yet. `local` then says what the rollout is waiting for.
    async fn prepare_begin(
        &self,
        ids: Vec<ActionId>,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> Option<RunnerStep> {
        let looked_at_ms = self.now_ms();
        // 1. Have the shards lost keys that were moved to them? The check queues any loss in `self.progress`.
        let report = self.shards(cluster, record, driver).check(&ids).await;
        // The scheduler commits a loss of data next, which blocks the rollout.
        if self.progress.pending_data_loss().is_some() {
            return None;
        }
        // 2. Does a shard need a checkpoint, the position in its primary's writes from which a later leader can detect
        //    such a loss? Once that is committed, the scheduler chooses the same actions again.
        if !report.checkpoints.is_empty() {
            return Some(RunnerStep::AddCheckpoints(report.checkpoints));
        }

        // The checks below set these waits again if they still apply.
        let outage_since_ms = local.outage.take().map(|wait| wait.since_ms);
        let previous_wait = local.recovery_wait.take();
        // A rollback ignores an outage, so that it can return the slots of the shards that are up.
        let outage = if is_ending(record) { None } else { report.outage };

        // 3. Is a server overloaded?
        let step = match admit_under_load(ids, outage.as_ref(), cluster, record, driver, local).await {
            Ok(step) => step,
            Err(violations) => {
                local.recovery_wait = RecoveryWait::after_check(previous_wait, violations, self.now_ms());
                return None;
            }
        };
        // 4. Is a shard down?
        if let Some(outage) = outage {
            return self.wait_for_outage(&outage, outage_since_ms, looked_at_ms, local);
        }
        // 5. Do the targets of the moves have enough free memory?
        self.reserve_memory(step, &self.shards(cluster, record, driver), outage_since_ms, local).await
    }

    /// Sets memory aside on the targets, so that concurrent moves do not count on the same free bytes. Returns `step`
    /// without the moves that do not fit, or another step to commit first, or `None` after it has stored a wait.
    async fn reserve_memory(
        &self,
        step: RunnerStep,
        shards: &RolloutShards<'_>,
        outage_since_ms: Option<u64>,
        local: &mut LocalProgress,
    ) -> Option<RunnerStep> {
        let looked_at_ms = self.now_ms();
        let admission = local.reservations.admit(step, shards).await;
        match admission {
            // The target is full. A rollback has no blocked state, so it waits and shows the cause.
            Ok(Some(RunnerStep::Block(cause))) if is_ending(shards.record) => {
                self.wait_for_memory(IDLE_CHECK_MS, Some(cause), local);
                None
            }
            Ok(Some(step)) => Some(step),
            // The move may fit into the target once the other moves to it have ended.
            Ok(None) => {
                self.wait_for_memory(OUTAGE_CHECK_MS, None, local);
                None
            }
            Err(error) => self.wait_for_outage(&error.to_string().into(), outage_since_ms, looked_at_ms, local),
        }
    }

    /// Schedules the next attempt with the timer of an outage. Its start is always reset, so the time does not add up
    /// to `OUTAGE_BLOCK_MS`.
    fn wait_for_memory(&self, delay_ms: u64, cause: Option<Cause>, local: &mut LocalProgress) {
        let now_ms = self.now_ms();
        local.outage = Some(OutageWait { since_ms: now_ms, next_check_ms: now_ms + delay_ms, cause });
    }

    /// Schedules the next check of a shard that is down, or returns the step that blocks the rollout. `since_ms` is
    /// when an earlier check first saw the outage, and `looked_at_ms` is when this check began.
    fn wait_for_outage(
        &self,
        outage: &Reason,
        since_ms: Option<u64>,
        looked_at_ms: u64,
        local: &mut LocalProgress,
    ) -> Option<RunnerStep> {
        let now_ms = self.now_ms();
        let since_ms = since_ms.unwrap_or(now_ms);
        let cause = outage.to_cause(CauseCode::Outage);
        // A node whose address has just changed gets more time, because its peers need that to accept it again.
        if looked_at_ms >= since_ms + OUTAGE_BLOCK_MS && !self.is_rejoining() {
            return Some(RunnerStep::Block(cause));
        }
        let cause = if now_ms - since_ms >= OUTAGE_REPORT_MS { Some(cause) } else { None };
        local.outage = Some(OutageWait { since_ms, next_check_ms: now_ms + OUTAGE_CHECK_MS, cause });
        None
    }

    /// Stores a mark on the servers of each shard that the plan grows or shrinks, once before the plan's first move.
    ///
    /// `slotkeeper apply` can be killed while it fills a new shard, and be repeated on a machine that has none of its
    /// state. Without the mark, the second run would take the half-filled shard for one that is small on purpose.
    async fn mark_resizes(&mut self, ids: &[ActionId], cluster: &Cluster, record: &PlanRecord, driver: &dyn Driver) {
        if self.marked_plan.as_ref() != Some(&record.plan.id) && slot_count(record, ids) > 0 {
            self.marked_plan = Some(record.plan.id.clone());
            resizes::mark(cluster, &record.plan, driver).await;
        }
    }
}

/// Returns the step that begins `ids`, possibly merged with further moves, or else the load limits that are exceeded.
///
/// The built-in limits of the `apply` command are skipped during an `outage`. Those of the cluster's policy are not, so
/// their violation is reported in preference to the outage.
async fn admit_under_load(
    ids: Vec<ActionId>,
    outage: Option<&Reason>,
    cluster: &Cluster,
    record: &PlanRecord,
    driver: &dyn Driver,
    local: &mut LocalProgress,
) -> Result<RunnerStep, Vec<Violation>> {
    if outage.is_none() {
        let built_in_violations = check_load(&ids, cluster, record, driver, local).await;
        if !built_in_violations.is_empty() {
            return Err(built_in_violations);
        }
    }
    admit(ids, cluster, record, driver, local).await
}
