//! Finds the Redis cluster on which a command works from its seeds.

use futures::future::join_all;
use slotkeeper_cli::local::{LocalError, Seed};
use slotkeeper_core::domain::{Address, NodeId};
use slotkeeper_driver::nodes::NodesError;
use slotkeeper_driver::redis::Servers;

/// How many seeds are queried at a time. A cluster file can list many, and the first few usually suffice.
const CONCURRENT_SEEDS: usize = 8;

/// Returns the first of `seeds` whose cluster owns slots, with the IDs of the nodes that it knows. If all seeds are
/// empty servers, as for a new cluster, returns the first seed.
///
/// # Errors
/// Fails if a seed cannot be read and no other has slots. The cluster of that seed might have them.
pub(super) async fn find_cluster(servers: &Servers, seeds: &[Address]) -> Result<(Seed, Vec<NodeId>), LocalError> {
    let mut first_empty = None;
    let mut first_error = None;
    for chunk in seeds.chunks(CONCURRENT_SEEDS) {
        let results = join_all(chunk.iter().map(|seed| servers.read_view(seed))).await;
        for (address, result) in chunk.iter().zip(results) {
            let reading = match result {
                Ok(reading) => reading,
                Err(error) => {
                    first_error.get_or_insert(error);
                    continue;
                }
            };
            // A node in a handshake has a made-up ID.
            let nodes = reading.entries().filter(|node| !node.is_in_handshake());
            let has_slots = reading.slot_owners().any(|node| !node.is_in_handshake());
            let found = (Seed { address: address.clone(), has_slots }, nodes.map(|node| node.id.clone()).collect());
            if has_slots {
                return Ok(found);
            }
            first_empty.get_or_insert(found);
        }
    }
    match first_error {
        None => first_empty.ok_or_else(|| LocalError::Invalid("no server is given".to_owned())),
        Some(NodesError::Denied(reason)) => Err(LocalError::Denied(reason)),
        Some(NodesError::Refused(reason)) => Err(LocalError::Conflict(reason)),
        Some(error) => Err(LocalError::Unreachable(error.to_string())),
    }
}

/// Returns the servers to ask whether another controller holds the cluster. The seed alone is not enough: if a rolling
/// restart has just restarted it, the holder has no connection to it.
pub(super) async fn list_witnesses(servers: &Servers, seed: &Address) -> Vec<Address> {
    const PEERS_MAX: usize = 2;
    let reading = servers.read_view(seed).await.unwrap_or_default();
    let owners = reading.slot_owners().filter(|node| !node.myself && node.is_healthy());
    let peers = owners.filter_map(|node| Some(Address { host: node.host.clone()?, port: node.port }));
    std::iter::once(seed.clone()).chain(peers.take(PEERS_MAX)).collect()
}
