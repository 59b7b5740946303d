//! Enforces the cluster scope of a token.

use std::slice;
use std::sync::Arc;

use crate::domain::{Node, Rejection};
use crate::state::{Change, Cluster, Op, State, Token};

impl State {
    /// Rejects an operation on the group, on a cluster outside the token's scope, or on the servers of such a cluster.
    pub(super) fn check_scope(&self, token: &Token, op: &Op) -> Result<(), Rejection> {
        let scope = &token.clusters;
        let forbidden = |action: &str| {
            let action = format!("{action}: the token is limited to clusters {scope}");
            Err(Rejection::Forbidden { role: token.role.to_string(), action })
        };
        if !scope.allows_resource(op.cluster()) {
            return forbidden(op.name());
        }
        let (Op::Change { changes, .. } | Op::Settle { changes, .. }) = op else { return Ok(()) };
        // A driver uses the same credentials for all clusters, so importing a server would give control over it.
        let is_protected =
            |other: &&Arc<Cluster>| !scope.allows(&other.name) && other.driver.capabilities().observes_nodes;
        for other in self.clusters.values().filter(is_protected) {
            let is_taken =
                |node: &&Node| other.nodes.contains_key(&node.id) || other.nodes.at(&node.host, node.port).is_some();
            if let Some(node) = changes.iter().flat_map(new_nodes).find(is_taken) {
                return forbidden(&format!("add server {node}, which belongs to another cluster"));
            }
        }
        Ok(())
    }
}

fn new_nodes(change: &Change) -> &[Node] {
    match change {
        Change::Import { nodes, .. } => nodes,
        Change::AddNode { node, .. } => slice::from_ref(node),
        _ => &[],
    }
}
