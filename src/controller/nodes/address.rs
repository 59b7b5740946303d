//! Guards the connections to addresses that users name.
//!
//! An address in a request is not trusted, because the controller sends the Redis password to it, and later sends
//! clients there. Requests therefore call:
//!
//! - [`authorize_connection`] before they connect to such an address, and
//! - [`verify_address`] if an operator sets the address of an existing node.

use futures::future::join;
use slotkeeper_core::domain::{Address, ClusterName, Node, Permission};
use slotkeeper_driver::NodeAdmin;
use slotkeeper_driver::nodes::Depth;

use super::credentials::Login;
use crate::controller::{Caller, Change, Cluster, ControlError, Controller, Op};

/// Allows the driver to connect to `address`, which a request names. Call this before the first connection, even in a
/// dry run. If the connection will send a password, commits an audit record first, so that no password leaves without a
/// trace.
///
/// # Errors
/// Fails if the caller may not change the cluster's nodes or send its credentials to a new address, or if the group
/// cannot commit the record.
pub(in crate::controller) async fn authorize_connection(
    controller: &Controller,
    caller: &Caller,
    nodes: &dyn NodeAdmin,
    cluster: &Cluster,
    address: &Address,
) -> Result<(), ControlError> {
    controller.nodes().authorize_addresses(caller, cluster, Login::Redis, [address.clone()])?;
    if nodes.sends_credentials_to(address) {
        record_authentication(controller, caller, &cluster.name, address).await?;
    }
    Ok(())
}

/// Commits the audit record that must precede a password on its way to an address from a request.
///
/// # Errors
/// Fails if the caller may not change the cluster's nodes, or if the group cannot commit the record.
pub(in crate::controller) async fn record_authentication(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
    address: &Address,
) -> Result<(), ControlError> {
    let op = Op::Authenticate { cluster: cluster.clone(), address: address.clone() };
    // The idempotency key and the precondition belong to the request's own command.
    let caller = Caller { idempotency: None, precondition: None, ..caller.clone() };
    controller.submit(&caller, op).await.map(drop)
}

/// Marks an address change as verified if the driver finds the same server at the new address. The state machine
/// decides whether to accept an unverified change.
///
/// # Errors
/// Fails like [`authorize_connection`].
pub(in crate::controller) async fn verify_address(
    controller: &Controller,
    caller: &Caller,
    name: &ClusterName,
    change: &mut Change,
) -> Result<(), ControlError> {
    let changes_address =
        matches!(change, Change::SetNode { host, port, verified: false, .. } if host.is_some() || port.is_some());
    if !changes_address {
        return Ok(());
    }
    // An administrator of all clusters may set any address.
    if controller.tokens().scope(&caller.actor, Permission::Administer).is_all() {
        return Ok(());
    }
    // If one of the next steps fails, the change stays unverified. Submitting it then reports any error.
    if controller.linearize().await.is_err() {
        return Ok(());
    }
    let Ok(before) = controller.cluster(name) else { return Ok(()) };
    let Some(inspector) = controller.nodes().find_inspector(&before) else { return Ok(()) };
    let Ok(after) = before.with_changes(std::slice::from_ref(change)) else { return Ok(()) };
    let Change::SetNode { node, host, port, verified, .. } = change else { return Ok(()) };

    let moved = &after.nodes[&*node].value;
    let address = Address::from(moved);
    if address != Address::from(&before.nodes[&*node].value) {
        authorize_connection(controller, caller, inspector.nodes(), &before, &address).await?;
    }
    *verified = is_same_server(inspector.nodes(), &before, &after, moved).await;
    // Set both host and port, so that the verified address is committed even if a concurrent request changes one of
    // them.
    *host = Some(moved.host.clone());
    *port = Some(moved.port);
    Ok(())
}

/// Returns whether the node's new address leads to the same server. The node id is no proof, because any server can
/// report it. Another node must also know the node at the new address, or both addresses must lead to the same process.
async fn is_same_server(nodes: &dyn NodeAdmin, before: &Cluster, after: &Cluster, node: &Node) -> bool {
    // A running plan joins only the address that was approved, so its new nodes cannot be verified elsewhere.
    let topology =
        |cluster: &Cluster| if cluster.has_rollout() { cluster.topology() } else { cluster.planned_topology() };
    let before = topology(before);
    let after = topology(after);
    // Query the nodes twice: with the old address of `node`, and with its new one.
    let (old, new) = join(nodes.survey(&before, Depth::Full), nodes.survey(&after, Depth::Full)).await;
    let Some(report) = new.report(&node.id) else { return false };
    let run_id = &report.facts.run_id;
    // A run ID is random, and identifies one process of a server.
    let is_same_process = run_id.is_some() && old.report(&node.id).is_some_and(|old| old.facts.run_id == *run_id);
    // Only a peer that owns slots may confirm the new address. A peer without slots could be an impostor, because an
    // operator can add it or change its address without a review.
    let mut peers = after.shards.iter().filter(|shard| after.table.count_of(&shard.id) > 0);
    let is_known_there = peers.any(|peer| {
        let entry = new.report(&peer.primary.id).and_then(|report| report.entry(&node.id));
        peer.primary.id != node.id
            && entry.is_some_and(|entry| entry.host.as_ref() == Some(&node.host) && entry.port == node.port)
    });
    report.own_id() == Some(&node.id) && (is_same_process || is_known_there)
}
