//! Decides whether a plan that has not started is stale, and finds those of its actions that cannot run on the present
//! cluster. A stale plan cannot be approved or started, and must be planned again.
//!
//! For example, a plan moves slots from shard A to a new server. While it waits for approval, A fails over, or another
//! plan moves some of those slots. Either event makes it stale.
//!
//! A plan's changes, such as "add this node" or "drain that one", take effect only when it starts.
//! [`Cluster::stale_reasons`] applies them to a copy of the cluster, and compares that copy with what the plan has
//! recorded, until it finds a difference.
//!
//! Each `*_conflict` method returns why something is impossible, or `None` if it is possible.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Action, ActionKind, Address, Closure, Fingerprint, Instant, NodeId, NodeRepair, NodeState, Plan, PlanId, PlanNode,
    PlanState, Rejection, ShardBounds, ShardChange, ShardId, ShardState, SlotRange, SlotSet,
};

use super::approval::check_policy;
use crate::state::{Cluster, PlanRecord};

/// Maximum number of cluster changes that are listed as reasons why a plan is stale.
const REASONS_MAX: usize = 20;

impl Cluster {
    /// Returns the reasons why a plan is stale, or an empty list if it is still valid. Only meaningful before the
    /// rollout starts.
    #[must_use]
    pub fn stale_reasons(&self, record: &PlanRecord) -> Vec<String> {
        let plan = &record.plan;
        // `at_start` is the cluster as the plan will find it. For an urgent plan, that is the present one. For any
        // other, it is the predicted result of the unfinished rollouts. `changed` also has the plan's changes.
        let at_start = self.at_plan_start(!record.is_urgent);
        let mut changed = match at_start.with_changes_by_rules(&record.derivation.changes, record.has_rules_of_18()) {
            Ok(changed) => changed,
            Err(rejection) => return vec![format!("the request no longer applies: {rejection}")],
        };
        let ignores_owners = self.ignores_slot_owners(record);
        if ignores_owners {
            changed.restore_assigned_slots(plan);
        }
        let mut reasons = changed.list_differences(plan);
        if reasons.is_empty() {
            reasons.extend(changed.find_member_change(plan));
        }
        if reasons.is_empty() && !ignores_owners {
            reasons.extend(changed.find_slot_count_change(record));
        }
        if reasons.is_empty() {
            reasons.extend(changed.find_edit_change(&at_start, record));
        }
        if reasons.is_empty() {
            for (shard, exposure) in changed.list_new_exposures(record, &record.acks) {
                reasons.push(changed.describe_exposure(&shard, exposure));
            }
        }
        // A stricter policy also applies to plans that were proposed earlier.
        if let Err(reason) = check_policy(self, record) {
            reasons.push(format!("the policy is stricter now: {reason}"));
        }
        reasons
    }

    /// Returns whether the owners of the slots are left out of the checks of a plan. While a rollout moves slots, an
    /// urgent plan would be stale before anyone could approve it. Its start checks them, once that rollout has stopped.
    pub(super) const fn ignores_slot_owners(&self, record: &PlanRecord) -> bool {
        record.is_urgent && self.active.is_some()
    }

    /// Gives each slot of the plan's `AssignSlots` actions the owner that it had when the plan was made, so that the
    /// owner checks pass. This is how `ignores_slot_owners` takes effect. Call it only on a copy of the cluster.
    pub(super) fn restore_assigned_slots(&mut self, plan: &Plan) {
        for action in &plan.body.actions {
            let ActionKind::AssignSlots { from, ranges, .. } = &action.kind else { continue };
            for range in ranges {
                // If the shard is gone, the other checks report that.
                _ = self.table.assign(*range, from.as_ref());
            }
        }
    }

