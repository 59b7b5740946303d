//! Decides what a new plan takes over from the previous plan of the same request. `propose` calls [`inherit`] in two
//! cases:
//!
//! - A *refresh* replaces an open plan that has become stale, for example through a failover.
//! - A *follow-up* does what a plan that has succeeded left undone.
//!
//! In both cases the new plan keeps the *scheduled start*: the user's wish that the leader start it once it is
//! approved. A refresh also keeps the approvals, if the reviewers would see nothing new in it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{ActionKind, Instant, Plan, PlanState, ShardId};

use super::review::{applies_to, select_approvals};
use crate::state::{AuditEvent, PlanRecord};

/// Maximum length of [`PlanRecord::earlier`]. The first plan stays in the list, because scripts wait on its URL.
const EARLIER_PLANS_MAX: usize = 64;

/// Makes `new` the successor of `old`, which is open or has just succeeded. Returns the event for the audit log if
/// approvals were carried over, and otherwise `None`.
pub(super) fn inherit(new: &mut PlanRecord, old: &PlanRecord, now: Instant) -> Option<AuditEvent> {
    new.earlier.clone_from(&old.earlier);
    new.earlier.push(old.plan.id.clone());
    if new.earlier.len() > EARLIER_PLANS_MAX {
        // Drop the oldest plan but the first.
        new.earlier.remove(1);
    }

    let is_follow_up = !old.is_open();
    if is_follow_up {
        inherit_scheduled_start(new, old);
    } else if !old.has_expired(now) {
        // Nothing that anyone has agreed to outlives the expiry of an open plan.
        inherit_scheduled_start(new, old);
        inherit_approvals_and_expiry(new, old, now);
    }
    if new.approvals.is_empty() {
        return None;
    }
    new.acks = old.acks.iter().filter(|ack| applies_to(ack, &new.plan)).cloned().collect();
    if new.plan.list_failures().is_empty() && new.approvals.len() >= usize::from(new.plan.approvals_required) {
        new.state = PlanState::Approved;
    }
    Some(AuditEvent::ApprovalsCarriedOver { reviewed: old.plan.id.clone() })
}

/// `start_by` is the user in whose name the leader starts a plan once it is approved. A plan with a failed check cannot
/// start, so it records that failure instead.
fn inherit_scheduled_start(new: &mut PlanRecord, old: &PlanRecord) {
    if old.start_by.is_none() {
        return;
    }
    match new.plan.list_failures().first() {
        None => new.start_by.clone_from(&old.start_by),
        Some(failure) => new.start_failure = Some(failure.clone()),
    }
}

fn inherit_approvals_and_expiry(new: &mut PlanRecord, old: &PlanRecord, now: Instant) {
    if is_covered_by(new, old) {
        // Keep only the approvals that the review rules of the new plan accept.
        new.approvals = select_approvals(&new.plan, &old.approvals);
    }
    // The new plan expires with the old one. Repeated refreshes could otherwise keep an approval or a scheduled start
    // valid forever. A plan that has waited for its time window can be past that time, and its successor may still need
    // a review.
    let has_inherited = new.start_by.is_some() || !new.approvals.is_empty();
    if has_inherited && now < old.plan.expires_at {
        Arc::make_mut(&mut new.plan).expires_at = new.plan.expires_at.min(old.plan.expires_at);
    }
}

/// Returns whether an approval of `reviewed` also holds for `new`. The same slots must move between the same shards,
/// and the same servers must join, leave or change their roles. The limits must be no looser, and no new risk may need
/// an acknowledgement.
fn is_covered_by(new: &PlanRecord, reviewed: &PlanRecord) -> bool {
    if new.edits != reviewed.edits {
        return false;
    }
    let was_urgent = reviewed.is_urgent;
    let (new, old) = (&*new.plan, &*reviewed.plan);
    let has_covered_actions = has_same_actions(new, old) || (was_urgent && ends_same_outage(new, old));
    // The generation rises when the controller is restored from a backup. No approval carries over such a restore.
    let has_same_cluster = new.base.version.generation == old.base.version.generation && has_same_servers(new, old);
    // `shutdown` says whether the removed servers are also stopped. `roll` names the rolling maintenance of all nodes
    // that the plan is part of. One approval covers all its switchovers, so it must be the same one.
    let has_same_intent = new.list_removals().collect::<BTreeSet<_>>() == old.list_removals().collect()
        && new.intent.shutdown == old.intent.shutdown
        && new.intent.roll == old.intent.roll;
    // `within` lowers each limit to that of `old`, so equality means that none was higher. The overlap is the time in
    // which cache clients can still read from the previous owner, so a shorter one is looser.
    let is_as_strict = new.limits.within(&old.limits) == new.limits && new.limits.overlap_ms >= old.limits.overlap_ms;
    has_covered_actions && has_same_cluster && has_same_intent && is_as_strict && !new.has_risks_beyond(old)
}

fn has_same_actions(new: &Plan, old: &Plan) -> bool {
    new.body.moves() == old.body.moves()
        && new.body.reassigned_slots() == old.body.reassigned_slots()
        && list_node_actions(new) == list_node_actions(old)
}

/// Returns whether `new` and `old` end the same outage, and differ at most in who gets which slots of the dead shards.
/// `new` must move no keys, take slots only from shards that `old` takes slots from, and give them only to shards that
/// have slots after `old`.
///
/// For example, shard C dies during a rebalance. An *urgent* plan, which may interrupt that rollout, divides the slots
/// of C between A and B. While it is reviewed, the rebalance moves more slots, so the refresh divides them differently.
/// If that voided the approval, the outage would last for another review.
fn ends_same_outage(new: &Plan, old: &Plan) -> bool {
    let given_up: BTreeSet<_> = list_assignment_routes(old).map(|(from, _)| from).collect();
    let is_kept = |id: &ShardId| old.body.shards.iter().any(|shard| shard.id == *id && shard.after > 0);
    !new.body.has_moves()
        && new.body.has_assignments()
        && list_assignment_routes(new).all(|(from, to)| given_up.contains(&from) && is_kept(to))
        && list_node_actions(new).is_subset(&list_node_actions(old))
}

/// Returns the former and the new shard of each action that assigns slots without moving their data.
fn list_assignment_routes(plan: &Plan) -> impl Iterator<Item = (Option<&ShardId>, &ShardId)> {
    plan.body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::AssignSlots { from, to, .. } => Some((from.as_ref(), to)),
        _ => None,
    })
}

/// Returns the actions that move no slots. They are a set, because a failover can change their order.
fn list_node_actions(plan: &Plan) -> BTreeSet<&ActionKind> {
    plan.body.actions.iter().map(|action| &action.kind).filter(|kind| kind.ranges().is_empty()).collect()
}

/// Returns whether each node ID means the same server in both plans.
///
/// With the driver `redis`, the only one that has `observes_nodes`, a server reports its own ID, so the ID identifies
/// it at any address. With other drivers the ID is only a label, so the addresses must match.
fn has_same_servers(new: &Plan, old: &Plan) -> bool {
    let addresses: BTreeMap<_, _> = old.nodes.values().flatten().map(|node| (&node.id, &node.address)).collect();
    let mut nodes = new.nodes.values().flatten();
    new.driver.capabilities().observes_nodes
        || nodes.all(|node| addresses.get(&node.id).is_none_or(|address| **address == node.address))
}
