//! Enforces the cluster scope of a role.
//!
//! The Redis driver uses the same credentials for all clusters. A role that is limited to some clusters may therefore
//! add only servers whose identity the driver has verified and that belong to no other cluster.

use std::sync::Arc;

use slotkeeper_core::domain::{Grant, Node, Policy, ProbeKind, Rejection};

use super::change::unverified_move;
use crate::state::{Change, Cluster, Op, State};

impl State {
    /// Restricts a grant that is limited to some clusters.
    /// Rejects operations that affect the whole controller group, a
    /// cluster outside the scope, or the servers of such a cluster.
    pub(super) fn check_scope(&self, grant: &Grant, op: &Op) -> Result<(), Rejection> {
        let Grant { role, clusters: scope } = grant;
        let forbidden = |action: &str| {
            let action = format!("{action}: the role is limited to clusters {scope}");
            Err(Rejection::Forbidden { role: role.to_string(), action })
        };
        if !scope.allows_resource(op.cluster()) {
            return forbidden(op.name());
        }
        if let Some(action) = self.find_unverified_servers(op).filter(|_| !scope.is_all()) {
            return forbidden(action);
        }
        let is_protected =
            |other: &&Arc<Cluster>| !scope.allows(&other.name) && other.driver.capabilities().observes_nodes;
        for other in self.clusters.values().filter(is_protected) {
            let is_taken =
                |node: &&Node| other.nodes.contains_key(&node.id) || other.nodes.at(&node.host, node.port).is_some();
            if let Some(node) = op.changes().iter().flat_map(Change::new_nodes).find(is_taken) {
                return forbidden(&format!("add server {node}, which belongs to another cluster"));
            }
        }
        Ok(())
    }

    /// Describes the part of `op` that would make a driver connect to servers that it has not verified.
    fn find_unverified_servers(&self, op: &Op) -> Option<&'static str> {
        if let Op::CreateCluster { name, policy, .. } | Op::ConfigureCluster { name, policy: Some(policy), .. } = op {
            let access = |policy: &Policy| (policy.health.probe == ProbeKind::Redis, policy.health.flush_on_return);
            let (had_credentials, had_flush) =
                self.clusters.get(name).map(|old| access(&old.policy)).unwrap_or_default();
            let (credentials, flush) = access(policy);
            if credentials && !had_credentials || flush && !had_flush {
                return Some("enable the redis probe or flush_on_return");
            }
        }
        let cluster = self.clusters.get(op.cluster()?);
        // With `flush_on_return`, the leader erases a cache node's data when the node recovers. A cache server has no
        // identity to verify, so anyone who can choose an address could have an unrelated server erased.
        if let Some(cluster) = cluster.filter(|cluster| cluster.policy.health.flush_on_return)
            && op
                .changes()
                .iter()
                .any(|change| !change.new_nodes().is_empty() || unverified_move(cluster, change).is_some())
        {
            return Some("choose node addresses while flush_on_return is enabled");
        }
        let cluster = cluster.filter(|cluster| cluster.driver.capabilities().observes_nodes);
        match (op, cluster) {
            (Op::ImportTopology { .. }, _) => Some("adopt the topology of another group"),
            // Drivers other than `redis` accept nodes without verifying them. After a switch to `redis`, the controller
            // would connect to those unverified servers.
            (Op::CreateCluster { driver, .. } | Op::ConfigureCluster { driver: Some(driver), .. }, None) => {
                driver.capabilities().observes_nodes.then_some("select the redis driver")
            }
            (_, Some(cluster)) => op.changes().iter().find_map(|change| match change {
                Change::Import { .. } => Some("adopt Redis servers"),
                _ => unverified_move(cluster, change).map(|_| "set an address that the driver could not verify"),
            }),
            _ => None,
        }
    }
}
