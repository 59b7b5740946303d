//! Verifies that a node's new address leads to the same server.

use futures::future::join;

use crate::controller::{Caller, Change, Cluster, Controller};
use crate::domain::{ClusterName, Node, Permission};
use crate::driver::NodeAdmin;
use crate::driver::nodes::Depth;

impl Controller {
    /// Marks an address change as verified if the driver finds the same server at the new address. The state machine
    /// decides whether the change needs this.
    pub(in crate::controller) async fn verify_address(&self, caller: &Caller, name: &ClusterName, change: &mut Change) {
        let changes_address = matches!(change, Change::SetNode { host, port, .. } if host.is_some() || port.is_some());
        let is_exempt = || caller.principal.role.may(Permission::Administer) && self.scope(&caller.principal).is_all();
        if !changes_address || is_exempt() || self.linearize().await.is_err() {
            return;
        }
        if let Ok(before) = self.cluster(name)
            && let Some(inspector) = self.inspector(before.driver)
            && let Ok(after) = before.with_changes(std::slice::from_ref(change))
            && let Change::SetNode { node, host, port, verified, .. } = change
        {
            let moved = &after.nodes[&*node].value;
            *verified = is_same_server(inspector.nodes(), &before, &after, moved).await;
            // Commit exactly the verified address, even if another request changes half of it first.
            (*host, *port) = (Some(moved.host.clone()), Some(moved.port));
        }
    }
}

/// Any server can claim a node id. Therefore another node must also know the node at the new address, or the old
/// address must lead to the same process.
async fn is_same_server(nodes: &dyn NodeAdmin, before: &Cluster, after: &Cluster, node: &Node) -> bool {
    let (before, after) = (before.topology(), after.topology());
    let (old, new) = join(nodes.survey(&before, Depth::Full), nodes.survey(&after, Depth::Full)).await;
    let Some(report) = new.report(&node.id) else { return false };
    let run_id = &report.facts.run_id;
    let is_same_process = !run_id.is_empty() && old.report(&node.id).is_some_and(|old| old.facts.run_id == *run_id);
    // An operator can add or redirect a node without slots, so only slot owners are trusted.
    let mut peers = after.shards.iter().filter(|shard| after.table.count_of(&shard.id) > 0);
    let is_known_there = peers.any(|peer| {
        let entry = new.report(&peer.primary.id).and_then(|report| report.view.node(&node.id));
        peer.primary.id != node.id
            && entry.is_some_and(|entry| entry.host.as_ref() == Some(&node.host) && entry.port == node.port)
    });
    report.view.myself().is_some_and(|me| me.id == node.id) && (is_same_process || is_known_there)
}
