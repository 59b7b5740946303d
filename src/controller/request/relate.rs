//! Answers how a request relates to the other plans of its cluster. Performs no I/O.
//!
//! While the controller plans a request, it asks this module:
//!
//! - Which open plan does the request replace? Its author can *amend* a plan by naming it in a new request, and a new
//!   list of the cluster's servers replaces their previous list.
//! - Would a follow-up plan undo a decision that was made during the request's rollout?
//! - Is the request already fulfilled, however the unfinished rollouts end?
//! - Which other open plans should its author be notified of?

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{Address, NodeId, PlanId, Rejection};

use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Caller, Change, Cluster, Edit, PlanRecord, Request};

/// Returns the open plan that `request` replaces, if its author has sent it with `--replaces` and the plan `id`. If a
/// refresh has replaced that plan since, returns the newest refresh.
///
/// Returns `None` if nothing is left to replace: an equal request has done so, as when the command is repeated, or
/// another one has done so and has started. Fails if the plan is otherwise not open, or has another author.
pub(super) fn find_amended(
    cluster: &Cluster,
    caller: &Caller,
    id: &PlanId,
    request: &Request,
) -> Result<Option<PlanId>, Rejection> {
    // The author may name a plan that a refresh has replaced, so go to its newest refresh. If that has been superseded
    // too, it was by another request: the `amendment`.
    let id = cluster.follow_refreshes(id);
    let amendment = cluster.plans.get(id).and_then(|old| cluster.find_latest(old.superseded_by.as_ref()?));
    if amendment.is_some_and(|amendment| amendment.rollout.is_some() || *amendment.request == *request) {
        return Ok(None);
    }
    cluster.check_amendment(id, &caller.actor).map(|()| Some(id.clone()))
}

/// Returns the caller's open plan that `request` replaces, because both list all servers of the cluster.
///
/// For example, an autoscaler asks for 6, then 8, then 7 servers while a rollout runs. Only the last list should be
/// executed afterwards, and not all three in turn.
pub(super) fn find_replaced_list<'c>(
    cluster: &'c Cluster,
    caller: &Caller,
    request: &Request,
) -> Option<&'c Arc<PlanRecord>> {
    if !lists_cluster(request) {
        return None;
    }
    let mut replaced = None;
    for open in cluster.open_plans().filter(|open| open.plan.author.is(&caller.actor.principal)) {
        // A repeated request gets its own open plan, and replaces none.
        if *open.request == *request {
            return None;
        }
        if lists_cluster(&open.request) {
            replaced = Some(open);
        }
    }
    replaced
}

/// Returns whether `request` has a list of the cluster's servers, as from a cluster file.
fn lists_cluster(request: &Request) -> bool {
    request.patch().is_some_and(|patch| patch.layout.is_some())
}

/// Refuses a follow-up of plan `finished` whose `changes` bring back a node that was given up during its rollout.
///
/// For example, a request lists server A, and A dies during the rollout. An *urgent* plan, which may interrupt a
/// rollout, declares A dead and removes it. The follow-up would find A missing and add it again. But the removal is
/// newer than the request, so it stands.
pub(super) fn check_nothing_returns(cluster: &Cluster, finished: &PlanId, changes: &[Change]) -> Result<(), Rejection> {
    let Some(record) = cluster.plans.get(finished) else { return Ok(()) };
    // An urgent plan that gives up a node marks the rollout's actions on that node as obsolete. Without such a mark,
    // there is nothing to check.
    let has_obsolete_actions = record.rollout.as_ref().is_some_and(|rollout| !rollout.obsolete.is_empty());
    if !has_obsolete_actions {
        return Ok(());
    }
    for known in record.plan.nodes.values().flatten() {
        let returns = changes.iter().any(|change| match change {
            Change::AddNode { node, .. } => Address::from(node) == known.address,
            Change::UndrainNode { node } => *node == known.id && cluster.is_lost(node),
            _ => false,
        });
        // If the plan has removed the server itself, it did so to let the follow-up add it in another place.
        if returns && !record.plan.list_removals().any(|removed| *removed == known.id) {
            let reason = format!("the request needs {}, which was given up during its rollout", known.address);
            return Err(Rejection::conflict(reason));
        }
    }
    Ok(())
}

