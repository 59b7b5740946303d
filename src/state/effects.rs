//! Describes what a plan does to a cluster by one value, [`Effects`]. Every approval is decided on that value.
//!
//! A person's approval covers each plan of the same request whose effects lie within those that they were shown. The
//! policies that approve without a person are predicates on the same value, in `apply::approval`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    Ack, ActionKind, ActionState, Address, Check, Exposure, FindingCode, HealthStatus, NodeId, NodeRepair, NodeState,
    Plan, SLOT_COUNT, ShardId, ShardState, Slot, SlotSet, are_within,
};

use super::{Cluster, Edit, PlanRecord};

/// The shards that a plan leaves open to one failure, each with the reason.
pub type Exposures = BTreeMap<ShardId, Exposure>;

/// What a plan does.
#[derive(Debug)]
pub struct Effects<'a> {
    plan: &'a Plan,
    /// The slots that move with their data, by source and target.
    pub moved: BTreeMap<(&'a ShardId, &'a ShardId), SlotSet>,
    /// The slots that get an owner without their data, by the shard that is given up. `None` stands for no owner.
    pub given_up: BTreeMap<Option<&'a ShardId>, SlotSet>,
    /// The shards that get those slots.
    pub heirs: BTreeSet<&'a ShardId>,
    /// The servers that enter the cluster or return to it, even if they get no slot, each with its shard.
    pub admitted: BTreeMap<&'a NodeId, &'a ShardId>,
    /// The nodes whose copy is erased or abandoned, each with the shard that it then replicates, if it stays.
    pub erased: BTreeMap<&'a NodeId, Option<&'a ShardId>>,
    /// The former primary and the new one, by shard.
    pub promotions: BTreeMap<&'a ShardId, (&'a NodeId, &'a NodeId)>,
    /// The repaired slots, each with its owner.
    pub repaired_slots: BTreeMap<Slot, &'a ShardId>,
    /// The repairs of nodes.
    pub repaired_nodes: BTreeSet<(&'a NodeId, NodeRepair)>,
    /// The changes to the recorded nodes and shards.
    pub edits: &'a [Edit],
    /// The checks that need an acknowledgement.
    pub risks: Vec<&'a Check>,
}

/// The kind of effect in which a plan goes beyond one that was approved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Excess {
    /// It gives up other slots.
    Loss,
    /// It has another risk to acknowledge.
    Risk,
    /// It admits, erases, promotes or stops other servers.
    Servers,
    /// It moves other slots, or to other shards.
    Moves,
    /// It repairs other slots or nodes.
    Repairs,
    /// It makes other changes to nodes and shards.
    Edits,
    /// It has looser limits.
    Limits,
    /// It was made after a restore from a backup, or for another roll.
    Occasion,
}

impl<'a> Effects<'a> {
    /// Describes `plan`, whose start makes `edits`, and which gives up `abandoned_replicas` without an action.
    #[must_use]
    pub fn new(plan: &'a Plan, edits: &'a [Edit], abandoned_replicas: &'a [NodeId]) -> Self {
        let mut effects = Self {
            plan,
            moved: BTreeMap::new(),
            given_up: BTreeMap::new(),
            heirs: BTreeSet::new(),
            admitted: BTreeMap::new(),
            erased: abandoned_replicas.iter().map(|node| (node, None)).collect(),
            promotions: BTreeMap::new(),
            repaired_slots: BTreeMap::new(),
            repaired_nodes: BTreeSet::new(),
            edits,
            risks: plan.checks.iter().filter(|check| check.needs_ack).collect(),
        };
        let mut joining = BTreeSet::new();
        for action in &plan.body.actions {
            match &action.kind {
                ActionKind::MoveSlots { from, to, ranges } => {
                    let slots = effects.moved.entry((from, to)).or_default();
                    for range in ranges {
                        slots.insert_range(*range);
                    }
                }
                ActionKind::AssignSlots { from, to, ranges } => {
                    effects.heirs.insert(to);
                    let slots = effects.given_up.entry(from.as_ref()).or_default();
                    for range in ranges {
                        slots.insert_range(*range);
                    }
                }
                ActionKind::Join { node, .. } => _ = joining.insert(node),
                ActionKind::Remove { node } => _ = effects.erased.insert(node, None),
                ActionKind::SetReplicaOf { node, shard } => _ = effects.erased.insert(node, Some(shard)),
                ActionKind::Promote { shard, from, to } => _ = effects.promotions.insert(shard, (from, to)),
                ActionKind::RepairSlot { slot, owner } => _ = effects.repaired_slots.insert(*slot, owner),
                ActionKind::RepairNode { node, repair } => _ = effects.repaired_nodes.insert((node, *repair)),
            }
        }
        for (shard, nodes) in &plan.nodes {
            for node in nodes.iter().filter(|node| joining.contains(&node.id)) {
                effects.admitted.insert(&node.id, shard);
            }
        }
        for edit in edits {
            if let Edit::AddNode { node, shard, .. } = edit {
                effects.admitted.insert(node, shard);
            }
        }
        effects
    }

