//! Looks for the nodes of a cluster to which the `CLUSTER NODES` output of the seed and its peers has not led.
//!
//! A server *knows* the nodes that this output lists. It has *no peers* if it lists only itself, as after
//! `CLUSTER RESET` or the loss of `nodes.conf`.

use std::collections::BTreeSet;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream;
use slotkeeper_cluster_nodes::{FlagHealth, NodeEntry};
use slotkeeper_core::domain::{Address, NodeId, SLOT_COUNT, SlotSet};

use super::{NodeStatus, query, read_status};
use crate::nodes::NodesError;
use crate::reading::Reading;
use crate::redis::nodes::{CONCURRENCY, Servers};

/// Looks at `addresses` for the nodes to which the `seed` has not led. Returns each with its `CLUSTER NODES`
/// output. There are three kinds:
///
/// - nodes that the seed lists, but that are not among those `reached`;
/// - slot owners that the seed has forgotten;
/// - servers without peers that own only slots which the seed lacks, as after a restore from a backup.
///
/// # Errors
/// Fails if slots are missing, and a server without peers owns a slot that has another owner.
pub(super) async fn locate(
    servers: &Servers,
    seed: &Reading,
    reached: &[NodeStatus],
    addresses: &[Address],
) -> Result<Vec<(Vec<u8>, NodeStatus)>, NodesError> {
    let Some(seed_entry) = seed.own_entry() else { return Ok(Vec::new()) };
    let reached: BTreeSet<&NodeId> = reached.iter().filter_map(NodeStatus::id).collect();
    let mut missing = list_unreached_peers(seed, &reached);
    let has_all_slots = list_assigned(seed).len() == SLOT_COUNT;
    // A seed that has no reachable peer is never taken for the whole cluster, because all nodes may have new addresses.
    let is_cluster_whole = missing.is_empty() && has_all_slots && !reached.is_empty();
    if is_cluster_whole || addresses.is_empty() {
        return Ok(Vec::new());
    }
    if reached.is_empty() && has_moved(servers, seed_entry).await {
        missing.insert(&seed_entry.id);
    }

    let queries: Vec<_> = addresses.iter().map(|address| read_status(servers, address.clone())).collect();
    let replies: Vec<_> = stream::iter(queries).buffered(CONCURRENCY).collect().await;
    let mut located: Vec<(Vec<u8>, NodeStatus)> = Vec::new();
    for (text, node) in replies.into_iter().flatten() {
        let Some(id) = node.id() else { continue };
        // Two of the addresses can lead to the same server.
        if located.iter().any(|(_, other)| other.id() == Some(id)) {
            continue;
        }
        let is_forgotten_owner = !seed.knows(id) && !reached.contains(id) && node.reading.has_slots();
        let is_wanted = missing.contains(id) || is_forgotten_owner;
        let is_restored = is_forgotten_owner && node.reading.owns_slots_alone();
        if is_wanted && is_in_no_other_cluster(&node.reading, &seed_entry.id) {
            located.push((text, node));
        } else if is_restored && !has_all_slots && !may_have_new_id(seed, &node.reading) {
            // A restored server knows no other node, so the only evidence is that it fills a gap in the slot table.
            check_disjoint(&node, seed)?;
            for (_, other) in &located {
                check_disjoint(&node, &other.reading)?;
            }
            located.push((text, node));
        }
    }
    Ok(located)
}

fn list_unreached_peers<'a>(seed: &'a Reading, reached: &BTreeSet<&NodeId>) -> BTreeSet<&'a NodeId> {
    let peers = seed.entries().filter(|peer| !peer.myself && !peer.is_in_handshake());
    peers.filter(|peer| !reached.contains(&peer.id)).map(|peer| &peer.id).collect()
}

/// Returns whether a node does not reply at the address in its own entry. A node keeps reporting its old address until
/// a peer contacts it.
async fn has_moved(servers: &Servers, own_entry: &NodeEntry) -> bool {
    let Some(host) = own_entry.host.clone() else { return false };
    query(servers, &own_entry.id, Address { host, port: own_entry.port }).await.is_none()
}

/// Returns whether `server` knows the seed, or is in no cluster at all. Its ID alone does not prove that, because a
/// node keeps it in another cluster.
fn is_in_no_other_cluster(server: &Reading, seed: &NodeId) -> bool {
    let was_reset = server.has_no_peers() && !server.has_slots();
    was_reset || server.knows(seed)
}

/// Returns whether `server`, which has no peers, may be a member that has lost its `nodes.conf` and thus its ID. The
/// seed's `reading` then flags the old ID as `noaddr`, and still has an owner for slots that `server` claims. Discovery
/// leaves such a server out instead of failing on the shared slots, because a repair can take it in later.
fn may_have_new_id(reading: &Reading, server: &Reading) -> bool {
    reading.entries().any(|node| node.health == FlagHealth::Addressless)
        && list_assigned(server).iter().any(|slot| reading.owner(slot).is_some())
}

/// Fails if `reading` has an owner for a slot of the `restored` server. One of them would delete its keys if they met.
fn check_disjoint(restored: &NodeStatus, reading: &Reading) -> Result<(), NodesError> {
    let shared = list_assigned(&restored.reading).iter().find_map(|slot| Some((slot, reading.owner(slot)?)));
    let Some((slot, owner)) = shared else { return Ok(()) };
    let address = owner.host.clone().map(|host| Address { host, port: owner.port });
    let owner = address.map_or_else(|| format!("node {}", owner.id), |address| address.to_string());
    Err(NodesError::Refused(format!(
        "{} and {owner} cannot form one cluster: both own slot {slot}, and one would delete its keys",
        restored.at
    )))
}

/// Returns the slots for which `reading` lists any owner.
fn list_assigned(reading: &Reading) -> SlotSet {
    reading.entries().flat_map(NodeEntry::slots).collect()
}

/// Finds the replicas that still replicate one of the `reached` nodes, although none of those lists them. Returns each
/// with its `CLUSTER NODES` output.
pub(super) async fn find_forgotten_replicas(servers: &Servers, reached: &[&Reading]) -> Vec<(Vec<u8>, NodeStatus)> {
    let mut found: Vec<(Vec<u8>, NodeStatus)> = Vec::new();
    for reading in reached {
        let Some(primary) = reading.own_id() else { continue };
        // `downstream` has the addresses of the replicas that `INFO replication` shows as connected. They need a query
        // only if there are more of them than `CLUSTER NODES` lists.
        let known = reading.replicas_of(primary).filter(|node| node.is_healthy());
        if reading.facts.downstream.len() <= known.count() {
            continue;
        }
        let queries: Vec<_> =
            reading.facts.downstream.iter().map(|address| read_status(servers, address.clone())).collect();
        for (text, node) in join_all(queries).await.into_iter().flatten() {
            let Some(me) = node.reading.own_entry().filter(|me| me.follows(primary)) else { continue };
            let is_listed = reached.iter().any(|reading| reading.knows(&me.id));
            if !is_listed && found.iter().all(|(_, other)| other.id() != Some(&me.id)) {
                found.push((text, node));
            }
        }
    }
    found
}
