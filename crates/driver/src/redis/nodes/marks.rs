//! Stores small notes, called *marks*, on the Redis servers themselves.
//!
//! `slotkeeper apply --seed` runs without a controller group. If it is killed, the retry may run on another machine and
//! have none of its state. The retry must still tell a half-filled new shard from one that is small on purpose. There
//! are three marks:
//!
//! - A shard is being resized, so that a retry finishes the job ([`read`] and [`write`](fn@write)).
//! - slotkeeper has turned `cluster-allow-replica-migration` off on a node, and must turn it on again
//!   ([`write_suspension`]).
//! - A server had a certain node ID before `CLUSTER RESET HARD`, so that it can still be recognized and shut down
//!   ([`write_removal`]).
//!
//! Applications would see a key, and a connection name ends with the process, so the marks are in the script cache.
//! `SCRIPT LOAD "return 'slotkeeper scope NODE_ID 1'"` writes one, and `SCRIPT EXISTS` reads it. The scripts never run.
//! A single script cannot be deleted, so each mark is a counter that only rises: it is N if scripts 1 to N exist, and 0
//! means no mark.
//!
//! A resize mark takes the counter modulo 5 (see [`STATES`]). For example, script 1 marks a shard as growing, scripts 2
//! to 5 clear the mark, and script 6 sets it again. The mark for replica migration is set while its counter is odd, and
//! a removal mark is 1. The `holder` of a mark is the server that stores it.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Address, Node, NodeId, NodeState, ShardId, Topology, TopologyShard};
use tokio::time::timeout;

use super::client::NodeClient;
use super::survey::SURVEY_TIMEOUT;
use super::{CONCURRENCY, QUERY_TIMEOUT, REPLICA_MIGRATION, Servers};
use crate::nodes::{NodesError, Resize};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, list, number};

/// The states of a resize mark. Its counter selects one, modulo their number. Counters on running servers depend on
/// this order.
///
/// A growing or shrinking shard moves toward the slot count that its weight calls for. An inheriting one takes the
/// slots that others give up until it has that count, and a replacing one takes them regardless of that count.
const STATES: [Option<Resize>; 5] =
    [None, Some(Resize::Growing), Some(Resize::Shrinking), Some(Resize::Inheriting), Some(Resize::Replacing)];
/// The number of other primaries that hold a shard's mark, because a restart empties the script cache.
const OTHER_HOLDERS: usize = 2;
/// How many scripts one `SCRIPT EXISTS` asks for.
const SCRIPTS_PER_QUERY: usize = 12;
/// Ends the queries to a server that reports having every script.
const COUNTER_MAX: usize = 12_000;
const CONCURRENT_SHARDS: usize = 16;
/// The word that names a kind of mark in its scripts. The third kind uses `REPLICA_MIGRATION`, the name of the setting.
/// Another word would not find the marks on running servers.
const RESIZE: &str = "scope";
const REMOVAL: &str = "removal";

/// What is marked, and for which node.
type Mark<'a> = (&'static str, &'a NodeId);

/// Notes on `node` whether slotkeeper has its replica migration turned off. A restart ends both the mark and the
/// change.
pub(crate) async fn write_suspension(pool: &ConnectionPool, node: &Node, is_suspended: bool) -> Result<(), NodesError> {
    let address = Address::from(node);
    let mark = (REPLICA_MIGRATION, &node.id);
    let counter = count_scripts(pool, &address, mark).await?;
    if (counter % 2 == 1) == is_suspended {
        return Ok(());
    }
    load_scripts(pool, &address, mark, counter + 1).await
}

/// Returns those of `nodes` that show the mark of [`write_suspension`]. A node that is declared lost or does not reply
/// is left out. Its mark stays, so a later call can still find it.
pub(crate) async fn list_suspended<'n>(pool: &ConnectionPool, nodes: Vec<&'n Node>) -> Vec<&'n Node> {
    let mut queries = Vec::new();
    for node in nodes.into_iter().filter(|node| node.state != NodeState::Lost) {
        queries.push(async move {
            let address = Address::from(node);
            let query = count_scripts(pool, &address, (REPLICA_MIGRATION, &node.id));
            let counter = timeout(SURVEY_TIMEOUT, query).await.ok()?.ok()?;
            (counter % 2 == 1).then_some(node)
        });
    }
    let found: Vec<_> = stream::iter(queries).buffered(CONCURRENCY).collect().await;
    found.into_iter().flatten().collect()
}

