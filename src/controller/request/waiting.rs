//! Relates a request to the unfinished plan and the pending changes of its cluster. Performs no I/O.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Goal, Limits, NodeId, NodeState, Plan, PlanState, Role, ShardId};

use super::{Request, Target};
use crate::controller::{
    Caller, Change, Cluster, ControlError, NodeActions, PlanRecord, Propose, Reconciliation, RequestedMove,
};
use crate::state::PendingChange;

/// How far a request has come that needs no plan of its own.
#[derive(Clone, Copy)]
pub(super) enum Progress {
    /// The active rollout carries it out.
    Running,
    /// The cluster is as requested, with and without the unfinished work.
    Done,
}

/// Lists the nodes that `changes` name, and those that they drain.
pub(super) fn describe_edits(cluster: &Cluster, changes: &[Change], done: &[NodeId]) -> Reconciliation {
    let mut found = Reconciliation { changes: changes.to_vec(), ..Reconciliation::default() };
    found.named.extend(done.iter().cloned());
    for change in changes {
        let nodes = match change {
            Change::Import { .. } => Vec::new(),
            Change::AddNode { node, .. } => vec![node.id.clone()],
            Change::SetNode { node, .. }
            | Change::DrainNode { node, .. }
            | Change::UndrainNode { node }
            | Change::RemoveNode { node, .. } => vec![node.clone()],
            Change::SetShard { shard, .. } | Change::DrainShard { shard } | Change::UndrainShard { shard } => {
                cluster.shards.get(shard).into_iter().flat_map(|shard| shard.value.nodes()).cloned().collect()
            }
        };
        if matches!(change, Change::DrainNode { .. } | Change::DrainShard { .. }) {
            found.node_actions.removals.extend(nodes.iter().cloned());
        }
        found.named.extend(nodes);
    }
    found
}

/// Returns the progress of a request that must leave the cluster's unfinished work as it is.
pub(super) fn find_progress(cluster: &Cluster, request: &Request, found: &Reconciliation) -> Option<Progress> {
    let record = cluster.active_plan().or_else(|| cluster.open_plan());
    let propose = request.propose.as_ref().filter(|propose| propose.reverts.is_none() && propose.remove.is_empty())?;
    if record.is_none() && cluster.undo.is_empty() || asks_for_pending_changes(request) {
        return None;
    }
    let idle = Cluster { active: None, ..cluster.clone() };
    if !idle.with_changes(&found.changes).ok()?.has_same_members(cluster) {
        return None;
    }
    let planned = record.map(|record| NodeActions::of(&record.plan)).unwrap_or_default();
    let NodeActions { replica_moves, removals, .. } = &found.node_actions;
    let is_planned = replica_moves.iter().all(|entry| planned.replica_moves.contains(entry))
        && removals.iter().all(|node| planned.removals.contains(node) != request.keep);
    if !is_planned {
        return None;
    }
    let has_moves = propose.move_slots.as_ref().is_some_and(|requested| !requested.is_done(cluster));
    let has_goal = has_moves || propose.goal.is_some() || propose.placement.is_some();
    if !has_goal && found.named.is_disjoint(&list_changing_nodes(cluster, record.map(AsRef::as_ref))) {
        return Some(Progress::Done);
    }
    let plan = &cluster.active_plan().filter(|record| record.owns_pending_changes())?.plan;
    let has_same_goal = (propose.goal, propose.placement) == (plan.requested_goal(), plan.intent.placement)
        && RequestedMove::matches(propose.move_slots.as_ref(), plan);
    (!has_goal || has_same_goal).then_some(Progress::Running)
}

/// Returns whether the request names no change and no goal, and so asks for a plan for whatever is pending.
fn asks_for_pending_changes(request: &Request) -> bool {
    let has_no_goal = |propose: &Propose| {
        propose.goal.is_none()
            && propose.move_slots.is_none()
            && propose.placement.is_none()
            && propose.reverts.is_none()
            && propose.remove.is_empty()
    };
    matches!(&request.target, Target::Edits { changes, done } if changes.is_empty() && done.is_empty())
        && request.propose.as_ref().is_some_and(has_no_goal)
}

