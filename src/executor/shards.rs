//! Asks the driver about the shards of a rollout: before a move begins, after one has failed, and while it waits.
//!
//! Suppose that a move has brought 1,000 keys to shard B, and that B's primary later restarts without its data. To
//! notice that, the leader commits an arrival at the end of each move. These records are in `rollout.evidence`.
//!
//! `check` answers three questions:
//!
//! - Is a shard that the rollout needs down? That is an *outage*, and is returned in the report.
//! - Do the shards still have the keys of their arrivals? The driver reports a loss through `progress`, not in the
//!   returned report.
//! - Does a shard need a new checkpoint? It needs one before its first move, and after each restart or failover. The
//!   report has these checkpoints, and the caller commits them.
//!
//! The memory and eviction checks also take a `RolloutShards`, because it has all that they need to know about the
//! rollout.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionId, ActionKind, ActionState, Cause, CauseCode, Remedy, Rollout, ShardId, SlotSet, Topology,
};
use slotkeeper_driver::nodes::Depth;
use slotkeeper_driver::{Driver, ProgressReporter, Reason, ShardQuery, ShardReport};

use super::scheduler::route_of;
use crate::controller::{Cluster, NodeQueries, PlanRecord};

/// The shards of one rollout, as the driver sees them.
pub struct RolloutShards<'a> {
    pub driver: &'a dyn Driver,
    pub nodes: NodeQueries<'a>,
    pub cluster: &'a Cluster,
    pub topology: Topology,
    pub record: &'a PlanRecord,
    pub rollout: &'a Rollout,
    pub progress: &'a ProgressReporter,
}

