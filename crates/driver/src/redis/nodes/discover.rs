//! Discovers a running cluster from a seed node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream;
use slotkeeper_cluster_nodes::{self as cluster_nodes, Flag, Health, ImportedCluster, Located, NodeEntry};
use slotkeeper_core::domain::{
    Address, Durability, Host, NodeFacts, NodeId, SLOT_COUNT, ServerVersion, Slot, SlotSet, Topology, inflect, plural,
};
use tokio::net::lookup_host;

use super::join::check_duplicate;
use super::{CONCURRENCY, QUERY_TIMEOUT, Servers, other_migrations};
use crate::nodes::{Discovery, NodesError};
use crate::reading::Reading;
use crate::redis::method;
use crate::redis::tasks::list_running_tasks;
use crate::redis::wait::{Interval, PollTimer};

const ATTEMPTS_MAX: u32 = 8;
const RETRY_DELAY: Interval = Interval::Fixed(Duration::from_millis(30));

/// The result of querying every node once.
struct Round {
    discovery: Result<Discovery, String>,
    primaries: Vec<Address>,
    /// Whether every node replied.
    is_complete: bool,
}

struct NodeStatus {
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
            Ok(discovery) if !discovery.imported.is_contested => return Ok(discovery),
            // The nodes reply at different times, so a slot that is changing hands can seem to have two owners.
            _ if round.is_complete && attempts < ATTEMPTS_MAX => attempts += 1,
            _ => break round,
        }
        timer.pause().await;
    };
    let discovery = match other_migrations::find(servers, None, &round.primaries).await.running.first() {
        Some(evidence) => Err(format!("{evidence}; wait until that migration ends, or stop it")),
        None => round.discovery,
    };
    discovery.map_err(|reason| NodesError::Refused(format!("cannot adopt from {seed}: {reason}")))
}

/// Queries the nodes in `readings` that are not among those `asked`, and adds them to that set.
async fn query_peers(servers: &Servers, readings: &[&Reading], asked: &mut BTreeSet<NodeId>) -> Vec<NodeStatus> {
    let mut queries = Vec::new();
    let entries = readings.iter().flat_map(|reading| reading.entries());
    for node in entries.filter(|node| !node.is_in_handshake() && node.port > 0) {
        if let Some(host) = node.host.as_ref().filter(|_| !asked.contains(&node.id)) {
            asked.insert(node.id.clone());
            queries.push(query(servers, &node.id, Address { host: host.clone(), port: node.port }));
        }
    }
    let replies: Vec<Option<NodeStatus>> = stream::iter(queries).buffered(CONCURRENCY).collect().await;
    replies.into_iter().flatten().collect()
}

async fn read_cluster(servers: &Servers, seed: &Address, other_seeds: &[Address]) -> Result<Round, NodesError> {
    let (text, facts) = servers.client(seed).status().await?;
    let reading = parse_own_view(servers, seed, &text, facts)?;
    let me = reading.own_entry().expect("`parse_own_view` checked the entry");
    let mut asked = BTreeSet::from([me.id.clone()]);
    let mut replies = query_peers(servers, &[&reading], &mut asked).await;
    // A matching node ID does not prove membership, because a node keeps its ID when it joins another cluster. A member
    // knows the seed, or another node that the seed knows.
    let is_member = |node: &NodeStatus| node.reading.entries().any(|peer| !peer.myself && reading.knows(&peer.id));
    let witnesses: Vec<&Reading> =
        replies.iter().map(|node| &node.reading).filter(|reading| reading.knows(&me.id)).collect();
    let is_outside = witnesses.is_empty() && !me.has_slots();
    let forgotten = query_peers(servers, &witnesses, &mut asked).await;
    replies.extend(forgotten);
    let is_complete = replies.len() + 1 == asked.len();
    let (mut statuses, separated): (Vec<_>, Vec<_>) =
        replies.into_iter().partition(|node| is_member(node) && !is_outside);
    if let Some(NodeStatus { at, .. }) =
        separated.iter().find(|node| node.reading.has_slots() && !node.reading.has_no_peers())
    {
        return Err(NodesError::Refused(format!(
            "slot ownership is ambiguous: {at} owns slots but does not know {seed}; if the seed is joining or was \
             removed, use {at} as the seed; if {at} belongs to another cluster, stop it while this one is repaired"
        )));
    }
    let isolated = separated.iter().filter(|node| node.reading.has_no_peers());
    let mut displaced: BTreeSet<NodeId> = isolated.filter_map(NodeStatus::id).cloned().collect();
    let mut located = Vec::new();
    for (text, node) in locate(servers, &reading, &statuses, other_seeds).await? {
        located.push(Located { address: node.at.clone(), text });
        statuses.extend(Some(node).filter(|node| node.id() != Some(&me.id)));
    }
    let reached: Vec<_> = statuses.iter().map(|node| &node.reading).chain([&reading]).collect();
    for (text, node) in find_forgotten_replicas(servers, &reached).await {
        located.push(Located { address: node.at.clone(), text });
        statuses.push(node);
    }
    let others: Vec<_> = statuses.iter().map(|node| node.reading.raw_view()).collect();
    let adopted = cluster_nodes::adopt_running(&text, Some(&seed.host), &others, &located);
    statuses.insert(0, NodeStatus { at: seed.clone(), reading });
    let running = statuses.iter().filter_map(NodeStatus::id).chain(&displaced).cloned().collect();
    let has_no_slots =
        |node: &&NodeStatus| node.reading.own_entry().is_some_and(|me| !me.has_slots() && me.open.is_empty());
    displaced.extend(
        statuses
            .iter()
            .filter(|node| node.reading.facts.may_hold_keys())
            .filter(has_no_slots)
            .filter_map(NodeStatus::id)
            .cloned(),
    );
    statuses.retain(|node| node.reading.has_primary_role());
    let one_way = find_one_way_moves(servers, &statuses).await;
    let discovery = adopted.map_err(|error| error.to_string()).map(|mut imported| {
        for (target, slots) in &one_way {
            record_move(&mut imported, target, slots);
        }
        imported.notes.extend(operator_notes(&statuses));
        Discovery {
            imported,
            keys: statuses.iter().filter_map(|node| node.reading.facts.keys).sum(),
            running,
            displaced,
        }
    });
    Ok(Round { discovery, primaries: statuses.into_iter().map(|node| node.at).collect(), is_complete })
}

