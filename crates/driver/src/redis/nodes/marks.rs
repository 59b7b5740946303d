//! Notes on the servers that a shard is being resized, so that a retry without state can tell it from one that is
//! small or large on purpose. See decision 0058.
//!
//! The script cache is the only store that needs no key and outlasts a connection. A single script cannot be deleted,
//! so each node has a counter: scripts 1 to N exist, and N selects one of [`STATES`].

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Address, NodeId, ShardId, Topology, TopologyShard};

use super::{QUERY_TIMEOUT, Servers};
use crate::nodes::{NodesError, Resize};
use crate::redis::conn::reply::{command, list, number};

const STATES: [Option<Resize>; 3] = [None, Some(Resize::Growing), Some(Resize::Shrinking)];
/// The number of other primaries that hold a shard's mark, because a restart empties the script cache.
const OTHER_HOLDERS: usize = 2;
const SCRIPTS_PER_QUERY: usize = 12;
/// Ends the queries to a server that claims to have every script.
const COUNTER_MAX: usize = 12_000;
const CONCURRENT_SHARDS: usize = 16;

pub(super) async fn read(
    servers: &Servers,
    topology: &Topology,
    shards: &[ShardId],
) -> Result<BTreeMap<ShardId, Resize>, NodesError> {
    let selected = topology.shards.iter().filter(|shard| shards.contains(&shard.id));
    let reads: Vec<_> = selected.map(|shard| read_shard(servers, topology, shard)).collect();
    let found: Vec<_> = stream::iter(reads).buffered(CONCURRENT_SHARDS).collect().await;
    found.into_iter().filter_map(Result::transpose).collect()
}

pub(super) async fn write(
    servers: &Servers,
    topology: &Topology,
    marks: &BTreeMap<ShardId, Option<Resize>>,
) -> Result<(), NodesError> {
    let mut writes = Vec::new();
    for shard in &topology.shards {
        let Some(&state) = marks.get(&shard.id) else { continue };
        writes.extend(shard.nodes().map(|node| write_node(servers, list_holders(topology, shard), &node.id, state)));
    }
    let results: Vec<_> = stream::iter(writes).buffered(CONCURRENT_SHARDS).collect().await;
    results.into_iter().collect()
}

/// An import renames a shard after a failover, so each of its nodes has the mark.
async fn read_shard(
    servers: &Servers,
    topology: &Topology,
    shard: &TopologyShard,
) -> Result<Option<(ShardId, Resize)>, NodesError> {
    let counter = read_counter(servers, &list_holders(topology, shard), &shard.primary.id).await?;
    Ok(STATES[counter % STATES.len()].map(|resize| (shard.id.clone(), resize)))
}

async fn write_node(
    servers: &Servers,
    holders: BTreeSet<Address>,
    node: &NodeId,
    state: Option<Resize>,
) -> Result<(), NodesError> {
    let mut counter = read_counter(servers, &holders, node).await?;
    while STATES[counter % STATES.len()] != state {
        counter += 1;
    }
    if counter == 0 {
        return Ok(());
    }
    let results = join_all(holders.iter().map(|holder| load_scripts(servers, holder, node, counter))).await;
    results.into_iter().reduce(Result::or).expect("a shard has a node")
}

fn list_holders(topology: &Topology, shard: &TopologyShard) -> BTreeSet<Address> {
    let others = topology.shards.iter().filter(|other| other.id != shard.id).map(|other| &other.primary);
    shard.nodes().chain(others.take(OTHER_HOLDERS)).map(Address::from).collect()
}

/// Returns the highest counter among the holders. Fails if none of them replies.
async fn read_counter(servers: &Servers, holders: &BTreeSet<Address>, node: &NodeId) -> Result<usize, NodesError> {
    let results = join_all(holders.iter().map(|holder| count_scripts(servers, holder, node))).await;
    results.into_iter().max_by_key(|result| result.as_ref().ok().copied()).expect("a shard has a node")
}

async fn count_scripts(servers: &Servers, holder: &Address, node: &NodeId) -> Result<usize, NodesError> {
    let client = servers.client(holder).with_timeout(QUERY_TIMEOUT);
    let mut counter = 0;
    loop {
        let mut query = command(&["SCRIPT", "EXISTS"]);
        for index in counter + 1..=counter + SCRIPTS_PER_QUERY {
            query.arg(sha1_smol::Sha1::from(format_script(node, index)).digest().to_string());
        }
        let reply = client.pipeline(vec![query]).await?.remove(0);
        let reply = reply.map_err(|error| NodesError::Refused(format!("{holder} rejected SCRIPT EXISTS: {error}")))?;
        let found = list(&reply).into_iter().flatten().take_while(|exists| number(exists) == Some(1)).count();
        counter += found;
        if found != SCRIPTS_PER_QUERY || counter >= COUNTER_MAX {
            return Ok(counter.min(COUNTER_MAX));
        }
    }
}

async fn load_scripts(servers: &Servers, holder: &Address, node: &NodeId, counter: usize) -> Result<(), NodesError> {
    let loads = (1..=counter).map(|index| command(&["SCRIPT", "LOAD", &format_script(node, index)])).collect();
    let replies = servers.client(holder).with_timeout(QUERY_TIMEOUT).pipeline(loads).await?;
    let refusal = replies.into_iter().find_map(Result::err);
    refusal.map_or(Ok(()), |error| Err(NodesError::Refused(format!("{holder} rejected SCRIPT LOAD: {error}"))))
}

fn format_script(node: &NodeId, index: usize) -> String {
    format!("return 'slotkeeper resize {node} {index}'")
}
