//! Compares a request with the other plans of its cluster. Performs no I/O.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{NodeId, NodeState, PlanId, PlanState, Rejection};

use crate::controller::{
    Caller, Change, ChangeResult, Cluster, Edit, NodeActions, PlanRecord, Reconciliation, RequestedMove,
    ResolvedRequest,
};

/// How far a request has come that needs no plan of its own.
#[derive(Clone, Copy)]
pub(super) enum Progress {
    /// The active rollout carries it out.
    Running,
    /// The cluster is as requested, with and without the active rollout.
    Done,
}

/// Lists the nodes that `changes` name, and those that they drain.
///
/// # Errors
/// Fails if the request would seem to succeed, although an open or aborted plan stands against it.
pub(super) fn describe_edits(
    cluster: &Cluster,
    changes: &[Change],
    done: &[NodeId],
) -> Result<Reconciliation, Rejection> {
    let mut found = Reconciliation { changes: changes.to_vec(), ..Reconciliation::default() };
    found.named.extend(done.iter().cloned());
    if let Some(reason) = describe_aborted_growth(cluster, &found.named) {
        return Err(Rejection::conflict(reason));
    }
    let added = done.iter().filter(|node| cluster.nodes.contains_key(*node));
    found.listed = changes.iter().flat_map(Change::new_nodes).map(|node| &node.id).chain(added).cloned().collect();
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
        if matches!(change, Change::UndrainNode { .. } | Change::UndrainShard { .. }) {
            nodes.iter().try_for_each(|node| check_no_drain_waits(cluster, node))?;
        }
        found.named.extend(nodes);
    }
    Ok(found)
}

fn check_no_drain_waits(cluster: &Cluster, id: &NodeId) -> Result<(), Rejection> {
    let active = cluster.nodes.get(id).filter(|_| !cluster.is_drained(id));
    let Some((node, open)) = active.zip(cluster.open_plans().find(|open| open.changes_node(id))) else { return Ok(()) };
    Err(Rejection::conflict(format!(
        "{} is not draining: to cancel plan {}, which has not started, withdraw it",
        node.value, open.plan.id
    )))
}

/// Returns the open plan that `request` replaces if it names plan `id`, or `None` if the amendment is repeated.
pub(super) fn find_amended(
    cluster: &Cluster,
    caller: &Caller,
    id: &PlanId,
    request: &ResolvedRequest,
) -> Result<Option<PlanId>, Rejection> {
    let id = cluster.follow_refreshes(id);
    let amendment = cluster.plans.get(id).and_then(|old| cluster.find_latest(old.superseded_by.as_ref()?));
    if amendment.is_some_and(|amendment| amendment.rollout.is_some() || amendment.request.repeats(request)) {
        return Ok(None);
    }
    cluster.check_amendment(id, &caller.actor).map(|()| Some(id.clone()))
}

/// Returns the progress of a request that arrives during a rollout, unless it must wait for the end of that.
pub(super) fn find_progress(cluster: &Cluster, request: &ResolvedRequest, found: &Reconciliation) -> Option<Progress> {
    let running = cluster.active_plan()?;
    if running.request.repeats(request) {
        return Some(Progress::Running);
    }
    let options = &request.options;
    if options.reverts.is_some() || !options.remove.is_empty() || options.repair || options.switchover.is_some() {
        return None;
    }
    let idle = Cluster { active: None, ..cluster.clone() };
    if !idle.with_changes(&request.changes).ok()?.has_same_members(cluster) {
        return None;
    }
    let plan = &running.plan;
    let planned = running.request.options.node_actions.clone().unwrap_or_default();
    let NodeActions { replica_moves, removals, .. } = options.node_actions.as_ref()?;
    let has_same_fate = |node: &NodeId| {
        removals.contains(node) == plan.list_removals().any(|removed| removed == node)
            && options.shutdown == plan.intent.shutdown
    };
    if !replica_moves.iter().all(|entry| planned.replica_moves.contains(entry))
        || !found.node_actions.removals.iter().all(has_same_fate)
    {
        return None;
    }
    let has_moves = options.move_slots.as_ref().is_some_and(|requested| !requested.is_done(cluster));
    let has_goal = has_moves || options.goal.is_some();
    if !has_goal && found.named.is_disjoint(&list_changing_nodes(cluster, running)) {
        return Some(Progress::Done);
    }
    let has_same_goal =
        options.goal == plan.requested_goal() && RequestedMove::matches(options.move_slots.as_ref(), plan);
    // A request that keeps a node is not carried out by the plan that removes it.
    let is_contrary = plan.list_removals().any(|node| found.listed.contains(node)) && found.rejoining.is_empty();
    ((!has_goal || has_same_goal) && !is_contrary).then_some(Progress::Running)
}

