//! Lets one approval cover all the plans of a rolling restart.
//!
//! A *roll* restarts every node of a cluster. For each step it requests a *maintenance*, which is the permission to
//! stop some nodes. Before a primary may stop, a *switchover* plan promotes its replica, and another one restores it
//! afterwards. All these plans have the same author, and the same roll name in `intent.roll`. No operator wants to
//! review each of them, so:
//!
//! 1. When the first reviewed plan of a roll starts, [`record_start`] stores that plan (`reviewed`) and its approvals
//!    in `Cluster::rolls`, which has one entry per author.
//! 2. A later plan of the roll gets these approvals if [`find_covering_roll`] finds that it stays within
//!    what the reviewers agreed to: the same servers, two switchovers per shard, and no new risk.

use std::collections::BTreeMap;
use std::sync::Arc;

use slotkeeper_core::domain::{ActionKind, Closure, Instant, NodeId, Plan, PlanId, PlanState, ShardId};

use super::approval::select_approvals;
use crate::state::{ApprovedRoll, Cluster, Effects};

/// A roll moves each primary role away and back.
const SWITCHOVERS_PER_SHARD: u8 = 2;

/// Returns the approved roll that covers the new `plan` of a maintenance, which has `effects`.
pub(super) fn find_covering_roll<'c>(
    cluster: &'c Cluster,
    plan: &Plan,
    effects: &Effects<'_>,
    now: Instant,
) -> Option<&'c ApprovedRoll> {
    let roll = cluster.rolls.get(&plan.author.id())?;
    let has_enough_approvals = select_approvals(plan, &roll.approvals).len() >= usize::from(plan.approvals_required);
    let is_covered = cluster.is_for_maintenance(&plan.id)
        && has_enough_approvals
        && roll.is_continued_by(cluster, plan, now)
        && roll.covers(plan, effects);
    is_covered.then_some(roll)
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

    /// Whether the approval covers the `effects` of `plan`. A promotion must be between servers that the reviewers saw
    /// in its shard, and the shard must have a switchover left.
    ///
    /// A server can also come back from its restart with a new node ID. The plan then admits the new ID and removes the
    /// old one, and both are covered.
    fn covers(&self, plan: &Plan, effects: &Effects<'_>) -> bool {
        if !effects.risks.is_empty() || effects.touches_data() {
            return false;
        }
        for (shard, (from, to)) in &effects.promotions {
            let has_switchover_left = self.switchovers.get(*shard).is_none_or(|count| *count < SWITCHOVERS_PER_SHARD);
            if !has_switchover_left || !self.has_reviewed(plan, shard, from) || !self.has_reviewed(plan, shard, to) {
                return false;
            }
        }
        let was_shown = |node: &NodeId| self.reviewed.nodes.values().flatten().any(|seen| seen.id == *node);
        effects.admitted.iter().all(|(node, shard)| self.has_reviewed(plan, shard, node))
            && effects.erased.iter().all(|(node, new_shard)| new_shard.is_none() && was_shown(node))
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
