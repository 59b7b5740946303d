//! Discovers a running cluster from a *seed*, which is any one of its nodes. Changes nothing on the servers.
//!
//! The commands `cluster adopt` and `apply --seed` record the result as the cluster's nodes, shards and slot table. The
//! cluster may be damaged, so the seed's `CLUSTER NODES` output alone is not enough. One round ([`read_cluster`]) has
//! these steps:
//!
//! 1. Query the seed, the nodes that it lists, and the nodes that only those list.
//! 2. Set aside the servers that do not belong to the seed's cluster.
//! 3. Look for missing nodes at the other addresses that the user gave, and among the connected replicas.
//! 4. Merge the outputs into shards and a slot table, and add notes for the operator.
//!
//! Discovery accepts most damage. *Drift detection* later reports where the servers differ from the record, and a
//! *repair* is the plan that makes them match it.

mod missing;
mod notes;
mod one_way;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use slotkeeper_cluster_nodes::{self as cluster_nodes, Located};
use slotkeeper_core::domain::{Address, NodeId};

use self::missing::{find_forgotten_replicas, locate};
use self::notes::operator_notes;
use self::one_way::{find_one_way_moves, record_move};
use super::identity::parse_own_view;
use super::{CONCURRENCY, Servers, other_migrations};
use crate::nodes::{Discovery, NodesError};
use crate::reading::Reading;
use crate::redis::wait::{Interval, PollTimer};

/// The most rounds that a discovery takes while the replies contradict each other.
const ATTEMPTS_MAX: u32 = 8;
const RETRY_DELAY: Interval = Interval::Fixed(Duration::from_millis(30));

/// The result of querying every node once.
struct Round {
    /// The cluster, or why the replies do not describe one.
    discovery: Result<Discovery, String>,
    /// The addresses of the primaries that have replied.
    primaries: Vec<Address>,
    have_all_replied: bool,
}

/// A server that has replied.
struct NodeStatus {
    /// The address at which it has replied.
    at: Address,
    reading: Reading,
}

impl NodeStatus {
    fn id(&self) -> Option<&NodeId> {
        self.reading.own_id()
    }
}

/// Queries the seed and every node that it knows. Another node that does not reply is not an error here; drift
/// detection reports it later.
pub(super) async fn discover(
    servers: &Servers,
    seed: &Address,
    other_seeds: &[Address],
) -> Result<Discovery, NodesError> {
    let mut attempts = 1;
    let mut timer = PollTimer::start(RETRY_DELAY);
    let round = loop {
        let round = read_cluster(servers, seed, other_seeds).await?;
        match round.discovery {
            // `is_contested` means that the replies give some slot two owners.
            Ok(discovery) if !discovery.imported.is_contested => return Ok(discovery),
            // The nodes reply at different times, so a slot that is changing hands can seem to have two owners. Another
            // round may resolve that. It is tried only if every node has replied, because each round would wait for a
            // silent node again.
            _ if round.have_all_replied && attempts < ATTEMPTS_MAX => attempts += 1,
            _ => break round,
        }
        timer.pause().await;
    };
    // The replies still disagree. If another tool is migrating slots, that is the likely cause, and any result would
    // soon be outdated. Otherwise a contested cluster is accepted, and drift detection reports its slots later.
    let discovery = match other_migrations::find(servers, None, &round.primaries).await.running.first() {
        Some(evidence) => Err(format!("{evidence}; wait until that migration ends, or stop it")),
        None => round.discovery,
    };
    discovery.map_err(|reason| NodesError::Refused(format!("cannot adopt from {seed}: {reason}")))
}

