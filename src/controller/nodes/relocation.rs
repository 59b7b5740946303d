//! Follows a Redis node that has come back at another address, for example after its pod has restarted.
//!
//! After each survey, the leader records the new address in the topology ([`follow_addresses`]), and may tell the
//! node's peers where it is ([`reconnect_during_rollout`]).

use std::sync::Arc;

use slotkeeper_core::domain::{Node, Rejection};
use slotkeeper_driver::nodes::{Depth, Survey};
use slotkeeper_driver::{LeaseGuard, NodeAdmin, drift};
use tracing::info;

use super::survey::NodeInspector;
use crate::controller::{Caller, Cluster, ControlError, Controller, Op};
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
    if cluster.active_plan().is_none_or(|record| record.state.is_restored()) {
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
