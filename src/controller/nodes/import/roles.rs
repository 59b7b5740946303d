//! Corrects the roles that the servers report during an import.
//!
//! A replica that was reset or stopped can look like a primary without slots. Taken as it is, it would become a shard
//! of its own, or be left out.

use slotkeeper_cluster_nodes::ImportedCluster;
use slotkeeper_core::domain::{Address, Node, NodeId, Shard, ShardId, SlotTable, Weight};
use slotkeeper_driver::nodes::{Discovery, NodeAdmin};

use super::ImportOptions;
use crate::controller::Cluster;

/// Records running primaries without slots as replicas, where the earlier topology or the other shards suggest that
/// they should be. A replica that has been reset looks like such a primary.
pub(super) fn attach_empty_primaries(discovery: &mut Discovery, before: &Cluster, options: &ImportOptions) {
    let ImportedCluster { shards, table, .. } = &mut discovery.imported;
    for id in &discovery.running {
        let Some(index) = shards.iter().position(|shard| shard.primary == *id && is_lone_node(shard, table)) else {
            continue;
        };
        // `home` is the index of the shard that the node should replicate.
        let mut home = None;
        if options.has_history {
            home = find_former_shard(before, shards, id);
        }
        if home.is_none() && options.infer_replicas {
            // `displaced` has the servers that show signs of an earlier role: they hold keys, or have forgotten peers
            // that still list them.
            home = find_shard_in_need(shards, table, discovery.displaced.contains(id));
        }
        // The node becomes a replica in `home`, and the empty shard that it formed goes away.
        if let Some(home) = home {
            shards[home].replicas.push(id.clone());
            table.remove_shard(&shards.remove(index).id).expect("the shard has no slots");
        }
    }
}

/// Keeps each replica that is in maintenance in its shard, if the import omits it or shows it as an empty shard. Such a
/// node is *reserved*: an operator has announced that it may be stopped, for example for an upgrade.
///
/// For example, a primary is made a replica with `CLUSTER FAILOVER` and stopped at once, before every peer has learned
/// its new role. Those peers still list it as a failed primary without slots, and the import would drop it or make it a
/// shard of its own.
pub(super) fn keep_reserved_replicas(
    before: &Cluster,
    nodes: &mut Vec<Node>,
    shards: &mut Vec<Shard>,
    table: &mut SlotTable,
) {
    for id in before.reserved_nodes() {
        let Some(home) = find_former_shard(before, shards, &id) else { continue };
        let node = &before.nodes[&id].value;
        let is_replaced = nodes.iter().any(|other| other.id != id && Address::from(other) == Address::from(node));
        let current = find_shard_of(shards, &id);
        // Trust the import if another node has the address now, or if it shows the node with slots or in a shard with
        // others.
        let is_in_use = current.is_some_and(|current| !is_lone_node(&shards[current], table));
        if is_replaced || is_in_use {
            continue;
        }
        shards[home].replicas.push(id);
        match current {
            Some(current) => table.remove_shard(&shards.remove(current).id).expect("the shard has no slots"),
            None => nodes.push(node.clone()),
        }
    }
}

/// Discovery leaves out failed primaries without slots. This records those at `addresses` anyway, each as a shard that
/// can get no slots, so that a plan can remove them.
pub(super) async fn keep_failed_primaries(
    servers: &dyn NodeAdmin,
    imported: &mut ImportedCluster,
    addresses: &[Address],
) {
    let mut wanted = addresses.to_vec();
    for address in addresses {
        wanted.extend(servers.resolve(address).await.unwrap_or_default());
    }
    for node in imported.failed.extract_if(.., |node| wanted.contains(&Address::from(&*node))) {
        let id = ShardId::new(node.id.as_str()).expect("node IDs and shard IDs have the same syntax");
        if imported.table.insert_shard(id.clone()) {
            imported.shards.push(Shard { max_slots: Some(0), ..Shard::new(id, node.id.clone(), Weight::ONE) });
            imported.nodes.push(node);
        }
    }
    imported.shards.sort_by(|one, other| one.id.cmp(&other.id));
}

/// Returns whether `shard` is only a primary, without slots or replicas.
fn is_lone_node(shard: &Shard, table: &SlotTable) -> bool {
    shard.replicas.is_empty() && table.count_of(&shard.id) == 0
}

/// Returns the index of the shard that has `node` as its primary or as a replica.
fn find_shard_of(shards: &[Shard], node: &NodeId) -> Option<usize> {
    shards.iter().position(|shard| shard.nodes().any(|id| id == node))
}

/// If `node` was a replica in `before`, returns the index of the imported shard that has its former primary.
fn find_former_shard(before: &Cluster, shards: &[Shard], node: &NodeId) -> Option<usize> {
    let former_primary = &before.shard_of(node)?.value.primary;
    if former_primary == node {
        return None;
    }
    find_shard_of(shards, former_primary)
}

/// Returns the index of the slot owner with the fewest replicas, if an unused server should become its replica.
/// `had_role` says that the server shows signs of an earlier role in the cluster.
fn find_shard_in_need(shards: &[Shard], table: &SlotTable, had_role: bool) -> Option<usize> {
    let owners = shards.iter().enumerate().filter(|(_, shard)| table.count_of(&shard.id) > 0);
    let most_replicas = owners.clone().map(|(_, shard)| shard.replicas.len()).max()?;
    let (index, neediest) = owners.min_by_key(|(_, shard)| shard.replicas.len())?;
    // If all shards have equally many replicas, none is missing, and a server without an earlier role is a spare.
    if neediest.replicas.len() < most_replicas || had_role { Some(index) } else { None }
}
