//! Discovers a running cluster from a seed. Changes nothing on the servers.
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
//! Discovery accepts most damage. Drift detection reports it later, and a repair ends it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use slotkeeper_cluster_nodes as cluster_nodes;
use slotkeeper_cluster_nodes::{Flag, FlagHealth, ImportedCluster, Located, NodeEntry};
use slotkeeper_core::domain::{Address, Durability, NodeId, SLOT_COUNT, ServerVersion, Slot, SlotSet, inflect, plural};

use super::identity::parse_own_view;
use super::{CONCURRENCY, Servers, other_migrations};
use crate::nodes::{Discovery, NodesError};
use crate::reading::Reading;
use crate::redis::method;
use crate::redis::wait::{Interval, PollTimer};

/// The most rounds that a discovery takes while the replies contradict each other.
const ATTEMPTS_MAX: u32 = 8;

const RETRY_DELAY: Interval = Interval::Fixed(Duration::from_millis(30));

/// The maximum number of servers named in one note.
const NAMES_MAX: usize = 5;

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

/// Looks at `addresses` for the nodes to which the `seed` has not led. Returns each with its `CLUSTER NODES`
/// output. There are three kinds:
///
/// - nodes that the seed lists, but that are not among those `reached`;
/// - slot owners that the seed has forgotten;
/// - servers without peers that own only slots which the seed lacks, as after a restore from a backup.
///
/// A server has no peers if it lists only itself, as after `CLUSTER RESET` or the loss of `nodes.conf`.
///
/// # Errors
/// Fails if slots are missing, and a server without peers owns a slot that has another owner.
async fn locate(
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
async fn find_forgotten_replicas(servers: &Servers, reached: &[&Reading]) -> Vec<(Vec<u8>, NodeStatus)> {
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

/// Returns each target with the half-moved slots whose keys cannot return from it.
///
/// A repair normally returns those keys. That is impossible if the target has a newer data format, for example because
/// a move from an older to a newer Redis was interrupted. Discovery then records the target as the owner, so that the
/// repair finishes the move instead.
async fn find_one_way_moves<'a>(servers: &Servers, primaries: &'a [NodeStatus]) -> Vec<(&'a NodeStatus, SlotSet)> {
    let has_open_slots = |node: &&NodeStatus| node.reading.has_open_slots();
    let involved: Vec<&NodeStatus> = primaries.iter().filter(has_open_slots).collect();
    let mut moves = Vec::new();
    for source in &involved {
        let open = source.reading.open_slots();
        // Ignore the node that the source's `MIGRATING` flag names. After a `MIGRATE` times out, the target may have
        // stale copies of keys. The driver then points that flag at a third node, so that `ASK` sends no client to
        // those copies. Only the target's `IMPORTING` flag still shows the route.
        let migrating: Vec<Slot> =
            open.filter(|open| matches!(open.flag, Flag::Migrating(_))).map(|open| open.slot).collect();
        for target in &involved {
            let is_imported = |slot: &Slot| match target.reading.flag(*slot) {
                Some(Flag::Importing(from)) => source.id() == Some(from),
                _ => false,
            };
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

/// Returns notes for the operator about the servers' configuration and versions.
fn operator_notes(primaries: &[NodeStatus]) -> Vec<String> {
    let mut notes = Vec::new();
    if primaries.iter().any(|node| node.reading.has_slots())
        && let Some(empty) = name_matching(primaries, |reading| !reading.has_slots())
    {
        notes.push(format!(
            "these empty primaries are adopted as shards: {empty}; to use one as a replica instead, remove it and add \
             it as a replica"
        ));
    }
    if let Some(lossy) = name_matching(primaries, |reading| reading.facts.durability != Durability::Always) {
        notes.push(format!("a crash can lose writes on these nodes, which lack `appendfsync always`: {lossy}"));
    }
    let denies_commands = |reading: &Reading| !reading.facts.denied_commands().is_empty();
    if let Some(first) = primaries.iter().find(|node| denies_commands(&node.reading))
        && let Some(denied) = name_matching(primaries, denies_commands)
    {
        let missing = first.reading.facts.denied_commands().join(", ");
        notes.push(format!("the controller's user may not run required commands ({missing}): {denied}"));
    }
    let has_bug = |reading: &Reading| reading.facts.release().is_some_and(ServerVersion::has_slot_loss_bug);
    if let Some(affected) = name_matching(primaries, has_bug) {
        notes.push(format!("{affected}: {}", ServerVersion::SLOT_LOSS_WARNING));
    }
    let mut versions: Vec<String> =
        primaries.iter().map(|node| format!("{} {}", node.reading.facts.server, node.reading.facts.version)).collect();
    versions.sort();
    versions.dedup();
    notes.push(format!("{} {}", inflect(primaries.len(), "primary runs", "primaries run"), versions.join(", ")));
    notes
}

/// Lists the addresses of the `primaries` that match `predicate` for a note, or returns `None` if there are none.
fn name_matching(primaries: &[NodeStatus], predicate: impl Fn(&Reading) -> bool) -> Option<String> {
    let names: Vec<String> =
        primaries.iter().filter(|node| predicate(&node.reading)).map(|node| node.at.to_string()).collect();
    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(names.join(", ")),
        count if count == primaries.len() => Some(format!("all {count} primaries")),
        count => Some(format!("{} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX)),
    }
}
