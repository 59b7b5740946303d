//! Changes to individual nodes and shards. A shard is draining if and only if none of its nodes is active.

use std::sync::Arc;

use super::{ChangeLog, check_revision};
use crate::domain::{
    Host, Node, NodeId, NodeState, PlanState, Rejection, SLOT_COUNT, Shard, ShardId, ShardState, SlotSet, SlotTable,
    Zone,
};
use crate::state::cluster::REMOVED_MAX;
use crate::state::{
    AuditEvent, Change, Cluster, Place, PlanRecord, RemovalBlocker, SettingChange, ShardSettingsError, Versioned,
};

pub(super) fn add(cluster: &mut Cluster, node: &Node, place: &Place, log: &mut ChangeLog) -> Result<(), Rejection> {
    if cluster.nodes.contains_key(&node.id) {
        return Err(Rejection::Exists { what: "node".to_owned(), id: node.id.to_string() });
    }
    check_address(cluster, &node.id, &node.host, node.port)?;
    if node.state != NodeState::Active {
        return Err(Rejection::invalid("node.state", &"a new node must be active"));
    }
    let (shard, new_shard_weight) = match place {
        Place::NewShard { shard, weight } => {
            if cluster.shards.contains_key(shard) {
                return Err(Rejection::Exists { what: "shard".to_owned(), id: shard.to_string() });
            }
            let value = Shard::new(shard.clone(), node.id.clone(), *weight);
            cluster.shards.insert(Versioned::above(cluster.revision_high, value));
            if cluster.table.shards().len() < SLOT_COUNT {
                cluster.table.insert_shard(shard.clone());
            }
            (shard, Some(*weight))
        }
        Place::ReplicaOf { shard } => {
            let owner = shard_of(cluster, shard)?;
            if owner.value.state == ShardState::Draining {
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
    Ok(())
}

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

pub(super) fn undrain(cluster: &mut Cluster, id: &NodeId, log: &mut ChangeLog) -> Result<(), Rejection> {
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

pub(super) fn remove(
    cluster: &mut Cluster,
    id: &NodeId,
    if_match: Option<u64>,
    log: &mut ChangeLog,
) -> Result<(), Rejection> {
    check_revision("node", id, node_of(cluster, id)?.revision, if_match)?;
    try_remove(cluster, id, log).map_err(|blocker| Rejection::InUse {
        what: "node".to_owned(),
        id: id.to_string(),
        reason: blocker.to_string(),
    })
}

/// Removes an existing node. If it is the only node of an empty shard, also removes the shard.
pub(super) fn try_remove(cluster: &mut Cluster, id: &NodeId, log: &mut ChangeLog) -> Result<(), RemovalBlocker> {
    let shard = cluster.shard_of(id).expect("every node is in a shard").value.clone();
    let slots = cluster.table.count_of(&shard.id) as usize;
    if shard.primary != *id {
        let mut remaining = shard.clone();
        remaining.replicas.retain(|replica| replica != id);
        if shard.state == ShardState::Active && !has_active_node(cluster, &remaining) {
            return Err(RemovalBlocker::LastActiveNode { shard: shard.id });
        }
        let is_lost = |node: &NodeId| cluster.nodes[node].value.state == NodeState::Lost;
        if slots > 0 && remaining.nodes().all(is_lost) {
            return Err(RemovalBlocker::OtherNodesLost { shard: shard.id, slots });
        }
        cluster.shards.set(remaining);
    } else if !shard.replicas.is_empty() {
        // Draining again would not help an already drained shard: it has no active replica to promote.
        return Err(if shard.state == ShardState::Draining && slots == 0 {
            RemovalBlocker::HasReplicas { shard: shard.id }
        } else {
            RemovalBlocker::IsPrimary { shard: shard.id }
        });
    } else if slots > 0 {
        return Err(RemovalBlocker::OwnsSlots { shard: shard.id, slots });
    } else {
        cluster.remove_shard(&shard.id);
        log.removed_shards.insert(shard.id.clone());
    }
    log.audit.push(AuditEvent::NodeRemoved {
        node: id.clone(),
        shard: shard.id.clone(),
        shard_removed: shard.primary == *id,
    });
    cluster.remove_node(id);
    log.removed_nodes.insert(id.clone());
    (log.node, log.shard, log.revision) = (Some(id.clone()), Some(shard.id), None);
    Ok(())
}

/// Records a removed node so that drift detection can report it if it rejoins.
pub(super) fn add_tombstone(cluster: &mut Cluster, node: &NodeId) {
    if !cluster.driver.capabilities().observes_nodes {
        return;
    }
    cluster.removed.push(node.clone());
    let surplus = cluster.removed.len().saturating_sub(REMOVED_MAX);
    cluster.removed.drain(..surplus);
}

/// Drops removed nodes and shards from the staged changes of all plans. Scans every plan, so call it once per command.
pub(super) fn prune_staged_changes(cluster: &mut Cluster, log: &ChangeLog) {
    let (nodes, shards) = (&log.removed_nodes, &log.removed_shards);
    if nodes.is_empty() && shards.is_empty() {
        return;
    }
    let is_revertible = |record: &&Arc<PlanRecord>| {
        matches!(record.state, PlanState::Proposed | PlanState::Approved | PlanState::RolledBack)
    };
    let remaining = |record: &Arc<PlanRecord>| {
        let staged = record.staged.without(nodes, shards, &record.plan.intent)?;
        Some((record.plan.id.clone(), Arc::new(staged)))
    };
    let plans: Vec<_> = cluster.plans.values().filter(is_revertible).filter_map(remaining).collect();
    for (plan, staged) in plans {
        cluster.record_mut(&plan).expect("the plan exists").staged = staged;
    }
}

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
    log.audit.push(shard_settings_event(&cluster.shards[id].value, &value));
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
        return Err(Rejection::conflict(format!(
            "every node of shard {id} is lost: run `node undrain` on a recovered node"
        )));
    }
    log.audit.push(shard_state_event(cluster, id));
    set_subject(log, None, Some(id), cluster.shards[id].revision);
    Ok(())
}

/// Sets the state of an existing node and updates its shard to match.
pub(super) fn set_node_state(cluster: &mut Cluster, id: &NodeId, state: NodeState) {
    set_state(cluster, id, state).expect("checked by the caller");
    sync_shard_state(cluster, id);
}

pub(super) fn check_port(node: &NodeId, port: u16) -> Result<(), Rejection> {
    if port == 0 { Err(Rejection::invalid("port", &format!("node {node}: 0 is not in 1..=65535"))) } else { Ok(()) }
}

/// No two nodes may share an address.
fn check_address(cluster: &Cluster, id: &NodeId, host: &Host, port: u16) -> Result<(), Rejection> {
    check_port(id, port)?;
    match cluster.nodes.at(host, port).filter(|other| *other != id) {
        None => Ok(()),
        Some(other) => {
            Err(Rejection::Exists { what: "address".to_owned(), id: cluster.nodes[other].value.to_string() })
        }
    }
}

pub(super) fn check_shard_settings(shard: &Shard, table: &SlotTable) -> Result<(), ShardSettingsError> {
    check_bounds(shard)?;
    check_pins(shard, table)
}

fn check_bounds(shard: &Shard) -> Result<(), ShardSettingsError> {
    for (field, bound) in [("min_slots", shard.min_slots), ("max_slots", shard.max_slots)] {
        if let Some(bound) = bound.filter(|&bound| usize::from(bound) > SLOT_COUNT) {
            return Err(ShardSettingsError::OutOfRange { field: field.to_owned(), value: bound });
        }
    }
    match (shard.min_slots, shard.max_slots) {
        (Some(min), Some(max)) if min > max => Err(ShardSettingsError::MinAboveMax { min, max }),
        _ => Ok(()),
    }
}

fn check_pins(shard: &Shard, table: &SlotTable) -> Result<(), ShardSettingsError> {
    match shard.pinned.iter().find(|slot| table.owner(*slot) != Some(&shard.id)) {
        None => Ok(()),
        Some(slot) => Err(ShardSettingsError::PinNotOwned { slot, shard: shard.id.clone() }),
    }
}

fn node_of<'a>(cluster: &'a Cluster, id: &NodeId) -> Result<&'a Versioned<Node>, Rejection> {
    cluster.nodes.get(id).map(AsRef::as_ref).ok_or_else(|| Rejection::not_found("node", id))
}

