//! Records what a Redis cluster has changed without a plan: failovers, replicas that have migrated to another shard,
//! and new addresses.
//!
//! The leader polls the nodes and submits these commands, so that the published topology follows the servers. An
//! observation can be outdated by the time it is applied. Each handler therefore checks that the state is still the one
//! that the leader saw, and rejects the whole command if it is not.
//!
//! A node counts as drained if it is draining or lost. Clients connect to a node's *announced* address, if that differs
//! from the one that the controller uses.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Address, Instant, Node, NodeId, NodeState, Rejection, ShardId, ShardState};

use super::action_outcomes::{move_replica, promote};
use super::nodes::{check_port, set_node_state};
use super::{Context, Outcome, check_revision, rollout};
use crate::state::{AuditEvent, Cluster, Failover, KeyCount, ObservedAddress, ReplicaMigration};

/// Records all `failovers` atomically, so the epoch advances only once. Skips failovers that are already recorded.
///
/// Fails if an in-flight action changes the role of an affected node. In-flight slot moves do not prevent a failover.
pub(super) fn record_redis_failovers(
    cluster: &mut Cluster,
    now: Instant,
    failovers: &[Failover],
) -> Result<Outcome, Rejection> {
    check_observable(cluster)?;
    record_failovers(cluster, now, failovers)
}

/// Like [`record_redis_failovers`], but for any driver.
pub(super) fn record_failovers(
    cluster: &mut Cluster,
    now: Instant,
    failovers: &[Failover],
) -> Result<Outcome, Rejection> {
    let mut audit = Vec::new();
    let mut shards = BTreeSet::new();
    for Failover { shard: id, from, to } in failovers {
        if !shards.insert(id) {
            return Err(Rejection::invalid("failovers", &format!("shard {id} is listed twice")));
        }
        let shard = cluster.shards.get(id).ok_or_else(|| Rejection::not_found("shard", id))?;
        if shard.value.primary == *to {
            continue;
        }
        if shard.value.primary != *from {
            let now = &shard.value.primary;
            return Err(Rejection::conflict(format!("the primary of shard {id} is {now}, not {from}")));
        }
        if !shard.value.replicas.contains(to) || !cluster.has_joined(to) {
            return Err(Rejection::conflict(format!("node {to} is not a replica of shard {id}")));
        }
        if let Some(action) = in_flight_role_change(cluster, &[from, to]) {
            return Err(Rejection::conflict(format!("{action} is changing node roles in shard {id}")));
        }
        // The time marks the failover as unplanned: the new primary may have keys that the old one had migrated away.
        promote(cluster, id, from, to, Some(now));
        audit.push(AuditEvent::FailoverObserved { shard: id.clone(), from: from.clone(), to: to.clone() });
        if cluster.nodes[to].value.state == NodeState::Lost {
            clear_lost(cluster, to);
            audit.push(AuditEvent::NodeRecovered { node: to.clone() });
        }
    }
    let subject = if let [failover] = failovers { Some(failover.shard.to_string()) } else { None };
    Ok(Outcome { subject, audit, ..Outcome::default() })
}

/// Records all `migrations` atomically. Fails if the roles have changed since the leader observed them.
pub(super) fn record_migrations(cluster: &mut Cluster, migrations: &[ReplicaMigration]) -> Result<Outcome, Rejection> {
    check_observable(cluster)?;
    let mut audit = Vec::new();
    for ReplicaMigration { node, from, to } in migrations {
        let home = cluster.shards.get(from).ok_or_else(|| Rejection::not_found("shard", from))?;
        let target = cluster.shards.get(to).ok_or_else(|| Rejection::not_found("shard", to))?;
        if !home.value.replicas.contains(node) || !cluster.has_joined(node) {
            return Err(Rejection::conflict(format!("node {node} is not a replica of shard {from}")));
        }
        // A shard is draining if none of its nodes is active, so the move could begin or cancel a drain.
        let involved = [node, &home.value.primary, &target.value.primary];
        if let Some(drained) = involved.into_iter().find(|id| cluster.is_drained(id)) {
            return Err(Rejection::conflict(format!("node {drained} is not active")));
        }
        if let Some(action) = in_flight_role_change(cluster, &involved) {
            return Err(Rejection::conflict(format!("{action} is changing node roles in shard {from} or {to}")));
        }
        move_replica(cluster, node, to);
        audit.push(AuditEvent::MigrationObserved { node: node.clone(), from: from.clone(), to: to.clone() });
    }
    Ok(Outcome { audit, ..Outcome::default() })
}

