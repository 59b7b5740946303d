//! Adds, changes and removes nodes in the cluster's record, and changes whole shards. No server is contacted.
//! `change::apply_changes` calls one function for each `Change`, and the function writes its audit events to the
//! `ChangeLog`.
//!
//! A node is active, draining or lost. A shard is draining if and only if none of its nodes is active, so every change
//! of a node's state also updates its shard.
//!
//! If a change has an `if_match`, that must be the current revision of its node or shard.

use slotkeeper_core::domain::{
    Address, Host, Node, NodeId, NodeState, Preparation, Rejection, SLOT_COUNT, Shard, ShardId, ShardState, SlotSet,
    SlotTable, Zone, plural,
};

use super::{ChangeLog, check_revision};
use crate::state::cluster::REMOVED_MAX;
use crate::state::{AuditEvent, Change, Cluster, Place, SettingChange, Versioned};

/// Adds a node, as the primary of a new shard or as a replica.
pub(super) fn add(cluster: &mut Cluster, node: &Node, place: &Place, log: &mut ChangeLog) -> Result<(), Rejection> {
    if cluster.nodes.contains_key(&node.id) {
        return Err(Rejection::Exists { what: "node".to_owned(), id: node.id.to_string() });
    }
    check_address(cluster, &node.id, &node.host, node.port)?;
    // A new node must be active, with one exception. If a replica of a draining shard dies, a repair adds a draining
    // node at its address, so that the shard's remaining slots keep all their copies.
    let continues_drain = cluster.continues_drain(node);
    if node.state != NodeState::Active && !continues_drain {
        return Err(Rejection::invalid("node.state", &"a new node must be active"));
    }
    let (shard, new_shard_weight) = match place {
        Place::NewShard { shard, weight } => {
            if cluster.shards.contains_key(shard) {
                return Err(Rejection::Exists { what: "shard".to_owned(), id: shard.to_string() });
            }
            let value = Shard::new(shard.clone(), node.id.clone(), *weight);
            cluster.shards.insert(Versioned::above(cluster.revision_high, value));
            // The table holds at most one shard per slot. Skipping the insert is safe, because the caller then rejects
            // the whole command for exceeding `SHARDS_MAX`.
            if cluster.table.shards().len() < SLOT_COUNT {
                cluster.table.insert_shard(shard.clone());
            }
            (shard, Some(*weight))
        }
        Place::ReplicaOf { shard } => {
            let owner = shard_of(cluster, shard)?;
            if owner.value.state == ShardState::Draining && !continues_drain {
                return Err(Rejection::conflict(format!("cannot add a replica: shard {shard} is draining")));
            }
            let mut value = owner.value.clone();
            value.replicas.push(node.id.clone());
            value.replicas.sort();
            cluster.shards.set(value);
            (shard, None)
        }
    };
    let added = Versioned::above(cluster.revision_high, node.clone());
    log.audit.push(AuditEvent::NodeAdded {
        node: node.id.clone(),
        address: node.into(),
        shard: shard.clone(),
        new_shard_weight,
    });
    set_subject(log, Some(&node.id), Some(shard), added.revision);
    cluster.nodes.insert(added);
    if needs_join_action(cluster, shard, place) {
        cluster.unjoined.insert(node.id.clone(), ());
    }
    Ok(())
}

/// Returns whether a new node of `shard` stays hidden from clients until a plan has joined it.
fn needs_join_action(cluster: &Cluster, shard: &ShardId, place: &Place) -> bool {
    let capabilities = cluster.driver.capabilities();
    // A Redis server must meet the other members of its cluster.
    if capabilities.changes_membership {
        return true;
    }
    // With the `manual` driver, a replica first needs a copy of its shard's data.
    if capabilities.external_movers && matches!(place, Place::ReplicaOf { .. }) {
        return true;
    }
    // If the primary of a cache shard fails, a replica takes over its slots without anyone's approval. A new replica of
    // a shard with slots must therefore be approved in a plan first.
    !capabilities.moves_data && cluster.table.count_of(shard) > 0
}