/// Returns the nodes that are being added, drained, moved or removed, and those of shards with new settings.
fn list_changing_nodes(cluster: &Cluster, record: Option<&PlanRecord>) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    let mut shards: Vec<ShardId> = Vec::new();
    for change in cluster.pending_changes() {
        match change {
            PendingChange::AddNode { node, .. } | PendingChange::SetState { node, .. } => _ = nodes.insert(node),
            PendingChange::SetShard { shard, .. } => shards.push(shard),
        }
    }
    if let Some(PlanRecord { plan, .. }) = record {
        let NodeActions { replica_moves, removals, .. } = NodeActions::of(plan);
        nodes.extend(replica_moves.into_iter().map(|(node, _)| node).chain(removals));
        shards.extend(plan.intent.add.iter().map(|(shard, _)| shard).chain(&plan.intent.drain).cloned());
    }
    let shards = shards.iter().filter_map(|shard| cluster.shards.get(shard));
    nodes.extend(shards.flat_map(|shard| shard.value.nodes()).cloned());
    nodes
}

/// Returns the open plan, unless a cache failover has proposed it. Nobody owns that, and every plan must include it.
fn find_personal_plan(cluster: &Cluster) -> Option<&PlanRecord> {
    cluster.open_plan().map(AsRef::as_ref).filter(|record| record.plan.author.role != Role::System)
}

/// Refuses a request that would inherit or replace what another principal has asked for.
pub(super) fn check_owner(cluster: &Cluster, caller: &Caller, request: &Request) -> Result<(), ControlError> {
    let name = &caller.principal.name;
    if let Some(open) = find_personal_plan(cluster).filter(|open| open.plan.author.name != *name) {
        return Err(ControlError::plan_of_other(open));
    }
    if cluster.open_plan().is_some_and(|open| open.owns_pending_changes()) || asks_for_pending_changes(request) {
        return Ok(());
    }
    let Some(other) = cluster.undo.authors.iter().find(|author| *author != name) else { return Ok(()) };
    let reason = format!(
        "{other} has pending changes without a plan: run `plan create` without options to propose them, and then run or \
         withdraw that plan"
    );
    Err(ControlError::PlanOpen { plan: None, reason })
}

/// Returns the changes that undo the caller's pending changes.
pub(super) fn list_discards(cluster: &Cluster) -> Vec<Change> {
    if cluster.active.is_some() || cluster.open_plan().is_some() && find_personal_plan(cluster).is_none() {
        return Vec::new();
    }
    let mut changes = Vec::new();
    let mut added = Vec::new();
    for change in cluster.pending_changes() {
        match change {
            PendingChange::AddNode { node, .. } => added.push(node),
            PendingChange::SetState { node, from, .. } => {
                // Only an undrain ends the state `lost`.
                changes.extend((from != NodeState::Lost).then(|| Change::UndrainNode { node: node.clone() }));
                let lost = from == NodeState::Lost;
                changes.extend((from != NodeState::Active).then_some(Change::DrainNode { node, lost }));
            }
            PendingChange::SetShard { shard, from, .. } => changes.push(Change::SetShard {
                shard,
                if_match: None,
                weight: Some(from.weight),
                min_slots: Some(from.min_slots),
                max_slots: Some(from.max_slots),
                pinned: Some(from.pinned),
            }),
        }
    }
    added.sort_by_key(|node| cluster.is_primary(node));
    changes.extend(added.into_iter().map(|node| Change::RemoveNode { node, if_match: None }));
    changes
}

/// Completes a request for edits with what the caller's earlier requests have asked for.
///
/// # Errors
/// Fails if one plan cannot do both.
pub(super) fn extend(
    cluster: &Cluster,
    request: &Request,
    propose: &mut Propose,
    found: &mut Reconciliation,
) -> Result<(), ControlError> {
    let open = find_personal_plan(cluster);
    if let Some(open) = open {
        inherit_options(cluster, &open.plan, propose, &mut found.notes)?;
        if asks_for_pending_changes(request) && !request.start {
            propose.supersedes = Some(open.plan.id.clone());
        }
    }
    let joins_change = open.is_some_and(|open| open.plan.implements_desired_state());
    if propose.reverts.is_some() || !propose.remove.is_empty() && !joins_change {
        return Ok(());
    }
    let mut actions = open.map(|open| NodeActions::of(&open.plan)).unwrap_or_default();
    let unplanned = propose.remove.iter().filter(|node| !actions.removals.contains(node));
    cluster.check_removals(unplanned)?;
    actions.removals.append(&mut propose.remove);
    // A plan that does more than remove nodes removes only drained ones.
    let is_active = |node: &&NodeId| cluster.nodes.contains_key(*node) && !cluster.is_drained(node);
    let drains = actions.removals.iter().filter(is_active).filter(|node| !found.named.contains(*node));
    found.changes.extend(drains.map(|node| Change::DrainNode { node: node.clone(), lost: false }));

    let mut drained = found.node_actions.removals.clone();
    drained.extend(list_unplanned_drains(cluster));
    actions.removals.retain(|node| !drained.contains(node));
    actions.removals.extend(drained.into_iter().filter(|_| !request.keep).collect::<BTreeSet<_>>());
    actions.named.extend(found.named.iter().cloned());
    if actions != NodeActions::default() || propose.goal.is_some() || propose.move_slots.is_some() {
        propose.node_actions = Some(actions);
    }
    Ok(())
}

