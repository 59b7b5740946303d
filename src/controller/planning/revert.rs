//! Plans a *revert*: a new plan that undoes what an earlier plan has done, after the rollout of that plan has ended.
//!
//! The controller handles a request for a revert in two steps:
//!
//! 1. [`list_undrains`] returns the changes that put the shards and primaries which the earlier plan drained back into
//!    service, so that they can take their slots and roles back.
//! 2. [`plan_revert`] gets a copy of the cluster with those changes, and lists the actions: it restores the former
//!    primaries, returns the replicas to their former shards, and then moves the slots back.
//!
//! Only completed work is undone. An obsolete action is also skipped, because an urgent plan has made it impossible to
//! run or undo. A revert that could not return every slot is refused with the reason.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    ActionKind, ActionState, Limits, NodeId, NodeState, PlanBody, PlanId, Preparation, Rejection, Shard, ShardId,
    ShardState,
};
use slotkeeper_planner::{self as planner, Input, PlanError};

use super::roles::{Rank, rank};
use crate::controller::{Change, Cluster, ControlError, DesiredNodes, Edit, PlanRecord};

/// A promotion that the reverted plan has made, and that is still in effect.
struct Promotion<'a> {
    shard: &'a ShardId,
    /// The primary before the promotion.
    former: &'a NodeId,
    /// The promoted node, which is still the primary.
    current: &'a NodeId,
}

impl Promotion<'_> {
    fn reverse(&self) -> ActionKind {
        ActionKind::Promote { shard: self.shard.clone(), from: self.current.clone(), to: self.former.clone() }
    }
}

/// Returns the changes that a revert needs: it undrains the shards and primaries that its plan drained. Shards whose
/// nodes are all lost are skipped.
pub fn list_undrains(cluster: &Cluster, reverted: &PlanId) -> Result<Vec<Change>, Rejection> {
    let record = revertible_record(cluster, reverted)?;
    let mut changes = Vec::new();
    for id in &record.plan.intent.drain {
        let Some(shard) = cluster.shards.get(id).map(|shard| &shard.value) else { continue };
        let has_running_node = shard.nodes().any(|node| rank(cluster, node) != Rank::Lost);
        if shard.state == ShardState::Draining && has_running_node {
            changes.push(Change::UndrainShard { shard: shard.id.clone() });
        }
    }
    for Promotion { former, .. } in list_reversible_promotions(cluster, record) {
        // If a later request has drained the former primary, the revert must not take that back.
        if rank(cluster, former) == Rank::Draining && was_drained_by(record, former) {
            changes.push(Change::UndrainNode { node: former.clone() });
        }
    }
    Ok(changes)
}

/// Returns the actions that undo what plan `id` has completed.
pub fn plan_revert(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    id: &PlanId,
) -> Result<PlanBody, ControlError> {
    let record = revertible_record(cluster, id)?;
    let original = list_completed_actions(record);
    let explain = |reason: String| format!("plan {} cannot be reverted: {reason}", record.plan.id);
    let impossible = |reason| Rejection::conflict(explain(reason));
    let needs_undrain = |reason| Rejection::conflict_until(explain(reason), Preparation::UndrainNode);

    // The planner reverses each move whose slots are still with its target, and are not pinned there.
    let body = planner::revert(input, &original, limits).map_err(|error| match error {
        PlanError::CannotRevert { shard, reason } => {
            // The cluster may no longer have the shard, but the plan has its address.
            let primary = record.plan.nodes.get(&shard).and_then(|nodes| nodes.first());
            let name = primary.map_or_else(|| shard.to_string(), |node| node.address.to_string());
            let reason = explain(format!("slots cannot be returned to {name}, which {reason}"));
            ControlError::from(Rejection::conflict_until(reason, Preparation::MoveSlots))
        }
        other => other.into(),
    })?;
    if let Some(origin) = find_draining_target(input, &body) {
        let reason = format!("slots would return to shard {origin}, which is draining: undrain it first");
        return Err(needs_undrain(reason).into());
    }
    if let Some(reason) = describe_unreturned_slot(cluster, &original, &body) {
        let reason = format!("{reason}, or request a move of the slots that should return");
        return Err(Rejection::conflict_until(explain(reason), Preparation::MoveSlots).into());
    }

    // The roles are restored before the slots move.
    let roles = revert_roles(cluster, record);
    if let Some(reason) = cluster.role_conflict(roles.iter().flatten()) {
        return Err(needs_undrain(format!("{reason}: undrain another of its nodes first")).into());
    }
    let body = planner::with_leading_waves(body, roles);
    if let Some(reason) = describe_missing_primary(cluster, record) {
        // A revert is refused as a whole. If it has other actions, the user can still ask for those directly.
        if body.actions.is_empty() {
            return Err(impossible(reason).into());
        }
        let reason = explain(reason + "; request the other changes without a revert");
        return Err(Rejection::conflict_until(reason, Preparation::UndoChanges(id.clone())).into());
    }
    // The planner's independent verifier checks the result. A failure is a bug, and no fault of the request.
    planner::check_revert(input, &original, limits, &body).map_err(ControlError::PlanDefect)?;
    Ok(body)
}

