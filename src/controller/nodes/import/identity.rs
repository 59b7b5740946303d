//! Tells which recorded cluster the imported nodes belong to, so that a wrong seed cannot send clients to the servers
//! of another cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{ClusterName, Node, NodeId, Rejection, Shard, SlotTable};

use crate::controller::Cluster;

/// Rejects a replacement table from a different Redis cluster, which would send clients to the wrong servers. `others`
/// are the recorded clusters that the caller may administer.
pub(super) fn check_same_cluster(
    others: &[Arc<Cluster>],
    before: &Cluster,
    nodes: &[Node],
    shards: &[Shard],
    table: &SlotTable,
) -> Result<(), Rejection> {
    // The import belongs to another recorded cluster if that one knows more of its primaries.
    let count_known =
        |cluster: &Cluster| shards.iter().filter(|shard| cluster.nodes.contains_key(&shard.primary)).count();
    let other = others.iter().find(|other| other.name != before.name && count_known(other) > count_known(before));
    if other.is_none() && is_same_cluster(before, nodes, shards, table) {
        return Ok(());
    }
    let origin = other.map_or_else(|| "another cluster".to_owned(), |other| format!("cluster {}", other.name));
    let imported = nodes.iter().filter(|node| shards.iter().any(|shard| shard.primary == node.id));
    let current = before.shards.values().map(|shard| &before.nodes[&shard.value.primary].value);
    Err(Rejection::conflict(format!(
        "these nodes belong to {origin}, with primaries such as {}; cluster {} has {}: use a node of the same \
         cluster, or, if most primaries were replaced, delete the cluster and adopt it again",
        sample_addresses(imported),
        before.name,
        sample_addresses(current)
    )))
}

/// Returns whether at least half of the old slot owners are among the new nodes, or at least half of the new slot
/// owners are among the old nodes.
///
/// A smaller overlap proves nothing, because a server keeps its id when it moves to another cluster.
fn is_same_cluster(before: &Cluster, nodes: &[Node], shards: &[Shard], table: &SlotTable) -> bool {
    // If no slot was assigned, all old shards count as owners.
    let owned_nothing = before.table.range_count() == 0;
    let old_shards = before.shards.values().map(|shard| &shard.value);
    let old = old_shards.filter(|shard| owned_nothing || before.table.count_of(&shard.id) > 0);
    let new = shards.iter().filter(|shard| table.count_of(&shard.id) > 0);
    let imported: BTreeSet<&NodeId> = nodes.iter().map(|node| &node.id).collect();
    at_least_half(old.map(|shard| &shard.primary), |id| imported.contains(id))
        || at_least_half(new.map(|shard| &shard.primary), |id| before.shards.containing(id).is_some())
}

fn at_least_half<'a>(nodes: impl Iterator<Item = &'a NodeId>, is_known: impl Fn(&NodeId) -> bool) -> bool {
    let (known, others): (Vec<&NodeId>, Vec<&NodeId>) = nodes.partition(|id| is_known(id));
    !known.is_empty() && known.len() >= others.len()
}

/// Formats the addresses of up to three nodes.
fn sample_addresses<'a>(nodes: impl Iterator<Item = &'a Node>) -> String {
    let addresses: Vec<String> = nodes.take(3).map(ToString::to_string).collect();
    addresses.join(", ")
}

/// Warns about other clusters that manage any of these nodes.
pub(super) fn overlap_warnings(others: &[Arc<Cluster>], cluster: &ClusterName, nodes: &[Node]) -> Vec<String> {
    let mut warnings = Vec::new();
    for other in others.iter().filter(|other| other.name != *cluster) {
        if nodes.iter().any(|node| other.nodes.contains_key(&node.id)) {
            warnings.push(format!(
                "cluster {} has the same nodes: delete one of the two clusters, or their rollouts will conflict",
                other.name
            ));
        }
    }
    warnings
}