    /// Returns whether the plan only edits the records of known nodes and shards, and costs no shard a copy of its
    /// data. That needs no review, and so no plan.
    #[must_use]
    pub fn is_trivial(&self) -> bool {
        self.plan.body.actions.is_empty() && self.admitted.is_empty() && self.erased.is_empty() && self.risks.is_empty()
    }

    /// Returns whether any slot changes its owner or is repaired, or any node is repaired.
    #[must_use]
    pub fn touches_data(&self) -> bool {
        let has_repairs = !self.repaired_slots.is_empty() || !self.repaired_nodes.is_empty();
        has_repairs || !self.moved.is_empty() || !self.given_up.is_empty()
    }

    /// Returns the size of the plan: the number of slots that it moves, assigns or repairs, or puts at risk otherwise.
    #[must_use]
    pub fn count_slots(&self) -> usize {
        let body = &self.plan.body;
        let mut slots = body.touched();
        for shard in &body.shards {
            let mut nodes = self.plan.nodes.get(&shard.id).into_iter().flatten();
            if nodes.any(|node| self.erased.contains_key(&node.id)) {
                // The slots that the shard gains or gives up are already counted.
                slots += shard.before.min(shard.after) as usize;
            }
        }
        if !self.admitted.is_empty() {
            // A new server can replicate any shard of a Redis cluster, and inherit the slots of any other in a
            // failover.
            let largest_shard = body.shards.iter().map(|shard| shard.before as usize).max().unwrap_or(0);
            slots = slots.max(largest_shard);
        }
        // A limit of zero must not let anyone admit, reset or stop a server, even one without slots.
        let changes_servers = !self.admitted.is_empty() || !self.erased.is_empty();
        slots.clamp(usize::from(changes_servers), SLOT_COUNT)
    }

    /// Returns the gravest way in which these effects go beyond those that were `shown` to a reviewer.
    #[must_use]
    pub fn find_excess(&self, shown: &Self, compares_windows: bool) -> Option<Excess> {
        let (new, old) = (self.plan, shown.plan);
        // `within` lowers each limit to that of `old`, so equality means that none was higher. A shorter overlap leaves
        // cache clients less time to read from the previous owner, so it is looser.
        let is_as_strict = new.limits.within(&old.limits) == new.limits
            && new.limits.overlap_ms >= old.limits.overlap_ms
            && (!compares_windows || are_within(&new.limits.windows, &old.limits.windows));
        // While a dead shard's replacement is reviewed, a rollout can move other slots, and a refresh then divides
        // those of the dead shard differently. If that voided the approval, the outage would last for another review.
        let may_inherit = |heir: &&ShardId| old.body.shards.iter().any(|shard| shard.id == **heir && shard.after > 0);

        if new.base.version.generation != old.base.version.generation || new.intent.roll != old.intent.roll {
            Some(Excess::Occasion)
        } else if !are_slots_within(&self.given_up, &shown.given_up) {
            Some(Excess::Loss)
        } else if new.has_risks_beyond(old) {
            Some(Excess::Risk)
        } else if !self.are_servers_within(shown) {
            Some(Excess::Servers)
        } else if !are_slots_within(&self.moved, &shown.moved) || !self.heirs.iter().all(may_inherit) {
            Some(Excess::Moves)
        } else if !is_submap(&self.repaired_slots, &shown.repaired_slots)
            || !self.repaired_nodes.is_subset(&shown.repaired_nodes)
        {
            Some(Excess::Repairs)
        } else if self.edits != shown.edits && !self.edits.iter().all(|edit| shown.edits.contains(edit)) {
            Some(Excess::Edits)
        } else if !is_as_strict {
            Some(Excess::Limits)
        } else {
            None
        }
    }

