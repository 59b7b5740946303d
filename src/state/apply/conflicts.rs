//! Finds the actions of a plan that has not started which cannot run on the present cluster. Each `*_conflict` method
//! returns why something is impossible, or `None` if it is possible.

use slotkeeper_core::domain::{Action, ActionKind, NodeId, NodeRepair, Plan, ShardId, ShardState, SlotRange};

use super::role_simulator::RoleSimulator;
use crate::state::Cluster;

impl Cluster {
    /// Describes each action of `plan` that cannot run on the current cluster.
    pub(super) fn action_conflicts(&self, plan: &Plan) -> Vec<String> {
        let changes_role =
            |action: &Action| matches!(action.kind, ActionKind::Promote { .. } | ActionKind::SetReplicaOf { .. });
        // The simulator indexes every node, so it is built only for a plan that needs it.
        let mut roles = plan.body.actions.iter().any(changes_role).then(|| RoleSimulator::of(self));
        // A plan that gives up a dead shard assigns its slots to others, and can then repair one of those slots.
        let reassigned = plan.body.reassigned_slots();
        let mut conflicts = Vec::new();
        for action in &plan.body.actions {
            // Such a repair expects the owner that the plan itself assigns, and not the present one.
            if let ActionKind::RepairSlot { slot, owner } = &action.kind
                && reassigned.get(slot) == Some(&owner)
            {
                continue;
            }
            if let Some(reason) = self.action_conflict(action, roles.as_mut()) {
                let id = action.id;
                conflicts.push(format!("{id}: {reason}"));
            }
        }
        conflicts
    }

    /// Describes why one action cannot run. `roles` is set if the plan has role changes, and records each one that is
    /// possible, so the actions must be passed in plan order.
    fn action_conflict<'a>(&'a self, action: &'a Action, roles: Option<&mut RoleSimulator<'a>>) -> Option<String> {
        match &action.kind {
            ActionKind::Join { node, replica_of } => self.join_conflict(node, replica_of.as_ref()),
            ActionKind::Remove { node } => (!self.has_joined(node)).then(|| format!("node {node} is not a member")),
            ActionKind::MoveSlots { from, to, ranges } => self
                .target_conflict(to)
                .or_else(|| self.owner_conflict(ranges, Some(from)))
                .or_else(|| self.pin_conflict(ranges, from)),
            ActionKind::AssignSlots { from, to, ranges } => self
                .target_conflict(to)
                .or_else(|| self.owner_conflict(ranges, from.as_ref()))
                .or_else(|| from.as_ref().and_then(|from| self.loss_conflict(from))),
            ActionKind::Promote { shard, from, to } => roles?.promote(shard, from, to),
            ActionKind::SetReplicaOf { node, shard } => roles?.move_replica(node, shard),
            ActionKind::RepairNode { node, repair } => match (repair, self.shard_of(node)) {
                // The servers may forget only a node that is not in the topology. Any other repair needs its node
                // there.
                (NodeRepair::Forget, shard) => shard.map(|_| format!("node {node} is in the topology")),
                (_, None) => Some(format!("node {node} does not exist")),
                (_, Some(_)) => None,
            },
            ActionKind::RepairSlot { owner, .. } if !self.shards.contains_key(owner) => {
                Some(format!("shard {owner} does not exist"))
            }
            // A repair may assign an unassigned slot to any shard.
            ActionKind::RepairSlot { slot, .. } if self.table.owner(*slot).is_none() => None,
            ActionKind::RepairSlot { slot, owner } => self.owner_conflict(&[SlotRange::single(*slot)], Some(owner)),
        }
    }

    /// Checks that `node` is waiting to join, as a replica of `replica_of` or else as a primary.
    fn join_conflict(&self, node: &NodeId, replica_of: Option<&ShardId>) -> Option<String> {
        let Some(shard) = self.shard_of(node).map(|shard| &shard.value) else {
            return Some(format!("node {node} does not exist"));
        };
        if self.has_joined(node) {
            return Some(format!("node {node} has already joined"));
        }
        let follows = if shard.primary == *node { None } else { Some(&shard.id) };
        if follows != replica_of {
            return Some(format!("node {node} has another role, in shard {}", shard.id));
        }
        None
    }

    /// Checks that shard `to` can receive slots.
    fn target_conflict(&self, to: &ShardId) -> Option<String> {
        match self.shards.get(to) {
            None => Some(format!("shard {to} does not exist")),
            Some(shard) if shard.value.state == ShardState::Draining => Some(format!("shard {to} is draining")),
            Some(_) => None,
        }
    }

    /// Checks that all slots in `ranges` belong to `owner`, or are unassigned if that is `None`.
    fn owner_conflict(&self, ranges: &[SlotRange], owner: Option<&ShardId>) -> Option<String> {
        let name = |shard: Option<&ShardId>| {
            shard.map_or_else(|| "unassigned".to_owned(), |id| format!("owned by shard {id}"))
        };
        let mut slots = ranges.iter().flat_map(|range| range.slots());
        let other = slots.find(|slot| self.table.owner(*slot) != owner)?;
        Some(format!(
            "slot {other} is {}, but the plan expects it to be {}",
            name(self.table.owner(other)),
            name(owner)
        ))
    }

    /// Checks that no slot in `ranges` is *pinned*, which means that an operator has tied it to shard `from`.
    fn pin_conflict(&self, ranges: &[SlotRange], from: &ShardId) -> Option<String> {
        let pinned = &self.shards.get(from)?.value.pinned;
        let slot = ranges.iter().flat_map(|range| range.slots()).find(|slot| pinned.contains(*slot))?;
        Some(format!("slot {slot} is pinned to shard {from}"))
    }

    /// Describes a node of shard `from` that is not lost, if there is one. Such a node may still have the data, so the
    /// shard's slots must not be reassigned without migrating their keys.
    fn loss_conflict(&self, from: &ShardId) -> Option<String> {
        let shard = &self.shards.get(from)?.value;
        let survivor = shard.nodes().find(|node| self.may_hold_data(node))?;
        let role = if *survivor == shard.primary { "primary" } else { "replica" };
        Some(format!("the {role} {survivor} of shard {from} is not lost"))
    }

    /// Simulates the role changes among `kinds` in order and describes the first one that is impossible.
    #[must_use]
    pub fn role_conflict<'a>(&'a self, kinds: impl IntoIterator<Item = &'a ActionKind>) -> Option<String> {
        let mut roles = RoleSimulator::of(self);
        kinds.into_iter().find_map(|kind| match kind {
            ActionKind::Promote { shard, from, to } => roles.promote(shard, from, to),
            ActionKind::SetReplicaOf { node, shard } => roles.move_replica(node, shard),
            _ => None,
        })
    }
}
