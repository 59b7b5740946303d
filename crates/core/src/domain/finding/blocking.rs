//! Decides which drift prevents which operation.
//!
//! *Drift* is a difference between the Redis nodes and the topology that slotkeeper has recorded, such as a slot with
//! two owners. Three operations ask [`Drift::blocks`] about each piece of drift: the start of a plan, the maintenance
//! of a node (during which it may be stopped), and the final check after all actions of a plan have run.
//!
//! Drift blocks an operation unless it is known to be harmless there. It never blocks the plan that repairs it, or else
//! it could never be repaired. [`PlanEffects`] therefore summarizes what a plan fixes and which nodes it relies on.
//!
//! `Drift` names the affected `node`, `shard` and `slots`, and its `remedy`, which is the advice for the operator. Its
//! code says what differs:
//!
//! - `Uncovered`: no node owns the slots. `TwoOwners` and `ForeignClaim`: several nodes do, or the wrong one.
//! - `OpenSlot` and `OpenAtReplica`: a primary or a replica has them marked `MIGRATING` or `IMPORTING`.
//! - `Disagreement`: a primary has an outdated view of their owner.
//! - `StaleAddress`, `MarkedFailed` and `MissingNode`: the peers have an old address for the node, flag it as failed
//!   although it runs, or do not know it.
//! - `UnknownNode`: the servers know a node that the topology lacks.
//! - `OtherNode`: another server answers at the node's address.
//! - `ReplicaElsewhere`: the node has the wrong role, or replicates the wrong primary.
//! - `Unreachable` and `UnhealthyNode`: the node cannot be queried, or it replies but is not healthy.
//! - `ClusterDown`: primaries reply to clients with `CLUSTERDOWN`.
//! - `StrayKeys`: the node has keys in slots that it does not own, where no client can read them.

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
    fn settles(&self, slots: &SlotSet) -> bool {
        slots.iter().all(|slot| self.repaired.contains(slot) || self.assigned.contains(slot))
    }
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
            FindingCode::ClusterDown => {
                if reconnects_nodes {
                    return false;
                }
                // `slots` has the unassigned slots. If there are none, the cluster is down for another reason, which no
                // change of slots would end.
                if self.slots.is_empty() {
                    return true;
                }
                // A plan may start if it repairs any slot, or if it gives an owner to all unassigned ones.
                plan.repaired.is_empty() && !plan.settles(&self.slots)
            }
            FindingCode::Uncovered => {
                // The advice to declare a node dead (`GiveUp`) shows that the primary of these slots is down. Promoting
                // one of its replicas covers them again.
                let has_successor = self.shard.as_ref().is_some_and(|shard| plan.promoted.contains(shard));
                let replaces_dead_owner = has_successor && matches!(self.remedy, Remedy::GiveUp { .. });
                !plan.settles(&self.slots) && !replaces_dead_owner
            }
            // An outdated view is corrected by gossip once the nodes reach each other, or by setting the owner again.
            FindingCode::Disagreement => !reconnects_nodes && !plan.settles(&self.slots),
            // Keys of these slots may be on the wrong node. Assigning an owner would not collect them, so only a repair
            // may start.
            FindingCode::TwoOwners | FindingCode::ForeignClaim | FindingCode::OpenSlot => {
                !self.slots.is_subset(&plan.repaired)
            }
            FindingCode::OtherNode => !self.is_about_any(&plan.met),
            FindingCode::ReplicaElsewhere => {
                // The advice to read the topology from the servers again (`Import`) shows that they hold data in places
                // that the topology lacks. This node may then have the last copy of keys that the plan gives up.
                let may_lose_last_copy = plan.abandons_keys && matches!(self.remedy, Remedy::Import(_));
                // A target with the wrong role is a replica, and cannot import keys.
                self.is_about_any(&plan.targets) || may_lose_last_copy
            }
            // Peers that do not know a node would never redirect clients to it.
            FindingCode::MissingNode => self.is_about_any(&plan.receivers) && !self.is_about_any(&plan.met),
            // Once promoted, the replica would redirect clients in a loop.
            FindingCode::OpenAtReplica => self.is_about_any(&plan.receivers),
            _ => true,
        }
    }

    fn is_about_any(&self, nodes: &BTreeSet<&NodeId>) -> bool {
        self.node.as_ref().is_some_and(|node| nodes.contains(node))
    }

    fn blocks_maintenance(&self, topology: &Topology) -> bool {
        match self.code() {
            // This blocks only if the flagged node is a primary, which its peers may be about to fail over.
            FindingCode::MarkedFailed => {
                topology.shards.iter().any(|shard| self.node.as_ref() == Some(&shard.primary.id))
            }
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

    fn blocks_completion(&self, topology: &Topology) -> bool {
        // The final check asks whether the primaries serve their slots. It ignores most drift of replicas, which serve
        // none, and of primaries that have been declared dead (`Lost`), which are not expected to.
        let mut live_shards = topology.shards.iter().filter(|shard| shard.primary.state != NodeState::Lost);
        let shard_of_primary = live_shards.clone().find(|shard| self.node.as_ref() == Some(&shard.primary.id));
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
