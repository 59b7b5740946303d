//! Keeps a plan from relying on a node that a *maintenance* has reserved, because an operator may stop such a node.

use slotkeeper_core::domain::{ActionKind, NodeState, PlanBody, ShardId};

use crate::state::Cluster;

impl Cluster {
    /// Returns why a plan must not run during the present maintenances, or `None` if it may. A plan must not need a
    /// reserved node. Nor may it take another node out of that node's shard, which has one copy of the data fewer
    /// already.
    #[must_use]
    pub fn find_maintenance_conflict(&self, body: &PlanBody) -> Option<String> {
        if self.maintenance.is_empty() {
            return None;
        }
        let conflict = body.actions.iter().find_map(|action| self.find_needed_reserved_node(&action.kind));
        conflict.or_else(|| self.find_leaving_copy(body))
    }

    /// Describes a node that `action` needs, but that is in maintenance and may therefore be down.
    fn find_needed_reserved_node(&self, action: &ActionKind) -> Option<String> {
        let primary_of = |shard: &ShardId| Some(&self.shards.get(shard)?.value.primary);
        // `needed` has up to two nodes that must be running, and `task` completes the message.
        let (needed, task) = match action {
            // In a cache cluster (memcached or standalone Redis), even a reserved replica may replace a primary that
            // was declared dead. The slots would otherwise have no server at all.
            ActionKind::Promote { from, .. } if self.is_lost(from) && self.driver.capabilities().caches_values => {
                return None;
            }
            ActionKind::Promote { to, .. } => ([Some(to), None], "be promoted"),
            ActionKind::MoveSlots { from, to, .. } => ([primary_of(to), primary_of(from)], "move slots"),
            ActionKind::AssignSlots { to, .. } => ([primary_of(to), None], "receive slots"),
            ActionKind::SetReplicaOf { node, shard } => ([Some(node), primary_of(shard)], "change its replication"),
            ActionKind::Join { replica_of, .. } => ([replica_of.as_ref().and_then(primary_of), None], "get a replica"),
            ActionKind::Remove { .. } | ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } => return None,
        };
        let node = needed.into_iter().flatten().find(|node| self.is_reserved(node))?;
        // In the cluster that a rollout will leave, a maintenance can still name a node that is gone.
        Some(format!("{} is in maintenance and cannot {task}", self.nodes.get(node)?.value))
    }

    /// Describes a node that the plan takes out of a shard while another node of that shard stays in maintenance.
    fn find_leaving_copy(&self, body: &PlanBody) -> Option<String> {
        for action in &body.actions {
            let (node, new_shard) = match &action.kind {
                ActionKind::Remove { node } => (node, None),
                ActionKind::SetReplicaOf { node, shard } => (node, Some(shard)),
                _ => continue,
            };
            let Some(shard) = self.shard_of(node).map(|shard| &shard.value) else { continue };
            let stays_in_shard = new_shard == Some(&shard.id);
            let copy = &self.nodes[node].value;
            // No maintenance relies on a node that is lost or in maintenance itself.
            if stays_in_shard || copy.state == NodeState::Lost || self.is_reserved(node) {
                continue;
            }
            // A reserved node that the plan removes too needs no protection.
            for other in shard.nodes() {
                if self.is_reserved(other) && body.removed_nodes().all(|removed| removed != other) {
                    let reserved = &self.nodes[other].value;
                    return Some(format!("{copy} cannot leave its shard while {reserved} is in maintenance"));
                }
            }
        }
        None
    }
}