/// Finds the half-moved slots whose keys cannot return, because their target has a newer data format. Returns each
/// target with such slots.
async fn find_one_way_moves<'a>(servers: &Servers, primaries: &'a [NodeStatus]) -> Vec<(&'a NodeStatus, SlotSet)> {
    let has_open_slots = |node: &&NodeStatus| node.reading.has_open_slots();
    let involved: Vec<&NodeStatus> = primaries.iter().filter(has_open_slots).collect();
    let mut moves = Vec::new();
    for source in &involved {
        let open = source.reading.open_slots();
        // After an interrupted `MIGRATE`, the source names a third node, so only the target's flag shows the route.
        let migrating: Vec<Slot> =
            open.filter(|open| matches!(open.flag, Flag::Migrating(_))).map(|open| open.slot).collect();
        for target in &involved {
            let is_imported = |slot: &Slot| matches!(target.reading.flag(*slot), Some(Flag::Importing(from)) if source.id() == Some(from));
            let slots: SlotSet = migrating.iter().copied().filter(is_imported).collect();
            if !slots.is_empty() && method::is_one_way(&servers.links, &source.at, &target.at).await {
                moves.push((*target, slots));
            }
        }
    }
    moves
}

/// Records `target` as the owner of `slots`, so that a repair finishes their move.
fn record_move(imported: &mut ImportedCluster, target: &NodeStatus, slots: &SlotSet) {
    let Some(shard) = imported.shards.iter().find(|shard| target.id() == Some(&shard.primary)) else { return };
    for range in slots.ranges() {
        imported.table.assign(range, Some(&shard.id)).expect("the table lists every imported shard");
    }
    imported.notes.push(format!(
        "a repair finishes the move of {} to {}, because keys cannot return from its newer data format",
        plural(slots.len() as u64, "slot"),
        target.at
    ));
}