    /// Describes a node that has joined or left a shard. The plan's safety checks have counted the copies that each
    /// shard had then.
    fn find_member_change(&self, plan: &Plan) -> Option<String> {
        for (id, planned) in &plan.nodes {
            let Some(shard) = self.shards.get(id) else { continue };
            if let Some(left) = planned.iter().find(|node| self.shards.containing(&node.id) != Some(id)) {
                return Some(format!("{} has left shard {id}", left.address));
            }
            if let Some(joined) = shard.value.nodes().find(|member| planned.iter().all(|node| node.id != **member)) {
                return Some(format!("{} has joined shard {id}", self.nodes[joined].value));
            }
        }
        None
    }

    /// Describes a shard whose slot count another plan has changed. A drain, for example, would leave the new slots
    /// behind.
    fn find_slot_count_change(&self, record: &PlanRecord) -> Option<String> {
        let plan = &record.plan;
        // A repair, a removal and a switchover do not depend on how many slots each shard has.
        if !plan.implements_desired_state() {
            return None;
        }
        // An urgent plan without moves does not balance the shards, so only those that it empties matter.
        let depends_on_all = !record.is_urgent || plan.body.has_moves();
        // Both lists are sorted by shard ID, and the caller has found that they have the same shards.
        for (shard, count) in plan.body.shards.iter().zip(self.table.counts()) {
            let is_emptied = shard.state == ShardState::Draining && shard.after == 0;
            if shard.before != count && (depends_on_all || is_emptied) {
                return Some(format!("the slot count of shard {} changed from {} to {count}", shard.id, shard.before));
            }
        }
        None
    }

    /// Describes a node or shard on which the changes of a plan no longer have the effect that its reviewers saw. "Set
    /// the weight to 2" has the edit "from 1 to 2", and none if the weight is 2 by now.
    fn find_edit_change(&self, at_start: &Self, record: &PlanRecord) -> Option<String> {
        let edits = self.list_edits_since(at_start);
        // This usual case avoids the quadratic searches below.
        if edits == *record.edits {
            return None;
        }
        if let Some(new) = edits.iter().find(|edit| !record.edits.contains(edit)) {
            return Some(format!("the request would now {new}"));
        }
        let unnecessary = record.edits.iter().find(|edit| !edits.contains(edit))?;
        Some(format!("there is no need to {unnecessary} any more"))
    }

    /// Returns the reasons why `plan` does not fit the shards and slots of this cluster, which must already have the
    /// plan's changes.
    pub(super) fn list_differences(&self, plan: &Plan) -> Vec<String> {
        if plan.base.cluster_id != self.id || plan.base.version.generation != self.generation {
            return vec![format!(
                "the plan is for cluster {} of generation {}, but the current cluster is {} of generation {}",
                plan.base.cluster_id, plan.base.version.generation, self.id, self.generation
            )];
        }
        let moved = plan.body.moved_slots();
        let has_same_fingerprint = self.fingerprint(&moved) == plan.base.fingerprint;
        let mut reasons = if has_same_fingerprint { Vec::new() } else { self.shard_changes(plan) };
        reasons.extend(plan.body.shards.iter().filter_map(|planned| self.changed_bounds(planned)));
        reasons.extend(self.action_conflicts(plan));
        reasons.extend(self.find_maintenance_conflict(&plan.body));
        reasons.extend(self.changed_addresses(plan));
        // Removals that follow other actions are checked when they begin.
        if plan.body.is_removal() {
            reasons.extend(self.check_removals(plan.body.removed_nodes()).err().map(|rejection| rejection.to_string()));
        }
        if plan.driver != self.driver {
            reasons.push(format!("the driver changed from {} to {}", plan.driver.as_str(), self.driver.as_str()));
        }
        // Another fingerprint makes the plan stale even if no comparison above has found the cause.
        if !has_same_fingerprint && reasons.is_empty() {
            reasons.push("a shard's primary or the set of shards has changed".to_owned());
        }
        reasons.truncate(REASONS_MAX);
        reasons
    }

    /// Hashes the parts of the current topology on which a plan depends, given the slots that it moves. A plan is stale
    /// if its stored fingerprint differs from this one.
    #[must_use]
    pub fn fingerprint(&self, moved: &SlotSet) -> Fingerprint {
        Fingerprint::of(&self.table, self.shards.values().map(|shard| &shard.value), moved)
    }

