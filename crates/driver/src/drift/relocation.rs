//! Finds the new address of a node that has moved, for example by restarting with another IP address.
//!
//! 1. [`relocate`] guesses the new addresses from the `CLUSTER NODES` output of the other nodes.
//! 2. The caller surveys the nodes again, each at its guessed address.
//! 3. [`address_updates`] returns the addresses that this second survey confirms.
//!
//! Only the replies of `members` count: nodes that have the expected ID and still know the other nodes of this cluster.
//! The ID alone is not enough, because a node keeps it when it joins another cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use slotkeeper_cluster_nodes::FlagHealth;
use slotkeeper_core::domain::{Address, Node, NodeId, Topology};

use super::{has_expected_id, members};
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
    let trusted = trusted_nodes(topology);
    let voters = select_voters(topology, survey, &trusted);
    let mut new_addresses: BTreeMap<NodeId, Address> = BTreeMap::new();
    for node in absent {
        let found = majority_address(&voters, &node.id).or_else(|| find_swapped_address(survey, &trusted, node));
        let Some(mut address) = found else { continue };
        // If the node's host is a DNS name, keep it and update only the port. The name should resolve to the new
        // location, and certificates and credentials may depend on it.
        if has_dns_name(node) {
            address.host = node.host.clone();
        }
        if address != Address::from(node) {
            new_addresses.insert(node.id.clone(), address);
        }
    }
    if new_addresses.is_empty() {
        return None;
    }
    Some(with_addresses(topology, new_addresses))
}

/// Returns the nodes whose address or announced address must change, with their new values. A node of the cluster gets
/// the address at which it has replied in `survey`.
///
/// Suppose that node A has moved from `10.0.0.1` to `10.0.0.2`, the address of node B, and that B was not found. B is
/// then *displaced*, and gets the vacated `10.0.0.1`. It is not expected to reply there. This only keeps two nodes from
/// sharing an address.
#[must_use]
pub fn address_updates(topology: &Topology, survey: &Survey) -> Vec<Node> {
    let members: BTreeMap<_, _> = members(topology, survey).into_iter().collect();
    let taken: BTreeSet<&Address> = members.keys().map(|id| &survey.nodes[*id].address).collect();
    let recorded = topology.nodes().filter(|node| members.contains_key(&node.id)).map(Address::from);
    let mut vacated = recorded.filter(|address| !taken.contains(address));

    let mut updates = Vec::new();
    for node in topology.nodes() {
        let relocated = if let Some(reading) = members.get(&node.id) {
            let address = survey.nodes[&node.id].address.clone();
            let announced = announced_address(node, reading, &address);
            Node { host: address.host, port: address.port, announced, ..node.clone() }
        } else {
            let is_displaced = taken.contains(&Address::from(node));
            if !is_displaced {
                continue;
            }
            let Some(Address { host, port }) = vacated.next() else { continue };
            Node { host, port, ..node.clone() }
        };
        if relocated != *node {
            updates.push(relocated);
        }
    }
    updates
}

/// Returns the nodes whose address reports count: those of the shards that own slots. A node of an empty shard could be
/// an impostor, because an operator can set its address to any server.
fn trusted_nodes(topology: &Topology) -> BTreeMap<&NodeId, &Node> {
    let mut trusted: BTreeMap<&NodeId, &Node> = BTreeMap::new();
    for shard in &topology.shards {
        if topology.table.count_of(&shard.id) > 0 {
            trusted.extend(shard.nodes().map(|node| (&node.id, node)));
        }
    }
    trusted
}

/// Returns the replies of the trusted primaries, or those of the trusted replicas if no such primary has replied.
fn select_voters<'a>(topology: &Topology, survey: &'a Survey, trusted: &BTreeMap<&NodeId, &Node>) -> Vec<&'a Reading> {
    let (primaries, replicas): (Vec<&Reading>, Vec<&Reading>) = members(topology, survey)
        .into_iter()
        .filter(|(id, _)| trusted.contains_key(id))
        .map(|(_, reading)| reading)
        .partition(|reading| reading.has_primary_role());
    if primaries.is_empty() { replicas } else { primaries }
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

/// Returns the address at which a majority of the `CLUSTER NODES` outputs in `voters` show a working link to `node`.
/// Outputs that omit `node` or flag it as `noaddr` are not counted. Returns `None` if no address has a majority.
fn majority_address(voters: &[&Reading], node: &NodeId) -> Option<Address> {
    let entries =
        voters.iter().filter_map(|reading| reading.entry(node)).filter(|entry| entry.health != FlagHealth::Addressless);
    let mut tally = BTreeMap::<Address, usize>::new();
    for entry in entries.clone().filter(|entry| entry.connected && entry.port > 0) {
        if let Some(host) = entry.host.clone() {
            *tally.entry(Address { host, port: entry.port }).or_default() += 1;
        }
    }
    let total = entries.count();
    tally.into_iter().find(|(_, count)| 2 * count > total).map(|(address, _)| address)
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

fn with_addresses(topology: &Topology, mut addresses: BTreeMap<NodeId, Address>) -> Topology {
    let mut relocated = topology.clone();
    for node in relocated.shards.iter_mut().flat_map(|shard| shard.replicas.iter_mut().chain([&mut shard.primary])) {
        if let Some(Address { host, port }) = addresses.remove(&node.id) {
            node.host = host;
            node.port = port;
        }
    }
    relocated
}

/// Returns the address that `node` gives to clients, if that differs from the `address` at which the controller reaches
/// it. Keeps the recorded one if the server's settings could not be read.
fn announced_address(node: &Node, reading: &Reading, address: &Address) -> Option<Address> {
    let configured = reading.facts.endpoints.as_ref().and_then(|endpoints| endpoints.preferred.as_ref());
    configured.or(node.announced.as_ref()).filter(|announced| *announced != address).cloned()
}
