//! Builds the changes by which a server with a new node ID replaces its former node.
//!
//! For example, the server of node A at `10.0.0.5:6379` loses its `nodes.conf` and restarts with the ID B:
//!
//! 1. A gets the placeholder address `former.10.0.0.5.invalid:6379`, because two nodes cannot have one address.
//! 2. B is added to the shard of A as a replica, with the real address.
//! 3. A is *given up*: it is marked as lost, so the plan removes it. If it was the primary, the plan promotes a
//!    replica.

use slotkeeper_core::domain::{Address, Node, NodeId, NodeState, Rejection, Shard, ShardState};

use crate::controller::{Change, Cluster, Place};

/// Returns the changes that give the address and the shard of `old` to `new`.
pub(super) fn replace(cluster: &Cluster, old: &NodeId, new: NodeId) -> Result<Vec<Change>, Rejection> {
    let node = &cluster.nodes[old].value;
    let too_long = || Rejection::conflict(format!("cannot replace {node}: its host name is too long"));
    let mut changes = Vec::new();
    // If the server has lost its ID twice, the node from the first time may still have the `former.` placeholder that
    // `old` needs now. Move that node to `ID.invalid`.
    if let Some(earlier) = cluster.find_replaced_at(&Address::from(node)) {
        let placeholder = format!("{earlier}.invalid:{}", node.port).parse().map_err(|_| too_long())?;
        changes.push(set_address(earlier, placeholder, true));
    }
    // No client can be sent to a placeholder, so it counts as verified.
    changes.push(set_address(old, Address::from(node).to_former().ok_or_else(too_long)?, true));
    let shard = &cluster.shard_of(old).expect("every node is in a shard").value;
    // A shard is active as soon as one of its nodes is, so an active replacement would cancel a drain that an operator
    // has asked for. If the shard only drains because its primary is lost, the server should revive it.
    let is_draining = shard.state == ShardState::Draining && !cluster.is_lost(&shard.primary);
    let state = if is_draining { NodeState::Draining } else { NodeState::Active };
    changes.extend(add_replica(cluster, shard, Node { id: new, state, ..node.clone() }));
    Ok(changes)
}

/// Returns the changes that add `node` to a shard. A lost shard accepts no node, so they first make its primary active.
/// The caller gives that primary up again afterwards.
pub(super) fn add_replica(cluster: &Cluster, shard: &Shard, node: Node) -> Vec<Change> {
    let mut changes = Vec::new();
    if cluster.nodes[&shard.primary].value.state == NodeState::Lost {
        changes.push(Change::UndrainNode { node: shard.primary.clone() });
    }
    changes.push(Change::AddNode { node, place: Place::ReplicaOf { shard: shard.id.clone() } });
    changes
}

/// Returns the change of address. `verified` means that the same server is known to be there. Otherwise the change
/// could redirect clients to any server, so only an administrator may commit it for a shard with slots.
pub(super) fn set_address(node: &NodeId, Address { host, port }: Address, verified: bool) -> Change {
    Change::SetNode { node: node.clone(), if_match: None, host: Some(host), port: Some(port), zone: None, verified }
}

pub(super) fn give_up(node: &NodeId) -> Change {
    Change::DrainNode { node: node.clone(), lost: true }
}
