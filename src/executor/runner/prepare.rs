//! Looks at the servers before a step is committed. The scheduler chooses its steps without any I/O, so what the
//! servers show can replace a step or postpone it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use slotkeeper_core::domain::{Action, ActionId, Cause, CauseCode, Remedy, Rollback, Slot, SlotSet};
use slotkeeper_driver::Driver;

use super::record::{is_aborting, is_ending, merged_action};
use super::state::{RolloutRunner, WaitFor};
use super::waiting::has_health_improved;
use crate::controller::{Cluster, PlanRecord};
use crate::executor::scheduler::{LocalProgress, RunnerStep};

/// The time between two looks at the servers after an action has failed because one did not reply.
const RECOVERY_CHECK_MS: u64 = 500;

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
                if has_health_improved(&shards, &cause, &mut local.health).await {
                    return ControlFlow::Continue(RunnerStep::Retry);
                }
                if local.health.may_still_recover(self.now_ms()) {
                    return ControlFlow::Break(WaitFor::Change(Some(RECOVERY_CHECK_MS)));
                }
                ControlFlow::Continue(RunnerStep::Block(cause))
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

    /// Marks a failure that an outage explains, which means that a shard is down. The rollout then continues by itself
    /// afterwards, whereas other failures wait for an operator. Returns any other step unchanged.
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
                None => cause,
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
