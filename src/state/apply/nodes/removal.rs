//! Removes a node from the cluster's record, unless slots or other nodes still depend on it. No server is contacted.

use slotkeeper_core::domain::{Address, Node, NodeId, Rejection, Shard, ShardState, plural};

use super::{has_active_node, node_of};
use crate::state::apply::{ChangeLog, check_revision};
use crate::state::cluster::REMOVED_MAX;
use crate::state::{AuditEvent, Cluster};

/// Removes a node. If it is the only node of an empty shard, also removes the shard.
pub(in crate::state::apply) fn remove(
    cluster: &mut Cluster,
    id: &NodeId,
    if_match: Option<u64>,
    log: &mut ChangeLog,
) -> Result<(), Rejection> {
    check_revision("node", id, node_of(cluster, id)?.revision, if_match)?;
    let shard = cluster.shard_of(id).expect("every node is in a shard").value.clone();
    let mut remaining = shard.clone();
    remaining.replicas.retain(|replica| replica != id);
    if let Some(reason) = find_removal_obstacle(cluster, id, &remaining) {
        return Err(Rejection::InUse { what: "node".to_owned(), id: id.to_string(), reason });
    }
    let shard_removed = shard.primary == *id;
    if shard_removed {
        cluster.remove_shard(&shard.id);
    } else {
        cluster.shards.set(remaining);
    }
    log.audit.push(AuditEvent::NodeRemoved { node: id.clone(), shard: shard.id.clone(), shard_removed });
    let address = Address::from(&cluster.nodes[id].value);
    cluster.remove_node(id);
    return_address(cluster, address);
    log.node = Some(id.clone());
    log.shard = Some(shard.id);
    log.revision = None;
    Ok(())
}

/// Describes what still depends on node `id`. `shard` is its shard, without the node if that is a replica.
fn find_removal_obstacle(cluster: &Cluster, id: &NodeId, shard: &Shard) -> Option<String> {
    let drain_first = "drain it instead";
    let slots = cluster.table.count_of(&shard.id) as usize;
    let name = &shard.id;
    let owned = plural(slots, "slot");
    if shard.primary != *id {
        if shard.state == ShardState::Active && !has_active_node(cluster, shard) {
            return Some(format!("it is the last active node of shard {name}"));
        }
        // The replica may have the last copy of the shard's keys.
        if slots > 0 && cluster.has_joined(id) && !shard.nodes().any(|node| cluster.may_hold_data(node)) {
            return Some(format!(
                "every other node of shard {name}, which owns {owned}, is lost; propose a plan that promotes it first"
            ));
        }
        return None;
    }
    if !shard.replicas.is_empty() {
        // Do not suggest a drain if the shard is already drained: there is no active replica to promote.
        let is_drained = shard.state == ShardState::Draining && slots == 0;
        let hint = if is_drained { "remove its replicas first" } else { drain_first };
        return Some(format!("it is the primary of shard {name}; {hint}"));
    }
    if slots > 0 {
        return Some(format!("its shard {name} owns {owned}; {drain_first}"));
    }
    None
}

/// Gives the address of a removed node back to the node that it was meant to replace, if any.
///
/// Suppose that the server of node A restarts with the new ID B. Two nodes cannot share an address, so a repair plan
/// moves A to a placeholder address and adds B. If B is removed while A still exists, A gets its address back.
fn return_address(cluster: &mut Cluster, address: Address) {
    if let Some(id) = cluster.find_replaced_at(&address).cloned() {
        let node = Node { host: address.host, port: address.port, ..cluster.nodes[&id].value.clone() };
        cluster.nodes.set(node);
    }
}

/// Removes a node whose server has left the Redis cluster. `record_undo` also drops the node from the *undo log*, the
/// list of edits that a rollback would reverse.
pub(in crate::state::apply) fn remove_departed(cluster: &mut Cluster, node: &NodeId) -> Result<(), Rejection> {
    let before = cluster.clone();
    remove(cluster, node, None, &mut ChangeLog::default())?;
    cluster.record_undo(&before);
    add_tombstone(cluster, node);
    Ok(())
}

/// Remembers the ID of a removed node, so that the controller can report it if it reappears in `CLUSTER NODES`.
pub(in crate::state::apply) fn add_tombstone(cluster: &mut Cluster, node: &NodeId) {
    cluster.removed.push(node.clone());
    let surplus = cluster.removed.len().saturating_sub(REMOVED_MAX);
    cluster.removed.drain(..surplus);
}

impl Cluster {
    /// Checks that a plan may remove `nodes` in this order.
    ///
    /// # Errors
    /// Fails if a node does not exist, or if slots or replicas depend on it.
    pub fn check_removals<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Result<(), Rejection> {
        let mut after = self.clone();
        nodes.into_iter().try_for_each(|node| remove(&mut after, node, None, &mut ChangeLog::default()))
    }
}
