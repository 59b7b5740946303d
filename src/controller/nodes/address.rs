//! Handles the changes of a Redis node's address, and guards connections to addresses that users name.
//!
//! A node can come back at another address, for example after its pod has restarted. After each *survey*, in which the
//! leader reads every node's view of the cluster, `monitor` calls:
//!
//! - [`follow_addresses`], which records the new addresses in the topology, and
//! - [`reconnect_during_rollout`], which tells the node's peers where it is.
//!
//! An address in a request is not trusted, because the controller sends the Redis password to it, and later sends
//! clients there. Requests therefore call:
//!
//! - [`authorize_connection`] before they connect to such an address, and
//! - [`verify_address`] if an operator sets the address of an existing node.

use std::sync::Arc;

use futures::future::join;
use slotkeeper_core::domain::{Address, ClusterName, Node, Permission, Rejection};
use slotkeeper_driver::nodes::{Depth, Survey};
use slotkeeper_driver::{LeaseGuard, NodeAdmin, drift};
use tracing::info;

use super::survey::NodeInspector;
use crate::controller::{Caller, Change, Cluster, ControlError, Controller, Op};
use crate::raft::off_thread;
use crate::state::ObservedAddress;

/// Commits the new address of each node that has moved according to `survey`, the nodes' latest reports. Queries
/// each such node at its new address first, to confirm the move.
pub(super) async fn follow_addresses(
    controller: &Controller,
    term: u64,
    nodes: &dyn NodeAdmin,
    cluster: &Cluster,
    survey: Survey,
) -> Result<(), ControlError> {
    let topology = Arc::new(cluster.topology());
    let recorded = Arc::clone(&topology);
    let compared = off_thread(move || (drift::relocate(&recorded, &survey), survey));
    // `off_thread` fails only if its task is cancelled at shutdown, so the error can be ignored.
    let Ok((relocated, mut survey)) = compared.await else { return Ok(()) };
    // `relocated` is the topology with the addresses at which the peers now see the missing nodes. Only a node that
    // replies there with its own ID gets an update.
    if let Some(relocated) = relocated {
        survey = nodes.survey(&relocated, Depth::Views).await;
    }
    let updates = off_thread(move || drift::address_updates(&topology, &survey)).await.unwrap_or_default();
    if updates.is_empty() {
        return Ok(());
    }
    let observed = |node: &Node| ObservedAddress {
        node: node.id.clone(),
        // The command is rejected if the node has changed since the survey, so it cannot overwrite an operator's edit.
        revision: cluster.nodes[&node.id].revision,
        address: node.into(),
        announced: node.announced.clone(),
    };
    let op = Op::ObserveAddresses { cluster: cluster.name.clone(), addresses: updates.iter().map(observed).collect() };
    controller.submit_in(term, &Caller::system("observer"), Op::InTerm { term, what: Box::new(op) }).await?;
    for node in updates {
        let published = node.client_address();
        info!(cluster = %cluster.name, node = %node.id, address = %node, %published, "recorded address change");
    }
    Ok(())
}

/// During a rollout, reconnects each node to the peers that no longer know its address. A repair plan normally does
/// this, but no plan can start during a rollout, and the rollout cannot end while its nodes are disconnected.
///
/// # Errors
/// Fails if a replica would then copy a primary that has lost all its keys. Only a reviewed repair may decide that.
pub(super) async fn reconnect_during_rollout(
    controller: &Controller,
    term: u64,
    inspector: &NodeInspector,
    cluster: &Cluster,
    survey: &Survey,
) -> Result<(), ControlError> {
    // A rollout that was restored from a backup must not act until an operator resumes it.
    let rollout = cluster.active_plan().and_then(|record| record.rollout.as_ref());
    if rollout.is_none_or(|rollout| rollout.restored) {
        return Ok(());
    }
    let topology = cluster.topology();
    if let Some(replica) = drift::find_last_copy(&topology, survey) {
        let reason = format!("the primary of {replica} is empty, so that replica would delete any keys that it has");
        return Err(Rejection::conflict(reason).into());
    }
    // These commands change servers. Confirm that this member still leads, and cut off the connections of former
    // leaders.
    let guard = LeaseGuard { cluster: cluster.name.clone(), lease: controller.rollouts().lease(term) };
    guard.confirm().await?;
    inspector
        .driver()
        .fence(&cluster.name, &topology, &guard.lease)
        .await
        .map_err(|error| ControlError::NodeUnreachable(error.to_string()))?;
    for (node, peers) in drift::misaddressed(&topology, survey) {
        inspector.nodes().introduce(&guard, survey, node, &peers).await?;
        info!(cluster = %cluster.name, %node, peers = peers.len(), "sent a node's current address to its peers");
    }
    Ok(())
}

/// Allows the driver to connect to `address`, which a request names. Call this before the first connection, even in a
/// dry run. If the connection will send a password, commits an audit record first, so that no password leaves without a
/// trace.
///
/// # Errors
/// Fails if the caller may not change the cluster's nodes, or if the group cannot commit the record.
pub(super) async fn authorize_connection(
    controller: &Controller,
    caller: &Caller,
    nodes: &dyn NodeAdmin,
    cluster: &ClusterName,
    address: &Address,
) -> Result<(), ControlError> {
    let op = Op::Authenticate { cluster: cluster.clone(), address: address.clone() };
    // The idempotency key and the precondition belong to the request's own command.
    let caller = Caller { idempotency: None, precondition: None, ..caller.clone() };
    if nodes.sends_credentials_to(address) {
        controller.submit(&caller, op).await?;
    }
    Ok(())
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
    let Some(inspector) = controller.nodes().inspector(before.driver) else { return Ok(()) };
    let Ok(after) = before.with_changes(std::slice::from_ref(change)) else { return Ok(()) };
    let Change::SetNode { node, host, port, verified, .. } = change else { return Ok(()) };

    let moved = &after.nodes[&*node].value;
    let address = Address::from(moved);
    if address != Address::from(&before.nodes[&*node].value) {
        authorize_connection(controller, caller, inspector.nodes(), name, &address).await?;
    }
    *verified = is_same_server(inspector.nodes(), &before, &after, moved).await;
    // Set both host and port, so that the verified address is committed even if a concurrent request changes one of
    // them.
    *host = Some(moved.host.clone());
    *port = Some(moved.port);
    Ok(())
}

/// Returns whether the node's new address leads to the same server. The node id is no proof, because any server can
/// claim it. Another node must also know the node at the new address, or both addresses must lead to the same process.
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
