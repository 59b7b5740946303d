//! Restarts of the memcached servers of a shard with replicas. See decision 0020.
//!
//! Clients write to every node of such a shard, so a change of its roles needs no command and loses nothing.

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

    /// Returns the replicas that a failover has marked as lost, and that can return without a plan. They get a new
    /// ownership number, so their old values are never read.
    #[must_use]
    pub fn list_recovered_replicas(&self) -> Vec<NodeId> {
        let mut recovered = Vec::new();
        if !self.fills_replicas() {
            return recovered;
        }
        for (id, health) in &self.health {
            let shard = &self.shard_of(id).expect("every node is in a shard").value;
            let has_recovered = health.ejected && health.status == HealthStatus::Healthy && health.run_id.is_some();
            // A rollback of a plan that is still running would restore the states that the plan has found.
            if has_recovered && !self.is_drained(&shard.primary) && !self.changes_nodes_of(shard) {
                recovered.push(id.clone());
            }
        }
        recovered
    }

    /// Returns a replica that has all values of `shard`, and that can serve them now.
    #[must_use]
    pub fn find_full_replica<'a>(&self, shard: &'a Shard) -> Option<&'a NodeId> {
        let is_ready = |id: &&NodeId| {
            self.has_all_values(id) && self.health_status(id) == HealthStatus::Healthy && !self.is_reserved(id)
        };
        shard.replicas.iter().filter(is_ready).min_by_key(|id| self.is_drained(id))
    }
}

/// Records the processes of the servers. A replica whose process has changed gets a new number, and is filled again.
pub(super) fn report_run_ids(cluster: &mut Cluster, context: &Context<'_>, run_ids: &[(Address, String)]) -> Outcome {
    let mut audit = Vec::new();
    let mut restarted = Vec::new();
    for (address, run_id) in run_ids {
        let Some(node) = cluster.find_at(address).cloned() else { continue };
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
    for node in &restarted {
        let mut shard = cluster.shard_of(node).expect("every node is in a shard").value.clone();
        shard.replicas.retain(|replica| !restarted.contains(replica));
        // A miss on the primary is final for a client, so an empty primary would hide the values of its replicas.
        // A replica that is still being filled has more of them than the primary.
        let successor = cluster.find_full_replica(&shard).or_else(|| {
            let is_serving = |id: &&NodeId| cluster.fill_state(id).is_some() && !cluster.is_reserved(id);
            shard.replicas.iter().filter(is_serving).min_by_key(|id| cluster.find_fill(id))
        });
        if let Some(successor) = successor.filter(|_| shard.primary == *node) {
            promote(cluster, &shard.id, node, successor, Some(context.now));
            let (from, to) = (node.clone(), successor.clone());
            audit.push(AuditEvent::FailoverObserved { shard: shard.id.clone(), from, to });
        }
    }
    Outcome { audit, ..Outcome::default() }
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
