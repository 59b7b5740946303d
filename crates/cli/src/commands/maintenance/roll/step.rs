//! One step of `slotkeeper maintenance roll`, which restarts a cluster's nodes with the user's shell command.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{MaintenanceTarget, NodeId};
use slotkeeper_core::wire::{NodeRole, NodeView};

/// The nodes that one run of the shell command restarts: one node, or all nodes of one host.
pub(super) struct RollStep {
    /// What the step reserves at the controller while the nodes restart.
    pub target: MaintenanceTarget,
    /// Not empty.
    pub nodes: Vec<NodeView>,
}

impl RollStep {
    pub(super) fn ids(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().map(|node| node.id.clone()).collect()
    }

    pub(super) fn count_primaries(&self) -> usize {
        self.nodes.iter().filter(|node| node.role == NodeRole::Primary).count()
    }

    /// Returns a phrase such as `replica 10.0.0.1:6379` or `host 10.0.0.1`.
    pub(super) fn title(&self) -> String {
        match &self.target {
            MaintenanceTarget::Node(_) => format!("{} {}", self.nodes[0].role.as_str(), self.nodes[0].address),
            target => target.to_string(),
        }
    }

    /// Fills in the placeholders. Their values have been validated, and contain no character that a shell interprets
    /// other than the brackets of an IPv6 address.
    pub(super) fn expand(&self, command: &str) -> String {
        let node = &self.nodes[0];
        command
            .replace("{host}", node.address.host.as_str())
            .replace("{port}", &node.address.port.to_string())
            .replace("{address}", &node.address.to_string())
            .replace("{id}", node.id.as_str())
    }
}
