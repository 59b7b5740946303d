//! Records in the replicated slot table and shards that an action has started, succeeded, failed or stopped. An
//! *action* is one step of a plan, such as a move of slots or a promotion. Nothing here contacts a server. The command
//! handlers in `actions` call these functions after their checks. `remainder` calls them on a copy of the cluster, to
//! predict how a running plan will leave it.
//!
//! `Cluster::unjoined` is the set of nodes that are recorded but hidden from clients. `Cluster::moving` lists the slot
//! ranges that are being migrated. Who serves them depends on the cluster's *driver*, which executes the actions:
//!
//! - If the driver moves data (`redis` and `manual`), the source serves a moving range, and the owner changes when the
//!   action finishes.
//! - Otherwise (`cache` and `none`), the owner changes when the action starts. The range stays listed as moving for the
//!   *overlap*, in which cache clients can still fetch values from the previous owner.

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
    let assign_at_start = !cluster.driver.capabilities().moves_data;
    let (from, to) = direction.endpoints(&action.kind);
    // Only `MoveSlots` adds its ranges to `cluster.moving`. With `AssignSlots`, there is no previous owner that clients
    // could read from.
    let is_move = matches!(action.kind, ActionKind::MoveSlots { .. });
    // With the `manual` driver, external programs move the data (`external_movers`). They empty a replica before it
    // follows another shard. It is no copy of either shard meanwhile, so clients must not see it.
    if let ActionKind::SetReplicaOf { node, .. } = &action.kind
        && cluster.driver.capabilities().external_movers
    {
        cluster.unjoined.insert(node.clone(), ());
    }
    if assign_at_start {
        assign(cluster, action.kind.ranges(), to);
        if !is_move || overlap_ms == 0 {
            return true;
        }
    }
    if is_move && let (Some(from), Some(to)) = (from, to) {
        let serving = if assign_at_start { Serving::To } else { Serving::From };
        for &range in action.kind.ranges() {
            let at = cluster.moving.partition_point(|moving| moving.range <= range);
            cluster.moving.insert(at, Moving { range, from: from.clone(), to: to.clone(), serving });
        }
    }
    false
}

/// Applies the result of a successful action, except a `Remove`. Removing a node from the state can be rejected, so the
/// caller does that.
///
/// A forward `SetReplicaOf` returns the node's previous shard. The caller stores it, and passes it as `came_from` to
/// revert the action. Every other case returns `None`.
///
/// For an action without slots, `clear_moving` and `assign` do nothing.
pub(super) fn apply_success(
    cluster: &mut Cluster,
    action: &Action,
    direction: Direction,
    came_from: Option<&ShardId>,
) -> Option<ShardId> {
    clear_moving(cluster, action);
    let (_, target) = direction.endpoints(&action.kind);
    assign(cluster, action.kind.ranges(), target);
    match &action.kind {
        ActionKind::Join { node, .. } => {
            // Show the node to clients, or hide it again if a rollback has undone the join.
            if direction == Direction::Forward {
                cluster.unjoined.remove(node);
            } else {
                cluster.unjoined.insert(node.clone(), ());
                if cluster.driver.capabilities().observes_nodes {
                    // Only the `redis` driver can query servers. Remember the node's ID, so that the leader can report
                    // the server if it rejoins the cluster.
                    add_tombstone(cluster, node);
                }
            }
            None
        }
        ActionKind::Promote { shard, from, to } => {
            let (from, to) = if direction == Direction::Reverse { (to, from) } else { (from, to) };
            promote(cluster, shard, from, to, None);
            None
        }
        ActionKind::SetReplicaOf { node, shard } => match direction {
            Direction::Forward => Some(move_replica(cluster, node, shard)),
            Direction::Reverse => {
                move_replica(cluster, node, came_from.expect("a completed action records the previous shard"));
                None
            }
        },
        // A repair makes the servers agree with the table, so it changes the table only if the slot was unassigned.
        ActionKind::RepairSlot { slot, owner } if cluster.table.owner(*slot).is_none() => {
            assign(cluster, &[SlotRange::single(*slot)], Some(owner));
            None
        }
        ActionKind::MoveSlots { .. }
        | ActionKind::AssignSlots { .. }
        | ActionKind::RepairSlot { .. }
        | ActionKind::RepairNode { .. }
        | ActionKind::Remove { .. } => None,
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