/// Changes the address or the zone of a node. An argument that is `None` keeps its value, and `Some(None)` removes the
/// zone.
pub(super) fn set(
    cluster: &mut Cluster,
    id: &NodeId,
    if_match: Option<u64>,
    host: Option<&Host>,
    port: Option<u16>,
    zone: Option<&Option<Zone>>,
    log: &mut ChangeLog,
) -> Result<(), Rejection> {
    let current = node_of(cluster, id)?;
    check_revision("node", id, current.revision, if_match)?;
    let mut value = current.value.clone();
    if let Some(host) = host {
        value.host.clone_from(host);
    }
    value.port = port.unwrap_or(value.port);
    if let Some(zone) = zone {
        value.zone.clone_from(zone);
    }
    check_address(cluster, id, &value.host, value.port)?;
    if (&value.host, value.port) != (&current.value.host, current.value.port) {
        // Clear the announced address. The leader reads it again from the server at the new address.
        value.announced = None;
    }
    log.audit.push(AuditEvent::NodeUpdated { node: id.clone(), address: (&value).into(), zone: value.zone.clone() });
    let revision = cluster.nodes.set(value);
    let shard = cluster.shard_of(id).map(|shard| shard.value.id.clone());
    set_subject(log, Some(id), shard.as_ref(), revision);
    Ok(())
}

/// Marks a node as draining or lost. Draining a lost node leaves it lost.
pub(super) fn drain(cluster: &mut Cluster, id: &NodeId, lost: bool, log: &mut ChangeLog) -> Result<(), Rejection> {
    let lost = lost || node_of(cluster, id)?.value.state == NodeState::Lost;
    let state = if lost { NodeState::Lost } else { NodeState::Draining };
    let revision = set_state(cluster, id, state)?;
    let shard = sync_shard_state(cluster, id);
    log.audit.push(AuditEvent::NodeStateChanged { node: id.clone(), shard: shard.id.clone(), state });
    if shard.state == ShardState::Draining {
        log.audit.push(shard_state_event(cluster, &shard.id));
    }
    set_subject(log, Some(id), Some(&shard.id), revision);
    Ok(())
}

/// Returns a draining or lost node to service.
pub(super) fn undrain(cluster: &mut Cluster, id: &NodeId, log: &mut ChangeLog) -> Result<(), Rejection> {
    // An ejected replica has missed writes, and with plain keys, no ownership number hides its outdated values. If its
    // primary is lost too, the return needs a plan, which warns of that. Otherwise no operator would be warned.
    // Clients do not read a Redis replica, and a failover promotes it only after a probe has found it in sync.
    let is_ejected = cluster.health.get(id).is_some_and(|health| health.ejected);
    let may_serve_old_values = is_ejected && cluster.can_revive_values() && !cluster.manages_replication();
    if may_serve_old_values
        && let Some(shard) = cluster.shard_of(id).map(|shard| &shard.value)
        && cluster.nodes[&shard.primary].value.state != NodeState::Lost
    {
        return Err(Rejection::conflict(format!(
            "replica {id} may still cache values from before its outage: flush or resynchronize it, then remove \
             it and add {} as a replica of shard {}",
            cluster.nodes[id].value, shard.id
        )));
    }
    let revision = set_state(cluster, id, NodeState::Active)?;
    let shard = sync_shard_state(cluster, id);
    log.audit.push(AuditEvent::NodeStateChanged {
        node: id.clone(),
        shard: shard.id.clone(),
        state: NodeState::Active,
    });
    set_subject(log, Some(id), Some(&shard.id), revision);
    Ok(())
}

/// Sets the state of an existing node and updates its shard to match.
pub(super) fn set_node_state(cluster: &mut Cluster, id: &NodeId, state: NodeState) {
    set_state(cluster, id, state).expect("the caller checked that the node exists");
    sync_shard_state(cluster, id);
}

