//! Passes the actions that have begun to the driver, which sends their commands to the servers. The calls run
//! concurrently. Moves that are merged into one transfer share one call, under the ID of the first.
//!
//! A result is not committed here. It goes into `LocalProgress`, where the scheduler finds it and decides whether to
//! commit a success, commit a failure or retry.

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{Action, ActionId, ActionKind, Arrival, Cause, CauseCode, Checkpoint};
use slotkeeper_driver::saves::SaveLog;
use slotkeeper_driver::{Direction, Driver, DriverError, Job, StopSignal};
use tracing::{Instrument as _, info_span, warn};

use super::saves::sends_keys;
use super::state::{REJOIN_RETRY_MS, RolloutRunner, is_ending, is_reverting, merged_action, with_merged};
use crate::controller::{Cluster, PlanRecord};
use crate::executor::in_flight::{CallResult, InFlightCalls};
use crate::executor::scheduler::{LocalProgress, route_of};

impl RolloutRunner {
    /// Adds one driver call to `calls` for each of the actions `ids`.
    pub(super) fn execute(
        &self,
        ids: &[ActionId],
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &Arc<dyn Driver>,
        local: &mut LocalProgress,
        calls: &InFlightCalls,
    ) {
        let topology = Arc::new(cluster.topology());
        let planned =
            if cluster.unjoined.is_empty() { Arc::clone(&topology) } else { Arc::new(cluster.planned_topology()) };
        let acks = Arc::new(cluster.list_acks(record));
        for id in ids {
            let direction = if is_reverting(record, *id) { Direction::Back } else { Direction::Forward };
            let job = Job {
                cluster: self.cluster.clone(),
                plan: record.plan.id.clone(),
                action: merged_action(record, *id),
                direction,
                topology: Arc::clone(&topology),
                planned: Arc::clone(&planned),
                came_from: record.rollout.as_ref().and_then(|rollout| rollout.actions.get(id)?.came_from.clone()),
                failed_over: cluster.failovers_during(record, *id),
                primary_replaced_ago: cluster
                    .find_last_replacement(record, *id)
                    .map(|at| Duration::from_millis(self.controller.now().since_ms(at))),
                shutdown: record.plan.intent.shutdown,
                // Only an undispatched action is sure to have had no earlier call, even by a former leader.
                resumed: !local.undispatched.contains(id),
                checkpoint: checkpoint_at_start(record, *id),
                memory: local.reservations.describe_move(record, &topology.table, *id, direction),
                limits: record.plan.limits.clone(),
                acks: Arc::clone(&acks),
                checks: record.plan.checks.as_slice().into(),
                ending: is_ending(record) || must_undo_join(record, *id, local),
                stop: local.stop_signals.get(id).cloned().unwrap_or_default(),
                lease: self.controller.rollouts().lease(self.term),
                progress: self.progress.clone(),
            };
            for id in with_merged(record, *id) {
                local.undispatched.remove(&id);
            }
            local.executing.insert(*id);
            let driver = Arc::clone(driver);
            let id = *id;
            let span = info_span!("action", cluster = %job.cluster, plan = %job.plan, %id, ?direction);
            calls.push(Box::pin(async move { (id, direction, driver.execute(&job).await) }.instrument(span)));
        }
    }

    /// Notes the result of a driver call in `local`, together with what the driver has reported about the action.
    pub(super) fn record_result(
        &self,
        (id, direction, result): CallResult,
        record: &PlanRecord,
        local: &mut LocalProgress,
    ) {
        local.executing.remove(&id);
        local.incomplete.remove(&id);
        self.progress.set_waiting(id, None);
        if record.plan.body.action(id).is_some_and(|action| sends_keys(&action.kind)) {
            local.saves = SaveLog::default();
        }
        // The driver's reports are taken even after an error, so that the next attempt starts without them.
        let transfer = self.progress.take_transfer(id);
        let arrival = self.progress.take_arrival(id);
        let unmoved = self.progress.take_unmoved(id);
        if let Err(error) = result {
            self.record_error(id, direction, &error, local);
            return;
        }
        if let Some(arrival) = arrival {
            local.arrivals.extend(split_arrival(record, id, &arrival));
        }
        if let Some(transfer) = transfer {
            local.transfers.insert(transfer.route.clone(), transfer);
        }
        // A move that was asked to stop early succeeds too, but leaves slots on its source.
        if let Some(slots) = unmoved {
            local.unmoved.insert(id, slots);
        }
        local.executed.insert(id, self.now_ms());
    }

