//! Proves before a rollout that each source can send keys to its targets.
//!
//! The source copies one small key with `MIGRATE … COPY`. A target that neither owns nor imports the key's slot
//! redirects the key instead of storing it. That reply shows that the address, the port, the protocol and the
//! credentials work, and nothing has changed.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Node, Pace, Route, Sample, Slot, Topology, TopologyShard};

use super::destination::Destination;
use super::listing::list_first_keys;
use super::migrate::MIGRATE_TIMEOUT_MS;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::ErrorReply;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, text};
use crate::redis::info::databases;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::throttle::BatchLimits;

const CONCURRENT_SOURCES: usize = 64;
/// The number of slots, and of keys in each, among which a source looks for a small key.
const CANDIDATE_SLOTS: usize = 16;
const CANDIDATE_KEYS: usize = 4;
/// Only a key up to this size is sent, because `MIGRATE` blocks the source.
const KEY_MAX_BYTES: u64 = 64 << 10;
/// A busy server can miss the timeout of one attempt, and a client can delete its key.
const ATTEMPTS: usize = 3;
/// The start of an error that `MIGRATE` passes on from the target.
const TARGET_ERROR: &str = "Target instance replied with error: ";

/// Rehearses `routes` with keys of the slots that `sample` found to be in use. Returns one message per source that
/// cannot reach a target. A source without a small key is not rehearsed.
///
/// A route is a pair of a source shard and a target shard. `sample` has the key counts of slots.
pub(crate) async fn rehearse(
    pool: &ConnectionPool,
    topology: &Topology,
    routes: &BTreeSet<Route>,
    sample: &Sample,
) -> Vec<String> {
    let used_slots = sample.keys.iter().filter(|(_, keys)| **keys > 0);
    let used_slots: Vec<Slot> = used_slots.filter_map(|(slot, _)| Slot::new(*slot).ok()).collect();
    let mut rehearsals = Vec::new();
    for source in &topology.shards {
        let is_target = |shard: &&TopologyShard| routes.contains(&(source.id.clone(), shard.id.clone()));
        let owned = used_slots.iter().copied().filter(|slot| topology.table.owner(*slot) == Some(&source.id));
        let slots: Vec<Slot> = owned.take(CANDIDATE_SLOTS).collect();
        if !slots.is_empty() {
            let targets = topology.shards.iter().filter(is_target).map(|shard| &shard.primary).collect();
            rehearsals.push(rehearse_source(pool, &source.primary, targets, slots));
        }
    }
    let results: Vec<_> = stream::iter(rehearsals).buffered(CONCURRENT_SOURCES).collect().await;
    results.into_iter().filter_map(|result| Some(result.err()?.reason().to_string())).collect()
}

/// Tests the path from `source` to each of `targets`, with keys of `slots`. Stops at the first failure, because each
/// attempt to reach a silent target blocks the source.
async fn rehearse_source(
    pool: &ConnectionPool,
    source: &Node,
    targets: Vec<&Node>,
    slots: Vec<Slot>,
) -> Result<(), NodeError> {
    let settings = pool.settings();
    // An unfenced connection is one for queries, outside the pool. It suffices, because nothing is changed.
    let conn = pool.dial_unfenced(&source.host, source.port).await?;
    let probe = NodeProbe::fetch(&conn, source, &[]).await?;
    let keys = find_small_keys(&conn, &slots, BatchLimits::at_pace(pool, Pace::default())).await?;
    for target in targets {
        let target_conn = pool.dial_unfenced(&target.host, target.port).await?;
        let destination = Destination::find(&settings, (&probe, &conn), (target, &target_conn)).await?;
        // Skip a new server that is registered under a loopback address, if the source is on another host and no better
        // address was found. The address that its peers will use becomes known only when it joins, so a failure now
        // would mean nothing.
        let is_local = target_conn.ip().to_canonical().is_loopback() && !conn.ip().to_canonical().is_loopback();
        if is_local && destination.host == target.host.as_str() && !probe.knows(&target.id) {
            continue;
        }
        if let Some(error) = copy_key(&conn, (target, &target_conn), &destination, &keys).await? {
            let Destination { host, port, .. } = destination;
            let reason = format!("{source} cannot send keys to {target}: MIGRATE {host} {port} failed: {error}");
            return Err(NodeError::Permanent(reason.into()));
        }
    }
    Ok(())
}

/// Returns some small keys of `slots` from the first database that has any, and leaves that database selected.
async fn find_small_keys(
    conn: &Connection,
    slots: &[Slot],
    limits: BatchLimits,
) -> Result<Vec<(Slot, Vec<u8>)>, NodeError> {
    let keyspace = conn.call(&command(&["INFO", "keyspace"])).await?;
    for database in databases(text(&keyspace).unwrap_or_default()).into_keys() {
        if database > 0 {
            conn.call(&command(&["SELECT", &database.to_string()])).await?;
        }
        let mut keys = Vec::new();
        // `false` means no `ASKING`, because the source owns these slots.
        for (slot, listing) in list_first_keys(conn, slots, CANDIDATE_KEYS, limits, false).await? {
            let small = listing.keys.into_iter().filter(|key| key.bytes <= KEY_MAX_BYTES);
            keys.extend(small.map(|key| (slot, key.name)));
        }
        if !keys.is_empty() {
            return Ok(keys);
        }
    }
    Ok(Vec::new())
}

/// Sends one of `keys`, and returns the error if that shows that the path to the target does not work.
///
/// Returns `None` if the path works, and also if no key was suitable for a test.
async fn copy_key(
    source_conn: &Connection,
    (target, target_conn): (&Node, &Connection),
    destination: &Destination,
    keys: &[(Slot, Vec<u8>)],
) -> Result<Option<ErrorReply>, NodeError> {
    let mut failure = None;
    for attempt in 0..ATTEMPTS {
        // Use only a key whose slot the target does not own, and has not marked as `IMPORTING` or `MIGRATING`.
        // Otherwise it could store the key, and that copy would outlive a deletion on the source.
        let receiver = NodeProbe::fetch(target_conn, target, &[]).await?;
        let redirected = keys.iter().filter(|(slot, _)| !receiver.owns(*slot) && receiver.flag(*slot).is_none());
        let Some((_, key)) = redirected.cycle().nth(attempt) else { break };
        let copy = destination.migrate(MIGRATE_TIMEOUT_MS, Some("COPY"), std::iter::once(key.as_slice()));
        match source_conn.request(&copy, source_conn.timeout()).await? {
            Err(error) if is_path_failure(&error) => failure = Some(error),
            // This is normally the expected `MOVED`.
            Err(_) => return Ok(None),
            // The reply is `NOKEY`: the key no longer exists. The next attempt takes the next key.
            Ok(_) => {}
        }
    }
    Ok(failure)
}

/// Returns whether the source could not reach the target or log in.
///
/// An error of the source itself counts only if it is `IOERR`. An error of the target counts unless it shows that the
/// command has arrived. A missing command is not reported here, because the selection of the migration method checks
/// that.
fn is_path_failure(error: &ErrorReply) -> bool {
    let Some((_, reply)) = error.text().split_once(TARGET_ERROR) else { return error.code() == "IOERR" };
    !["MOVED", "CLUSTERDOWN", "ERR unknown command"].iter().any(|start| reply.starts_with(start))
}