/// Records all `addresses` atomically, so the epoch advances only once. Fails if a node's record has changed since the
/// leader observed its address.
pub(super) fn record_addresses(
    cluster: &mut Cluster,
    context: &Context<'_>,
    addresses: &[ObservedAddress],
) -> Result<Outcome, Rejection> {
    check_observable(cluster)?;
    let mut audit = Vec::new();
    for ObservedAddress { node: id, revision, address, announced } in addresses {
        let current = cluster.nodes.get(id).ok_or_else(|| Rejection::not_found("node", id))?;
        check_revision("node", id, current.revision, Some(*revision))?;
        check_port(id, address.port)?;
        let old = &current.value;
        let new = Node { host: address.host.clone(), port: address.port, announced: announced.clone(), ..old.clone() };
        if Address::from(old) != *address {
            audit.push(AuditEvent::NodeMoved { node: id.clone(), from: old.into(), to: address.clone() });
        }
        if old.announced != new.announced {
            audit.push(AuditEvent::NodeAnnounced { node: id.clone(), address: new.client_address() });
        }
        cluster.nodes.set(new);
    }
    // Duplicates are checked only now, because two nodes may have swapped their addresses.
    let mut taken = BTreeSet::new();
    if let Some(node) = cluster.nodes.values().find(|node| !taken.insert(Address::from(&node.value))) {
        return Err(Rejection::Exists { what: "address".to_owned(), id: node.value.to_string() });
    }
    let has_moved = audit.iter().any(|event| matches!(event, AuditEvent::NodeMoved { .. }));
    // The old address may have caused the rollout's failures.
    let retry = match cluster.active.clone() {
        Some(plan) if has_moved => rollout::retry(cluster, context, &plan)?,
        _ => Outcome::default(),
    };
    audit.extend(retry.audit);
    let subject = if let [observed] = addresses { Some(observed.node.to_string()) } else { None };
    Ok(Outcome { subject, audit, events: retry.events, ..Outcome::default() })
}

/// Records the key counts of those shards that still exist, and a loss for each that has slots but not their keys.
pub(super) fn record_key_counts(cluster: &mut Cluster, counts: &[(ShardId, KeyCount)]) -> Result<Outcome, Rejection> {
    check_observable(cluster)?;
    let mut audit = vec![AuditEvent::KeysCounted];
    for (id, count) in counts {
        if cluster.find_key_loss(id, count).is_some() {
            cluster.key_losses += 1;
            audit.push(AuditEvent::KeysLost { shard: id.clone() });
        }
        if cluster.shards.contains_key(id) {
            cluster.key_counts.insert(id.clone(), count.clone());
        }
    }
    Ok(Outcome { audit, ..Outcome::default() })
}

impl Cluster {
    /// Returns the address of the primary of `shard`, if the count `now` shows that the shard has lost its keys.
    pub(in crate::state) fn find_key_loss(&self, shard: &ShardId, now: &KeyCount) -> Option<Address> {
        let primary = &self.shards.get(shard)?.value.primary;
        let is_lost = self.key_counts.get(shard)?.is_lost_in(now) && self.table.count_of(shard) > 0;
        is_lost.then(|| Address::from(&self.nodes[primary].value))
    }
}

/// Rejects the command unless the cluster is a Redis Cluster, the only kind whose nodes the leader polls.
fn check_observable(cluster: &Cluster) -> Result<(), Rejection> {
    if cluster.driver.capabilities().observes_nodes {
        return Ok(());
    }
    Err(Rejection::conflict(format!("driver {} does not support observing nodes", cluster.driver.as_str())))
}

/// Resets the state of a node that was marked as lost but has become a primary. The new state is draining if its shard
/// is being drained, and active otherwise.
fn clear_lost(cluster: &mut Cluster, id: &NodeId) {
    let shard = &cluster.shard_of(id).expect("every node is in a shard").value;
    let is_draining = |node: &NodeId| cluster.nodes[node].value.state == NodeState::Draining;
    let drains = shard.state == ShardState::Draining && shard.nodes().any(is_draining);
    set_node_state(cluster, id, if drains { NodeState::Draining } else { NodeState::Active });
    let current = cluster.nodes[id].value.state;
    // The undo log has the state that a rollback of the running plan would give the node. Drop that entry if it is
    // `Lost`, because the node is alive. Also drop it if it equals the present state, because the log has only changes.
    if cluster.undo.states.get(id).is_some_and(|from| [current, NodeState::Lost].contains(from)) {
        cluster.undo.states.remove(id);
    }
}

/// Describes an in-flight action that changes the role of one of `nodes`.
fn in_flight_role_change(cluster: &Cluster, nodes: &[&NodeId]) -> Option<String> {
    let record = cluster.active_plan()?;
    let rollout = record.rollout.as_ref()?;
    let mut actions = rollout.in_flight().filter_map(|id| record.plan.body.action(id));
    let action = actions.find(|action| action.kind.nodes().iter().any(|node| nodes.contains(node)))?;
    Some(format!("action {} of plan {}", action.id, record.plan.id))
}
