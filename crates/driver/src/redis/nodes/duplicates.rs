//! Finds servers that have the node ID of another running server, for example because they were made from its disk
//! image. The peers of such a node keep switching between the two addresses.
//!
//! This is the last query of each survey. Suppose that node X runs at 10.0.0.1, but a primary's `CLUSTER NODES` lists X
//! at 10.0.0.9. That address is a *suspect*, and is queried. If it replies with the node ID of X and another `run_id`,
//! it is a duplicate.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Address, NodeId, Topology};
use tokio::time::timeout;

use super::Servers;
use crate::drift::has_expected_id;
use crate::nodes::{Depth, Survey};

const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of addresses that one survey tries. Behind a NAT, every node has a second address.
const SUSPECTS_MAX: usize = 8;

/// Returns the nodes that have a duplicate, with its address. `known` is the result of the previous survey, which is
/// checked again because at any moment all peers may list the original.
pub(super) async fn find(
    servers: &Servers,
    topology: &Topology,
    survey: &Survey,
    known: BTreeMap<NodeId, Address>,
) -> BTreeMap<NodeId, Address> {
    let settings = servers.links.settings();
    let mut suspects = other_addresses(topology, survey);
    suspects.retain(|id, address| !known.contains_key(id) && settings.may_follow(topology.nodes(), address));
    let suspects = suspects.into_iter().take(SUSPECTS_MAX);
    let checks = known.into_iter().chain(suspects).map(|(id, address)| confirm_duplicate(servers, survey, id, address));
    join_all(checks).await.into_iter().flatten().collect()
}

/// Returns `id` and `address` if the server there is another process with that node ID. Nothing is confirmed if it or
/// the original does not reply.
async fn confirm_duplicate(
    servers: &Servers,
    survey: &Survey,
    id: NodeId,
    address: Address,
) -> Option<(NodeId, Address)> {
    let original = &survey.report(&id).filter(|report| report.facts.id.as_ref() == Some(&id))?.facts;
    let server = servers.client(&address).with_timeout(QUERY_TIMEOUT);
    let other = timeout(QUERY_TIMEOUT, server.report(Depth::Status)).await.ok()?.ok()?.facts;
    // A second interface of the same server has the same run ID.
    let is_other_process = other.run_id != original.run_id && other.run_id.is_some() && original.run_id.is_some();
    (other.id == original.id && is_other_process).then(|| (id.clone(), address.clone()))
}

/// Returns the nodes that a primary with slots lists at an address that the node does not call its own. Other nodes are
/// not trusted, because the controller sends its credentials to these addresses.
fn other_addresses(topology: &Topology, survey: &Survey) -> BTreeMap<NodeId, Address> {
    let owners = topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) > 0);
    let owners = owners.map(|shard| &shard.primary.id);
    let reports = owners.filter_map(|id| survey.report(id).filter(|report| has_expected_id(id, report)));
    // Each switch of the address closes the link, so the entry of a duplicate is disconnected most of the time.
    let entries = reports.flat_map(|report| report.entries()).filter(|entry| !entry.myself && entry.port > 0);
    entries.filter_map(|entry| Some((entry.id.clone(), find_foreign_address(survey, entry)?))).collect()
}

/// Returns the address in a peer's `entry` for a node, if that node has replied and does not call it its own.
fn find_foreign_address(survey: &Survey, entry: &NodeEntry) -> Option<Address> {
    let report = survey.report(&entry.id)?;
    let me = report.own_entry()?;
    let host = entry.host.as_ref()?;
    // `hosts` has the node's announced and its cluster bus addresses.
    let is_own_host = me.host.as_ref() == Some(host) || report.facts.endpoints.as_ref()?.hosts.contains(host);
    let is_own_address = is_own_host && entry.port == me.port;
    if is_own_address { None } else { Some(Address { host: host.clone(), port: entry.port }) }
}
