//! Checks the redundancy of each shard after the plan.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionKind, Check, CheckName, NodeId, NodeState, Shard, ShardId};

use super::{ReviewInput, format_list};

pub(super) fn single_node(review: &ReviewInput<'_>) -> Option<Check> {
    if !review.driver.capabilities().moves_data {
        return None;
    }
    let single = serving(review).filter(|shard| active(review, shard).len() < 2);
    let names: Vec<&str> = single.map(|shard| shard.id.as_str()).collect();
    (!names.is_empty()).then(|| {
        let text = format!("no replica could take over the slots of {}", format_list(names.iter().copied()));
        Check::warn(CheckName::SingleNodeShard, text)
    })
}

pub(super) fn one_zone(review: &ReviewInput<'_>) -> Option<Check> {
    let exposed = serving(review).filter(|shard| {
        let nodes = active(review, shard);
        let zones: BTreeSet<_> = nodes.iter().map(|id| review.nodes.get(*id)?.zone.as_ref()).collect();
        nodes.len() > 1 && zones.len() == 1 && zones.first().is_some_and(Option::is_some)
    });
    let names: Vec<&str> = exposed.map(|shard| shard.id.as_str()).collect();
    (!names.is_empty()).then(|| {
        Check::warn(
            CheckName::ZoneSingle,
            format!("all nodes of {} are in one zone", format_list(names.iter().copied())),
        )
    })
}

/// Shards that own slots when the plan is done.
fn serving<'a>(review: &ReviewInput<'a>) -> impl Iterator<Item = &'a Shard> {
    let shards = review.input.shards;
    let changes = &review.body.shards;
    changes.iter().filter(|change| change.after > 0).filter_map(|change| {
        let index = shards.binary_search_by(|shard| shard.id.cmp(&change.id)).ok()?;
        Some(&shards[index])
    })
}

/// Returns the shard's active nodes after the plan.
fn active<'a>(review: &ReviewInput<'a>, shard: &'a Shard) -> Vec<&'a NodeId> {
    let placed = review.body.placement.as_ref().and_then(|placement| {
        let index = placement.shards.binary_search_by(|placed| placed.shard.cmp(&shard.id)).ok()?;
        Some(&placement.shards[index])
    });
    if let Some(placed) = placed {
        return placed.nodes().collect();
    }
    // Derive the members from the actions. A plan that reverts a replica placement moves replicas but leaves
    // `body.placement` unset.
    let moved = review.body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::SetReplicaOf { node, shard } => Some((node, shard)),
        _ => None,
    });
    let moved: BTreeMap<&NodeId, &ShardId> = moved.collect();
    let mut nodes: Vec<&NodeId> = shard.nodes().filter(|node| !moved.contains_key(*node)).collect();
    nodes.extend(moved.into_iter().filter(|(_, to)| **to == shard.id).map(|(node, _)| node));
    nodes.retain(|node| review.nodes.get(*node).is_none_or(|node| node.state == NodeState::Active));
    nodes
}