    fn are_servers_within(&self, shown: &Self) -> bool {
        let (new, old) = (self.plan, shown.plan);
        let shown_removals: BTreeSet<_> = old.list_removals().collect();
        is_submap(&self.admitted, &shown.admitted)
            && is_submap(&self.erased, &shown.erased)
            && is_submap(&self.promotions, &shown.promotions)
            && new.list_removals().all(|node| shown_removals.contains(node))
            && (old.intent.shutdown || !new.intent.shutdown)
            && has_same_servers(new, old)
    }

    /// Returns the address that `node` has in the plan.
    #[must_use]
    pub fn find_address(&self, node: &NodeId) -> Option<&'a Address> {
        let mut nodes = self.plan.nodes.values().flatten();
        nodes.find(|known| known.id == *node).map(|known| &known.address)
    }
}

fn is_submap<K: Ord, V: PartialEq>(part: &BTreeMap<K, V>, whole: &BTreeMap<K, V>) -> bool {
    part.iter().all(|(key, value)| whole.get(key) == Some(value))
}

fn are_slots_within<K: Ord>(part: &BTreeMap<K, SlotSet>, whole: &BTreeMap<K, SlotSet>) -> bool {
    part.iter().all(|(key, slots)| whole.get(key).is_some_and(|shown| slots.is_subset(shown)))
}

/// Returns whether each node ID means the same server in both plans. A Redis server reports its own ID, which
/// identifies it at any address. With other drivers the ID is only a label, so the addresses must match.
fn has_same_servers(new: &Plan, old: &Plan) -> bool {
    let addresses: BTreeMap<_, _> = old.nodes.values().flatten().map(|node| (&node.id, &node.address)).collect();
    let mut nodes = new.nodes.values().flatten();
    new.driver.capabilities().observes_nodes
        || nodes.all(|node| addresses.get(&node.id).is_none_or(|address| **address == node.address))
}

/// Completes the sentence "The plan ...".
impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Loss => "gives up other slots",
            Self::Risk => "has another risk",
            Self::Servers => "changes other servers",
            Self::Moves => "moves other slots",
            Self::Repairs => "makes other repairs",
            Self::Edits => "makes other changes to nodes or shards",
            Self::Limits => "has looser limits",
            Self::Occasion => "follows a restore or belongs to another roll",
        })
    }
}

impl PlanRecord {
    /// Returns what the plan does.
    #[must_use]
    pub fn effects(&self) -> Effects<'_> {
        Effects::new(&self.plan, &self.edits, &self.derivation.abandoned_replicas)
    }
}

impl Cluster {
    /// Returns the replicas whose copy `plan` gives up without an action, by draining them, declaring them lost or
    /// removing them. No server is touched, but none of them can take over afterwards. The cluster must have the
    /// changes of the plan.
    ///
    /// The leader gives up only what fails its probes. Redis nodes leave through an action, and cannot be declared lost
    /// while they run.
    #[must_use]
    pub fn list_abandoned_replicas(&self, plan: &Plan) -> Vec<NodeId> {
        let capabilities = self.driver.capabilities();
        let has_copies = capabilities.moves_data || capabilities.caches_values;
        if !has_copies || capabilities.observes_nodes || plan.author.is_system() {
            return Vec::new();
        }
        let mut leaving: BTreeSet<_> = plan.intent.remove.iter().collect();
        let is_inactive = |id: &&NodeId| self.nodes.get(*id).is_some_and(|node| node.value.state != NodeState::Active);
        leaving.extend(self.undo.states.keys().filter(is_inactive));
        leaving.into_iter().filter(|node| self.was_useful_replica(node)).cloned().collect()
    }

    /// Returns whether `node` could have taken over its shard's slots before the changes in the undo log.
    fn was_useful_replica(&self, node: &NodeId) -> bool {
        let Some(shard) = self.shard_of(node).map(|shard| &shard.value) else { return false };
        let former_state = self.undo.states.get(node).unwrap_or(&self.nodes[node].value.state);
        let keeps_slots = shard.state == ShardState::Active && self.table.count_of(&shard.id) > 0;
        keeps_slots
            && shard.primary != *node
            && self.has_joined(node)
            && *former_state != NodeState::Lost
            && self.health_status(node) != HealthStatus::Unhealthy
    }