    /// Describes how the shards differ from those in the plan, to explain why the fingerprint has changed.
    fn shard_changes(&self, plan: &Plan) -> Vec<String> {
        let mut changes = Vec::new();
        for planned in &plan.body.shards {
            let id = &planned.id;
            let Some(current) = self.shards.get(id).map(|shard| &shard.value) else {
                changes.push(format!("shard {id} was removed"));
                continue;
            };
            // A plan lists the primary of each shard first.
            if let Some(old) = plan.nodes.get(id).and_then(|nodes| nodes.first())
                && old.id != current.primary
            {
                let new = &self.nodes[&current.primary].value;
                changes.push(format!("{new} has replaced {} as the primary of its shard", old.address));
            }
            if current.weight != planned.weight {
                let planned = planned.weight.get();
                let now = current.weight.get();
                changes.push(format!("the weight of shard {id} changed from {planned} to {now}"));
            }
            if current.state != planned.state {
                let draining = current.state == ShardState::Draining;
                let now = if draining { "is draining now" } else { "is no longer draining" };
                changes.push(format!("shard {id} {now}"));
            }
        }
        let known = |id: &ShardId| plan.body.shards.binary_search_by(|planned| planned.id.cmp(id)).is_ok();
        changes.extend(self.shards.keys().filter(|id| !known(id)).map(|id| format!("shard {id} was added")));
        changes
    }

    /// Describes a change to the shard's `min_slots` or `max_slots` since the plan was made, if any. The plan's
    /// fingerprint does not include these settings, so they are compared separately.
    fn changed_bounds(&self, planned: &ShardChange) -> Option<String> {
        let now = ShardBounds::from(&self.shards.get(&planned.id)?.value);
        let id = &planned.id;
        let planned = &planned.bounds;
        let shown = |bound: Option<u16>| bound.map_or_else(|| "none".to_owned(), |bound| bound.to_string());
        [("min_slots", planned.min_slots, now.min_slots), ("max_slots", planned.max_slots, now.max_slots)]
            .into_iter()
            .find(|(_, planned, now)| planned != now)
            .map(|(name, old, new)| format!("{name} of shard {id} changed from {} to {}", shown(old), shown(new)))
    }

    /// Describes the nodes that the plan adds whose address is not the one that its reviewers saw. Existing nodes are
    /// not compared: their address changes only if the driver finds the same server there, or an admin requests it.
    fn changed_addresses<'a>(&'a self, plan: &'a Plan) -> impl Iterator<Item = String> {
        // `undo.added` has the nodes that the plan's changes have just added to this copy. `unjoined` has those that
        // were recorded earlier and have not joined yet.
        let is_new = |id: &NodeId| self.undo.added.contains_key(id) || self.unjoined.contains_key(id);
        let new_nodes = plan.nodes.values().flatten().filter(move |node| is_new(&node.id));
        new_nodes.filter_map(|PlanNode { id, address }| {
            let current = Address::from(&self.nodes[id].value);
            (current != *address).then(|| format!("the address of node {id} changed from {address} to {current}"))
        })
    }
}

