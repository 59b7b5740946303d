//! Who could take over the slots of a shard when the plan is done.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, Looked, listed};
use crate::domain::{ActionKind, NodeId, NodeState, Shard, ShardId};

pub(super) fn single_node(looked: &Looked<'_>) -> Option<Finding> {
    if !looked.driver.capabilities().moves_data {
        return None;
    }
    let single = serving(looked).filter(|shard| active(looked, shard).len() < 2);
    let names: Vec<&str> = single.map(|shard| shard.id.as_str()).collect();
    (!names.is_empty()).then(|| {
        let text = format!("no replica could take over the slots of {}", listed(names.iter().copied()));
        Finding::warn("single-node-shard", text)
    })
}

pub(super) fn one_zone(looked: &Looked<'_>) -> Option<Finding> {
    let exposed = serving(looked).filter(|shard| {
        let nodes = active(looked, shard);
        let zones: BTreeSet<_> = nodes.iter().map(|id| looked.nodes.get(*id)?.zone.as_ref()).collect();
        nodes.len() > 1 && zones.len() == 1 && zones.first().is_some_and(Option::is_some)
    });
    let names: Vec<&str> = exposed.map(|shard| shard.id.as_str()).collect();
    (!names.is_empty()).then(|| {
        Finding::warn("zone-single", format!("every node of {} stands in one zone", listed(names.iter().copied())))
    })
}

/// Shards that own slots when the plan is done.
fn serving<'a>(looked: &Looked<'a>) -> impl Iterator<Item = &'a Shard> {
    let (shards, changes) = (looked.input.shards, &looked.body.shards);
    changes.iter().filter(|change| change.after > 0).filter_map(|change| {
        let index = shards.binary_search_by(|shard| shard.id.cmp(&change.id)).ok()?;
        Some(&shards[index])
    })
}

/// The nodes that it has then and that are to stay.
fn active<'a>(looked: &Looked<'a>, shard: &'a Shard) -> Vec<&'a NodeId> {
    let placed = looked.body.placement.as_ref().and_then(|placement| {
        let index = placement.shards.binary_search_by(|placed| placed.shard.cmp(&shard.id)).ok()?;
        Some(&placement.shards[index])
    });
    if let Some(placed) = placed {
        return placed.nodes().collect();
    }
    // What undoes a placement has none of its own.
    let moved = looked.body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::SetReplicaOf { node, shard } => Some((node, shard)),
        _ => None,
    });
    let moved: BTreeMap<&NodeId, &ShardId> = moved.collect();
    let mut nodes: Vec<&NodeId> = shard.nodes().filter(|node| !moved.contains_key(*node)).collect();
    nodes.extend(moved.into_iter().filter(|(_, to)| **to == shard.id).map(|(node, _)| node));
    nodes.retain(|node| looked.nodes.get(*node).is_none_or(|node| node.state == NodeState::Active));
    nodes
}
