//! Checks the invariants after a Raft command, but only where the command has changed the cluster.
//!
//! The full check visits every node, plan and slot, which is too slow for each command of a large cluster. The
//! functions here assume that the invariants held before the command. After an unusual change, a function falls back to
//! the full check of its part.
//!
//! `before.differences(after, ..)` yields `(key, old, new)` for each changed entry of a map. `old` is `None` for an
//! added entry, and `new` for a removed one. It is fast because the two versions share their unchanged entries.
//!
//! A property test verifies that both checks agree. Only the full check examines the fields `undo` and `unjoined`.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{Action, ActionId, Moving, Node, NodeId, Rollout, Slot, SlotRange, SlotSet, UNASSIGNED};

use super::{
    assert_action, assert_actions, assert_counts, assert_moving, assert_moving_count, assert_node, assert_plan_counts,
    assert_plans, assert_record, assert_served, assert_shard, assert_table, moving_range_count,
};
use crate::state::{Cluster, PlanRecord};

/// Checks the invariants of `after`, assuming that they hold for `before`.
pub(super) fn assert_changes(before: &Cluster, after: &Cluster) {
    assert_counts(after);
    assert_table_changes(before, after);
    assert_shard_changes(before, after);
    assert_plan_changes(before, after);
    assert_rollout_changes(before, after);
}

/// Checks that each slot whose owner has changed is unassigned or has an existing owner.
fn assert_table_changes(before: &Cluster, after: &Cluster) {
    let mut changed_shards = before.shards.differences(&after.shards, Arc::ptr_eq);
    let same_shards = after.table.has_shards_of(&before.table)
        && after.table.owners().len() == before.table.owners().len()
        && changed_shards.all(|(_, old, new)| old.is_some() && new.is_some());
    // The table stores owners as positions in its list of shards, so a change of that list affects every slot.
    if !same_shards {
        return assert_table(after);
    }
    let shard_count = after.table.shards().len();
    for slot in after.table.differing_slots(&before.table) {
        let owner = after.table.owners()[slot.index()];
        let owned_by_a_shard = owner == UNASSIGNED || usize::from(owner) < shard_count;
        assert!(owned_by_a_shard, "slot {slot} of {} has an owner that does not exist", after.name);
    }
}

/// Checks that every node is still in exactly one shard. A node that joins a shard must be new or have left another. A
/// node that leaves a shard must be removed or have joined another.
fn assert_shard_changes(before: &Cluster, after: &Cluster) {
    let name = &after.name;
    let shards: Vec<_> = before.shards.differences(&after.shards, Arc::ptr_eq).collect();

    // The nodes that the changed shards had before the command, and those that they have now.
    let old_shards = shards.iter().filter_map(|(_, old, _)| *old);
    let previous_members: BTreeSet<&NodeId> = old_shards.flat_map(|shard| shard.value.nodes()).collect();
    let mut current_members = BTreeSet::new();
    for (id, _, new) in &shards {
        let Some(shard) = new else { continue };
        for node in shard.value.nodes() {
            // An old node that was in none of the changed shards is still in an unchanged one.
            let stays_elsewhere = !previous_members.contains(node) && before.nodes.contains_key(node);
            assert!(current_members.insert(node) && !stays_elsewhere, "node {node} of {name} is in two shards");
        }
        assert_shard(after, id, &shard.value);
    }
    for node in previous_members.difference(&current_members) {
        assert!(!after.nodes.contains_key(*node), "node {node} of {name} is in no shard");
    }
    assert_node_changes(before, after, &previous_members, &current_members);
}

/// Checks the nodes that were added, changed or removed. The two sets have the nodes of the changed shards
/// before and after the command.
fn assert_node_changes(
    before: &Cluster,
    after: &Cluster,
    previous_members: &BTreeSet<&NodeId>,
    current_members: &BTreeSet<&NodeId>,
) {
    let name = &after.name;
    let mut changed_nodes = Vec::new();
    for (id, old, new) in before.nodes.differences(&after.nodes, Arc::ptr_eq) {
        let Some(node) = new else {
            // The shard of a removed node must have changed too, or it would still list the node.
            assert!(previous_members.contains(id), "node {id} of a shard of {name} does not exist");
            continue;
        };
        assert_node(after, id, &node.value);
        assert!(old.is_some() || current_members.contains(id), "node {id} of {name} is in no shard");
        // The state of a shard depends on the states of its nodes.
        if old.is_some_and(|old| old.value.state != node.value.state)
            && let Some(shard) = after.shard_of(id)
        {
            assert_shard(after, &shard.value.id, &shard.value);
        }
        changed_nodes.push((id, &node.value));
    }
    assert_address_changes(before, after, &changed_nodes);
}

