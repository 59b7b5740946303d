//! Plans the revert of a finished plan.

use slotkeeper_core::domain::{
    Action, ActionKind, ActionState, Limits, NodeId, NodeState, PlanBody, PlanId, PlanState, Rejection, Shard, ShardId,
    ShardState,
};
use slotkeeper_planner::{self as planner, Input, PlanError};

use super::roles::{Rank, rank};
use crate::controller::{Change, Cluster, ControlError, DesiredNodes, Edit, PlanRecord};

/// Returns the actions that undo what plan `id` has completed.
pub fn plan_revert(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    id: &PlanId,
) -> Result<PlanBody, ControlError> {
    let record = revertible_record(cluster, id)?;
    // Revert only what was completed. Another plan may have moved the remaining slots.
    let mut original = record.plan.body.clone();
    original.actions.clear();
    if let Some(rollout) = &record.rollout {
        let reversible = record.plan.body.actions.iter().filter(|action| !rollout.is_obsolete(action.id));
        for part in reversible.filter_map(|action| rollout.completed_part(action)) {
            original.actions.push(part.into_owned());
        }
    }
    let impossible =
        |reason: String| Rejection::conflict(format!("plan {} cannot be reverted: {reason}", record.plan.id));
    let body = planner::revert(input, &original, limits).map_err(|error| match error {
        PlanError::CannotRevert { .. } => ControlError::from(impossible(error.to_string())),
        other => other.into(),
    })?;
    let draining = |id: &ShardId| input.shards.iter().any(|s| s.id == *id && s.state == ShardState::Draining);
    if let Some(origin) = body.actions.iter().filter_map(|action| action.kind.target()).find(|id| draining(id)) {
        return Err(
            impossible(format!("slots would return to shard {origin}, which is draining: undrain it first")).into()
        );
    }
    if let Some(reason) = describe_unreturned_slot(cluster, &original, &body) {
        return Err(impossible(format!("{reason}, or request a move of the slots that should return")).into());
    }
    let roles = revert_roles(cluster, record);
    if let Some(reason) = cluster.role_conflict(roles.iter().flatten()) {
        return Err(impossible(format!("{reason}: undrain another of its nodes first")).into());
    }
    let body = planner::with_leading_waves(body, roles);
    if let Some(reason) = missing_primary_reason(cluster, record) {
        let advice = if body.actions.is_empty() { "" } else { "; request the other changes without a revert" };
        return Err(impossible(reason + advice).into());
    }
    planner::check_revert(input, &original, limits, &body).map_err(ControlError::PlanDefect)?;
    Ok(body)
}

/// Describes a slot that `original` has moved, and that is not back on its source after `revert`.
fn describe_unreturned_slot(cluster: &Cluster, original: &PlanBody, revert: &PlanBody) -> Option<String> {
    let returning = revert.moved_slots();
    original.actions.iter().find_map(|action| {
        let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { return None };
        let mut slots = ranges.iter().flat_map(|range| range.slots());
        let slot = slots.find(|slot| !returning.contains(*slot) && cluster.table.owner(*slot) != Some(from))?;
        Some(match cluster.table.owner(slot) {
            Some(owner) if owner == to => format!("slot {slot} is pinned to shard {to}: remove the pin"),
            Some(owner) => format!("slot {slot} has since moved to shard {owner}: revert that move first"),
            None => format!("slot {slot} has no owner: assign it first"),
        })
    })
}

/// Returns the actions that undo a plan's promotions and replica moves, grouped into waves that run in order. Skips
/// changes that are no longer in effect and nodes that are not active. Promotions are undone first, because a node
/// cannot move to another shard while it is a primary.
fn revert_roles(cluster: &Cluster, record: &PlanRecord) -> Vec<Vec<ActionKind>> {
    let Some(rollout) = &record.rollout else { return Vec::new() };
    let done =
        |action: &&Action| rollout.state_of(action.id) == Some(ActionState::Done) && !rollout.is_obsolete(action.id);
    let is_active = |node: &NodeId| rank(cluster, node) == Rank::Active;
    let invert = |(shard, from, to): (&ShardId, &NodeId, &NodeId)| {
        is_active(from).then(|| ActionKind::Promote { shard: shard.clone(), from: to.clone(), to: from.clone() })
    };
    let failbacks: Vec<ActionKind> = current_promotions(cluster, record).filter_map(invert).collect();
    let mut moved = Vec::new();
    for action in record.plan.body.actions.iter().filter(done) {
        let ActionKind::SetReplicaOf { node, shard } = &action.kind else { continue };
        let Some(origin) = rollout.actions.get(&action.id).and_then(|progress| progress.came_from.as_ref()) else {
            continue;
        };
        let current = cluster.shard_of(node).map(|shard| &shard.value);
        let is_demoted = |kind: &ActionKind| matches!(kind, ActionKind::Promote { from, .. } if from == node);
        let still_there = current.is_some_and(|current| {
            current.id == *shard && (current.primary != *node || failbacks.iter().any(is_demoted))
        });
        let can_return = cluster.shards.get(origin).is_some_and(|origin| origin.value.state == ShardState::Active);
        if still_there && can_return && is_active(node) {
            moved.push((node.clone(), origin.clone()));
        }
    }
    let shards: Vec<&Shard> = cluster.shards.values().map(|shard| &shard.value).collect();
    let has_active_primary = |shard: &Shard| {
        let promotes = |kind: &ActionKind| matches!(kind, ActionKind::Promote { shard: of, .. } if *of == shard.id);
        is_active(&shard.primary) || failbacks.iter().any(promotes)
    };
    let returns = planner::order_replica_moves(&shards, is_active, has_active_primary, moved);
    std::iter::once(failbacks).chain(returns).collect()
}

