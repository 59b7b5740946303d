//! Finds nodes that have changed their address, and peers that have missed such a change.
//!
//! The inputs are the *topology*, which has the recorded address of each node, and a *survey*, which has what each node
//! replied at that address. One node's reply, with its `CLUSTER NODES` output, is a `Reading`. If a node restarts with
//! a new IP address, the controller updates the topology by itself:
//!
//! 1. [`relocate`] guesses the new addresses from the `CLUSTER NODES` output of the other nodes.
//! 2. The caller surveys the nodes again, at those addresses.
//! 3. [`address_updates`] returns the addresses that this second survey confirms.
//!
//! [`misaddressed`] finds the peers that still use an old address, and therefore need a `CLUSTER MEET`.
//!
//! The function `members` selects the replies that count: those of nodes that have the expected ID and still know the
//! other nodes of this cluster. The ID alone is not enough, because a node keeps it when it joins another cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use slotkeeper_cluster_nodes::{FlagHealth, NodeEntry};
use slotkeeper_core::domain::{Address, Drift, Finding, Node, NodeId, NodeState, Topology};

use super::{SurveyIndex, has_expected_id, members, node_drift};
use crate::nodes::{NodesError, Survey};
use crate::reading::Reading;

/// Returns a copy of `topology` in which each node that seems to have moved has its likely new address, or `None` if no
/// node moved. To confirm the addresses, query the nodes there and pass the replies to [`address_updates`].
#[must_use]
pub fn relocate(topology: &Topology, survey: &Survey) -> Option<Topology> {
    let absent: Vec<&Node> = topology.nodes().filter(|node| may_have_moved(survey, node)).collect();
    if absent.is_empty() {
        return None;
    }
    // Accept address reports only from the nodes of shards that own slots. A node of an empty shard could be an
    // impostor, because an operator can set its address to any server.
    let mut trusted: BTreeMap<&NodeId, &Node> = BTreeMap::new();
    for shard in &topology.shards {
        if topology.table.count_of(&shard.id) > 0 {
            trusted.extend(shard.nodes().map(|node| (&node.id, node)));
        }
    }
    let (primaries, replicas): (Vec<&Reading>, Vec<&Reading>) = members(topology, survey)
        .into_iter()
        .filter(|(id, _)| trusted.contains_key(id))
        .map(|(_, reading)| reading)
        .partition(|reading| reading.has_primary_role());
    // The primaries decide by majority. The replicas do so only if no primary has replied.
    let voters = if primaries.is_empty() { replicas } else { primaries };

    let mut moves: BTreeMap<NodeId, Address> = BTreeMap::new();
    for node in absent {
        let found = majority_address(&voters, &node.id).or_else(|| find_swapped_address(survey, &trusted, node));
        let Some(mut address) = found else { continue };
        // If the node's host is a DNS name, keep it and update only the port. The name should resolve to the new
        // location, and certificates and credentials may depend on it.
        if has_dns_name(node) {
            address.host = node.host.clone();
        }
        if address != Address::from(node) {
            moves.insert(node.id.clone(), address);
        }
    }
    if moves.is_empty() {
        return None;
    }
    let mut relocated = topology.clone();
    for node in relocated.shards.iter_mut().flat_map(|shard| shard.replicas.iter_mut().chain([&mut shard.primary])) {
        if let Some(Address { host, port }) = moves.remove(&node.id) {
            node.host = host;
            node.port = port;
        }
    }
    Some(relocated)
}

/// Whether the survey gives a reason to look for `node` at another address.
fn may_have_moved(survey: &Survey, node: &Node) -> bool {
    match survey.nodes.get(&node.id).map(|node| &node.report) {
        // A server has replied. The node has moved only if that server has another ID.
        Some(Ok(report)) => !has_expected_id(&node.id, report),
        // The node was not queried, or a server is still listening at its address.
        None | Some(Err(NodesError::Loading(_) | NodesError::Closed(_) | NodesError::Unresponsive(_))) => false,
        // Any other error, such as a refused connection.
        Some(Err(_)) => true,
    }
}

/// Looks for `node` at the recorded addresses of the `trusted` nodes, and returns the one at which it has replied.
///
/// For example, A and B restart and each gets the other's IP address, so the query meant for B is answered with the ID
/// of A. If all nodes have swapped addresses and lost contact, no peer knows where a node is, and this is the only
/// evidence. Nodes with DNS names are left out, because their names should follow them.
fn find_swapped_address(survey: &Survey, trusted: &BTreeMap<&NodeId, &Node>, node: &Node) -> Option<Address> {
    if has_dns_name(node) {
        return None;
    }
    for other in trusted.values().copied().filter(|other| !has_dns_name(other)) {
        if survey.report(&other.id).is_some_and(|report| has_expected_id(&node.id, report)) {
            return Some(Address::from(other));
        }
    }
    None
}

/// Whether the node's host is a real DNS name. Names that end in `.invalid` are placeholders, which `cluster adopt`
/// gives to nodes that have no address.
fn has_dns_name(node: &Node) -> bool {
    node.host.as_str().parse::<IpAddr>().is_err() && !Address::from(node).is_placeholder()
}