/// Returns the body of a plan with only what its rollout has completed.
///
/// An abort can stop a move halfway, and `completed_part` then has only the slots that have moved. If the other slots
/// are with the target by now, a later plan has moved them, and the revert must leave them there.
fn list_completed_actions(record: &PlanRecord) -> PlanBody {
    let mut completed = record.plan.body.clone();
    completed.actions.clear();
    let Some(rollout) = &record.rollout else { return completed };
    for action in &record.plan.body.actions {
        if !rollout.is_obsolete(action.id)
            && let Some(part) = rollout.completed_part(action)
        {
            completed.actions.push(part.into_owned());
        }
    }
    completed
}

/// Returns a draining shard to which `revert` would move slots. [`list_undrains`] ends only the drains of the reverted
/// plan.
fn find_draining_target<'a>(input: &Input<'_>, revert: &'a PlanBody) -> Option<&'a ShardId> {
    let mut targets = revert.actions.iter().filter_map(|action| action.kind.target());
    targets.find(|id| input.shards.iter().any(|shard| shard.id == **id && shard.state == ShardState::Draining))
}

/// Describes a slot that `original` has moved, and that is not back on its source after `revert`. The planner skips
/// such a slot without an error.
fn describe_unreturned_slot(cluster: &Cluster, original: &PlanBody, revert: &PlanBody) -> Option<String> {
    let returning = revert.moved_slots();
    for action in &original.actions {
        let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { continue };
        for slot in ranges.iter().flat_map(|range| range.slots()) {
            if returning.contains(slot) || cluster.table.owner(slot) == Some(from) {
                continue;
            }
            return Some(match cluster.table.owner(slot) {
                // The planner leaves a slot on the target of its move only if it is pinned there.
                Some(owner) if owner == to => format!("slot {slot} is pinned to shard {to}: remove the pin"),
                Some(owner) => format!("slot {slot} has since moved to shard {owner}: revert that move first"),
                None => format!("slot {slot} has no owner: assign it first"),
            });
        }
    }
    None
}

/// Returns the actions that undo a plan's promotions and replica moves, grouped into waves that run in order. Skips
/// changes that are no longer in effect and nodes that are not active. Promotions are undone first, because a node
/// cannot move to another shard while it is a primary.
fn revert_roles(cluster: &Cluster, record: &PlanRecord) -> Vec<Vec<ActionKind>> {
    if record.rollout.is_none() {
        return Vec::new();
    }
    let is_active = |node: &NodeId| rank(cluster, node) == Rank::Active;
    let mut undone = list_reversible_promotions(cluster, record);
    undone.retain(|promotion| is_active(promotion.former));
    let demoted: BTreeSet<&NodeId> = undone.iter().map(|promotion| promotion.current).collect();
    let returning_replicas = list_returning_replicas(cluster, record, &demoted);

    // The planner orders the replica moves. It must see the primaries as they are once the promotions are undone.
    let restored_shards: BTreeSet<&ShardId> = undone.iter().map(|promotion| promotion.shard).collect();
    let has_active_primary = |shard: &Shard| is_active(&shard.primary) || restored_shards.contains(&shard.id);
    let shards: Vec<&Shard> = cluster.shards.values().map(|shard| &shard.value).collect();
    let mut waves: Vec<Vec<ActionKind>> = vec![undone.iter().map(Promotion::reverse).collect()];
    waves.extend(planner::order_replica_moves(&shards, is_active, has_active_primary, returning_replicas));
    waves
}

