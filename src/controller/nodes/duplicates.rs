//! Refuses a request that would list one server twice: by its IP address and by a host name, such as `10.0.0.5:11211`
//! and `cache-1:11211`. Two host names may share an IP address, because a proxy can route by name.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Host, Node, Rejection};
use slotkeeper_driver::health::lookup_ips;

use crate::controller::probes_and_failover::probe::CONCURRENT_PROBES_MAX;
use crate::controller::{Change, Cluster, ControlError, NodeQueries};

impl NodeQueries<'_> {
    /// Refuses `changes` that would add a second address of a server to the cluster `before`. A Redis Cluster is not
    /// checked here, because its driver compares node IDs instead.
    pub(in crate::controller) async fn refuse_duplicate_servers(
        self,
        before: &Cluster,
        changes: &[Change],
    ) -> Result<(), ControlError> {
        let compares_node_ids = before.driver.capabilities().observes_nodes;
        if changes.is_empty() || compares_node_ids || self.access.prober.get().is_none() {
            return Ok(());
        }
        let after = before.with_changes(changes)?;
        let mut lookups = Vec::new();
        for node in list_names_to_resolve(before, &after) {
            lookups.push(async move { (node, lookup_ips(&before.policy.health, node.host.as_str()).await) });
        }
        for (named, ips) in stream::iter(lookups).buffered(CONCURRENT_PROBES_MAX).collect::<Vec<_>>().await {
            // The name of a dead node may no longer resolve, and that must not prevent its replacement.
            for ip in ips.into_iter().flatten() {
                let Ok(host) = Host::new(&ip.to_string()) else { continue };
                let Some(id) = after.nodes.at(&host, named.port) else { continue };
                let other = &after.nodes[id].value;
                if other.id != named.id && (has_new_address(before, named) || has_new_address(before, other)) {
                    return Err(Rejection::conflict(format!("{named} and {other} are the same server")).into());
                }
            }
        }
        Ok(())
    }
}

/// Returns the nodes with a host name that could be a new duplicate: a node with an IP address has the same port, and
/// one of the two addresses is new.
fn list_names_to_resolve<'a>(before: &Cluster, after: &'a Cluster) -> Vec<&'a Node> {
    let (by_ip, mut by_name): (Vec<&Node>, Vec<&Node>) =
        after.nodes.values().map(|node| &node.value).partition(|node| node.host.as_str().parse::<IpAddr>().is_ok());
    let ip_ports: BTreeSet<u16> = by_ip.iter().map(|node| node.port).collect();
    let new_ip_ports: BTreeSet<u16> =
        by_ip.iter().filter(|node| has_new_address(before, node)).map(|node| node.port).collect();
    by_name.retain(|node| {
        new_ip_ports.contains(&node.port) || (has_new_address(before, node) && ip_ports.contains(&node.port))
    });
    by_name
}

fn has_new_address(before: &Cluster, node: &Node) -> bool {
    before.nodes.at(&node.host, node.port).is_none()
}
