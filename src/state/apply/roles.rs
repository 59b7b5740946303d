//! Checks, just before an action begins, whether it fits the roles that the nodes have: primary, replica, or not yet
//! joined. A failover can change the roles at any time, and the action's result must be applicable when it finishes.
//!
//! With the `manual` driver, movers execute the actions in an order of their own choice, so that driver has a few more
//! rules. `Direction::Reverse` means that a rollback undoes the action.

use slotkeeper_core::domain::{Action, ActionKind, ActionState, NodeId, NodeState, PlanBody, Rollout, ShardId};

use super::action_outcomes::Direction;
use crate::state::Cluster;

/// Returns the reason why `action` cannot begin now, or `None` if it can.
pub(super) fn find_blocker(
    cluster: &Cluster,
    body: &PlanBody,
    rollout: &Rollout,
    action: &Action,
    direction: Direction,
) -> Option<String> {
    membership_blocker(cluster, &action.kind, direction)
        .or_else(|| role_change_blocker(cluster, body, rollout, action, direction))
}

/// Returns the reason why a promotion or replica move cannot start, or `None` if it can. It cannot start if its nodes
/// have unexpected roles or another in-flight action involves one of them. Checking this at the start ensures that the
/// action's result can be applied when it finishes.
fn role_change_blocker(
    cluster: &Cluster,
    body: &PlanBody,
    rollout: &Rollout,
    action: &Action,
    direction: Direction,
) -> Option<String> {
    if let Some(other) = find_predecessor(cluster, body, rollout, action, direction) {
        return Some(format!("must wait for {}, so that the slots have all their replicas", other.id));
    }
    // These are the nodes whose role or membership the action changes. A move of slots has none.
    let nodes = action.kind.nodes();
    if nodes.is_empty() {
        return None;
    }
    let in_flight = rollout.in_state(&[ActionState::Begun, ActionState::Reverting]);
    for other in in_flight.filter(|id| *id != action.id).filter_map(|id| body.action(id)) {
        if let Some(node) = other.kind.nodes().into_iter().find(|node| nodes.contains(node)) {
            return Some(format!("must wait for {}, which also changes node {node}", other.id));
        }
    }
    match &action.kind {
        ActionKind::Promote { shard, from, to } => {
            let (from, to) = if direction == Direction::Reverse { (to, from) } else { (from, to) };
            promotion_blocker(cluster, shard, from, to)
        }
        ActionKind::SetReplicaOf { node, shard } => {
            let current = &cluster.shard_of(node)?.value;
            if current.primary == *node {
                return Some(format!("node {node} is the primary of shard {} now", current.id));
            }
            let is_where_expected = match direction {
                Direction::Forward => current.id != *shard,
                Direction::Reverse => current.id == *shard,
            };
            if is_where_expected { None } else { Some(format!("node {node} is a replica of shard {} now", current.id)) }
        }
        _ => None,
    }
}

/// Returns the reason why `to` cannot replace `from` as the primary of `shard`, or `None` if it can.
fn promotion_blocker(cluster: &Cluster, shard: &ShardId, from: &NodeId, to: &NodeId) -> Option<String> {
    let current = &cluster.shards[shard].value;
    let is_redis_cluster = cluster.driver.capabilities().observes_nodes;
    // Redis fails over on its own, and a replica takes over from a memcached primary that has restarted. The action may
    // then begin, and leaves the topology as it is.
    let has_happened = current.primary == *to && current.replicas.contains(from);
    if has_happened && (is_redis_cluster || cluster.is_memcached(to)) {
        return None;
    }
    if current.primary != *from {
        return Some(format!("the primary of shard {shard} is {}, not {from}", current.primary));
    }
    (!current.replicas.contains(to)).then(|| format!("node {to} is not a replica of shard {shard}"))
}

/// Returns an action that must finish before `action`. A shard gets its replicas before its slots, and a
/// rollback takes the slots away before the replicas, so that the slots never have fewer copies than planned.
fn find_predecessor<'a>(
    cluster: &Cluster,
    body: &'a PlanBody,
    rollout: &Rollout,
    action: &Action,
    direction: Direction,
) -> Option<&'a Action> {
    use ActionState::{Begun, Done, Reverting};
    if !cluster.driver.capabilities().external_movers {
        // The plan's own replicas leave before the node that has founded their shard.
        let (ActionKind::Join { node, replica_of: None }, Direction::Reverse) = (&action.kind, direction) else {
            return None;
        };
        let founded = cluster.shards.containing(node);
        return body.actions.iter().find(|other| {
            let is_in_effect =
                rollout.is_revertible(other.id) || rollout.state_of(other.id).is_some_and(ActionState::is_in_flight);
            is_in_effect
                && matches!(&other.kind, ActionKind::Join { replica_of: Some(shard), .. } if Some(shard) == founded)
        });
    }

    body.actions.iter().find(|other| match direction {
        Direction::Forward => adds_replica_for(cluster, other, action) && rollout.state_of(other.id) != Some(Done),
        Direction::Reverse => {
            adds_replica_for(cluster, action, other)
                && matches!(rollout.state_of(other.id), Some(Begun | Done | Reverting))
        }
    })
}

