//! Queries a single server for its identity and its use. The server need not be in the topology.

use futures::StreamExt as _;
use futures::stream;
use slotkeeper_core::domain::{Address, Host, NodeFacts, NodeId, Topology};
use tokio::net::lookup_host;

use super::candidate::check_duplicate;
use super::{CONCURRENCY, QUERY_TIMEOUT, Servers};
use crate::nodes::NodesError;
use crate::reading::Reading;
use crate::redis::tasks::list_running_tasks;

/// Returns the node ID of the server at `address`. Fails if another process is running with that ID as a member.
pub(super) async fn identify(servers: &Servers, topology: &Topology, address: &Address) -> Result<NodeId, NodesError> {
    let (text, facts) = servers.client(address).status().await?;
    let reading = parse_own_view(servers, address, &text, facts)?;
    check_duplicate(servers, topology, address, &reading).await?;
    Ok(reading.own_entry().expect("`parse_own_view` checked the entry").id.clone())
}

/// Fails if the server at `address`, which is not in the topology, has slots, a primary or possibly keys.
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

/// Returns the IP addresses to which the host of `address` resolves, each with its port.
pub(super) async fn resolve(address: &Address) -> Result<Vec<Address>, NodesError> {
    let found = lookup_host((address.host.as_str(), address.port)).await;
    let found = found.map_err(|error| NodesError::Unavailable(format!("cannot resolve {address}: {error}")))?;
    let hosts = found.filter_map(|socket| Host::new(&socket.ip().to_canonical().to_string()).ok());
    Ok(hosts.map(|host| Address { host, port: address.port }).collect())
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

/// Parses a server's `CLUSTER NODES` output, which must have an entry for the server itself.
pub(super) fn parse_own_view(
    servers: &Servers,
    address: &Address,
    text: &[u8],
    facts: NodeFacts,
) -> Result<Reading, NodesError> {
    if facts.cluster != Some(true) {
        return Err(NodesError::Refused(format!("{address} is not in cluster mode (cluster-enabled no)")));
    }
    let reading = servers.client(address).parse_view(text)?;
    if reading.own_entry().is_none() {
        return Err(NodesError::Refused(format!("{address} does not report its node ID")));
    }
    Ok(reading.with_facts(facts))
}
