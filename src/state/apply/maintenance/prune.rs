//! Adapts each *maintenance*, which reserves nodes for a restart, to the nodes and plans that a command has changed.

use slotkeeper_core::domain::{Address, MaintenanceState};

use crate::state::{AuditEvent, Change, Cluster};

impl Cluster {
    /// Drops removed nodes from each maintenance. Ends a maintenance that has no node left, that has restored its
    /// primaries, or whose plan has ended without success before it was granted.
    ///
    /// This runs after every command that changes the cluster.
    pub(in crate::state::apply) fn prune_maintenance(&mut self) -> Vec<AuditEvent> {
        self.reserve_rejoining_nodes();
        let mut events = Vec::new();
        self.maintenance.retain_mut(|maintenance| {
            maintenance.nodes.retain(|node| self.nodes.contains_key(node));
            maintenance.former_primaries.retain(|node| self.nodes.contains_key(node));
            let plan = maintenance.plan.as_ref().and_then(|id| self.plans.get(id)).map(|record| record.state);
            let final_plan_state = plan.filter(|state| !state.can_act());
            let is_over = match (maintenance.state, final_plan_state) {
                // After a successful switchover, the maintenance stays, and the caller's next request is granted.
                (MaintenanceState::Requested, Some(state)) => !state.has_succeeded(),
                (MaintenanceState::Restoring, Some(_)) => true,
                _ => false,
            };
            let has_ended = is_over || maintenance.nodes.is_empty();
            if has_ended {
                events.push(AuditEvent::MaintenanceEnded { target: maintenance.key.target.clone(), forced: false });
            }
            !has_ended
        });
        events
    }

    /// If the running plan takes a server back under a new node ID, adds that ID wherever a maintenance has the old
    /// one. Otherwise the server would leave its maintenance when the plan removes the old node.
    fn reserve_rejoining_nodes(&mut self) {
        let Some(record) = self.active_plan().cloned() else { return };
        if !self.is_for_maintenance(&record.plan.id) {
            return;
        }
        for new in record.derivation.changes.iter().flat_map(Change::new_nodes) {
            // The old and the new node have the same address, which the state does not allow. The old one is therefore
            // stored under a placeholder address until its removal, and this finds it there.
            let Some(old) = self.find_replaced_at(&Address::from(new)).cloned() else { continue };
            for maintenance in &mut self.maintenance {
                for nodes in [&mut maintenance.nodes, &mut maintenance.former_primaries] {
                    if nodes.contains(&old) {
                        nodes.insert(new.id.clone());
                    }
                }
            }
        }
    }
}