/// Returns whether `join` adds an active replica to the shard that receives the slots of `transfer`.
fn adds_replica_for(cluster: &Cluster, join: &Action, transfer: &Action) -> bool {
    let ActionKind::Join { node, replica_of: Some(shard) } = &join.kind else { return false };
    transfer.kind.target() == Some(shard) && !cluster.is_drained(node)
}

/// Returns whether a change of roles has left nothing to do for an action. For example, a failover in a `manual`
/// cluster has already promoted the planned replica. The caller then finishes the action at once.
pub(super) fn is_overtaken(cluster: &Cluster, kind: &ActionKind, direction: Direction) -> bool {
    // A replica of a new shard has become its primary. It leaves with that shard, when the founder's join is undone.
    if let (ActionKind::Join { node, replica_of: Some(shard) }, Direction::Reverse) = (kind, direction)
        && cluster.is_primary(node)
        && cluster.table.count_of(shard) == 0
        && cluster.changes_node(node)
        && cluster.driver.capabilities().changes_membership
    {
        return true;
    }
    if !cluster.driver.capabilities().external_movers {
        return false;
    }
    match (kind, direction) {
        (ActionKind::Promote { shard, to, .. }, Direction::Forward) => cluster.shards[shard].value.primary == *to,
        // The former primary has its role back already, or is lost and cannot take it.
        (ActionKind::Promote { shard, from, .. }, Direction::Reverse) => {
            cluster.shards[shard].value.primary == *from || cluster.nodes[from].value.state == NodeState::Lost
        }
        // The node that has joined is a primary now, so no mover takes it out again.
        (ActionKind::Join { node, .. }, Direction::Reverse) => cluster.is_primary(node),
        _ => false,
    }
}

/// Returns the reason why an action cannot start because of which nodes have joined, or `None` if it can. This ensures
/// that no slot and no member of the cluster depends on a node that is outside it.
fn membership_blocker(cluster: &Cluster, kind: &ActionKind, direction: Direction) -> Option<String> {
    let primary_of = |shard: &ShardId| Some(&cluster.shards.get(shard)?.value.primary);
    // Each arm either returns its own answer, or lists the nodes that must have joined.
    let must_have_joined = match (kind, direction) {
        (ActionKind::Remove { node }, Direction::Forward) => {
            return cluster.check_removals([node]).err().map(|rejection| rejection.to_string());
        }
        // A removal is final, so its revert does nothing.
        (ActionKind::Remove { .. }, Direction::Reverse) => Vec::new(),
        // A primary cannot leave again while slots or replicas depend on it.
        (ActionKind::Join { node, replica_of }, Direction::Reverse) => {
            let shard = &cluster.shard_of(node)?.value;
            if replica_of.is_none() && cluster.driver.capabilities().changes_membership {
                // The driver takes the whole shard out.
                let has_slots = cluster.table.count_of(&shard.id) > 0;
                return has_slots.then(|| format!("shard {} still has slots", shard.id));
            }
            let is_needed =
                cluster.table.count_of(&shard.id) > 0 || shard.replicas.iter().any(|r| cluster.has_joined(r));
            return (shard.primary == *node && is_needed)
                .then(|| format!("node {node} is the primary of shard {} now", shard.id));
        }
        (ActionKind::Join { replica_of, .. }, Direction::Forward) => replica_of.iter().filter_map(primary_of).collect(),
        // A mover deletes a replica's data before it attaches the replica to another shard. If the primary of the old
        // shard is lost, that could erase the last copy of its data.
        (ActionKind::SetReplicaOf { node, .. }, _) if cluster.driver.capabilities().external_movers => {
            let primary = &cluster.shard_of(node)?.value.primary;
            return (!cluster.may_hold_data(primary)).then(|| format!("the primary of node {node} is lost"));
        }
        (ActionKind::SetReplicaOf { node, shard }, _) => primary_of(shard).into_iter().chain([node]).collect(),
        (ActionKind::RepairSlot { owner, .. }, _) => primary_of(owner).into_iter().collect(),
        // Any other action needs the primary of its target shard, and the nodes that it names.
        _ => kind.target().and_then(primary_of).into_iter().chain(kind.nodes()).collect::<Vec<_>>(),
    };
    let unjoined = must_have_joined.into_iter().find(|node| cluster.unjoined.contains_key(*node))?;
    Some(format!("node {unjoined} has not joined"))
}
