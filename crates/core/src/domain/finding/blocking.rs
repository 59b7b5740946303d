//! Decides which drift prevents which operation.
//!
//! The operations are the start of a plan, its final check, and a maintenance. [`FindingCode`](super::FindingCode)
//! explains the kinds of drift.

use std::collections::BTreeSet;

use crate::domain::{
    ActionKind, Drift, FindingCode, NodeId, NodeRepair, NodeState, PlanBody, Remedy, Shard, ShardId, SlotSet, Topology,
};

/// Something that drift can prevent.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'a> {
    /// The start of a plan.
    Start(&'a PlanEffects<'a>),
    /// The maintenance of a node.
    Maintenance(&'a Topology),
    /// The final check of a plan whose actions have produced this topology.
    Completion(&'a Topology),
}

impl Drift {
    /// Returns whether `operation` must wait until this finding is resolved. Drift blocks every operation for which it
    /// is not known to be harmless.
    #[must_use]
    pub fn blocks(&self, operation: Operation<'_>) -> bool {
        match operation {
            Operation::Start(effects) => self.blocks_start(effects),
            Operation::Maintenance(topology) => self.blocks_maintenance(topology),
            Operation::Completion(topology) => self.blocks_completion(topology),
        }
    }

    fn is_about(&self, node: &NodeId) -> bool {
        self.node.as_ref() == Some(node)
    }
}

/// Decides whether drift prevents the start of a plan.
///
/// Drift never blocks the plan that repairs it, or else it could never be repaired. The rules therefore read what the
/// plan fixes and which nodes it relies on.
impl Drift {
    fn blocks_start(&self, plan: &PlanEffects<'_>) -> bool {
        let reconnects_nodes = !plan.met.is_empty();
        match self.code() {
            // The plan check `reachable` judges unavailable nodes, because it knows which of them the plan needs. An
            // unknown node matters only if it claims slots, which is separate drift.
            FindingCode::Unreachable | FindingCode::UnknownNode | FindingCode::UnhealthyNode => false,
            // If the node receives a slot in which it has stray keys, a migration with `MIGRATE` would show them to
            // clients, and an atomic one would delete them.
            FindingCode::StrayKeys => self.is_about_any(&plan.targets) && !self.is_about_any(&plan.cleared),
            // During a repair, the leader reconnects all nodes, including those whose address changes after planning.
            FindingCode::StaleAddress => !plan.has_repairs,
            // Peers drop the `fail` flag once they reach the node again, so a plan that sends `CLUSTER MEET` may start.
            FindingCode::MarkedFailed => !reconnects_nodes,
            // Nodes that cannot reach each other also take the cluster down, so the same holds here.
            FindingCode::ClusterDown => !reconnects_nodes && !self.may_end_with_slot_changes(plan),
            FindingCode::Uncovered => !plan.gives_owners_to(&self.slots) && !self.has_dead_owner_replaced_by(plan),
            // An outdated view is corrected by gossip once the nodes reach each other, or by setting the owner again.
            FindingCode::Disagreement => !reconnects_nodes && !plan.gives_owners_to(&self.slots),
            // Keys of these slots may be on the wrong node. Assigning an owner would not collect them, so only a repair
            // may start.
            FindingCode::TwoOwners | FindingCode::ForeignClaim | FindingCode::OpenSlot => {
                !self.slots.is_subset(&plan.repaired)
            }
            FindingCode::OtherNode => !self.is_about_any(&plan.met),
            // A target with the wrong role is a replica, and cannot import keys.
            FindingCode::ReplicaElsewhere => self.is_about_any(&plan.targets) || self.may_have_last_copy(plan),
            // Peers that do not know a node would never redirect clients to it.
            FindingCode::MissingNode => self.is_about_any(&plan.receivers) && !self.is_about_any(&plan.met),
            // Once promoted, the replica would redirect clients in a loop.
            FindingCode::OpenAtReplica => self.is_about_any(&plan.receivers),
            _ => true,
        }
    }

    /// Returns whether the plan's changes of slots could end this `cluster-down`.
    fn may_end_with_slot_changes(&self, plan: &PlanEffects<'_>) -> bool {
        let unassigned = &self.slots;
        let is_down_for_another_reason = unassigned.is_empty();
        if is_down_for_another_reason {
            return false;
        }
        !plan.repaired.is_empty() || plan.gives_owners_to(unassigned)
    }

    /// Returns whether these uncovered slots belong to a dead primary, and the plan promotes one of its replicas.
    fn has_dead_owner_replaced_by(&self, plan: &PlanEffects<'_>) -> bool {
        // `GiveUp` is the advice to declare a node dead.
        let is_owner_down = matches!(self.remedy, Remedy::GiveUp { .. });
        is_owner_down && self.shard.as_ref().is_some_and(|shard| plan.promoted.contains(shard))
    }

    /// Returns whether this node may have the last copy of keys that the plan gives up.
    fn may_have_last_copy(&self, plan: &PlanEffects<'_>) -> bool {
        // `Import` is the advice to read the topology from the servers again.
        let has_data_outside_topology = matches!(self.remedy, Remedy::Import(_));
        plan.abandons_keys && has_data_outside_topology
    }

    fn is_about_any(&self, nodes: &BTreeSet<&NodeId>) -> bool {
        self.node.as_ref().is_some_and(|node| nodes.contains(node))
    }
}

/// What a plan fixes and what it relies on.
#[derive(Debug, Default)]
pub struct PlanEffects<'a> {
    /// Whether the plan repairs any slot or node.
    has_repairs: bool,
    /// The slots that lose their `MIGRATING` and `IMPORTING` flags and are given to their recorded owners.
    repaired: SlotSet,
    /// The slots that get an owner without a migration.
    assigned: SlotSet,
    /// The nodes that are introduced to their peers with `CLUSTER MEET`.
    met: BTreeSet<&'a NodeId>,
    /// The nodes whose stray keys are collected or deleted.
    cleared: BTreeSet<&'a NodeId>,
    /// The primaries to which keys migrate. These are a subset of `receivers`.
    targets: BTreeSet<&'a NodeId>,
    /// The nodes that begin to serve slots: primaries that receive some, with or without keys, and replicas to promote.
    receivers: BTreeSet<&'a NodeId>,
    /// The shards that get another primary.
    promoted: BTreeSet<&'a ShardId>,
    /// Whether slots are taken from a shard without their keys, as they are from a shard that has been declared dead.
    abandons_keys: bool,
}

