//! Records in the replicated slot table and shards that an action has started, succeeded, failed or stopped. Nothing
//! here contacts a server, and the callers have already checked the command.
//!
//! When slots change their owner depends on the cluster's driver. This is a move from shard A to shard B:
//!
//! | Driver | Owner after the start | Owner after the success |
//! |---|---|---|
//! | `redis` and `manual`, which move data | A | B |
//! | `cache` | B | B |
//!
//! In between, `Cluster::moving` lists the slots. For a cache, that time is the overlap.

use slotkeeper_core::domain::{
    Action, ActionKind, ActionState, Instant, Moving, NodeId, Serving, Shard, ShardId, SlotRange,
};

use super::nodes::{add_tombstone, sync_shard_state};
use crate::state::Cluster;

/// The direction in which an action is executed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    /// The action runs as planned.
    Forward,
    /// The action is being reverted by a rollback, so its source and target are swapped.
    Reverse,
}

impl Direction {
    /// Returns the source and target shards for this direction.
    pub(super) const fn endpoints(self, kind: &ActionKind) -> (Option<&ShardId>, Option<&ShardId>) {
        match self {
            Self::Forward => (kind.source(), kind.target()),
            Self::Reverse => (kind.target(), kind.source()),
        }
    }

    /// Returns the state of an action that is running in this direction.
    pub(super) const fn in_flight_state(self) -> ActionState {
        match self {
            Self::Forward => ActionState::Begun,
            Self::Reverse => ActionState::Reverting,
        }
    }

    /// Returns the state of an action that has finished in this direction.
    pub(super) const fn finished_state(self) -> ActionState {
        match self {
            Self::Forward => ActionState::Done,
            Self::Reverse => ActionState::Reverted,
        }
    }
}

/// Applies the start of an action. `overlap_ms` is the length of the overlap.
///
/// Returns `true` if nothing is left to wait for, so that the caller can finish the action in the same command. That is
/// the case if the driver moves no data and the action has no overlap.
pub(super) fn apply_start(cluster: &mut Cluster, action: &Action, direction: Direction, overlap_ms: u64) -> bool {
    let capabilities = cluster.driver.capabilities();
    // The movers of the `manual` driver empty a replica before it follows another shard. It is no copy of either shard
    // meanwhile, so it is hidden from clients.
    if let ActionKind::SetReplicaOf { node, .. } = &action.kind
        && capabilities.external_movers
    {
        cluster.unjoined.insert(node.clone(), ());
    }
    if capabilities.moves_data {
        mark_moving(cluster, action, direction, Serving::From);
        return false;
    }
    let (_, target) = direction.endpoints(&action.kind);
    assign(cluster, action.kind.ranges(), target);
    let has_overlap = matches!(action.kind, ActionKind::MoveSlots { .. }) && overlap_ms > 0;
    if has_overlap {
        mark_moving(cluster, action, direction, Serving::To);
    }
    !has_overlap
}

/// Applies the result of a successful action, except a `Remove`. Removing a node from the state can be rejected, so the
/// caller does that.
///
/// A forward `SetReplicaOf` returns the node's previous shard. The caller stores it, and passes it as `came_from` to
/// revert the action. Every other case returns `None`.
pub(super) fn apply_success(
    cluster: &mut Cluster,
    action: &Action,
    direction: Direction,
    came_from: Option<&ShardId>,
) -> Option<ShardId> {
    clear_moving(cluster, action);
    let (_, target) = direction.endpoints(&action.kind);
    assign(cluster, action.kind.ranges(), target);
    match (&action.kind, direction) {
        (ActionKind::Join { node, .. }, Direction::Forward) => {
            cluster.unjoined.remove(node);
        }
        (ActionKind::Join { node, replica_of: None }, Direction::Reverse)
            if cluster.driver.capabilities().changes_membership =>
        {
            let shard = cluster.shard_of(node).expect("every node is in a shard").value.clone();
            for member in shard.nodes() {
                if cluster.has_joined(member) {
                    undo_join(cluster, member);
                }
            }
        }
        (ActionKind::Join { node, .. }, Direction::Reverse) => undo_join(cluster, node),
        (ActionKind::Promote { shard, from, to }, Direction::Forward) => promote(cluster, shard, from, to, None),
        (ActionKind::Promote { shard, from, to }, Direction::Reverse) => promote(cluster, shard, to, from, None),
        (ActionKind::SetReplicaOf { node, shard }, Direction::Forward) => {
            return Some(move_replica(cluster, node, shard));
        }
        (ActionKind::SetReplicaOf { node, .. }, Direction::Reverse) => {
            move_replica(cluster, node, came_from.expect("a completed action records the previous shard"));
        }
        // A repair makes the servers agree with the table, so it changes the table only if the slot was unassigned.
        (ActionKind::RepairSlot { slot, owner }, _) if cluster.table.owner(*slot).is_none() => {
            assign(cluster, &[SlotRange::single(*slot)], Some(owner));
        }
        (
            ActionKind::MoveSlots { .. }
            | ActionKind::AssignSlots { .. }
            | ActionKind::RepairSlot { .. }
            | ActionKind::RepairNode { .. }
            | ActionKind::Remove { .. },
            _,
        ) => {}
    }
    None
}