fn shard_of<'a>(cluster: &'a Cluster, id: &ShardId) -> Result<&'a Versioned<Shard>, Rejection> {
    cluster.shards.get(id).map(AsRef::as_ref).ok_or_else(|| Rejection::not_found("shard", id))
}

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

pub(super) fn shard_state_event(cluster: &Cluster, id: &ShardId) -> AuditEvent {
    match cluster.shards[id].value.state {
        ShardState::Active => AuditEvent::ShardReactivated { shard: id.clone() },
        ShardState::Draining => {
            AuditEvent::ShardDraining { shard: id.clone(), slots: cluster.table.count_of(id) as usize }
        }
    }
}

pub(super) fn shard_settings_event(before: &Shard, after: &Shard) -> AuditEvent {
    let mut changes = vec![
        SettingChange::new("weight", before.weight.get(), after.weight.get()),
        SettingChange::new("min_slots", before.min_slots, after.min_slots),
        SettingChange::new("max_slots", before.max_slots, after.max_slots),
    ];
    changes.retain(|change| change.from != change.to);
    if before.pinned != after.pinned {
        changes.push(SettingChange::new("pinned_slots", before.pinned.len(), after.pinned.len()));
    }
    AuditEvent::ShardConfigured { shard: after.id.clone(), changes }
}

fn set_subject(log: &mut ChangeLog, node: Option<&NodeId>, shard: Option<&ShardId>, revision: u64) {
    (log.node, log.shard, log.revision) = (node.cloned(), shard.cloned(), Some(revision));
}