impl<'a> PlanEffects<'a> {
    /// Reads the effects from the plan's actions.
    #[must_use]
    pub fn of(body: &'a PlanBody, shards: &'a [Shard]) -> Self {
        let mut effects = Self { has_repairs: body.has_repairs(), repaired: body.repaired_slots(), ..Self::default() };
        let find_primary = |id: &ShardId| shards.iter().find(|shard| shard.id == *id).map(|shard| &shard.primary);
        for action in &body.actions {
            let target = action.kind.target().and_then(find_primary);
            effects.receivers.extend(target);
            match &action.kind {
                ActionKind::MoveSlots { .. } => effects.targets.extend(target),
                ActionKind::AssignSlots { from, ranges, .. } => {
                    effects.abandons_keys |= from.is_some();
                    for range in ranges {
                        effects.assigned.insert_range(*range);
                    }
                }
                ActionKind::Promote { shard, to, .. } => {
                    effects.promoted.insert(shard);
                    effects.receivers.insert(to);
                }
                ActionKind::RepairNode { node, repair: NodeRepair::Meet } => _ = effects.met.insert(node),
                ActionKind::RepairNode { node, repair } if repair.clears_keys() => _ = effects.cleared.insert(node),
                _ => {}
            }
        }
        effects
    }

    /// Returns whether the plan repairs or assigns each of `slots`.
    fn gives_owners_to(&self, slots: &SlotSet) -> bool {
        slots.iter().all(|slot| self.repaired.contains(slot) || self.assigned.contains(slot))
    }
}

/// Decides whether drift fails the final check of a plan, after all its actions have run.
///
/// That check asks whether the primaries serve their slots. It ignores most drift of replicas, which serve none, and of
/// lost primaries, which are not expected to.
impl Drift {
    fn blocks_completion(&self, topology: &Topology) -> bool {
        let mut live_shards = topology.shards.iter().filter(|shard| shard.primary.state != NodeState::Lost);
        let shard_of_primary = live_shards.clone().find(|shard| self.is_about(&shard.primary.id));
        match self.code() {
            FindingCode::Uncovered => live_shards.any(|shard| self.shard.as_ref() == Some(&shard.id)),
            // `slots` has the slots that the plan leaves unassigned, which are expected to take the cluster down.
            // Without any, the outage has another cause.
            FindingCode::ClusterDown => self.slots.is_empty(),
            FindingCode::OpenSlot
            | FindingCode::Disagreement
            | FindingCode::MarkedFailed
            | FindingCode::StaleAddress => shard_of_primary.is_some(),
            // A primary without slots serves no clients, so it may be gone or have become a replica. Redis makes it one
            // by itself when it loses its last slot.
            FindingCode::Unreachable | FindingCode::OtherNode | FindingCode::ReplicaElsewhere => {
                shard_of_primary.is_some_and(|shard| topology.table.count_of(&shard.id) > 0)
            }
            // None of these says that a slot lacks its planned owner.
            FindingCode::UnhealthyNode
            | FindingCode::UnknownNode
            | FindingCode::MissingNode
            | FindingCode::OpenAtReplica
            | FindingCode::StrayKeys => false,
            _ => true,
        }
    }
}

/// Decides whether drift prevents a maintenance.
impl Drift {
    fn blocks_maintenance(&self, topology: &Topology) -> bool {
        match self.code() {
            // This blocks only if the flagged node is a primary, which its peers may be about to fail over.
            FindingCode::MarkedFailed => topology.shards.iter().any(|shard| self.is_about(&shard.primary.id)),
            // A maintenance has its own checks of the nodes that matter: each shard must keep a synchronized copy, and
            // a majority of the primaries must be up.
            FindingCode::StaleAddress
            | FindingCode::Uncovered
            | FindingCode::Unreachable
            | FindingCode::OtherNode
            | FindingCode::UnhealthyNode
            | FindingCode::ReplicaElsewhere
            | FindingCode::UnknownNode
            | FindingCode::MissingNode
            | FindingCode::Disagreement
            | FindingCode::OpenAtReplica => false,
            // This includes stray keys, which Valkey deletes in a switchover and at a restart.
            _ => true,
        }
    }
}
