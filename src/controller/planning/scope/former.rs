//! Reconstructs the shards as they were before a request changed them. The planner compares them with the present
//! shards to find which ones the request resizes.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{NodeId, NodeState, Shard, ShardId, ShardState};

use super::unfinished::find_last_abort;
use crate::controller::{Change, Cluster};
use crate::state::{Edit, ShardSettings};

/// Returns the former state of each shard that the request adds, undrains or gives other settings. `cluster` already
/// has the request's `changes`.
///
/// A shard that the request adds or undrains is returned as draining, which the planner takes to mean that it is new.
pub(super) fn list_former_shards(cluster: &Cluster, changes: &[Change]) -> Vec<Shard> {
    let mut former = BTreeMap::new();
    // The nodes whose state the request changes, by the state that they had. A new node counts as inactive.
    let mut formerly_inactive = BTreeSet::new();
    let mut formerly_active = BTreeSet::new();
    for edit in cluster.list_edits() {
        match edit {
            Edit::SetShard { shard, from, .. } => {
                let ShardSettings { weight, min_slots, max_slots, pinned } = from;
                let pinned = pinned.iter().flat_map(|range| range.slots()).collect();
                let current = cluster.shards[&shard].value.clone();
                former.insert(shard, Shard { weight, min_slots, max_slots, pinned, ..current });
            }
            Edit::SetState { node, from: NodeState::Active, .. } => _ = formerly_active.insert(node),
            Edit::SetState { node, .. } | Edit::AddNode { node, .. } => {
                formerly_inactive.insert(node);
            }
            Edit::SetZone { .. } | Edit::SetAddress { .. } | Edit::RemoveNode { .. } => {}
        }
    }
    // A node that is in neither set had the state that it has now.
    let was_active = |node: &NodeId| {
        !formerly_inactive.contains(node)
            && (formerly_active.contains(node) || cluster.nodes[node].value.state == NodeState::Active)
    };
    let half_drained = find_half_drained(cluster, changes);
    for shard in cluster.shards.values().map(|shard| &shard.value) {
        // A shard is active if one of its nodes is.
        let is_activated = shard.state == ShardState::Active && !shard.nodes().any(was_active);
        if is_activated || half_drained.contains(&shard.id) {
            former.insert(shard.id.clone(), Shard { state: ShardState::Draining, ..shard.clone() });
        }
    }
    former.into_values().collect()
}

/// Returns the shards that `changes` undrain after the last rollout was aborted while draining them.
///
/// The user wants such a shard to get its slots back. The abort has already made it active, so the undrain changes no
/// state, and `Cluster::list_edits` does not show it.
fn find_half_drained(cluster: &Cluster, changes: &[Change]) -> Vec<ShardId> {
    let Some(aborted) = find_last_abort(cluster) else { return Vec::new() };
    let undrained = changes.iter().filter_map(|change| match change {
        Change::UndrainShard { shard } => Some(shard),
        Change::UndrainNode { node } => cluster.shards.containing(node),
        _ => None,
    });
    undrained.filter(|id| aborted.intent.drain.contains(id)).cloned().collect()
}