/// Hides `node` from clients again.
fn undo_join(cluster: &mut Cluster, node: &NodeId) {
    cluster.unjoined.insert(node.clone(), ());
    // Remember the node's ID, so that a leader that polls the servers can report it if it rejoins the cluster.
    if cluster.driver.capabilities().observes_nodes {
        add_tombstone(cluster, node);
    }
}

/// Gives the slots of a failed action back to its source. They become unassigned if the action has no source.
pub(super) fn apply_failure(cluster: &mut Cluster, action: &Action, direction: Direction) {
    clear_moving(cluster, action);
    let (source, _) = direction.endpoints(&action.kind);
    assign(cluster, action.kind.ranges(), source);
}

/// Ends a move that has stopped part of the way. `arrived` is a copy of `action` with only the slots that have reached
/// the target. The others stay with the source.
pub(super) fn apply_stop(cluster: &mut Cluster, action: &Action, arrived: &Action, direction: Direction) {
    clear_moving(cluster, action);
    let (_, target) = direction.endpoints(&action.kind);
    assign(cluster, arrived.kind.ranges(), target);
}

/// Adds the ranges of a move to the sorted list `cluster.moving`. Does nothing for any other action.
fn mark_moving(cluster: &mut Cluster, action: &Action, direction: Direction, serving: Serving) {
    let ActionKind::MoveSlots { .. } = action.kind else { return };
    let (Some(from), Some(to)) = direction.endpoints(&action.kind) else { return };
    for &range in action.kind.ranges() {
        let at = cluster.moving.partition_point(|moving| moving.range <= range);
        cluster.moving.insert(at, Moving { range, from: from.clone(), to: to.clone(), serving });
    }
}

fn clear_moving(cluster: &mut Cluster, action: &Action) {
    for range in action.kind.ranges() {
        if let Ok(at) = cluster.moving.binary_search_by_key(range, |moving| moving.range) {
            cluster.moving.remove(at);
        }
    }
}

fn assign(cluster: &mut Cluster, ranges: &[SlotRange], owner: Option<&ShardId>) {
    for range in ranges {
        cluster.table.assign(*range, owner).expect("shards cannot be removed during a rollout");
    }
}

/// Makes `to` the primary of `shard` and demotes `from` to a replica. `failed_over_at` is the time at which an
/// unplanned failover was observed, or `None` for a planned promotion.
pub(super) fn promote(
    cluster: &mut Cluster,
    shard: &ShardId,
    from: &NodeId,
    to: &NodeId,
    failed_over_at: Option<Instant>,
) {
    edit_shard(cluster, shard, |value| {
        if value.primary == *to {
            return;
        }
        value.primary = to.clone();
        value.replicas.retain(|replica| replica != to);
        value.replicas.push(from.clone());
        value.failed_over_at = failed_over_at.or(value.failed_over_at);
    });
}

/// Makes `node` a replica of the shard `to`, and returns its former shard.
pub(super) fn move_replica(cluster: &mut Cluster, node: &NodeId, to: &ShardId) -> ShardId {
    let from = cluster.shard_of(node).expect("every node is in a shard").value.id.clone();
    cluster.unjoined.remove(node);
    edit_shard(cluster, &from, |value| value.replicas.retain(|replica| replica != node));
    edit_shard(cluster, to, |value| value.replicas.push(node.clone()));
    // Recompute whether each of the two shards is active or draining. With the `manual` driver, actions may run in any
    // order, so moving a replica can temporarily leave a shard without an active node.
    for shard in [&from, to] {
        let primary = cluster.shards[shard].value.primary.clone();
        sync_shard_state(cluster, &primary);
    }
    from
}

/// Applies `change` to the shard `id`, and keeps its replicas sorted.
fn edit_shard(cluster: &mut Cluster, id: &ShardId, change: impl FnOnce(&mut Shard)) {
    let mut value = cluster.shards[id].value.clone();
    change(&mut value);
    value.replicas.sort();
    cluster.shards.set(value);
}