    /// Returns whether `plan` does nothing but declare `abandoned_replicas` lost. A rollout can be waiting for them, so
    /// such a plan is urgent.
    #[must_use]
    pub fn only_declares_loss(&self, plan: &Plan, abandoned_replicas: &[NodeId]) -> bool {
        let are_all_lost = abandoned_replicas.iter().all(|node| self.is_lost(node));
        plan.body.actions.is_empty() && !abandoned_replicas.is_empty() && are_all_lost && !self.changes_shares()
    }

    /// Returns the shards that the remaining actions of `record` would leave open to one failure, by erasing one of
    /// their copies or by moving data to them. The cluster must have the changes of the plan.
    ///
    /// This is the one effect that can grow while the plan stays the same. Suppose that the plan removes one of a
    /// shard's two replicas, and that the other is given up meanwhile. The same action now erases the last one.
    #[must_use]
    pub fn list_exposures(&self, record: &PlanRecord, acks: &BTreeSet<Ack>) -> Exposures {
        let mut exposures = Exposures::new();
        if !self.driver.capabilities().moves_data {
            return exposures;
        }
        let is_given_up = |node: &NodeId| self.is_lost(node) || acks.contains(&Ack::LostNode(node.clone()));
        let mut eroded = BTreeSet::new();
        let mut targets = BTreeSet::new();
        let mut new_shards = BTreeMap::new();
        for action in &record.plan.body.actions {
            if record.rollout.as_ref().is_some_and(|rollout| rollout.state_of(action.id) == Some(ActionState::Done)) {
                continue;
            }
            let (node, new_shard) = match &action.kind {
                ActionKind::Remove { node } => (node, None),
                ActionKind::SetReplicaOf { node, shard } => (node, Some(shard)),
                ActionKind::MoveSlots { to, .. } => {
                    targets.insert(to);
                    continue;
                }
                _ => continue,
            };
            new_shards.insert(node, new_shard);
            if !is_given_up(node) {
                eroded.extend(self.shards.containing(node));
            }
        }

        let owners = record.plan.body.shards.iter().filter(|shard| shard.after > 0).map(|shard| &shard.id);
        for id in owners.filter(|id| eroded.contains(id) || targets.contains(id)) {
            let Some(shard) = self.shards.get(id) else { continue };
            let mut copies: Vec<_> = shard.value.nodes().filter(|node| !new_shards.contains_key(node)).collect();
            copies.extend(new_shards.iter().filter(|(_, shard)| **shard == Some(id)).map(|(node, _)| *node));
            // An operator who declares a target's replica lost thereby accepts that the moves go on without it.
            copies.retain(|node| if eroded.contains(id) { !is_given_up(node) } else { !self.is_lost(node) });
            // A node that has been absent for a while is no reason to erase another.
            copies.retain(|node| !eroded.contains(id) || !self.is_absent(node));
            let zones = copies.iter().filter_map(|node| self.nodes.get(*node)).map(|node| node.value.zone.as_ref());
            if let Some(exposure) = Exposure::of(zones) {
                exposures.insert(id.clone(), exposure);
            }
        }
        exposures
    }

    /// Like [`Self::list_exposures`], without those that the plan had at its review or that an operator has accepted.
    #[must_use]
    pub fn list_new_exposures(&self, record: &PlanRecord, acks: &BTreeSet<Ack>) -> Exposures {
        let mut exposures = self.list_exposures(record, acks);
        exposures.retain(|shard, exposure| !is_exposure_within(&record.exposures, shard, *exposure));
        exposures
    }

    /// Describes an exposure that a plan would cause.
    #[must_use]
    pub fn describe_exposure(&self, shard: &ShardId, exposure: Exposure) -> String {
        let primary = &self.nodes[&self.shards[shard].value.primary].value;
        let result = match exposure {
            Exposure::NoReplica => "without a replica",
            Exposure::OneZone => "with all nodes in one zone",
        };
        format!("the shard of {primary} has lost a node, and the plan would now leave it {result}")
    }
}

/// Returns whether accepting `accepted` includes that `shard` has `exposure`. A lone node is in one zone too.
pub(super) fn is_exposure_within(accepted: &Exposures, shard: &ShardId, exposure: Exposure) -> bool {
    accepted.get(shard).is_some_and(|known| *known == exposure || *known == Exposure::NoReplica)
}

/// Returns the acknowledgement that accepts `exposure`. It is the one that a review asks for.
pub(super) const fn name_exposure(exposure: Exposure) -> Ack {
    Ack::Check(match exposure {
        Exposure::NoReplica => FindingCode::SingleNodeShard,
        Exposure::OneZone => FindingCode::ZoneSingle,
    })
}
