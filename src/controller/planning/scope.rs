//! Finds the shards that a request changes. Without a goal, slots move only to or from them. See decision 0058.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{NodeId, NodeState, PlanState, Shard, ShardId, ShardState};
use slotkeeper_driver::nodes::Resize;
use slotkeeper_planner::{self as planner, Input, PlanError};

use crate::controller::{Change, Cluster, Propose};
use crate::state::PendingChange;

/// The limit on the moves of a plan.
#[derive(Default)]
pub struct Scope {
    /// The changed shards, sorted by id, or `None` if the request has a goal for all shards.
    pub shards: Option<Vec<ShardId>>,
    /// Whether no slot may move, because the only shards that would need it are no part of the request.
    pub keeps_slots: bool,
    /// A warning for the shards that an interrupted run was resizing.
    pub note: Option<String>,
}

/// Returns the scope of `propose`. `changes` must already be applied to `cluster`.
pub fn find_scope(
    cluster: &Cluster,
    input: &Input<'_>,
    changes: &[Change],
    propose: &Propose,
) -> Result<Scope, PlanError> {
    if propose.goal.is_some() {
        return Ok(Scope::default());
    }
    let mut shards = find_changed(cluster);
    shards.extend(find_half_drained(cluster, changes));
    // An abort makes the addition of a partly filled shard permanent, so only the plan remembers it.
    let continued = propose.supersedes.as_ref().and_then(|id| cluster.plans.get(id));
    shards.extend(continued.and_then(|record| record.plan.intent.scope.clone()).unwrap_or_default());
    shards.retain(|id| cluster.shards.contains_key(id));
    let mut resumed = propose.node_actions.as_ref().map(|actions| actions.resumed.clone()).unwrap_or_default();
    if !resumed.is_empty() {
        let below = planner::find_shards_below_share(input)?;
        resumed.retain(|id, resize| below.contains(id) == (*resize == Resize::Growing) && !shards.contains(id));
    }
    let note = (!resumed.is_empty()).then(|| "the plan continues the moves of an interrupted run".to_owned());
    shards.extend(resumed.into_keys());
    let keeps_slots = shards.is_empty() && is_beside_unfinished_shards(cluster, input, propose);
    Ok(Scope { shards: Some(shards.into_iter().collect()), keeps_slots, note })
}

/// Returns whether a shard is empty or half drained, as after a revert or a move budget, and the request is about none
/// of these. Slots that nobody serves concern every request.
fn is_beside_unfinished_shards(cluster: &Cluster, input: &Input<'_>, propose: &Propose) -> bool {
    let Some(actions) = propose.node_actions.as_ref().filter(|actions| !actions.named.is_empty()) else { return false };
    let mut named = actions.named.clone();
    named.extend(cluster.pending_changes().into_iter().filter_map(|change| match change {
        PendingChange::AddNode { node, .. } | PendingChange::SetState { node, .. } => Some(node),
        PendingChange::SetShard { .. } => None,
    }));
    let wants_slots = |shard: &Shard| shard.state == ShardState::Active && shard.weight.get() > 0;
    let counted = input.shards.iter().zip(cluster.table.counts());
    let mut unfinished = counted.filter(|(shard, count)| wants_slots(shard) == (*count == 0)).peekable();
    cluster.table.unassigned_count() == 0
        && unfinished.peek().is_some()
        && unfinished.all(|(shard, _)| !input.lost.contains(&shard.id) && !shard.nodes().any(|id| named.contains(id)))
}

/// Returns the shards that the pending changes add, undrain or give other settings.
fn find_changed(cluster: &Cluster) -> BTreeSet<ShardId> {
    let mut changed = BTreeSet::new();
    let mut formerly_inactive = BTreeSet::new();
    let mut formerly_active = BTreeSet::new();
    for change in cluster.pending_changes() {
        match change {
            PendingChange::SetShard { shard, .. } => changed.insert(shard),
            PendingChange::SetState { node, from: NodeState::Active, .. } => formerly_active.insert(node),
            PendingChange::SetState { node, .. } | PendingChange::AddNode { node, .. } => {
                formerly_inactive.insert(node)
            }
        };
    }
    let was_active = |node: &NodeId| {
        !formerly_inactive.contains(node)
            && (formerly_active.contains(node) || cluster.nodes[node].value.state == NodeState::Active)
    };
    let is_activated = |shard: &&Shard| shard.state == ShardState::Active && !shard.nodes().any(was_active);
    let shards = cluster.shards.values().map(|shard| &shard.value);
    changed.extend(shards.filter(is_activated).map(|shard| shard.id.clone()));
    changed
}

/// Returns the shards that `changes` undrain after the last rollout was aborted while draining them. The abort has
/// already made them active, so no change is pending.
fn find_half_drained(cluster: &Cluster, changes: &[Change]) -> Vec<ShardId> {
    let started = cluster.plans.values().filter(|record| record.rollout.is_some());
    let aborted = started.max_by_key(|record| record.sequence).filter(|record| record.state == PlanState::Aborted);
    let undrained = changes.iter().filter_map(|change| match change {
        Change::UndrainShard { shard } => Some(shard),
        Change::UndrainNode { node } => cluster.shards.containing(node),
        _ => None,
    });
    undrained.filter(|id| aborted.is_some_and(|record| record.plan.intent.drain.contains(id))).cloned().collect()
}