/// Finds the replicas that still replicate one of the `reached` nodes, although none of those lists them. Returns each
/// with its `CLUSTER NODES` output.
async fn find_forgotten_replicas(servers: &Servers, reached: &[&Reading]) -> Vec<(Vec<u8>, NodeStatus)> {
    let mut found: Vec<(Vec<u8>, NodeStatus)> = Vec::new();
    for reading in reached {
        let Some(primary) = reading.own_id() else { continue };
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

/// Asks `addresses` for what the seed's `reading` has not led to: its nodes that are not among those `reached`, slot
/// owners that it has forgotten, and servers without peers that own only slots which it lacks. Returns each with its
/// `CLUSTER NODES` output.
///
/// # Errors
/// Fails if slots are missing, and a server without peers owns a slot that has another owner.
async fn locate(
    servers: &Servers,
    reading: &Reading,
    reached: &[NodeStatus],
    addresses: &[Address],
) -> Result<Vec<(Vec<u8>, NodeStatus)>, NodesError> {
    let reached: BTreeSet<&NodeId> = reached.iter().filter_map(NodeStatus::id).collect();
    let peers = reading.entries().filter(|node| !node.myself && !node.is_in_handshake());
    let mut missing: BTreeSet<&NodeId> = peers.map(|node| &node.id).filter(|id| !reached.contains(id)).collect();
    let is_covered = list_assigned(reading).len() == SLOT_COUNT;
    let is_whole = missing.is_empty() && is_covered && !reached.is_empty();
    let Some(me) = reading.own_entry().filter(|_| !is_whole && !addresses.is_empty()) else { return Ok(Vec::new()) };
    // A node keeps reporting its old address until a peer contacts it.
    if let Some(host) = me.host.clone().filter(|_| reached.is_empty())
        && query(servers, &me.id, Address { host, port: me.port }).await.is_none()
    {
        missing.insert(&me.id);
    }
    let queries: Vec<_> = addresses.iter().map(|address| read_status(servers, address.clone())).collect();
    let replies: Vec<_> = stream::iter(queries).buffered(CONCURRENCY).collect().await;
    let mut located: Vec<(Vec<u8>, NodeStatus)> = Vec::new();
    for (text, node) in replies.into_iter().flatten() {
        let Some(id) = node.id().filter(|id| located.iter().all(|(_, other)| other.id() != Some(id))) else { continue };
        let is_forgotten = !reading.knows(id) && !reached.contains(id) && node.reading.has_slots();
        let was_reset = node.reading.has_no_peers() && !node.reading.has_slots();
        if (missing.contains(id) || is_forgotten) && (was_reset || node.reading.knows(&me.id)) {
            located.push((text, node));
        } else if !is_covered
            && is_forgotten
            && node.reading.owns_slots_alone()
            && !may_have_new_id(reading, &node.reading)
        {
            check_disjoint(&node, reading)?;
            located.iter().try_for_each(|(_, other)| check_disjoint(&node, &other.reading))?;
            located.push((text, node));
        }
    }
    Ok(located)
}

/// Returns whether a server without peers may be a node that `reading` lists without an address. A repair takes it in.
fn may_have_new_id(reading: &Reading, server: &Reading) -> bool {
    reading.entries().any(|node| node.health == Health::Addressless)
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

fn list_assigned(reading: &Reading) -> SlotSet {
    reading.entries().flat_map(NodeEntry::slots).collect()
}

/// Parses a server's `CLUSTER NODES` output, which must have an entry for the server itself.
fn parse_own_view(servers: &Servers, address: &Address, text: &[u8], facts: NodeFacts) -> Result<Reading, NodesError> {
    if facts.cluster != Some(true) {
        return Err(NodesError::Refused(format!("{address} is not in cluster mode (cluster-enabled no)")));
    }
    let reading = servers.client(address).parse_view(text)?;
    if reading.own_entry().is_none() {
        return Err(NodesError::Refused(format!("{address} does not report its node ID")));
    }
    Ok(reading.with_facts(facts))
}

impl Servers {
    /// Returns the nodes that one server knows, including itself.
    ///
    /// # Errors
    /// Fails if the server does not reply or is not in cluster mode.
    pub async fn read_view(&self, address: &Address) -> Result<Reading, NodesError> {
        let (text, facts) = self.client(address).status().await?;
        parse_own_view(self, address, &text, facts)
    }

    /// Returns the commands that a rollout needs and that a server denies to this user. The list is empty if the server
    /// does not tell.
    ///
    /// # Errors
    /// Fails if the server does not reply.
    pub async fn list_denied_commands(&self, address: &Address) -> Result<Vec<String>, NodesError> {
        let (_, facts) = self.client(address).status().await?;
        Ok(facts.denied.unwrap_or_default())
    }

    /// Describes an atomic migration that runs in the cluster of `seed`. Skips the servers that do not tell, for which
    /// the checks of a plan fail.
    pub async fn find_atomic_migration(&self, seed: &Address) -> Option<String> {
        let reading = self.read_view(seed).await.ok()?;
        let primaries = reading.entries().filter(|node| node.is_primary() && node.is_healthy()).cloned();
        let queries = primaries.map(async |node| {
            let address = Address { host: node.host?, port: node.port };
            let link = self.client(&address).with_timeout(QUERY_TIMEOUT).link().await.ok()?;
            let task = list_running_tasks(&link, QUERY_TIMEOUT).await.ok()?.into_iter().next()?;
            Some(format!("an atomic migration of slots {} on {address}", task.slots))
        });
        let found: Vec<_> = stream::iter(queries).buffered(CONCURRENCY).collect().await;
        found.into_iter().flatten().next()
    }
}

pub(super) async fn identify(servers: &Servers, topology: &Topology, address: &Address) -> Result<NodeId, NodesError> {
    let (text, facts) = servers.client(address).status().await?;
    let reading = parse_own_view(servers, address, &text, facts)?;
    check_duplicate(servers, topology, address, &reading).await?;
    Ok(reading.own_entry().expect("`parse_own_view` checked the entry").id.clone())
}

pub(super) async fn check_unused(servers: &Servers, address: &Address) -> Result<(), NodesError> {
    let (text, facts) = servers.client(address).status().await?;
    let reading = parse_own_view(servers, address, &text, facts)?;
    let me = reading.own_entry().expect("`parse_own_view` checked the entry");
    let usage = if me.has_slots() {
        "serves slots"
    } else if me.followed_primary().is_some() {
        "is a replica"
    } else if !reading.facts.is_empty() {
        "may hold keys"
    } else {
        return Ok(());
    };
    Err(NodesError::Refused(format!("cannot drain {address}: it is not a node of this cluster, but it {usage}")))
}

pub(super) async fn resolve(address: &Address) -> Result<Vec<Address>, NodesError> {
    let found = lookup_host((address.host.as_str(), address.port)).await;
    let found = found.map_err(|error| NodesError::Unavailable(format!("cannot resolve {address}: {error}")))?;
    let hosts = found.filter_map(|socket| Host::new(&socket.ip().to_canonical().to_string()).ok());
    Ok(hosts.map(|host| Address { host, port: address.port }).collect())
}

/// Queries the status of node `id` at the address `at`. Returns `None` if the query fails or the server has another ID.
async fn query(servers: &Servers, id: &NodeId, at: Address) -> Option<NodeStatus> {
    let (_, node) = read_status(servers, at).await?;
    (node.id() == Some(id)).then_some(node)
}

async fn read_status(servers: &Servers, at: Address) -> Option<(Vec<u8>, NodeStatus)> {
    let server = servers.client(&at);
    let (text, facts) = server.status().await.ok()?;
    let reading = server.parse_view(&text).ok()?;
    Some((text, NodeStatus { at, reading: reading.with_facts(facts) }))
}

/// The maximum number of servers named in one note.
const NAMES_MAX: usize = 5;

/// Returns notes for the operator about the servers' configuration and versions.
fn operator_notes(statuses: &[NodeStatus]) -> Vec<String> {
    let mut notes = Vec::new();
    let names = |predicate: &dyn Fn(&NodeStatus) -> bool| {
        let names: Vec<String> =
            statuses.iter().filter(|node| predicate(node)).map(|node| node.at.to_string()).collect();
        match names.len() {
            count if count > NAMES_MAX && count == statuses.len() => format!("all {count} primaries"),
            count if count > NAMES_MAX => format!("{} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX),
            _ => names.join(", "),
        }
    };
    let empty = names(&|node| !node.reading.has_slots());
    if !empty.is_empty() && statuses.iter().any(|node| node.reading.has_slots()) {
        notes.push(format!(
            "these empty primaries are adopted as shards: {empty}; to use one as a replica instead, remove it and add \
             it as a replica"
        ));
    }
    let lossy = names(&|node| node.reading.facts.durability != Durability::Always);
    if !lossy.is_empty() {
        notes.push(format!("a crash can lose writes on these nodes, which lack `appendfsync always`: {lossy}"));
    }
    let denied = names(&|node| !node.reading.facts.denied_commands().is_empty());
    if let Some(node) = statuses.iter().find(|node| !node.reading.facts.denied_commands().is_empty()) {
        let missing = node.reading.facts.denied_commands().join(", ");
        notes.push(format!("the controller's user may not run required commands ({missing}): {denied}"));
    }
    let affected = names(&|node| node.reading.facts.release().is_some_and(ServerVersion::has_slot_loss_bug));
    if !affected.is_empty() {
        notes.push(format!("{affected}: {}", ServerVersion::SLOT_LOSS_WARNING));
    }
    let mut versions: Vec<String> =
        statuses.iter().map(|t| format!("{} {}", t.reading.facts.server, t.reading.facts.version)).collect();
    versions.sort();
    versions.dedup();
    notes.push(format!("{} {}", inflect(statuses.len(), "primary runs", "primaries run"), versions.join(", ")));
    notes
}
