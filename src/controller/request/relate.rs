//! Compares the nodes that a request names with those that other plans change. That shows whether the request must
//! wait for a rollout, and which open plans its author should hear of. Performs no I/O.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{NodeId, Preparation, Remedy};

use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Caller, Cluster, Edit, PlanRecord};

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
    // A rollback would undo the changes of a rollout, so the request must not depend on them.
    if cluster.list_rollouts().any(|running| changes_named_node(cluster, running, task)) {
        return false;
    }
    // The request holds if its changes would leave all nodes and shards as they are.
    cluster.with_changes(&difference.changes).is_ok_and(|changed| changed.has_same_members(cluster))
}

/// Returns notes about the caller's other open plans, and about the open plans of other users that change a node which
/// the task names, and what they advise. `new` is the plan that was just made, if any. It and the plans that it
/// replaces get no note.
pub(super) fn describe_other_plans(
    cluster: &Cluster,
    caller: &Caller,
    task: &Task,
    new: Option<&PlanRecord>,
) -> (Vec<String>, Vec<Remedy>) {
    let mut related = Vec::from_iter(task.superseded());
    if let Some(new) = new {
        related.push(&new.plan.id);
        related.extend(&new.plan.supersedes);
    }
    let mut notes = Vec::new();
    let mut remedies = Vec::new();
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
            remedies.push(Remedy::Suggest(Preparation::WithdrawPlan(id.clone())));
        } else if changes_named_node(cluster, open, task) {
            notes.push(format!("the open plan {id} of {author} changes a node that this request names"));
        }
    }
    (notes, remedies)
}

/// Returns whether the plan of `record` changes a node that `task` names.
fn changes_named_node(cluster: &Cluster, record: &PlanRecord, task: &Task) -> bool {
    !task.difference.named.is_disjoint(&list_changing_nodes(cluster, record))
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