/// Checks that a plan can be approved or started: it is not expired or stale, and none of its checks failed.
pub(super) fn check_startable(
    cluster: &Cluster,
    record: &PlanRecord,
    now: Instant,
    verb: &str,
) -> Result<(), Rejection> {
    let plan = &record.plan;
    if record.has_expired(now) {
        return Err(invalid_plan_state(&plan.id, PlanState::Closed(Closure::Expired), verb));
    }
    let changes = cluster.stale_reasons(record);
    if !changes.is_empty() {
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    let failed = plan.list_failures();
    if failed.is_empty() { Ok(()) } else { Err(Rejection::ChecksFailed { plan: plan.id.to_string(), failed }) }
}

pub(super) fn invalid_plan_state(plan: &PlanId, state: PlanState, verb: &str) -> Rejection {
    Rejection::PlanState { plan: plan.to_string(), state, verb: verb.to_owned() }
}

impl Cluster {
    /// Describes each action of `plan` that cannot run on the current cluster.
    fn action_conflicts(&self, plan: &Plan) -> Vec<String> {
        let changes_role =
            |action: &Action| matches!(action.kind, ActionKind::Promote { .. } | ActionKind::SetReplicaOf { .. });
        // The simulator indexes every node, so it is built only for a plan that needs it.
        let mut roles = plan.body.actions.iter().any(changes_role).then(|| RoleSimulator::of(self));
        // A plan that gives up a dead shard assigns its slots to others, and can then repair one of those slots.
        let reassigned = LazyCell::new(|| plan.body.reassigned_slots());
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

    /// Checks that no slot in `ranges` is pinned to shard `from`.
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

/// Simulates a plan's promotions and replica moves without modifying the cluster, to find the first that is impossible.
pub(super) struct RoleSimulator<'a> {
    cluster: &'a Cluster,
    /// The shard of each node after the simulated actions.
    shard_of: BTreeMap<&'a NodeId, &'a ShardId>,
    /// The primary of each shard after the simulated actions.
    primary: BTreeMap<&'a ShardId, &'a NodeId>,
    /// Active nodes of each shard.
    active: BTreeMap<&'a ShardId, BTreeSet<&'a NodeId>>,
}

impl<'a> RoleSimulator<'a> {
    pub fn of(cluster: &'a Cluster) -> Self {
        let mut shard_of = BTreeMap::new();
        let mut primary = BTreeMap::new();
        let mut active = BTreeMap::new();
        for (id, shard) in &cluster.shards {
            primary.insert(id, &shard.value.primary);
            shard_of.extend(shard.value.nodes().map(|node| (node, id)));
            let is_active = |node: &&NodeId| cluster.nodes[*node].value.state == NodeState::Active;
            active.insert(id, shard.value.nodes().filter(is_active).collect());
        }
        Self { cluster, shard_of, primary, active }
    }

    /// Promotes `to` and returns `None`, or returns the reason why that is impossible.
    pub fn promote(&mut self, shard: &'a ShardId, from: &NodeId, to: &'a NodeId) -> Option<String> {
        let Some(current) = self.primary.get(shard) else {
            return Some(format!("shard {shard} does not exist"));
        };
        if *current != from {
            return Some(format!("the primary of shard {shard} is {current}, not {from}"));
        }
        if self.shard_of.get(to) != Some(&shard) {
            return Some(format!("node {to} is not a replica of shard {shard}"));
        }
        if self.cluster.nodes[to].value.state == NodeState::Lost {
            return Some(format!("node {to} is lost"));
        }
        if self.cluster.driver.capabilities().external_movers && self.cluster.health_status(to).is_in_outage() {
            return Some(format!("node {to} is unhealthy, and may lack the data of shard {shard}"));
        }
        self.primary.insert(shard, to);
        None
    }

    /// Makes `node` a replica of `shard` and returns `None`, or returns the reason why that is impossible.
    pub fn move_replica(&mut self, node: &'a NodeId, shard: &'a ShardId) -> Option<String> {
        let Some(current) = self.shard_of.get(node).copied() else {
            return Some(format!("node {node} does not exist"));
        };
        if self.primary[current] == node {
            return Some(format!("node {node} is the primary of shard {current}"));
        }
        if current == shard {
            return Some(format!("node {node} is already a replica of shard {shard}"));
        }
        match self.cluster.shards.get(shard) {
            None => return Some(format!("shard {shard} does not exist")),
            Some(shard) if shard.value.state == ShardState::Draining => {
                return Some(format!("shard {} is draining", shard.value.id));
            }
            Some(_) => {}
        }
        let is_active = self.active[current].contains(node);
        if is_active && self.active[current].len() == 1 {
            return Some(format!("node {node} is the last active node of shard {current}"));
        }
        if is_active {
            self.active.get_mut(current).expect("`active` has an entry for every shard").remove(node);
            self.active.get_mut(shard).expect("`active` has an entry for every shard").insert(node);
        }
        self.shard_of.insert(node, shard);
        None
    }
}