/// Notes on the server at `address` that it is `node`, before a reset takes that ID away.
pub(super) async fn write_removal(pool: &ConnectionPool, address: &Address, node: &NodeId) -> Result<(), NodesError> {
    load_scripts(pool, address, (REMOVAL, node), 1).await
}

/// Returns whether `conn` leads to the process that has the mark of [`write_removal`].
pub(crate) async fn has_removal(conn: &Connection, node: &NodeId) -> Result<bool, ConnectionError> {
    let reply = conn.call(&command(&["SCRIPT", "EXISTS", &hash_script((REMOVAL, node), 1)])).await?;
    Ok(list(&reply).and_then(|found| number(found.first()?)) == Some(1))
}

/// Returns how those of `shards` that have a resize mark are being resized.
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

/// Sets the resize marks of shards, or clears those that map to `None`.
///
/// A retry reads the mark under the node ID of the shard's primary. A failover can make any replica the primary before
/// then, so the mark is written under the ID of each node.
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

/// Reads the resize mark of the shard's present primary.
async fn read_shard(
    servers: &Servers,
    topology: &Topology,
    shard: &TopologyShard,
) -> Result<Option<(ShardId, Resize)>, NodesError> {
    let counter = read_counter(servers, &list_holders(topology, shard), &shard.primary.id).await?;
    Ok(STATES[counter % STATES.len()].map(|resize| (shard.id.clone(), resize)))
}

/// Raises the resize counter of `node` on all `holders` to the next value that selects `state`.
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
    // There is no mark and none is wanted. Any other counter is written even if it is unchanged, which restores it on
    // holders that have restarted.
    if counter == 0 {
        return Ok(());
    }
    let results =
        join_all(holders.iter().map(|holder| load_scripts(&servers.links, holder, (RESIZE, node), counter))).await;
    // One holder is enough.
    results.into_iter().reduce(Result::or).expect("a shard has a node")
}

/// Returns the servers that store the marks of `shard`.
fn list_holders(topology: &Topology, shard: &TopologyShard) -> BTreeSet<Address> {
    let others = topology.shards.iter().filter(|other| other.id != shard.id).map(|other| &other.primary);
    shard.nodes().chain(others.take(OTHER_HOLDERS)).map(Address::from).collect()
}

/// Returns the highest counter among the holders, because a restart resets a holder to 0. Fails if none replies.
async fn read_counter(servers: &Servers, holders: &BTreeSet<Address>, node: &NodeId) -> Result<usize, NodesError> {
    let results = join_all(holders.iter().map(|holder| count_scripts(&servers.links, holder, (RESIZE, node)))).await;
    // An error has the key `None`, which is less than any counter.
    results.into_iter().max_by_key(|result| result.as_ref().ok().copied()).expect("a shard has a node")
}

/// Returns the counter of `mark` on one server.
async fn count_scripts(pool: &ConnectionPool, holder: &Address, mark: Mark<'_>) -> Result<usize, NodesError> {
    let client = NodeClient::new(pool, holder).with_timeout(QUERY_TIMEOUT);
    let mut counter = 0;
    loop {
        let mut query = command(&["SCRIPT", "EXISTS"]);
        for index in counter + 1..=counter + SCRIPTS_PER_QUERY {
            query.arg(hash_script(mark, index));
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

/// Raises the counter of `mark` on one server to `counter`. Loading a script again has no effect.
async fn load_scripts(
    pool: &ConnectionPool,
    holder: &Address,
    mark: Mark<'_>,
    counter: usize,
) -> Result<(), NodesError> {
    let loads = (1..=counter).map(|index| command(&["SCRIPT", "LOAD", &format_script(mark, index)])).collect();
    let replies = NodeClient::new(pool, holder).with_timeout(QUERY_TIMEOUT).pipeline(loads).await?;
    let refusal = replies.into_iter().find_map(Result::err);
    refusal.map_or(Ok(()), |error| Err(NodesError::Refused(format!("{holder} rejected SCRIPT LOAD: {error}"))))
}

fn hash_script(mark: Mark<'_>, index: usize) -> String {
    sha1_smol::Sha1::from(format_script(mark, index)).digest().to_string()
}

fn format_script((topic, node): Mark<'_>, index: usize) -> String {
    format!("return 'slotkeeper {topic} {node} {index}'")
}