impl RolloutShards<'_> {
    /// Checks the shards that have received slots, and those of the moves among `actions`.
    pub async fn check(&self, actions: &[ActionId]) -> ShardReport {
        let reverting = self.rollout.is_rolling_back();
        let routes = actions.iter().filter_map(|id| route_of(self.record.plan.body.action(*id)?, reverting));
        let (sources, targets): (BTreeSet<ShardId>, BTreeSet<ShardId>) = routes.unzip();
        // Pass along the slots whose keys are already reported as missing, so that the driver does not report them
        // again. Other reports, such as that of a key with two different values, must not hide a later loss.
        let reports = self.rollout.data_loss.reports.iter().filter(|report| report.kind.is_missing());
        let query = ShardQuery {
            topology: &self.topology,
            evidence: &self.rollout.evidence,
            finished: self.finished_slots(),
            reported: reports.flat_map(|report| report.slots.iter()).collect(),
            sources,
            targets,
            progress: self.progress,
        };
        let mut report = self.driver.check_shards(&query).await;
        // In a fleet of independent cache servers, the health probes show whether the targets are up. For Redis
        // Cluster, `probe_targets` does nothing.
        if report.outage.is_none() && !reverting {
            let body = &self.record.plan.body;
            let actions: Vec<_> = actions.iter().filter_map(|id| body.action(*id)).collect();
            report.outage = self.nodes.probe_targets(self.cluster, body, &actions).await.map(Reason::from);
        }
        report
    }

    /// Returns whether a shard that `actions` need, or any other primary with slots, is down.
    pub async fn has_outage(&self, actions: &[ActionId]) -> bool {
        self.check(actions).await.outage.is_some() || self.driver.find_outage(&self.topology).await.is_some()
    }

    /// Makes `cause` a matter for an operator if its join waits for a server that has restarted with another ID. The
    /// planned node never returns, and the leader proposes no repair for a node that has yet to join.
    pub async fn explain_replaced_server(&self, cause: Cause) -> Cause {
        let action = cause.action.and_then(|id| self.record.plan.body.action(id)).filter(|_| !cause.needs_decision);
        let (Some(ActionKind::Join { node, .. }), Some(nodes)) =
            (action.map(|action| &action.kind), self.driver.nodes())
        else {
            return cause;
        };
        let survey = nodes.survey(&self.cluster.planned_topology(), Depth::Views).await;
        if survey.report(node).and_then(|report| report.facts.id.as_ref()).is_none_or(|found| found == node) {
            return cause;
        }
        let message = format!("{} has restarted with another node ID during its join", survey.nodes[node].address);
        Cause { message, needs_decision: true, ..cause }.with_remedy(Remedy::AbortAndRepeat)
    }

    /// Returns the actions that have not begun, have stopped or have failed.
    pub fn remaining_actions(&self) -> Vec<ActionId> {
        let ids = self.record.plan.body.actions.iter().map(|action| action.id);
        ids.filter(|id| matches!(self.rollout.state_of(*id), None | Some(ActionState::Stopped | ActionState::Failed)))
            .collect()
    }

    /// Returns whether a rollout that is blocked for the reason `cause` can continue without a decision by an operator.
    pub async fn is_resolved(&self, cause: &Cause) -> bool {
        // Actions in flight are still being retried, and only their outcome shows whether the cause is gone. A failure
        // to fence former leaders does not depend on any action.
        if self.rollout.in_flight().next().is_some() && cause.code != CauseCode::FencingFailed {
            return false;
        }
        match cause.code {
            // An action that kept reporting "incomplete" has ended, because none is in flight any more.
            // The runner calls this only after it has fenced former leaders, so a failure to do so is over.
            CauseCode::ActionIncomplete | CauseCode::FencingFailed => true,
            CauseCode::Outage => !self.has_outage(&self.remaining_actions()).await,
            CauseCode::VerificationFailed => {
                self.driver.verify(&self.topology).await.is_ok() && self.check(&[]).await.outage.is_none()
            }
            // Any other cause needs an operator.
            _ => false,
        }
    }

    /// Returns, for each shard, the slots that the rollout has brought there and whose keys must still be there.
    fn finished_slots(&self) -> BTreeMap<ShardId, SlotSet> {
        let slots_of_moves = self.list_slots_of_moves();
        let mut finished: BTreeMap<ShardId, SlotSet> = BTreeMap::new();
        // An action has several arrivals if it has stopped early and continued, or was reverted.
        for (id, arrivals) in &self.rollout.evidence.arrivals {
            let Some(action) = self.record.plan.body.action(*id) else { continue };
            // A rollback is taking these keys away again.
            if self.rollout.state_of(*id) == Some(ActionState::Reverting) {
                continue;
            }
            for arrival in arrivals.iter().filter(|arrival| !self.is_given_up(&arrival.shard)) {
                let slots = finished.entry(arrival.shard.clone()).or_default();
                // A move that has stopped has slots on both of its shards, so count only those that this shard owns.
                for slot in action.kind.ranges().iter().flat_map(|range| range.slots()) {
                    if self.topology.table.owner(slot) == Some(&arrival.shard) {
                        slots.insert(slot);
                    }
                }
                // A repair also brings the keys of its slot to a shard. They must stay there, unless the plan goes on
                // to move that slot.
                if let ActionKind::RepairSlot { slot, .. } = action.kind
                    && !slots_of_moves.contains(slot)
                {
                    slots.insert(slot);
                }
            }
        }
        finished
    }

    /// Returns the slots of all moves of the plan, whether they have begun or not.
    fn list_slots_of_moves(&self) -> SlotSet {
        let mut slots = SlotSet::new();
        for action in &self.record.plan.body.actions {
            if let ActionKind::MoveSlots { ranges, .. } = &action.kind {
                for range in ranges {
                    slots.insert_range(*range);
                }
            }
        }
        slots
    }

    /// Returns whether the shard was removed, or has lost both its primary and its slots. A plan that has interrupted
    /// the rollout can have done that. Checking such a shard would report an outage that never ends.
    fn is_given_up(&self, id: &ShardId) -> bool {
        let Some(shard) = self.cluster.shards.get(id) else { return true };
        self.cluster.is_lost(&shard.value.primary) && self.cluster.table.count_of(id) == 0
    }
}
