//! Incremental invariant checks, which examine only what a command changed. A property test verifies that they agree
//! with the full check.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{Action, ActionId, Node, NodeId, Rollout, Shard, Slot, SlotSet, UNASSIGNED};

use super::{
    assert_action, assert_actions, assert_counts, assert_moving, assert_moving_count, assert_node, assert_plan_counts,
    assert_plans, assert_record, assert_served, assert_shard, assert_table, moving_range_count,
};
use crate::state::{Cluster, PlanRecord, Versioned};

/// Checks the invariants of `after`, assuming that they hold for `before`.
pub(in super::super) fn assert_changes(before: &Cluster, after: &Cluster) {
    assert_counts(after);
    assert_table_changes(before, after);
    assert_shard_changes(before, after);
    assert_plan_changes(before, after);
    if let Some(diff) = rollout_diff(before, after) {
        diff.assert_changes(before, after);
    } else {
        assert_moving(after);
        if let Some(record) = after.active_plan() {
            assert_actions(after, record);
        }
    }
}

fn assert_table_changes(before: &Cluster, after: &Cluster) {
    let mut shards = before.shards.differences(&after.shards, Arc::ptr_eq);
    let same_shards = after.table.has_shards_of(&before.table)
        && after.table.owners().len() == before.table.owners().len()
        && shards.all(|(_, old, new)| old.is_some() && new.is_some());
    if !same_shards {
        return assert_table(after);
    }
    let shards = after.table.shards().len();
    for slot in after.table.differing_slots(&before.table) {
        let owner = after.table.owners()[slot.index()];
        let owned_by_a_shard = owner == UNASSIGNED || usize::from(owner) < shards;
        assert!(owned_by_a_shard, "slot {slot} of {} has an owner that does not exist", after.name);
    }
}

/// Checks that every node is still in exactly one shard. A node that joins a shard must be new or have left another. A
/// node that leaves a shard must be removed or have joined another.
fn assert_shard_changes(before: &Cluster, after: &Cluster) {
    let name = &after.name;
    let shards: Vec<_> = before.shards.differences(&after.shards, Arc::ptr_eq).collect();
    let nodes: Vec<_> = before.nodes.differences(&after.nodes, Arc::ptr_eq).collect();
    let members = |shard: &Arc<Versioned<Shard>>| shard.value.nodes().cloned().collect::<Vec<_>>();
    let previous_members: BTreeSet<NodeId> = shards.iter().filter_map(|(_, old, _)| *old).flat_map(members).collect();
    let mut placed = BTreeSet::new();
    for (id, shard) in shards.iter().filter_map(|(id, _, new)| Some((id, (*new)?))) {
        for node in shard.value.nodes() {
            let stays_elsewhere = !previous_members.contains(node) && before.nodes.contains_key(node);
            assert!(placed.insert(node) && !stays_elsewhere, "node {node} of {name} is in two shards");
        }
        assert_shard(after, id, &shard.value);
    }
    for node in previous_members.iter().filter(|node| !placed.contains(node)) {
        assert!(!after.nodes.contains_key(node), "node {node} of {name} is in no shard");
    }
    for (id, old, new) in &nodes {
        match new {
            None => assert!(previous_members.contains(*id), "node {id} of a shard of {name} does not exist"),
            Some(node) => {
                assert_node(after, id, &node.value);
                assert!(old.is_some() || placed.contains(*id), "node {id} of {name} is in no shard");
                if old.is_some_and(|old| old.value.state != node.value.state)
                    && let Some(shard) = after.shard_of(id)
                {
                    assert_shard(after, &shard.value.id, &shard.value);
                }
            }
        }
    }
    assert_address_changes(
        before,
        after,
        &nodes.iter().filter_map(|(id, _, new)| Some((*id, &new.as_ref()?.value))).collect::<Vec<_>>(),
    );
}

/// Checks that none of the `changed` nodes shares its address with another node.
fn assert_address_changes(before: &Cluster, after: &Cluster, changed: &[(&NodeId, &Node)]) {
    let mut taken = BTreeSet::new();
    for (id, node) in changed {
        let shared = || format!("two nodes of {} share the address {node}", after.name);
        assert!(taken.insert((&node.host, node.port)), "{}", shared());
        if let Some(other) = before.nodes.at(&node.host, node.port).filter(|other| other != id) {
            let stays = after.nodes.get(other).is_some_and(|o| o.value.host == node.host && o.value.port == node.port);
            assert!(!stays, "{}", shared());
        }
    }
}

fn assert_plan_changes(before: &Cluster, after: &Cluster) {
    if after.plans_proposed < before.plans_proposed {
        return assert_plans(after);
    }
    for (id, record) in before.plans.differences(&after.plans, Arc::ptr_eq).filter_map(|(id, _, new)| Some((id, new?)))
    {
        assert_record(after, id, record);
    }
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
    fn assert_changes(&self, before: &Cluster, after: &Cluster) {
        let mut touched = SlotSet::new();
        let mut expected = before.moving.len();
        for action in self.changed() {
            assert_action(after, self.after, action);
            action.kind.ranges().iter().for_each(|range| touched.insert_range(*range));
            expected += moving_range_count(self.after, action);
            expected = expected.saturating_sub(moving_range_count(self.before, action));
        }
        let moved: Vec<Slot> = after.table.differing_slots(&before.table).collect();
        if !moved.iter().all(|slot| touched.contains(*slot)) {
            assert_actions(after, self.record);
        }
        for moving in &after.moving {
            let known = before.moving.binary_search_by_key(&moving.range, |moving| moving.range);
            let is_new = known.ok().is_none_or(|at| before.moving[at] != *moving);
            let next = moved.partition_point(|slot| *slot < moving.range.first());
            if is_new || moved.get(next).is_some_and(|slot| moving.range.contains(*slot)) {
                assert_served(after, moving);
            }
        }
        assert_moving_count(after, expected);
    }

    /// Returns the actions whose state changed.
    fn changed(&self) -> impl Iterator<Item = &Action> {
        let changed =
            self.before.actions.differences(&self.after.actions, |a, b| a.state == b.state && a.moved == b.moved);
        changed.filter_map(|(id, ..): (&ActionId, _, _)| self.record.plan.body.action(*id))
    }
}