pub(super) fn check_port(node: &NodeId, port: u16) -> Result<(), Rejection> {
    if port == 0 { Err(Rejection::invalid("port", &format!("node {node}: 0 is not in 1..=65535"))) } else { Ok(()) }
}

/// Checks that the port is valid and that no node other than `id` has this address.
fn check_address(cluster: &Cluster, id: &NodeId, host: &Host, port: u16) -> Result<(), Rejection> {
    check_port(id, port)?;
    match cluster.nodes.at(host, port).filter(|other| *other != id) {
        None => Ok(()),
        Some(other) => {
            Err(Rejection::Exists { what: "address".to_owned(), id: cluster.nodes[other].value.to_string() })
        }
    }
}

fn node_of<'a>(cluster: &'a Cluster, id: &NodeId) -> Result<&'a Versioned<Node>, Rejection> {
    cluster.nodes.get(id).map(AsRef::as_ref).ok_or_else(|| Rejection::not_found("node", id))
}

fn shard_of<'a>(cluster: &'a Cluster, id: &ShardId) -> Result<&'a Versioned<Shard>, Rejection> {
    cluster.shards.get(id).map(AsRef::as_ref).ok_or_else(|| Rejection::not_found("shard", id))
}

/// Sets the state of a node, and returns its revision. The caller must then call `sync_shard_state`.
fn set_state(cluster: &mut Cluster, id: &NodeId, state: NodeState) -> Result<u64, Rejection> {
    let value = Node { state, ..node_of(cluster, id)?.value.clone() };
    Ok(cluster.nodes.set(value))
}

pub(super) fn has_active_node(cluster: &Cluster, shard: &Shard) -> bool {
    shard.nodes().any(|id| cluster.nodes[id].value.state == NodeState::Active)
}

/// Recomputes the state of the shard that contains `node` and returns the shard.
pub(super) fn sync_shard_state(cluster: &mut Cluster, node: &NodeId) -> Shard {
    let shard = cluster.shard_of(node).expect("every node is in a shard").value.clone();
    let state = if has_active_node(cluster, &shard) { ShardState::Active } else { ShardState::Draining };
    let shard = Shard { state, ..shard };
    cluster.shards.set(shard.clone());
    shard
}

fn shard_state_event(cluster: &Cluster, id: &ShardId) -> AuditEvent {
    match cluster.shards[id].value.state {
        ShardState::Active => AuditEvent::ShardReactivated { shard: id.clone() },
        ShardState::Draining => {
            AuditEvent::ShardDraining { shard: id.clone(), slots: cluster.table.count_of(id) as usize }
        }
    }
}

/// Notes which node or shard the change has modified, and its new revision, for the response.
fn set_subject(log: &mut ChangeLog, node: Option<&NodeId>, shard: Option<&ShardId>, revision: u64) {
    log.node = node.cloned();
    log.shard = shard.cloned();
    log.revision = Some(revision);
}

/// Changes the weight, the slot limits or the pinned slots of a shard.
pub(super) fn set_shard(cluster: &mut Cluster, change: &Change, log: &mut ChangeLog) -> Result<(), Rejection> {
    let Change::SetShard { shard: id, if_match, weight, min_slots, max_slots, pinned } = change else {
        unreachable!("only called for Change::SetShard")
    };
    let current = shard_of(cluster, id)?;
    check_revision("shard", id, current.revision, *if_match)?;
    let mut value = current.value.clone();
    value.weight = weight.unwrap_or(value.weight);
    value.min_slots = min_slots.unwrap_or(value.min_slots);
    value.max_slots = max_slots.unwrap_or(value.max_slots);
    if let Some(ranges) = pinned {
        value.pinned = SlotSet::from_ranges(ranges.iter().copied())
            .map_err(|invalid| Rejection::invalid("pinned", &invalid.reason))?;
        check_pins(&value, &cluster.table)?;
    }
    check_bounds(&value)?;
    let changes = SettingChange::between(&(&current.value).into(), &(&value).into());
    log.audit.push(AuditEvent::ShardConfigured { shard: id.clone(), changes });
    let revision = cluster.shards.set(value);
    set_subject(log, None, Some(id), revision);
    Ok(())
}

