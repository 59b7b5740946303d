//! Handles restarts of the memcached servers of a shard with replicas. See decision 0020.
//!
//! memcached does not replicate, so clients write to every node of a shard. A change of roles thus needs no command to
//! a server, and loses nothing. A replica that lacks values is *filled*: the Raft leader copies them from the primary.
//!
//! A server that restarts is healthy again at once, but empty. The leader's health checks therefore read a *run ID*,
//! which identifies the server's process, and report it with `Op::ReportRunIds`. If it has changed:
//!
//! - A replica is filled again.
//! - A primary gives its role to a replica that still has the values.
//!
//! The file also returns replicas to service that were marked as *lost* (dead) and reply again. Such a replica has
//! missed writes. It gets a new *ownership number*, a prefix that clients put on each key, so its old values are never
//! read.
//!
//! A node is *drained* if it is lost or being taken out of service, and *reserved* if it may be stopped for
//! maintenance.

use slotkeeper_core::domain::{Address, HealthStatus, NodeId, NodeState, Shard};

use super::effect::promote;
use super::nodes::set_node_state;
use super::{Context, Outcome};
use crate::state::{AuditEvent, Cluster};

impl Cluster {
    /// Returns the process that last replied for `node`. Only a memcached server has one on record.
    #[must_use]
    pub fn run_id(&self, node: &NodeId) -> Option<&str> {
        self.health.get(node)?.run_id.as_deref()
    }

    /// Returns the lost replicas that are healthy again, and can return to service at once. The list is empty if the
    /// leader fills no replicas in this cluster, as with Redis servers.
    #[must_use]
    pub fn list_recovered_replicas(&self) -> Vec<NodeId> {
        let mut recovered = Vec::new();
        if !self.fills_replicas() {
            return recovered;
        }
        for (id, health) in &self.health {
            let shard = &self.shard_of(id).expect("every node is in a shard").value;
            // `ejected` means that an automatic failover, and not an operator, has marked the node as lost.
            let has_recovered = health.ejected && health.status == HealthStatus::Healthy && health.run_id.is_some();
            // The replica needs a primary in service, from which it is filled. It also waits while the running plan has
            // changed a node of this shard, because a rollback of that plan restores the earlier node states.
            if has_recovered && !self.is_drained(&shard.primary) && !self.changes_nodes_of(shard) {
                recovered.push(id.clone());
            }
        }
        recovered
    }

    /// Returns a replica that has all values of `shard`, and that can serve them now. Prefers one that is not drained.
    #[must_use]
    pub fn find_full_replica<'a>(&self, shard: &'a Shard) -> Option<&'a NodeId> {
        let is_ready = |id: &&NodeId| {
            self.has_all_values(id) && self.health_status(id) == HealthStatus::Healthy && !self.is_reserved(id)
        };
        shard.replicas.iter().filter(is_ready).min_by_key(|id| self.is_drained(id))
    }
}

/// Records the run IDs of the servers, and replaces each primary that has restarted. `Cluster::update_ownership` later
/// sees the changed run ID of a replica, and has it filled again.
pub(super) fn report_run_ids(cluster: &mut Cluster, context: &Context<'_>, run_ids: &[(Address, String)]) -> Outcome {
    let mut audit = Vec::new();
    let mut restarted = Vec::new();
    for (address, run_id) in run_ids {
        let Some(node) = cluster.find_at(address).cloned() else { continue };
        // A node gets its health record with its first reported status. Until then, its run ID is not stored.
        let Some(health) = cluster.health.get_mut(&node) else { continue };
        match health.run_id.replace(run_id.clone()) {
            None => audit.push(AuditEvent::RunIdRecorded { node }),
            Some(earlier) if earlier != *run_id => {
                audit.push(AuditEvent::NodeRestarted { node: node.clone() });
                restarted.push(node);
            }
            Some(_) => {}
        }
    }
    // A client does not ask the replicas after a miss on the primary, so an empty primary would hide their values.
    for node in &restarted {
        let mut shard = cluster.shard_of(node).expect("every node is in a shard").value.clone();
        if shard.primary != *node {
            continue;
        }
        // A replica that has restarted too is as empty as the primary.
        shard.replicas.retain(|replica| !restarted.contains(replica));
        if let Some(successor) = find_successor(cluster, &shard) {
            promote(cluster, &shard.id, node, successor, Some(context.now));
            let (from, to) = (node.clone(), successor.clone());
            audit.push(AuditEvent::FailoverObserved { shard: shard.id.clone(), from, to });
        }
    }
    Outcome { audit, ..Outcome::default() }
}

/// Chooses the replica of `shard` that takes over from its empty primary.
fn find_successor<'a>(cluster: &Cluster, shard: &'a Shard) -> Option<&'a NodeId> {
    if let Some(full) = cluster.find_full_replica(shard) {
        return Some(full);
    }
    // No replica is known to be complete, but any to which clients write has more values than the empty primary.
    // `fill_state` is `Some` for exactly those.
    let is_written = |id: &&NodeId| cluster.fill_state(id).is_some() && !cluster.is_reserved(id);
    // Prefer a replica whose fill has ended, for which `find_fill` returns `None`, the lowest key. For the others it
    // returns the ownership number. Those numbers only rise, so the lowest belongs to the fill that began first.
    shard.replicas.iter().filter(is_written).min_by_key(|id| cluster.find_fill(id))
}

/// Returns the nodes of [`Cluster::list_recovered_replicas`] to service.
pub(super) fn return_replicas(cluster: &mut Cluster) -> Outcome {
    let mut audit = Vec::new();
    for node in cluster.list_recovered_replicas() {
        set_node_state(cluster, &node, NodeState::Active);
        audit.push(AuditEvent::NodeRecovered { node });
    }
    Outcome { audit, ..Outcome::default() }
}
