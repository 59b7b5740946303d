//! Decides whether a plan is small enough to need no approval.
//!
//! The size of a plan is a number of slots: those that it moves, and those that it puts at risk in other ways.

use std::collections::BTreeSet;

use crate::domain::{ActionKind, DriverKind, NodeId, PlanBody, Policy, SLOT_COUNT, ShardId};

impl Policy {
    /// Whether a plan's size is within `auto_approve_max_slots`. `shard_of` returns a node's shard before the plan.
    #[must_use]
    pub fn is_small<'a>(
        &self,
        body: &PlanBody,
        driver: DriverKind,
        shard_of: impl Fn(&NodeId) -> Option<&'a ShardId>,
    ) -> bool {
        // Unless the driver can query the nodes to verify a replica, a promotion could redirect a shard to any host.
        let promotes = body.actions.iter().any(|action| matches!(action.kind, ActionKind::Promote { .. }));
        if promotes && !driver.capabilities().observes_nodes {
            return false;
        }
        let mut size = count_affected_slots(body, shard_of);
        // A member of a Redis cluster can replicate any shard.
        let joins = body.actions.iter().any(|action| matches!(action.kind, ActionKind::Join { .. }));
        if joins {
            let largest_shard_slots = body.shards.iter().map(|shard| shard.before as usize).max().unwrap_or(0);
            size = size.max(largest_shard_slots);
        }
        self.auto_approve_max_slots.is_some_and(|limit| size <= limit as usize)
    }
}

/// Returns the number of slots that a plan moves, assigns or repairs, or of which it erases a copy. Removing a
/// node, or making it replicate another shard, erases a copy of the node's shard.
fn count_affected_slots<'a>(body: &PlanBody, shard_of: impl Fn(&NodeId) -> Option<&'a ShardId>) -> usize {
    let mut losing_a_copy = BTreeSet::new();
    for action in &body.actions {
        if let ActionKind::Remove { node } | ActionKind::SetReplicaOf { node, .. } = &action.kind {
            losing_a_copy.extend(shard_of(node));
        }
    }
    let mut slots = body.touched();
    if losing_a_copy.is_empty() {
        return slots;
    }
    for shard in body.shards.iter().filter(|shard| losing_a_copy.contains(&shard.id)) {
        // The slots that the shard gains or gives up are already counted.
        slots += shard.before.min(shard.after) as usize;
    }
    // A limit of zero must not let anyone reset or stop a server, even one without slots.
    slots.clamp(1, SLOT_COUNT)
}