/// Returns the nodes whose drain is pending without a plan.
fn list_unplanned_drains(cluster: &Cluster) -> impl Iterator<Item = NodeId> {
    let record = cluster.active_plan().or_else(|| cluster.open_plan());
    let drained = cluster.pending_changes().into_iter().filter_map(|change| match change {
        PendingChange::SetState { node, from: NodeState::Active, .. } => Some(node),
        _ => None,
    });
    drained.filter(move |node| record.is_none_or(|record| !record.changes_node(node)))
}

fn inherit_options(
    cluster: &Cluster,
    open: &Plan,
    propose: &mut Propose,
    notes: &mut Vec<String>,
) -> Result<(), ControlError> {
    let id = &open.id;
    let refuse = |conflict: &str| {
        let reason = format!("your plan {id} is open, and {conflict}: run it first, or run `plan withdraw {id}`");
        Err(ControlError::PlanOpen { plan: Some(id.clone()), reason })
    };
    if open.reverts != propose.reverts {
        return refuse("a revert cannot be combined with another change");
    }
    if !RequestedMove::matches(propose.move_slots.as_ref(), open) {
        return refuse("a move of named slots cannot be combined with another request");
    }
    let earlier = open.requested_goal().filter(|_| open.implements_desired_state() && open.reverts.is_none());
    propose.goal = propose.goal.or(earlier);
    let budget = |goal| if let Some(Goal::Budget { max_moves }) = goal { max_moves } else { u32::MAX };
    if budget(propose.goal) > budget(earlier) {
        return refuse("this goal would exceed its move budget");
    }
    propose.placement = propose.placement.or(open.intent.placement);
    if propose.goal == earlier {
        propose.choice.objective = propose.choice.objective.or_else(|| open.body.figures.objective());
    }
    let policy = &cluster.policy.limits;
    let earlier = open.limits.within(policy);
    if earlier != *policy {
        let requested = propose.limits.as_ref().unwrap_or(policy);
        let stated_overlap_ms = if requested.overlap_ms == policy.overlap_ms { 0 } else { requested.overlap_ms };
        let limits = Limits { overlap_ms: earlier.overlap_ms.max(stated_overlap_ms), ..requested.within(&earlier) };
        if limits != *requested {
            notes.push(format!("the limits of plan {id} still apply; to lift them, withdraw the plan and ask again"));
        }
        propose.limits = Some(limits);
    }
    Ok(())
}

/// Explains why a shard that the request names stays small: an abort has limited it to the slots that it had.
pub(super) fn describe_aborted_growth(cluster: &Cluster, named: &BTreeSet<NodeId>) -> Option<String> {
    let mut aborted = cluster.plans.values().filter(|record| record.state == PlanState::Aborted);
    aborted.find_map(|record| {
        record.discarded.iter().find_map(|change| {
            let PendingChange::SetShard { shard, from, to } = change else { return None };
            let shard = &cluster.shards.get(shard)?.value;
            let limit = shard.max_slots.filter(|limit| from.max_slots == Some(*limit) && to.max_slots.is_none())?;
            let primary = &cluster.nodes[&shard.primary].value;
            let id = &record.plan.id;
            named.contains(&primary.id).then(|| {
                format!("the abort of plan {id} limits {primary} to {limit} slots: run `plan refresh {id}` to continue")
            })
        })
    })
}
