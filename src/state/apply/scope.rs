//! Enforces the *scope* of a grant: a token can have its role for only some clusters. `State::authorize` calls
//! [`State::check_scope`] for each command of a token.
//!
//! It is not enough to compare the cluster's name. The controller uses the same Redis credentials for all clusters, so
//! a scoped user who could enter any address could make it change or erase another tenant's servers. A scoped role may
//! therefore add only servers whose identity the driver has verified, and that belong to no other cluster.
//!
//! The capability `observes_nodes` is true only for the driver `redis`.
//!
//! The leader's health *probe* of kind `redis` sends those credentials to the nodes of a cache. With the setting
//! `flush_on_return`, the leader erases a cache node when it recovers.

use slotkeeper_core::domain::{Grant, Policy, ProbeKind, Rejection};

use super::change::unverified_move;
use crate::state::{Change, Cluster, Op, State};

impl State {
    /// Rejects an operation that affects the whole controller group, a cluster outside the scope of `grant`, or the
    /// servers of such a cluster.
    pub(super) fn check_scope(&self, grant: &Grant, op: &Op) -> Result<(), Rejection> {
        let Grant { role, clusters: scope } = grant;
        let forbidden = |action: &str| {
            let action = format!("{action}: the role is limited to clusters {scope}");
            Err(Rejection::Forbidden { role: role.to_string(), action })
        };
        if !scope.allows_resource(op.cluster()) {
            return forbidden(op.name());
        }
        if !scope.is_all()
            && let Some(action) = self.find_unverified_servers(op)
        {
            return forbidden(action);
        }
        for other in self.clusters.values() {
            let is_foreign_redis_cluster = !scope.allows(&other.name) && other.driver.capabilities().observes_nodes;
            if !is_foreign_redis_cluster {
                continue;
            }
            for node in op.changes().iter().flat_map(Change::new_nodes) {
                if other.nodes.contains_key(&node.id) || other.nodes.at(&node.host, node.port).is_some() {
                    return forbidden(&format!("add server {node}, which belongs to another cluster"));
                }
            }
        }
        Ok(())
    }

    /// Describes the part of `op` that would make a driver connect to servers that it has not verified.
    fn find_unverified_servers(&self, op: &Op) -> Option<&'static str> {
        let existing = self.clusters.get(op.cluster()?);
        if let Op::CreateCluster { policy, .. } | Op::ConfigureCluster { policy: Some(policy), .. } = op
            && widens_server_access(existing.map(|cluster| &cluster.policy), policy)
        {
            return Some("enable the redis probe or flush_on_return");
        }
        // With `flush_on_return`, the leader erases a cache node's data when the node recovers. A cache server has no
        // identity to verify, so anyone who can choose an address could have an unrelated server erased.
        if let Some(cluster) = existing
            && cluster.policy.health.flush_on_return
            && op.changes().iter().any(|change| chooses_address(cluster, change))
        {
            return Some("choose node addresses while flush_on_return is enabled");
        }
        if matches!(op, Op::ImportTopology { .. }) {
            return Some("adopt the topology of another group");
        }
        if let Some(cluster) = existing
            && cluster.driver.capabilities().observes_nodes
        {
            return op.changes().iter().find_map(|change| match change {
                Change::Import { .. } => Some("adopt Redis servers"),
                _ => unverified_move(cluster, change).map(|_| "set an address that the driver could not verify"),
            });
        }
        // Drivers other than `redis` accept nodes without verifying them. After a switch to `redis`, the controller
        // would connect to those unverified servers.
        if let Op::CreateCluster { driver, .. } | Op::ConfigureCluster { driver: Some(driver), .. } = op
            && driver.capabilities().observes_nodes
        {
            return Some("select the redis driver");
        }
        None
    }
}

/// Returns whether the `new` policy makes the leader send its credentials to the nodes or erase them, and `old` did
/// not.
fn widens_server_access(old: Option<&Policy>, new: &Policy) -> bool {
    let sent_credentials = old.is_some_and(|old| old.health.probe == ProbeKind::Redis);
    let erased_nodes = old.is_some_and(|old| old.health.flush_on_return);
    (new.health.probe == ProbeKind::Redis && !sent_credentials) || (new.health.flush_on_return && !erased_nodes)
}

/// Returns whether `change` adds a node, or gives one an unverified address.
fn chooses_address(cluster: &Cluster, change: &Change) -> bool {
    !change.new_nodes().is_empty() || unverified_move(cluster, change).is_some()
}
