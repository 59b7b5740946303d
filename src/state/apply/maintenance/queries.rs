//! Looks up maintenances. A *maintenance* reserves some nodes, so that an operator or a script may stop them.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{Maintenance, MaintenanceKey, MaintenanceState, MaintenanceTarget, NodeId, Rejection};

use crate::state::{Cluster, PlanRecord};

impl Cluster {
    /// Returns the maintenance that has this key.
    #[must_use]
    pub fn maintenance_of(&self, key: &MaintenanceKey) -> Option<&Maintenance> {
        self.maintenance.iter().find(|maintenance| maintenance.key == *key)
    }

    /// Returns the target that identifies the maintenance of `target`. If a server has rejoined with a new node ID, its
    /// maintenance is still stored under the old one.
    #[must_use]
    pub fn resolve_maintenance_target(&self, target: MaintenanceTarget) -> MaintenanceTarget {
        let MaintenanceTarget::Node(id) = &target else { return target };
        for maintenance in &self.maintenance {
            if matches!(maintenance.key.target, MaintenanceTarget::Node(_)) && maintenance.nodes.contains(id) {
                return maintenance.key.target.clone();
            }
        }
        target
    }

    /// Returns the plan of the maintenance that has this key, if that plan is open or running.
    #[must_use]
    pub fn maintenance_plan(&self, key: &MaintenanceKey) -> Option<&Arc<PlanRecord>> {
        self.plans.get(self.maintenance_of(key)?.plan.as_ref()?).filter(|record| record.state.can_act())
    }

    /// Returns the nodes that are in any maintenance.
    #[must_use]
    pub fn reserved_nodes(&self) -> BTreeSet<NodeId> {
        self.maintenance.iter().flat_map(Maintenance::reserved_nodes).cloned().collect()
    }

    /// Whether the node is in a maintenance that is requested or granted.
    #[must_use]
    pub fn is_reserved(&self, node: &NodeId) -> bool {
        let is_reserving = |maintenance: &&Maintenance| maintenance.state != MaintenanceState::Restoring;
        self.maintenance.iter().filter(is_reserving).any(|maintenance| maintenance.nodes.contains(node))
    }

    /// Whether the node is the primary of a shard that owns slots.
    #[must_use]
    pub fn serves_slots(&self, node: &NodeId) -> bool {
        self.shard_of(node)
            .is_some_and(|shard| shard.value.primary == *node && self.table.count_of(&shard.value.id) > 0)
    }

    /// Whether an outage of the node is no cause for alarm. That holds for a node in maintenance, unless the servers
    /// have elected it as a primary meanwhile.
    #[must_use]
    pub fn may_be_down(&self, node: &NodeId) -> bool {
        self.is_reserved(node) && !self.serves_slots(node)
    }

    /// Returns the nodes that the maintenance with this key would have after a request to begin it.
    ///
    /// # Errors
    /// Fails if there are none.
    pub fn select_maintenance_nodes(&self, key: &MaintenanceKey) -> Result<BTreeSet<NodeId>, Rejection> {
        let target = &key.target;
        let existing = self.maintenance_of(key);
        let covered = self.nodes.values().map(|node| &node.value).filter(|node| target.covers(node));
        let mut nodes: BTreeSet<NodeId> =
            covered.map(|node| node.id.clone()).filter(|id| self.has_joined(id)).collect();
        // A repeated request keeps the nodes that it has reserved earlier, even if the target no longer covers them.
        nodes.extend(existing.iter().flat_map(|existing| &existing.nodes).cloned());
        if nodes.is_empty() { Err(Rejection::not_found(target.kind(), &target.name())) } else { Ok(nodes) }
    }
}
