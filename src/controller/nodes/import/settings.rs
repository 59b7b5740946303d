//! Adds to an imported topology what the servers do not know: weights, zones and drains.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Address, Node, NodeState, Rejection, Shard, ShardId, Weight, normalize_address};

use crate::controller::{Cluster, Versioned};

/// Sets the weights of the shards whose nodes `weights` names. Returns a note if it also names other servers.
pub(in crate::controller::nodes) fn assign_weights(
    weights: &BTreeMap<String, Weight>,
    nodes: &[Node],
    shards: &mut [Shard],
) -> Result<Option<String>, Rejection> {
    let mut assigned: BTreeMap<ShardId, (&Node, Weight)> = BTreeMap::new();
    let mut unknown = Vec::new();
    for (name, &weight) in weights {
        let address = normalize_address(name).parse::<Address>().ok();
        let found = nodes.iter().find(|node| node.id.as_str() == name || address == Some(Address::from(*node)));
        let Some(node) = found else {
            unknown.push(name.as_str());
            continue;
        };
        for shard in shards.iter_mut().filter(|shard| shard.nodes().any(|id| *id == node.id)) {
            let earlier = assigned.insert(shard.id.clone(), (node, weight));
            if let Some((other, other_weight)) = earlier
                && other_weight != weight
            {
                let reason = format!("{other} and {node} are in one shard, but have different weights");
                return Err(Rejection::invalid("weights", &reason));
            }
            shard.weight = weight;
        }
    }
    Ok((!unknown.is_empty()).then(|| format!("weights specified for unknown nodes: {}", unknown.join(", "))))
}

/// Copies zones, weights and draining states (the node is being taken out of service) from `before` to the imported
/// nodes and shards. A shard's `min_slots`, `max_slots` and pinned slots, which must stay on it, are not copied.
/// Returns a note for the operator if any shard had them.
pub(super) fn preserve_settings(before: &Cluster, nodes: &mut [Node], shards: &mut [Shard]) -> Option<String> {
    for node in nodes {
        let Some(Versioned { value: old, .. }) = before.nodes.get(&node.id).map(|old| &**old) else { continue };
        node.zone = node.zone.take().or_else(|| old.zone.clone());
        if node.state == NodeState::Active && old.state == NodeState::Draining {
            node.state = NodeState::Draining;
        }
    }
    for shard in shards {
        if let Some(old) = before.shards.containing(&shard.primary).and_then(|id| before.shards.get(id)) {
            shard.weight = old.value.weight;
        }
    }
    let is_bound = |shard: &Shard| shard.min_slots.or(shard.max_slots).is_some() || !shard.pinned.is_empty();
    let bound: Vec<&str> =
        before.shards.values().map(|old| &old.value).filter(|old| is_bound(old)).map(|old| old.id.as_str()).collect();
    (!bound.is_empty()).then(|| format!("dropped the slot bounds and pins of {}", bound.join(", ")))
}