/// Returns a plan's completed promotions that are still in effect, as (shard, old primary, new primary).
fn current_promotions<'a>(
    cluster: &'a Cluster,
    record: &'a PlanRecord,
) -> impl Iterator<Item = (&'a ShardId, &'a NodeId, &'a NodeId)> {
    let rollout = record.rollout.iter();
    let done = rollout.flat_map(|rollout| rollout.in_state(&[ActionState::Done]));
    done.filter_map(move |id| record.plan.body.action(id)).filter_map(move |action| {
        let ActionKind::Promote { shard, from, to } = &action.kind else { return None };
        let current = &cluster.shards.get(shard)?.value;
        (current.primary == *to && current.replicas.contains(from)).then_some((shard, from, to))
    })
}

/// If the plan demoted a primary that is now lost or removed, returns a message saying why a revert cannot restore it.
fn missing_primary_reason(cluster: &Cluster, record: &PlanRecord) -> Option<String> {
    let rollout = record.rollout.as_ref()?;
    let mut done = rollout.in_state(&[ActionState::Done]).filter_map(|id| record.plan.body.action(id));
    done.find_map(|action| {
        let ActionKind::Promote { shard, from, to } = &action.kind else { return None };
        cluster.shards.get(shard).filter(|current| current.value.primary == *to)?;
        let reason = match cluster.nodes.get(from).map(|node| node.value.state) {
            None => "was removed",
            Some(NodeState::Lost) => "is lost: undrain it after it recovers",
            Some(NodeState::Active | NodeState::Draining) => return None,
        };
        Some(format!("node {from}, which was the primary of shard {shard}, {reason}"))
    })
}

/// Returns the changes that a revert needs: it undrains the shards and primaries that its plan drained. Shards whose
/// nodes are all lost are skipped.
pub fn undrains(cluster: &Cluster, reverted: &PlanId) -> Result<Vec<Change>, Rejection> {
    let record = revertible_record(cluster, reverted)?;
    let drained = &record.plan.intent.drain;
    let shards = drained.iter().filter_map(|id| cluster.shards.get(id)).map(|shard| &shard.value);
    let can_return = |shard: &&Shard| {
        shard.state == ShardState::Draining && shard.nodes().any(|node| rank(cluster, node) > Rank::Lost)
    };
    let shards = shards.filter(can_return).map(|shard| Change::UndrainShard { shard: shard.id.clone() });
    // A list of servers or a switchover can replace a primary without draining it. If a later request drained that
    // node, the revert must not undrain it.
    let was_drained = |id: &NodeId| {
        let drains = |change: &Edit| matches!(change, Edit::SetState { node, .. } if node == id);
        let layout = record.request.patch().and_then(|patch| patch.layout.as_ref());
        let is_placed = layout.is_some_and(|layout| matches!(layout.members, DesiredNodes::Pool { .. }));
        !is_placed && !record.plan.intent.switchover || record.edits.iter().any(drains)
    };
    let primaries = current_promotions(cluster, record).map(|(_, from, _)| from);
    let primaries = primaries.filter(|&node| rank(cluster, node) == Rank::Draining && was_drained(node));
    Ok(shards.chain(primaries.map(|node| Change::UndrainNode { node: node.clone() })).collect())
}

/// Returns the record of a plan that has ended after executing fully or partly.
fn revertible_record<'a>(cluster: &'a Cluster, id: &PlanId) -> Result<&'a PlanRecord, Rejection> {
    let record = cluster.plans.get(id).ok_or_else(|| Rejection::not_found("plan", id))?;
    if record.state.is_complete() || record.state == PlanState::Aborted {
        Ok(record)
    } else {
        let plan = id.to_string();
        let state = record.state.as_str().to_owned();
        Err(Rejection::PlanState { plan, state, verb: "revert".to_owned() })
    }
}