pub(super) fn drain_shard(cluster: &mut Cluster, id: &ShardId, log: &mut ChangeLog) -> Result<(), Rejection> {
    let nodes: Vec<_> = shard_of(cluster, id)?.value.nodes().cloned().collect();
    for node in &nodes {
        if cluster.nodes[node].value.state == NodeState::Active {
            set_state(cluster, node, NodeState::Draining)?;
        }
    }
    // Any node identifies the shard, and a shard always has a primary.
    sync_shard_state(cluster, &nodes[0]);
    log.audit.push(shard_state_event(cluster, id));
    set_subject(log, None, Some(id), cluster.shards[id].revision);
    Ok(())
}

/// Reactivates the shard's draining nodes. Lost nodes stay lost.
pub(super) fn undrain_shard(cluster: &mut Cluster, id: &ShardId, log: &mut ChangeLog) -> Result<(), Rejection> {
    let nodes: Vec<_> = shard_of(cluster, id)?.value.nodes().cloned().collect();
    for node in &nodes {
        if cluster.nodes[node].value.state == NodeState::Draining {
            set_state(cluster, node, NodeState::Active)?;
        }
    }
    if sync_shard_state(cluster, &nodes[0]).state == ShardState::Draining {
        return Err(Rejection::conflict_until(
            format!("every node of shard {id} is lost: undrain a node that has recovered"),
            Preparation::UndrainNode,
        ));
    }
    log.audit.push(shard_state_event(cluster, id));
    set_subject(log, None, Some(id), cluster.shards[id].revision);
    Ok(())
}

pub(super) fn check_shard_settings(shard: &Shard, table: &SlotTable) -> Result<(), Rejection> {
    check_bounds(shard)?;
    check_pins(shard, table)
}

fn check_bounds(shard: &Shard) -> Result<(), Rejection> {
    for (field, bound) in [("min_slots", shard.min_slots), ("max_slots", shard.max_slots)] {
        if let Some(bound) = bound.filter(|&bound| usize::from(bound) > SLOT_COUNT) {
            return Err(Rejection::invalid(field, &format!("{bound} is not in 0..={SLOT_COUNT}")));
        }
    }
    match (shard.min_slots, shard.max_slots) {
        (Some(min), Some(max)) if min > max => {
            Err(Rejection::invalid("min_slots", &format!("{min} is above max_slots {max}")))
        }
        _ => Ok(()),
    }
}

fn check_pins(shard: &Shard, table: &SlotTable) -> Result<(), Rejection> {
    match shard.pinned.iter().find(|slot| table.owner(*slot) != Some(&shard.id)) {
        None => Ok(()),
        Some(slot) => Err(Rejection::invalid("pinned", &format!("slot {slot} is not owned by shard {}", shard.id))),
    }
}

/// Removes a node. If it is the only node of an empty shard, also removes the shard.
///
/// Fails if slots or other nodes still depend on the node.
pub(super) fn remove(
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

/// Removes a node whose server has left the Redis cluster. `record_undo` also drops the node from the undo log.
pub(super) fn remove_departed(cluster: &mut Cluster, node: &NodeId) -> Result<(), Rejection> {
    let before = cluster.clone();
    remove(cluster, node, None, &mut ChangeLog::default())?;
    cluster.record_undo(&before);
    add_tombstone(cluster, node);
    Ok(())
}

/// Remembers the ID of a removed node, so that the controller can report it if it reappears in `CLUSTER NODES`.
pub(super) fn add_tombstone(cluster: &mut Cluster, node: &NodeId) {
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
