//! Lets one approval cover all the plans of a rolling restart.
//!
//! A *roll* restarts every node of a cluster. For each step it requests a *maintenance*, which is the permission to
//! stop some nodes. Before a primary may stop, a *switchover* plan promotes its replica, and another one restores it
//! afterwards. All these plans have the same author, and the same roll name in `intent.roll`. No operator wants to
//! review each of them, so:
//!
//! 1. When the first reviewed plan of a roll starts, [`record_start`] stores that plan (`reviewed`) and its approvals
//!    in `Cluster::rolls`, which has one entry per author.
//! 2. When a maintenance proposes a later plan, [`approve_if_covered`] copies them to it, provided that it stays within
//!    what the reviewers agreed to: the same servers, two switchovers per shard, and no new risk.

use std::collections::BTreeMap;
use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionKind, CheckLevel, Closure, Instant, NodeId, Plan, PlanId, PlanState, Rejection, ShardId,
};

use super::review::select_approvals;
use crate::state::{ApprovedRoll, AuditEvent, Cluster};

/// A roll moves each primary role away and back.
const SWITCHOVERS_PER_SHARD: u8 = 2;

/// Approves the new plan of a maintenance if the approved roll of its author covers it. Returns the event for the audit
/// log, or `None` if the plan is left as it is.
pub(super) fn approve_if_covered(
    cluster: &mut Cluster,
    plan: &Plan,
    now: Instant,
) -> Result<Option<AuditEvent>, Rejection> {
    let Some(roll) = cluster.rolls.get(&plan.author.id()) else { return Ok(None) };
    let is_covered = roll.is_continued_by(cluster, plan, now)
        && roll.suffices_for(plan)
        && plan.body.actions.iter().all(|action| roll.covers(plan, action));
    if !is_covered {
        return Ok(None);
    }
    let event = AuditEvent::RollContinued { reviewed: roll.reviewed.id.clone() };
    let approvals = select_approvals(plan, &roll.approvals);
    let record = cluster.record_mut(&plan.id)?;
    record.approvals = approvals;
    record.state = PlanState::Approved;
    Ok(Some(event))
}

impl ApprovedRoll {
    /// Whether `plan` is the next step of this roll. `self.latest`, the roll's last plan that has started, must have
    /// succeeded, and no later one may have been rejected. A reviewer or an operator who stops one switchover thus ends
    /// the approval.
    fn is_continued_by(&self, cluster: &Cluster, plan: &Plan, now: Instant) -> bool {
        let Some(latest) = cluster.plans.get(&self.latest) else { return false };
        let is_same_roll = plan.intent.roll == self.reviewed.intent.roll;
        // The approval expires with the reviewed plan. It also ends if the controller is restored from a backup, which
        // raises `generation` and may have lost the count of the switchovers.
        let is_approval_valid =
            now < self.reviewed.expires_at && cluster.generation == self.reviewed.base.version.generation;
        if !is_same_roll || !is_approval_valid || !latest.state.has_succeeded() {
            return false;
        }
        let mut later = cluster.plans.values().filter(|record| record.sequence > latest.sequence);
        !later.any(|record| {
            record.state == PlanState::Closed(Closure::Rejected) && record.plan.intent.roll == plan.intent.roll
        })
    }

    /// Whether enough of the approvals are valid under the review rules of `plan`, and none of its checks fails or has
    /// found a risk that a reviewer must accept explicitly.
    fn suffices_for(&self, plan: &Plan) -> bool {
        select_approvals(plan, &self.approvals).len() >= usize::from(plan.approvals_required)
            && plan.checks.iter().all(|check| !check.needs_ack && check.level != CheckLevel::Fail)
    }

    /// Whether the approval covers `action` of `plan`. A promotion must be between servers that the reviewers saw in
    /// its shard, and the shard must have a switchover left.
    ///
    /// A server can also come back from its restart with a new node ID. The plan then joins the new ID as a replica and
    /// removes the old one, and both actions are covered.
    fn covers(&self, plan: &Plan, action: &Action) -> bool {
        match &action.kind {
            ActionKind::Promote { shard, from, to } => {
                self.has_reviewed(plan, shard, from)
                    && self.has_reviewed(plan, shard, to)
                    && self.switchovers.get(shard).is_none_or(|count| *count < SWITCHOVERS_PER_SHARD)
            }
            ActionKind::Join { node, replica_of: Some(shard) } => self.has_reviewed(plan, shard, node),
            ActionKind::Remove { node } => self.reviewed.nodes.values().flatten().any(|seen| seen.id == *node),
            _ => false,
        }
    }

    /// Whether the reviewers saw node `id` of `plan` in `shard`. A server can get a new ID when it restarts, so the
    /// same address counts too.
    fn has_reviewed(&self, plan: &Plan, shard: &ShardId, id: &NodeId) -> bool {
        let present = plan.nodes.get(shard).into_iter().flatten().find(|node| node.id == *id);
        let mut reviewed = self.reviewed.nodes.get(shard).into_iter().flatten();
        reviewed.any(|seen| seen.id == *id || present.is_some_and(|node| node.address == seen.address))
    }
}

/// Counts the switchovers of a roll's plan that has just started. A plan with its own review begins a new count.
pub(super) fn record_start(cluster: &mut Cluster, id: &PlanId, now: Instant) {
    let record = Arc::clone(&cluster.plans[id]);
    let plan = &record.plan;
    if plan.intent.roll.is_none() || record.approvals.is_empty() {
        return;
    }
    let (reviewed, mut switchovers) = match cluster.rolls.remove(&plan.author.id()) {
        // An approval includes the hash of the plan that was reviewed. If the stored roll has the same approvals, they
        // were therefore copied from it, and its count continues.
        Some(roll) if record.approvals.iter().all(|approval| roll.approvals.contains(approval)) => {
            (roll.reviewed, roll.switchovers)
        }
        _ => (Arc::clone(plan), BTreeMap::new()),
    };
    for action in &plan.body.actions {
        if let ActionKind::Promote { shard, .. } = &action.kind {
            *switchovers.entry(shard.clone()).or_default() += 1;
        }
    }
    // No command ends a roll, so the expired ones are dropped here.
    for (author, roll) in &cluster.rolls.clone() {
        if roll.reviewed.expires_at <= now {
            cluster.rolls.remove(author);
        }
    }
    let roll = ApprovedRoll { reviewed, approvals: record.approvals.clone(), latest: id.clone(), switchovers };
    cluster.rolls.insert(plan.author.id(), roll);
}
