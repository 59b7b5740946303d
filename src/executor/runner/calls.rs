//! Passes actions to the driver, and notes the results of those calls.
//!
//! The runner calls the driver only after Raft has committed the intent to execute an action. Each call gets a `Job`,
//! which has all that the driver needs to know about the action and the cluster. The calls run concurrently.
//!
//! A result is not committed here. It goes into `LocalProgress`, the leader's in-memory view of the rollout. The
//! scheduler finds it there, and decides whether to commit a success, commit a failure or retry.

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{Action, ActionId, ActionKind, Arrival, CauseCode, Checkpoint};
use slotkeeper_driver::{Direction, Driver, DriverError, Job};
use tracing::{Instrument as _, info_span, warn};

use super::record::{is_ending, is_reverting, merged_action, with_merged};
use super::state::{REJOIN_RETRY_MS, RolloutRunner};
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
        // The planned topology also has the nodes that have yet to join the cluster.
        let planned =
            if cluster.unjoined.is_empty() { Arc::clone(&topology) } else { Arc::new(cluster.planned_topology()) };
        // The acknowledgements are the risks that an operator has accepted.
        let acks = Arc::new(cluster.list_acks(record));
        for id in ids {
            // A join cannot stop halfway as a move can. If it is stuck while an urgent plan waits for this rollout to
            // stop (`must_yield`), the driver is told to undo it as in an abort. The urgent plan can then begin.
            let is_join = record.plan.body.action(*id).is_some_and(|job| matches!(job.kind, ActionKind::Join { .. }));
            let must_undo_join = is_join && local.must_yield && local.incomplete.contains_key(id);
            let direction = if is_reverting(record, *id) { Direction::Back } else { Direction::Forward };
            let job = Job {
                cluster: self.cluster.clone(),
                plan: record.plan.id.clone(),
                action: merged_action(record, *id),
                direction,
                topology: Arc::clone(&topology),
                planned: Arc::clone(&planned),
                // For the revert of a replica's move, the shard to which it returns.
                came_from: record.rollout.as_ref().and_then(|rollout| rollout.actions.get(id)?.came_from.clone()),
                // The action's shards that have had a failover since it began.
                failed_over: cluster.failovers_during(record, *id),
                // For a promotion, how long ago a plan last demoted the shard's present primary.
                primary_replaced_ago: cluster
                    .find_last_replacement(record, *id)
                    .map(|at| Duration::from_millis(self.controller.now().since_ms(at))),
                shutdown: record.plan.intent.shutdown,
                // An earlier call, possibly by a former leader, may already have done a part of the action.
                resumed: !local.undispatched.contains(id),
                checkpoint: checkpoint_at_start(record, *id),
                memory: local.reservations.describe_move(record, &topology.table, *id, direction),
                limits: record.plan.limits.clone(),
                acks: Arc::clone(&acks),
                checks: record.plan.checks.as_slice().into(),
                ending: is_ending(record) || must_undo_join,
                stop: local.stops.get(id).cloned().unwrap_or_default(),
                // The lease is valid while a quorum confirms this leader. It keeps a deposed one from changing servers.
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
        // The driver has stored up to three reports: the speed of an atomic transfer, the keys that have reached the
        // target, and the slots that an early stop has left behind. They are taken even after an error, so that the
        // next attempt starts without them.
        let transfer = self.progress.take_transfer(id);
        let arrival = self.progress.take_arrival(id);
        let unmoved = self.progress.take_unmoved(id);
        let Err(error) = result else {
            local.arrivals.extend(arrival.iter().flat_map(|arrival| split_arrival(record, id, arrival)));
            local.transfers.extend(transfer.map(|transfer| (transfer.route.clone(), transfer)));
            local.unmoved.extend(unmoved.map(|slots| (id, slots)));
            local.executed.insert(id, self.now_ms());
            return;
        };
        let cause = |code| error.reason().to_cause(code).for_action(id);
        let message = match &error {
            // A node that has just come back at a new address needs time to rejoin, so these attempts do not count.
            DriverError::Retry(_) | DriverError::Failed(_) | DriverError::Incomplete(_) if self.is_rejoining() => {
                local.retry_at(id, self.now_ms() + REJOIN_RETRY_MS);
                "action failed after an address change; retrying"
            }
            DriverError::Retry(_) => {
                local.retry_later(id, cause(CauseCode::ActionFailed), self.now_ms());
                "action failed with a transient error"
            }
            // Despite its name, this error blocks the rollout.
            DriverError::Pause(_) => {
                local.block = Some(cause(CauseCode::ActionFailed));
                local.failed.insert(id, cause(CauseCode::ActionFailed));
                "action failed and needs an operator"
            }
            DriverError::Failed(_) => {
                local.failed.insert(id, cause(CauseCode::ActionFailed));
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
                local.abort = Some(cause(CauseCode::UnsafeToContinue));
                local.failed.insert(id, cause(CauseCode::UnsafeToContinue));
                "action failed; continuing the rollout is unsafe"
            }
        };
        warn!(cluster = %self.cluster, action = %id, ?direction, %error, "{message}");
    }
}

/// Divides the arrival of a transfer, which lists the keys that have reached the target, among the actions that were
/// merged into `id`.
fn split_arrival(record: &PlanRecord, id: ActionId, arrival: &Arrival) -> Vec<(ActionId, Arrival)> {
    let actions = with_merged(record, id).into_iter().filter_map(|id| record.plan.body.action(id));
    let share = |action: &Action| {
        let keys = arrival.keys.iter().copied().filter(|(slot, _)| action.kind.affects_slot(*slot)).collect();
        (action.id, Arrival { shard: arrival.shard.clone(), checkpoint: arrival.checkpoint.clone(), keys })
    };
    actions.map(share).collect()
}

/// Returns the checkpoint that the receiving shard had when move `id` began. A checkpoint is a position in the writes
/// of a primary, from which the driver can tell whether a failover or a restart has lost any.
fn checkpoint_at_start(record: &PlanRecord, id: ActionId) -> Option<Checkpoint> {
    let rollout = record.rollout.as_ref()?;
    let (_, target) = route_of(record.plan.body.action(id)?, is_reverting(record, id))?;
    rollout.evidence.checkpoint_at(&target, rollout.actions.get(&id)?.since).cloned()
}
