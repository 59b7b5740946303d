//! Orders the actions of a plan that repairs a damaged Redis Cluster.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{ActionKind, ActionState, NodeId, NodeRepair};

use super::Scheduler;

/// The stages of a plan that repairs a damaged cluster. A stage begins when all actions of the earlier ones are done.
///
/// Owners come first, because the servers migrate no key until every slot has a running owner. Moves come last, because
/// a slot that is still marked `MIGRATING` or `IMPORTING` cannot move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Give each slot a running owner.
    Owners,
    /// Close the slots that an earlier migration has left open.
    Slots,
    /// Collect or delete stray keys, which are on a node that does not own their slot.
    Keys,
    /// Turn the nodes that had stray keys into replicas again.
    Replicas,
    /// Send `CLUSTER FORGET` for dead nodes that are not in the recorded topology.
    Members,
    /// Move slots.
    Moves,
}

impl Stage {
    /// Returns the stage of an action, or `None` if it may run in any.
    pub fn of(kind: &ActionKind, stray_key_nodes: &BTreeSet<&NodeId>) -> Option<Self> {
        match kind {
            ActionKind::Promote { .. } | ActionKind::AssignSlots { .. } => Some(Self::Owners),
            ActionKind::RepairSlot { .. } => Some(Self::Slots),
            ActionKind::RepairNode { node, repair } => match repair {
                NodeRepair::Meet => None,
                NodeRepair::CollectKeys | NodeRepair::DiscardKeys => Some(Self::Keys),
                // `Reattach` makes a node a replica again. That would erase its stray keys, so they are dealt with
                // first.
                NodeRepair::Reattach if stray_key_nodes.contains(node) => Some(Self::Replicas),
                // This replica has no stray keys to lose, and may be needed early: with `min-replicas-to-write`, its
                // primary refuses the keys that a repair migrates to it until it has a replica.
                NodeRepair::Reattach => Some(Self::Slots),
                NodeRepair::Forget => Some(Self::Members),
            },
            ActionKind::MoveSlots { .. } => Some(Self::Moves),
            _ => None,
        }
    }

    /// Returns the first stage with an unfinished action, or `None` if the plan needs no such order.
    pub fn find_current(
        Scheduler { body, rollout, .. }: &Scheduler<'_>,
        stray_key_nodes: &BTreeSet<&NodeId>,
    ) -> Option<Self> {
        if !body.has_repairs() {
            return None;
        }
        let unfinished = body.actions.iter().filter(|action| rollout.state_of(action.id) != Some(ActionState::Done));
        unfinished.filter_map(|action| Self::of(&action.kind, stray_key_nodes)).min()
    }
}