/// Reports the nodes that a request without a plan drains or returns to service. A removed node gets its own note.
pub(super) fn note_new_node_states(
    before: &Cluster,
    after: &Cluster,
    request: &ResolvedRequest,
    found: &mut Reconciliation,
) {
    let is_removed = |id: &NodeId| request.options.node_actions.iter().any(|actions| actions.removals.contains(id));
    for id in &found.named {
        let (Some(old), Some(new)) = (before.nodes.get(id), after.nodes.get(id)) else { continue };
        if old.value.state == new.value.state {
            continue;
        }
        found.acts_at_once = true;
        let state = match new.value.state {
            NodeState::Active => "active",
            NodeState::Draining => "drained",
            NodeState::Lost => "lost",
        };
        if !is_removed(id) {
            found.notes.push(format!("this request marks {} as {state}, which needs no plan", new.value));
        }
    }
}

/// Returns the nodes that a plan adds, drains, moves, promotes or removes, and those of the shards that it resizes.
fn list_changing_nodes(cluster: &Cluster, record: &PlanRecord) -> BTreeSet<NodeId> {
    let intent = &record.plan.intent;
    let mut nodes: BTreeSet<NodeId> = record.plan.list_removals().cloned().collect();
    let mut shards: Vec<_> = intent.add.iter().map(|(shard, _)| shard).chain(&intent.drain).collect();
    for edit in record.edits.iter() {
        match edit {
            Edit::AddNode { node, .. } | Edit::SetState { node, .. } => _ = nodes.insert(node.clone()),
            Edit::SetShard { shard, .. } => shards.push(shard),
        }
    }
    if let Some(actions) = &record.request.options.node_actions {
        nodes.extend(actions.replica_moves.iter().chain(&actions.primaries).map(|(node, _)| node.clone()));
    }
    let shards = shards.into_iter().filter_map(|shard| cluster.shards.get(shard));
    nodes.extend(shards.flat_map(|shard| shard.value.nodes()).cloned());
    nodes
}

/// Tells the caller of their other open plans, and of those of others that change a node in `named`.
pub(super) fn describe_other_plans(
    cluster: &Cluster,
    caller: &Caller,
    request: &ResolvedRequest,
    changed: &ChangeResult,
    named: &BTreeSet<NodeId>,
) -> Vec<String> {
    let new = changed.plan.as_ref().map(|record| &record.plan);
    let related =
        [new.map(|plan| &plan.id), new.and_then(|plan| plan.supersedes.as_ref()), request.options.superseded()];
    let others = cluster.open_plans().filter(|open| !related.contains(&Some(&open.plan.id)));
    let notes = others.filter_map(|open| {
        let (id, author) = (&open.plan.id, &open.plan.author);
        if author.is(&caller.actor.principal) {
            return Some(format!(
                "your plan {id} stays open, and is no part of this request: withdraw it if it was a mistake"
            ));
        }
        let overlaps = !named.is_disjoint(&list_changing_nodes(cluster, open));
        overlaps.then(|| format!("the open plan {id} of {author} changes a node that this request names"))
    });
    notes.collect()
}

/// Explains why a shard that the request names stays small: an abort has limited it to the slots that it had.
pub(super) fn describe_aborted_growth(cluster: &Cluster, named: &BTreeSet<NodeId>) -> Option<String> {
    let mut aborted = cluster.plans.values().filter(|record| record.state == PlanState::Aborted);
    aborted.find_map(|record| {
        record.discarded.iter().find_map(|change| {
            let Edit::SetShard { shard, from, to } = change else { return None };
            let shard = &cluster.shards.get(shard)?.value;
            let limit = shard.max_slots.filter(|limit| from.max_slots == Some(*limit) && to.max_slots.is_none())?;
            let primary = &cluster.nodes[&shard.primary].value;
            let id = &record.plan.id;
            named.contains(&primary.id).then(|| {
                format!("the abort of plan {id} limits {primary} to {limit} slots: refresh that plan to continue")
            })
        })
    })
}
