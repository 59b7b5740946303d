//! Makes sure that the shards which survive a repair can hold all slots.

use slotkeeper_core::domain::{NodeState, Shard, ShardState, Slot};

use super::replace::give_up;
use crate::controller::{Change, Cluster};

/// Extends `changes` so that the shards which are not given up can hold all 16384 slots. If necessary, it ends their
/// drains and removes their `max_slots` limits.
pub(super) fn make_room(cluster: &Cluster, mut changes: Vec<Change>) -> Vec<Change> {
    let mut after = cluster.with_changes(&changes);
    if after.is_err() {
        // The only survivor can be an empty shard that an abort has left draining. Try again with such shards active.
        let extended = [undrain_surviving_primaries(cluster, &changes), changes.clone()].concat();
        after = cluster.with_changes(&extended);
        if after.is_ok() {
            changes = extended;
        }
    }
    // The caller reports changes that are invalid for another reason.
    let Ok(after) = after else { return changes };

    // Remove the survivors' `max_slots` if together they are too low. The sum is `None` if one shard has no limit.
    let shards = after.shards.values().map(|shard| &shard.value);
    let survivors: Vec<&Shard> = shards.filter(|shard| shard.state == ShardState::Active).collect();
    let capacity: Option<usize> = survivors.iter().map(|shard| shard.max_slots.map(usize::from)).sum();
    if capacity.is_some_and(|capacity| capacity < Slot::all().count()) {
        changes.extend(survivors.iter().map(|shard| Change::SetShard {
            shard: shard.id.clone(),
            if_match: None,
            weight: None,
            min_slots: None,
            max_slots: Some(None),
            pinned: None,
        }));
    }
    changes
}

/// Returns the changes that end the drain of each joined primary that `changes` do not give up.
fn undrain_surviving_primaries(cluster: &Cluster, changes: &[Change]) -> Vec<Change> {
    let mut undrains = Vec::new();
    for primary in cluster.shards.values().map(|shard| &shard.value.primary) {
        let is_draining = cluster.nodes[primary].value.state == NodeState::Draining;
        if is_draining && cluster.has_joined(primary) && !changes.contains(&give_up(primary)) {
            undrains.push(Change::UndrainNode { node: primary.clone() });
        }
    }
    undrains
}