/// Returns each replica that the plan has moved and that can return, with the shard that it came from. `demoted` are
/// the primaries that the revert makes replicas first: the plan may have moved a node and then promoted it.
fn list_returning_replicas(
    cluster: &Cluster,
    record: &PlanRecord,
    demoted: &BTreeSet<&NodeId>,
) -> Vec<(NodeId, ShardId)> {
    let mut returning = Vec::new();
    let Some(rollout) = &record.rollout else { return returning };
    for action in &record.plan.body.actions {
        let ActionKind::SetReplicaOf { node, shard } = &action.kind else { continue };
        if rollout.state_of(action.id) != Some(ActionState::Done) || rollout.is_obsolete(action.id) {
            continue;
        }
        let Some(origin) = rollout.actions.get(&action.id).and_then(|progress| progress.came_from.as_ref()) else {
            continue;
        };
        let Some(current) = cluster.shard_of(node).map(|shard| &shard.value) else { continue };
        let is_still_there = current.id == *shard;
        let will_be_replica = current.primary != *node || demoted.contains(node);
        let can_leave = is_still_there && will_be_replica && rank(cluster, node) == Rank::Active;
        let can_return = cluster.shards.get(origin).is_some_and(|origin| origin.value.state == ShardState::Active);
        if can_leave && can_return {
            returning.push((node.clone(), origin.clone()));
        }
    }
    returning
}

/// Returns the completed promotions of a plan whose node is still the primary. After a later failover or switchover,
/// there is nothing to undo.
fn list_promotions<'a>(cluster: &Cluster, record: &'a PlanRecord) -> Vec<Promotion<'a>> {
    let mut promotions = Vec::new();
    let Some(rollout) = &record.rollout else { return promotions };
    for action in rollout.in_state(&[ActionState::Done]).filter_map(|id| record.plan.body.action(id)) {
        if let ActionKind::Promote { shard, from, to } = &action.kind
            && cluster.shards.get(shard).is_some_and(|current| current.value.primary == *to)
        {
            promotions.push(Promotion { shard, former: from, current: to });
        }
    }
    promotions
}

/// Like [`list_promotions`], but only those whose former primary is still a replica in the same shard.
fn list_reversible_promotions<'a>(cluster: &Cluster, record: &'a PlanRecord) -> Vec<Promotion<'a>> {
    let mut promotions = list_promotions(cluster, record);
    promotions.retain(|promotion| cluster.shards[promotion.shard].value.replicas.contains(promotion.former));
    promotions
}

/// If the plan demoted a primary that is now lost or removed, returns a message saying why a revert cannot restore it.
fn describe_missing_primary(cluster: &Cluster, record: &PlanRecord) -> Option<String> {
    for Promotion { shard, former, .. } in list_promotions(cluster, record) {
        let reason = match cluster.nodes.get(former).map(|node| node.value.state) {
            None => "was removed",
            Some(NodeState::Lost) => "is lost: undrain it after it recovers",
            Some(NodeState::Active | NodeState::Draining) => continue,
        };
        return Some(format!("node {former}, which was the primary of shard {shard}, {reason}"));
    }
    None
}

/// Returns whether the plan of `record` has replaced the primary `former` because that node was drained.
fn was_drained_by(record: &PlanRecord, former: &NodeId) -> bool {
    let layout = record.request.patch().and_then(|patch| patch.layout.as_ref());
    let planner_chose_primaries = layout.is_some_and(|layout| matches!(layout.members, DesiredNodes::Pool { .. }));
    let may_promote_without_drain = planner_chose_primaries || record.plan.intent.switchover;
    if !may_promote_without_drain {
        return true;
    }
    record.edits.iter().any(|edit| matches!(edit, Edit::SetState { node, .. } if node == former))
}

/// Returns the record of a plan that has ended after executing fully or partly.
fn revertible_record<'a>(cluster: &'a Cluster, id: &PlanId) -> Result<&'a PlanRecord, Rejection> {
    let record = cluster.plans.get(id).ok_or_else(|| Rejection::not_found("plan", id))?;
    if record.is_revertible() {
        Ok(record)
    } else {
        let plan = id.to_string();
        Err(Rejection::PlanState { plan, state: record.state(), verb: "revert".to_owned() })
    }
}