/// Queries every node once, and merges the replies.
async fn read_cluster(servers: &Servers, seed: &Address, other_seeds: &[Address]) -> Result<Round, NodesError> {
    // Step 1: query the seed and its peers.
    let (text, facts) = servers.client(seed).status().await?;
    let reading = parse_own_view(servers, seed, &text, facts)?;
    let me = reading.own_entry().expect("`parse_own_view` checked the entry");
    let mut asked = BTreeSet::from([me.id.clone()]);
    let mut replies = query_peers(servers, &[&reading], &mut asked).await;

    // The peers that know the seed can name nodes that the seed has forgotten.
    let witnesses: Vec<&Reading> =
        replies.iter().map(|node| &node.reading).filter(|reading| reading.knows(&me.id)).collect();
    // A seed that has no slots and that no peer knows is still joining, or was removed. Its peers are then not taken
    // for its cluster.
    let is_seed_outside = witnesses.is_empty() && !me.has_slots();
    let forgotten = query_peers(servers, &witnesses, &mut asked).await;
    replies.extend(forgotten);
    // `asked` includes the seed, and `replies` does not.
    let have_all_replied = replies.len() + 1 == asked.len();

    // Step 2: keep the members in `statuses`, and the other servers in `separated`. `displaced` collects the servers
    // that seem to have lost an earlier role, such as a replica after `CLUSTER RESET`. The caller can make such a
    // server a replica again, instead of taking it for a spare.
    let (mut statuses, separated): (Vec<_>, Vec<_>) =
        replies.into_iter().partition(|node| !is_seed_outside && shares_cluster(&node.reading, &reading));
    let mut displaced = check_separated(seed, &separated)?;

    // Step 3: find missing nodes. `located` tells the merge at which addresses they have replied, which can differ from
    // those in `CLUSTER NODES`. The seed can be one of them, but it joins `statuses` only below.
    let mut located = Vec::new();
    for (text, node) in locate(servers, &reading, &statuses, other_seeds).await? {
        located.push(Located { address: node.at.clone(), text });
        if node.id() != Some(&me.id) {
            statuses.push(node);
        }
    }
    let reached: Vec<_> = statuses.iter().map(|node| &node.reading).chain([&reading]).collect();
    for (text, node) in find_forgotten_replicas(servers, &reached).await {
        located.push(Located { address: node.at.clone(), text });
        statuses.push(node);
    }

    // Step 4: merge the outputs.
    let others: Vec<_> = statuses.iter().map(|node| node.reading.raw_view()).collect();
    let adopted = cluster_nodes::adopt_running(&text, Some(&seed.host), &others, &located);
    statuses.insert(0, NodeStatus { at: seed.clone(), reading });
    let running = statuses.iter().filter_map(NodeStatus::id).chain(&displaced).cloned().collect();
    displaced.extend(statuses.iter().filter_map(find_displaced_id).cloned());

    let mut primaries = statuses;
    primaries.retain(|node| node.reading.has_primary_role());
    let one_way = find_one_way_moves(servers, &primaries).await;
    let discovery = match adopted {
        Ok(mut imported) => {
            for (target, slots) in &one_way {
                record_move(&mut imported, target, slots);
            }
            imported.notes.extend(operator_notes(&primaries));
            let keys = primaries.iter().filter_map(|node| node.reading.facts.keys).sum();
            Ok(Discovery { imported, keys, running, displaced })
        }
        Err(error) => Err(error.to_string()),
    };
    Ok(Round { discovery, primaries: primaries.into_iter().map(|node| node.at).collect(), have_all_replied })
}

/// Queries each node that one of `readings` lists, unless it is in `asked`, and adds it to `asked`. Returns the nodes
/// that reply with the listed ID.
async fn query_peers(servers: &Servers, readings: &[&Reading], asked: &mut BTreeSet<NodeId>) -> Vec<NodeStatus> {
    let mut queries = Vec::new();
    for node in readings.iter().flat_map(|reading| reading.entries()) {
        let Some(host) = &node.host else { continue };
        // A node in a handshake has a temporary ID, and port 0 stands for an unknown port.
        if node.is_in_handshake() || node.port == 0 {
            continue;
        }
        let is_new = asked.insert(node.id.clone());
        if is_new {
            queries.push(query(servers, &node.id, Address { host: host.clone(), port: node.port }));
        }
    }
    let replies: Vec<Option<NodeStatus>> = stream::iter(queries).buffered(CONCURRENCY).collect().await;
    replies.into_iter().flatten().collect()
}

/// Returns whether `node` knows the seed, or another node that the seed knows. A matching node ID does not prove
/// membership, because a node keeps its ID when it joins another cluster.
fn shares_cluster(node: &Reading, seed: &Reading) -> bool {
    node.entries().any(|peer| !peer.myself && seed.knows(&peer.id))
}

/// Checks the servers that were listed as peers, but do not share a cluster with `seed`. Returns the IDs of those that
/// have no peers at all. The others belong to another cluster and are ignored.
///
/// # Errors
/// Fails if one of those others owns slots, because it is then unclear which of the two clusters the user means.
fn check_separated(seed: &Address, separated: &[NodeStatus]) -> Result<BTreeSet<NodeId>, NodesError> {
    let mut isolated = BTreeSet::new();
    for NodeStatus { at, reading } in separated {
        if reading.has_no_peers() {
            isolated.extend(reading.own_id().cloned());
        } else if reading.has_slots() {
            return Err(NodesError::Refused(format!(
                "slot ownership is ambiguous: {at} owns slots but does not know {seed}; if the seed is joining or was \
                 removed, use {at} as the seed; if {at} belongs to another cluster, stop it while this one is repaired"
            )));
        }
    }
    Ok(isolated)
}

/// Returns the ID of a server that seems to have lost an earlier role: it has keys, but no slot and no open slot.
fn find_displaced_id(node: &NodeStatus) -> Option<&NodeId> {
    let entry = node.reading.own_entry()?;
    (node.reading.facts.may_hold_keys() && !entry.has_slots() && entry.open.is_empty()).then_some(&entry.id)
}

/// Queries the status of node `id` at the address `at`. Returns `None` if the query fails or the server has another ID.
async fn query(servers: &Servers, id: &NodeId, at: Address) -> Option<NodeStatus> {
    let (_, node) = read_status(servers, at).await?;
    (node.id() == Some(id)).then_some(node)
}

/// Returns the raw `CLUSTER NODES` output and the status of the server at `at`, or `None` if the query fails.
async fn read_status(servers: &Servers, at: Address) -> Option<(Vec<u8>, NodeStatus)> {
    let server = servers.client(&at);
    let (text, facts) = server.status().await.ok()?;
    let reading = server.parse_view(&text).ok()?;
    Some((text, NodeStatus { at, reading: reading.with_facts(facts) }))
}