    /// Schedules a retry of action `id`, or notes its failure and what that means for the rollout.
    fn record_error(&self, id: ActionId, direction: Direction, error: &DriverError, local: &mut LocalProgress) {
        let cause = |code| error.reason().to_cause(code).for_action(id);
        let message = match error {
            // A node that has just come back at a new address needs time to rejoin, so these attempts do not count.
            // The end of an outage does not wait for them.
            DriverError::Retry(_) | DriverError::Failed(_) | DriverError::Incomplete(_)
                if self.is_rejoining() && !local.yields_to_outage =>
            {
                local.retry_at(id, self.now_ms() + REJOIN_RETRY_MS);
                "action failed after an address change; retrying"
            }
            // The urgent plan may remove the obstacle, and the action is tried again after it.
            DriverError::Retry(_) if local.yields_to_outage => {
                local.failed.insert(id, Cause { may_pass: true, ..cause(CauseCode::ActionFailed) });
                "action failed with a transient error, and makes way for an urgent plan"
            }
            DriverError::Retry(_) => {
                local.retry_later(id, cause(CauseCode::ActionFailed), self.now_ms());
                "action failed with a transient error"
            }
            // Despite its name, this error makes the rollout `Blocked`, not `Paused`. An operator must intervene.
            DriverError::Pause(_) => {
                local.block_request = Some(cause(CauseCode::ActionFailed));
                local.failed.insert(id, cause(CauseCode::ActionFailed));
                "action failed and needs an operator"
            }
            // The servers are as they were before the action, so the other actions can continue.
            DriverError::Failed(_) => {
                let was_stopped = local.must_yield && local.stop_signals.get(&id).is_some_and(StopSignal::is_requested);
                let may_pass = was_stopped || self.is_rejoining();
                local.failed.insert(id, Cause { may_pass, ..cause(CauseCode::ActionFailed) });
                "action failed"
            }
            // A partly applied action is normally retried without a limit. It is given up if an abort has waited long
            // enough for it, or if an urgent plan waits that will repair its slots.
            DriverError::Incomplete(_) if local.is_abort_overdue(self.now_ms()) || local.yields_to_repair => {
                local.failed.insert(id, cause(CauseCode::ActionIncomplete));
                "action is incomplete, and is left to a repair"
            }
            DriverError::Incomplete(_) => {
                local.mark_incomplete(id, cause(CauseCode::ActionIncomplete), self.now_ms());
                "action is incomplete; retrying"
            }
            DriverError::Abort(_) => {
                local.abort_request = Some(cause(CauseCode::UnsafeToContinue));
                local.failed.insert(id, cause(CauseCode::UnsafeToContinue));
                "action failed; continuing the rollout is unsafe"
            }
        };
        warn!(cluster = %self.cluster, action = %id, ?direction, %error, "{message}");
    }
}

/// Returns whether action `id` is a partly applied join that holds up an urgent plan. A join cannot stop halfway as a
/// move can, so the driver must undo it as in an abort.
fn must_undo_join(record: &PlanRecord, id: ActionId, local: &LocalProgress) -> bool {
    let is_join = record.plan.body.action(id).is_some_and(|action| matches!(action.kind, ActionKind::Join { .. }));
    is_join && local.must_yield && local.incomplete.contains_key(&id)
}

/// Divides the arrival of a transfer among the actions that were merged into `id`. Each part is committed with its
/// action's outcome, so that a later loss can be detected.
fn split_arrival(record: &PlanRecord, id: ActionId, arrival: &Arrival) -> Vec<(ActionId, Arrival)> {
    let actions = with_merged(record, id).into_iter().filter_map(|id| record.plan.body.action(id));
    let share = |action: &Action| {
        let keys = arrival.keys.iter().copied().filter(|(slot, _)| action.kind.affects_slot(*slot)).collect();
        (action.id, Arrival { shard: arrival.shard.clone(), checkpoint: arrival.checkpoint.clone(), keys })
    };
    actions.map(share).collect()
}

/// Returns the checkpoint that the receiving shard had when move `id` began. Returns `None` if `id` is no move, or no
/// checkpoint is recorded.
fn checkpoint_at_start(record: &PlanRecord, id: ActionId) -> Option<Checkpoint> {
    let rollout = record.rollout.as_ref()?;
    let (_, target) = route_of(record.plan.body.action(id)?, is_reverting(record, id))?;
    rollout.evidence.checkpoint_at(&target, rollout.actions.get(&id)?.since).cloned()
}
