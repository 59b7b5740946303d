//! Derives the layout of a cluster before and after a plan.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionKind, NodeId, NodeState, ReplicationRole, ShardId};

use super::ReviewInput;
use super::shard_risks::ShardLayout;
use crate::Facts;

/// The shards that own slots.
pub(super) type Layout<'a> = BTreeMap<&'a ShardId, ShardLayout<'a>>;

/// Returns the layout before the plan. The planner's input already has the nodes that the request adds.
pub(super) fn describe_start<'a>(review: &ReviewInput<'a>) -> Layout<'a> {
    let mut changed = BTreeSet::new();
    let mut joining = BTreeSet::new();
    let removed: BTreeSet<_> = review.body.removed_nodes().collect();
    for action in &review.body.actions {
        changed.extend(action.kind.nodes());
        if let ActionKind::Join { node, .. } = &action.kind {
            joining.insert(node);
        }
    }
    let has_copy = |id: &&NodeId, shard: &ShardLayout<'_>| match (find_state(review, id), review.facts) {
        (NodeState::Lost, _) => false,
        // Without facts, every node that is not declared dead counts.
        (_, None) => true,
        // The node is draining, but no action of this plan names it. An earlier request has therefore drained it.
        // Counting it here would blame this plan for its loss. A primary still has its keys, and so its replica counts.
        (NodeState::Draining, _)
            if !changed.contains(id)
                && (*id != shard.primary || !shard.copies.iter().any(|id| removed.contains(id))) =>
        {
            false
        }
        (_, Some(facts)) => {
            // A node that has yet to join has no keys, unless it was in the cluster before under another ID. One that
            // is down counts, because it can be back with its keys when the plan erases it.
            !joining.contains(id) || facts.returning.contains(*id)
        }
    };
    let owners = review.body.shards.iter().filter(|change| change.before > 0);
    let mut layout = list_shards(review, &owners.map(|change| &change.id).collect());
    for shard in layout.values_mut() {
        shard.copies = shard.copies.iter().copied().filter(|id| has_copy(id, shard)).collect();
    }
    layout
}

/// Returns whether a recorded replica does not reply, or runs as a primary, as after another tool has reset it.
fn has_stopped_replicating(facts: &Facts, id: &NodeId) -> bool {
    facts.nodes.get(id).is_some_and(|node| node.outage().is_some() || node.role == ReplicationRole::Primary)
}

/// Returns the layout after all actions. A drained node does not count as a copy, because it may be stopped.
pub(super) fn predict_result<'a>(review: &ReviewInput<'a>) -> Layout<'a> {
    let mut promoted = BTreeMap::new();
    let mut leaving = BTreeSet::new();
    let mut arriving = BTreeMap::<&ShardId, Vec<&NodeId>>::new();
    let mut changed = BTreeSet::new();
    for action in &review.body.actions {
        changed.extend(action.kind.nodes());
        match &action.kind {
            ActionKind::Promote { shard, to, .. } => _ = promoted.insert(shard, to),
            ActionKind::Remove { node } => _ = leaving.insert(node),
            ActionKind::SetReplicaOf { node, shard } => {
                leaving.insert(node);
                arriving.entry(shard).or_default().push(node);
            }
            _ => {}
        }
    }
    let owners = review.body.shards.iter().filter(|change| change.after > 0);
    let mut layout = list_shards(review, &owners.map(|change| &change.id).collect());
    for (id, shard) in &mut layout {
        // Only a replica that works is a reason to erase another.
        if let Some(facts) = review.facts
            && shard.copies.iter().any(|node| leaving.contains(node) && find_state(review, node) != NodeState::Lost)
        {
            let works = |node: &&NodeId| {
                changed.contains(node) || *node == shard.primary || !has_stopped_replicating(facts, node)
            };
            shard.copies = shard.copies.iter().copied().filter(works).collect();
        }
        shard.primary = promoted.remove(id).unwrap_or(shard.primary);
        shard.copies.retain(|node| !leaving.contains(node));
        shard.copies.extend(arriving.remove(id).unwrap_or_default());
        shard.copies.retain(|node| find_state(review, node) == NodeState::Active);
    }
    layout
}

/// Returns the shards in `ids` with all of their nodes as copies. The callers then remove those that are none.
fn list_shards<'a>(review: &ReviewInput<'a>, ids: &BTreeSet<&ShardId>) -> Layout<'a> {
    let mut layout = Layout::new();
    for shard in review.input.shards.iter().filter(|shard| ids.contains(&shard.id)) {
        let name = review.name(shard.id.as_str(), Some(&shard.primary));
        layout.insert(&shard.id, ShardLayout { name, primary: &shard.primary, copies: shard.nodes().collect() });
    }
    layout
}

fn find_state(review: &ReviewInput<'_>, id: &NodeId) -> NodeState {
    review.nodes.get(id).map_or(NodeState::Active, |node| node.state)
}