/// Returns the address at which a majority of the `CLUSTER NODES` outputs in `voters` show a working link to `node`.
/// Outputs that omit `node` or flag it as `noaddr` are not counted. Returns `None` if no address has a majority, or if
/// an output shows a working link without a host.
fn majority_address(voters: &[&Reading], node: &NodeId) -> Option<Address> {
    let entries =
        voters.iter().filter_map(|reading| reading.entry(node)).filter(|entry| entry.health != FlagHealth::Addressless);
    let mut tally = BTreeMap::<Address, usize>::new();
    for entry in entries.clone().filter(|entry| entry.connected && entry.port > 0) {
        *tally.entry(Address { host: entry.host.clone()?, port: entry.port }).or_default() += 1;
    }
    let total = entries.count();
    tally.into_iter().find(|(_, count)| 2 * count > total).map(|(address, _)| address)
}

/// Returns the nodes whose address or announced address must change, with their new values. The controller connects to
/// the *address*. The *announced* address is the one that the server gives to clients, if that differs.
///
/// A node gets the address at which it was queried if it replied there with its own ID and still belongs to the
/// cluster. If node A moved to the address of node B and B was not found, B is given an address that a moved node has
/// vacated, such as the old one of A. B is not expected to reply there. This only keeps two nodes from sharing an
/// address.
#[must_use]
pub fn address_updates(topology: &Topology, survey: &Survey) -> Vec<Node> {
    let verified: BTreeMap<_, _> = members(topology, survey).into_iter().collect();
    let taken: BTreeSet<&Address> = verified.keys().map(|id| &survey.nodes[*id].address).collect();
    let previous = topology.nodes().filter(|node| verified.contains_key(&node.id)).map(Address::from);
    let mut vacated = previous.filter(|address| !taken.contains(address));
    let update = |node: &Node| {
        let (address, announced) = match verified.get(&node.id) {
            Some(report) => {
                let address = survey.nodes[&node.id].address.clone();
                let preferred = report.facts.endpoints.as_ref().and_then(|endpoints| endpoints.preferred.as_ref());
                // `preferred` is the address for clients according to the server's settings. Keep the recorded one if
                // they could not be read, and record none if it equals `address`.
                let announced = preferred.or(node.announced.as_ref()).filter(|other| **other != address).cloned();
                (address, announced)
            }
            // This is node B of the description above.
            None if taken.contains(&Address::from(node)) => (vacated.next()?, node.announced.clone()),
            None => return None,
        };
        Some(Node { host: address.host, port: address.port, announced, ..node.clone() }).filter(|new| new != node)
    };
    topology.nodes().filter_map(update).collect()
}

/// Maps each running node to the peers that cannot reach it because they have a wrong address for it, or none.
#[must_use]
pub fn misaddressed<'a>(topology: &Topology, survey: &'a Survey) -> BTreeMap<&'a NodeId, Vec<&'a NodeId>> {
    let mut members: BTreeMap<_, _> = members(topology, survey).into_iter().collect();
    // Do not reconnect a node that has been declared dead (`Lost`): it would delete its keys on learning that its slots
    // were reassigned.
    for node in topology.nodes().filter(|node| node.state == NodeState::Lost) {
        members.remove(&node.id);
    }
    // Whether a peer's `entry` has a wrong address for its node. `None` if that node has not reported its own address.
    let is_stale = |entry: &NodeEntry| {
        let report = members.get(&entry.id)?;
        let endpoints = report.facts.endpoints.as_ref()?;
        let me = report.own_entry()?;
        let is_current =
            entry.port == me.port && entry.host.as_ref().is_some_and(|host| endpoints.hosts.contains(host));
        Some(entry.health == FlagHealth::Addressless || !is_current)
    };
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for (&peer, &report) in &members {
        // Check only broken links. A working link with a different address may use another network interface of the
        // node.
        let broken = report.entries().filter(|entry| !entry.is_reachable());
        for entry in broken.filter(|entry| !entry.myself && is_stale(entry) == Some(true)) {
            found.entry(&entry.id).or_default().push(peer);
        }
    }
    // A node that owns slots but knows no peer, such as one restored from a backup, must meet all the others.
    for (&node, _) in members.iter().filter(|(_, report)| members.len() > 1 && report.owns_slots_alone()) {
        found.insert(node, members.keys().copied().filter(|peer| *peer != node).collect());
    }
    found
}

/// Returns a disconnected replica that has keys, or cannot be asked, although its primary is empty and owns slots.
///
/// A primary that restarts without persistence is empty. If its replica then reconnects, the full sync deletes the
/// shard's last copy. The caller therefore refuses to help the nodes reconnect while there is such a replica.
#[must_use]
pub fn find_last_copy<'a>(topology: &'a Topology, survey: &Survey) -> Option<&'a Node> {
    let read_facts = |node: &Node| survey.report(&node.id).map(|report| &report.facts);
    let mut owners = topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) > 0);
    owners.find_map(|shard| {
        let primary = read_facts(&shard.primary).filter(|facts| facts.is_empty())?;
        shard.replicas.iter().filter(|node| node.state != NodeState::Lost).find(|node| {
            // A replica that does not reply, or does not run commands, may have keys.
            let Some(replica) = read_facts(node) else { return true };
            replica.outage().is_some() || replica.is_ahead_of(primary)
        })
    })
}

/// Reports each result of [`misaddressed`] as *drift*, a difference between the servers and the topology.
pub(super) fn stale_addresses(index: &SurveyIndex<'_>) -> Vec<Drift> {
    let to_drift = |(node, peers): (&NodeId, Vec<&NodeId>)| {
        node_drift(index, node, Finding::StaleAddress { node: index.name(node), peers: index.names(&peers) })
    };
    misaddressed(index.topology, index.survey).into_iter().map(to_drift).collect()
}