/// Checks that none of the `changed` nodes shares its address with another node.
fn assert_address_changes(before: &Cluster, after: &Cluster, changed: &[(&NodeId, &Node)]) {
    let mut taken = BTreeSet::new();
    for (id, node) in changed {
        let shared = || format!("two nodes of {} share the address {node}", after.name);
        assert!(taken.insert((&node.host, node.port)), "{}", shared());
        // If another node had this address before the command, that node must have moved or been removed.
        if let Some(other) = before.nodes.at(&node.host, node.port).filter(|other| other != id) {
            let stays = after.nodes.get(other).is_some_and(|o| o.value.host == node.host && o.value.port == node.port);
            assert!(!stays, "{}", shared());
        }
    }
}

fn assert_plan_changes(before: &Cluster, after: &Cluster) {
    // Plans are numbered from this counter, and every plan's number must be below it. A decrease therefore affects the
    // unchanged plans too.
    if after.plans_proposed < before.plans_proposed {
        return assert_plans(after);
    }
    for (id, _, new) in before.plans.differences(&after.plans, Arc::ptr_eq) {
        if let Some(record) = new {
            assert_record(after, id, record);
        }
    }
    // Whether a plan is running must agree with `active`, so the former and the new active plan are checked even if
    // they are unchanged.
    if after.active != before.active {
        for id in [&before.active, &after.active].into_iter().flatten() {
            if let Some(record) = after.plans.get(id) {
                assert_record(after, id, record);
            }
        }
    }
    if after.active != before.active || !after.plans.is_same(&before.plans) {
        assert_plan_counts(after);
    }
}

/// Checks that the slots of each action of the active plan belong to its source or its target, as the action's state
/// says, and that `Cluster::moving` lists exactly the moves in flight.
fn assert_rollout_changes(before: &Cluster, after: &Cluster) {
    if let Some(diff) = rollout_diff(before, after) {
        return diff.assert_changes(before, after);
    }
    assert_moving(after);
    if let Some(record) = after.active_plan() {
        assert_actions(after, record);
    }
}

/// A rollout before and after one command.
struct RolloutDiff<'a> {
    record: &'a PlanRecord,
    before: &'a Rollout,
    after: &'a Rollout,
}

/// Returns the active rollout as it is in `before` and in `after`. Returns `None` if either has no rollout, or if the
/// plan, driver or set of shards changed. The caller must then run the full check.
fn rollout_diff<'a>(before: &'a Cluster, after: &'a Cluster) -> Option<RolloutDiff<'a>> {
    let old = before.active_plan()?;
    let new = after.active_plan()?;
    let same = Arc::ptr_eq(&old.plan, &new.plan)
        && before.active == after.active
        && before.driver == after.driver
        && after.table.has_shards_of(&before.table);
    let before = old.rollout.as_ref()?;
    let after = new.rollout.as_ref()?;
    same.then_some(RolloutDiff { record: new, before, after })
}

impl RolloutDiff<'_> {
    /// Checks the slot owners and the moving ranges against the actions whose state has changed.
    fn assert_changes(&self, before: &Cluster, after: &Cluster) {
        let mut slots_of_changed_actions = SlotSet::new();
        let mut expected_moving_count = before.moving.len();
        for action in self.changed_actions() {
            assert_action(after, self.after, action);
            for range in action.kind.ranges() {
                slots_of_changed_actions.insert_range(*range);
            }
            expected_moving_count += moving_range_count(self.after, action);
            expected_moving_count = expected_moving_count.saturating_sub(moving_range_count(self.before, action));
        }
        let reassigned: Vec<Slot> = after.table.differing_slots(&before.table).collect();
        // A slot outside the changed actions has a new owner. It could belong to any other action.
        if !reassigned.iter().all(|slot| slots_of_changed_actions.contains(*slot)) {
            assert_actions(after, self.record);
        }
        for moving in &after.moving {
            if !is_listed(&before.moving, moving) || has_slot_in(&reassigned, moving.range) {
                assert_served(after, moving);
            }
        }
        assert_moving_count(after, expected_moving_count);
    }

    /// Returns the actions whose state or set of moved slots has changed.
    fn changed_actions(&self) -> impl Iterator<Item = &Action> {
        let changed =
            self.before.actions.differences(&self.after.actions, |a, b| a.state == b.state && a.moved == b.moved);
        changed.filter_map(|(id, ..): (&ActionId, _, _)| self.record.plan.body.action(*id))
    }
}

fn is_listed(sorted: &[Moving], moving: &Moving) -> bool {
    sorted.binary_search_by_key(&moving.range, |listed| listed.range).is_ok_and(|at| sorted[at] == *moving)
}

fn has_slot_in(sorted: &[Slot], range: SlotRange) -> bool {
    let first_candidate = sorted.partition_point(|slot| *slot < range.first());
    sorted.get(first_candidate).is_some_and(|slot| range.contains(*slot))
}