/// Returns whether a rollout is unfinished, and the cluster is as requested however that rollout ends. The request can
/// then be answered at once, instead of waiting for the rollout.
///
/// For example, a user asks again for a node that is already a member, while a rollout moves slots between two other
/// shards.
pub(super) fn holds_during_rollout(cluster: &Cluster, task: &Task) -> bool {
    if !cluster.has_rollout() {
        return false;
    }
    let difference = &task.difference;
    let actions = &difference.node_actions;
    let has_actions =
        !actions.replica_moves.is_empty() || !actions.primaries.is_empty() || !actions.removals.is_empty();
    // `Resize` only moves the slots that added or changed shards need. Any other strategy, such as a rebalance or a
    // repair, can have work to do even if no node or shard changes.
    if task.strategy != Strategy::Resize || has_actions {
        return false;
    }
    // A rollback would undo the changes of a rollout, so the request must not depend on a node that one changes.
    // `named` has the nodes that the request is about.
    if cluster.list_rollouts().any(|running| !difference.named.is_disjoint(&list_changing_nodes(cluster, running))) {
        return false;
    }
    // The request holds if its changes would leave all nodes and shards as they are.
    cluster.with_changes(&difference.changes).is_ok_and(|changed| changed.has_same_members(cluster))
}

/// Returns the nodes that a plan edits or acts on, and those of the shards that it resizes.
fn list_changing_nodes(cluster: &Cluster, record: &PlanRecord) -> BTreeSet<NodeId> {
    let intent = &record.plan.intent;
    let mut nodes: BTreeSet<NodeId> = record.plan.list_removals().cloned().collect();
    // `add` and `drain` are the shards that the plan fills or empties, and `scope` has those that it resizes.
    let mut shards: Vec<_> = intent.add.iter().map(|(shard, _)| shard).chain(&intent.drain).collect();
    shards.extend(intent.scope.iter().flat_map(|resizes| resizes.keys()));
    // The edits are the changes to the recorded nodes and shards that the start of the plan makes.
    for edit in record.edits.iter() {
        match edit {
            Edit::AddNode { node, .. } | Edit::SetState { node, .. } => _ = nodes.insert(node.clone()),
            Edit::SetShard { shard, .. } => shards.push(shard),
            // A rollback does not undo these.
            Edit::SetZone { .. } | Edit::SetAddress { .. } | Edit::RemoveNode { .. } => {}
        }
    }
    for action in &record.plan.body.actions {
        nodes.extend(action.kind.nodes().into_iter().cloned());
    }
    for shard in shards.into_iter().filter_map(|shard| cluster.shards.get(shard)) {
        nodes.extend(shard.value.nodes().cloned());
    }
    nodes
}

/// Returns notes about the caller's other open plans, and about the open plans of other users that change a node which
/// the task names. `new` is the plan that was just made, if any. It and the plans that it replaces get no note.
pub(super) fn describe_other_plans(
    cluster: &Cluster,
    caller: &Caller,
    task: &Task,
    new: Option<&PlanRecord>,
) -> Vec<String> {
    let mut related = Vec::from_iter(task.superseded());
    if let Some(new) = new {
        related.push(&new.plan.id);
        related.extend(&new.plan.supersedes);
    }
    let mut notes = Vec::new();
    for open in cluster.open_plans() {
        let id = &open.plan.id;
        let author = &open.plan.author;
        if related.contains(&id) {
            continue;
        }
        if author.is(&caller.actor.principal) {
            notes.push(format!(
                "your plan {id} stays open, and is no part of this request: withdraw it if it was a mistake"
            ));
        } else if !task.difference.named.is_disjoint(&list_changing_nodes(cluster, open)) {
            notes.push(format!("the open plan {id} of {author} changes a node that this request names"));
        }
    }
    notes
}
