//! Invariants of the replicated state. A violation is a bug in a command handler, and panics before the corrupt state
//! is persisted or acknowledged.
//!
//! The main invariants of a cluster are:
//!
//! - Every node is in exactly one shard, and has an address of its own.
//! - Every slot is unassigned or owned by an existing shard.
//! - Only the active plan has actions in flight, and `Cluster::moving` lists exactly the slots that they move.
//! - The slots of each action of that plan belong to its source or its target, as the action's state says.
//!
//! If an urgent plan has interrupted another, both have a rollout, but only the urgent one is active.
//!
//! The full check runs on loaded snapshots and, in test builds, after every command. Release builds check only what a
//! command changed; see `incremental`.

mod incremental;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use slotkeeper_core::domain::{
    Action, ActionKind, ActionState, Activity, Closure, ClusterName, Moving, Node, NodeId, NodeState, PlanId,
    PlanState, Rollout, RolloutDirection, SLOT_COUNT, Serving, Shard, ShardId, ShardState, SlotRange, StopReason,
    UNASSIGNED,
};

use super::apply::size::REPLACEMENT_FACTOR;
use super::cluster::{CLUSTERS_MAX, FINISHED_PLANS_MAX, IDEMPOTENCY_KEYS_MAX, NODES_MAX, SHARDS_MAX, TOKENS_MAX};
use super::sessions::{ACCOUNTS_MAX, SESSIONS_MAX};
use super::{Cluster, Interruption, PlanRecord, State};

impl State {
    /// Describes the first violated invariant, if any. Used to validate snapshots.
    #[must_use]
    pub fn invariant_violation(&self) -> Option<String> {
        let check = || {
            assert_bounds(self);
            assert!(self.idempotency.is_consistent(), "the idempotency index is inconsistent");
            self.clusters.values().for_each(|cluster| assert_cluster(cluster));
        };
        let panic = catch_unwind(AssertUnwindSafe(check)).err()?;
        Some(panic.downcast_ref::<String>().cloned().unwrap_or_else(|| "an invariant is broken".to_owned()))
    }
}

/// Checks the global invariants after a command that changed at most one cluster.
pub(super) fn assert_bounds_after(state: &State, touched: Option<&ClusterName>) {
    assert_sizes(state);
    if let Some((name, cluster)) = touched.and_then(|name| state.clusters.get_key_value(name)) {
        assert_cluster_entry(state, name, cluster);
    }
    if cfg!(feature = "test-util") {
        assert_bounds(state);
    }
}

/// Checks the invariants of `after`, assuming that they hold for `before`.
pub(super) fn assert_cluster_after(before: &Cluster, after: &Cluster) {
    incremental::assert_changes(before, after);
    if cfg!(feature = "test-util") {
        assert_cluster(after);
    }
}

/// Checks the global invariants.
pub(super) fn assert_bounds(state: &State) {
    assert_sizes(state);
    for (name, cluster) in &state.clusters {
        assert_cluster_entry(state, name, cluster);
    }
}

fn assert_sizes(state: &State) {
    assert!(state.clusters.len() <= CLUSTERS_MAX, "more than {CLUSTERS_MAX} clusters");
    assert!(
        state.tokens.len() <= TOKENS_MAX + SESSIONS_MAX,
        "more than {TOKENS_MAX} tokens and {SESSIONS_MAX} sessions"
    );
    assert!(state.accounts.len() <= ACCOUNTS_MAX, "more than {ACCOUNTS_MAX} accounts");
    assert!(state.idempotency.len() <= IDEMPOTENCY_KEYS_MAX, "more than {IDEMPOTENCY_KEYS_MAX} idempotency keys");
}

/// Checks a cluster against the global state. A recreated cluster gets a generation above `generation_high`, so that
/// clients see its topology version as newer. That works only if no cluster is above it.
fn assert_cluster_entry(state: &State, name: &ClusterName, cluster: &Cluster) {
    assert!(*name == cluster.name, "cluster {} is stored under the name {name}", cluster.name);
    assert!(cluster.generation <= state.generation_high, "cluster {name} is ahead of the highest generation");
}

/// Checks all invariants of one cluster.
pub(super) fn assert_cluster(cluster: &Cluster) {
    assert_counts(cluster);
    assert_table(cluster);
    assert_shards(cluster);
    assert_plans(cluster);
    assert_undo_log(cluster);
    assert_unjoined(cluster);
    assert_moving(cluster);
    if let Some(record) = cluster.active_plan() {
        assert_actions(cluster, record);
    }
}

fn assert_counts(cluster: &Cluster) {
    let name = &cluster.name;
    assert!(cluster.epoch.0 >= 1 && cluster.revision >= 1, "cluster {name} has a zero epoch or revision");
    assert!(cluster.shards.len() <= REPLACEMENT_FACTOR * SHARDS_MAX, "too many shards in {name}");
    assert!(cluster.nodes.len() <= REPLACEMENT_FACTOR * NODES_MAX, "too many nodes in {name}");
}

/// Checks that every slot is unassigned or owned by an existing shard.
fn assert_table(cluster: &Cluster) {
    let name = &cluster.name;
    let shards = cluster.table.shards();
    assert!(cluster.table.owners().len() == SLOT_COUNT, "the table of {name} does not have 16384 entries");
    assert!(shards.iter().eq(cluster.shards.keys()), "the table of {name} has a mismatched shard list");
    let owned_by_a_shard = |owner: &u16| *owner == UNASSIGNED || usize::from(*owner) < shards.len();
    assert!(cluster.table.owners().iter().all(owned_by_a_shard), "a slot of {name} has an owner that does not exist");
}

fn assert_shards(cluster: &Cluster) {
    let name = &cluster.name;
    let mut placed = BTreeSet::new();
    for (id, shard) in &cluster.shards {
        for node in shard.value.nodes() {
            assert!(placed.insert(node), "node {node} of {name} is in two shards");
        }
        assert_shard(cluster, id, &shard.value);
    }
    let mut addresses = BTreeSet::new();
    for (id, node) in &cluster.nodes {
        let node = &node.value;
        assert_node(cluster, id, node);
        assert!(placed.contains(id), "node {id} of {name} is in no shard");
        assert!(addresses.insert((&node.host, node.port)), "two nodes of {name} share the address {node}");
    }
    assert!(cluster.shards.is_consistent() && cluster.nodes.is_consistent(), "an index of {name} is inconsistent");
}

/// Checks a shard's fields and their consistency with its nodes.
fn assert_shard(cluster: &Cluster, id: &ShardId, shard: &Shard) {
    let name = &cluster.name;
    assert!(shard.id == *id, "shard {} of {name} is stored as {id}", shard.id);
    assert!(shard.replicas.is_sorted_by(|a, b| a < b), "the replicas of shard {id} of {name} are not ascending");
    let mut active = false;
    for node in shard.nodes() {
        let Some(node) = cluster.nodes.get(node) else { panic!("node {node} of shard {id} of {name} does not exist") };
        active |= node.value.state == NodeState::Active;
    }
    assert!(
        active == (shard.state == ShardState::Active),
        "shard {id} of {name} is {:?}, which contradicts its nodes",
        shard.state
    );
    let min = shard.min_slots.unwrap_or(0);
    let max = shard.max_slots.unwrap_or(u16::MAX);
    assert!(min <= max, "shard {id} of {name} has min_slots above max_slots");
}

fn assert_node(cluster: &Cluster, id: &NodeId, node: &Node) {
    assert!(node.id == *id && node.port > 0, "node {id} of {} is malformed", cluster.name);
}

/// Checks the undo log. It has the node states and shard settings from before the active plan, which an abort or a
/// rollback restores.
fn assert_undo_log(cluster: &Cluster) {
    let undo = &cluster.undo;
    let has_nodes = undo.added.keys().chain(undo.states.keys()).all(|node| cluster.nodes.contains_key(node));
    let has_shards = undo.settings.keys().all(|shard| cluster.shards.contains_key(shard));
    assert!(has_nodes && has_shards, "the undo log of {} refers to a removed node or shard", cluster.name);
    assert!(cluster.active.is_some() || undo.is_empty(), "{} has an undo log without a rollout", cluster.name);
}

/// Checks the unjoined nodes. Clients do not see them, so the shard of an unjoined primary must have no slots and no
/// joined replica.
fn assert_unjoined(cluster: &Cluster) {
    let name = &cluster.name;
    for node in cluster.unjoined.keys() {
        let Some(shard) = cluster.shard_of(node) else { panic!("the unjoined node {node} of {name} does not exist") };
        let shard = &shard.value;
        let is_unused = || cluster.table.count_of(&shard.id) == 0 && !shard.nodes().any(|id| cluster.has_joined(id));
        assert!(shard.primary != *node || is_unused(), "shard {} of {name} depends on an unjoined node", shard.id);
    }
}

fn assert_plans(cluster: &Cluster) {
    for (id, record) in &cluster.plans {
        assert_record(cluster, id, record);
    }
    assert_plan_counts(cluster);
}

/// Checks that the states of a plan, its rollout and `Cluster::active` agree.
fn assert_record(cluster: &Cluster, id: &PlanId, record: &PlanRecord) {
    let name = &cluster.name;
    let state = record.state();
    assert!(record.plan.id == *id, "plan {} of {name} is stored as {id}", record.plan.id);
    assert!(record.sequence < cluster.plans_proposed, "plan {id} of {name} has an invalid sequence number");
    let running = state.is_rolling_out();
    assert!(
        running == (cluster.active.as_ref() == Some(id) || cluster.is_interrupted(id)),
        "plan {id} of {name} is {state}, which contradicts `active`"
    );
    let started = record.rollout.is_some();
    let fits_rollout = match state {
        PlanState::Proposed | PlanState::Approved | PlanState::Closed(_) => !started,
        // A request can end without its plan.
        PlanState::Done | PlanState::Failed(_) => true,
        _ => started,
    };
    assert!(fits_rollout, "plan {id} of {name} is {state}, which contradicts its rollout");
    let has_failed = matches!(state, PlanState::Failed(_));
    assert!(
        has_failed != record.shortfalls.is_empty(),
        "plan {id} of {name} is {state}, which contradicts its failures"
    );
    let has_next = matches!(state, PlanState::Continued | PlanState::Closed(Closure::Superseded));
    assert!(has_next == record.next.is_some(), "plan {id} of {name} is {state}, which contradicts its next plan");
    if let Some(rollout) = &record.rollout {
        assert!(rollout.has_ended() != running, "plan {id} of {name}: inconsistent end time");
        assert!(
            fits_direction(state, rollout.direction),
            "plan {id} of {name} is {state}, which contradicts its direction"
        );
        assert!(
            state != PlanState::Done || rollout.data_loss.is_empty(),
            "plan {id} of {name} is done, but has lost keys"
        );
        let fits_interruption = match state {
            PlanState::Stopped(StopReason::Interrupted) => cluster.is_interrupted(id),
            PlanState::Running(_) => !cluster.is_interrupted(id),
            _ => true,
        };
        assert!(fits_interruption, "plan {id} of {name} is {state}, which contradicts `interrupted`");
        let may_act = cluster.active.as_ref() == Some(id);
        assert!(may_act || rollout.in_flight().next().is_none(), "plan {id} of {name} acts although it is not active");
    }
}

fn fits_direction(state: PlanState, direction: RolloutDirection) -> bool {
    match state {
        PlanState::Running(Activity::Aborting) | PlanState::Aborted => direction == RolloutDirection::Abort,
        PlanState::Running(Activity::RollingBack) | PlanState::RolledBack => direction == RolloutDirection::Rollback,
        PlanState::Stopped(StopReason::Blocked | StopReason::Interrupted | StopReason::Restored) => true,
        _ => direction == RolloutDirection::Forward,
    }
}

fn assert_plan_counts(cluster: &Cluster) {
    let name = &cluster.name;
    let finished = cluster.plans.values().filter(|record| record.state().is_final()).count();
    assert!(finished <= FINISHED_PLANS_MAX, "more than {FINISHED_PLANS_MAX} finished plans in {name}");
    if let Some(active) = &cluster.active {
        assert!(cluster.plans.contains_key(active), "the active plan {active} of {name} does not exist");
        assert!(!cluster.is_interrupted(active), "the active plan {active} of {name} is interrupted");
    }
    for Interruption { plan, .. } in &cluster.interrupted {
        assert!(cluster.plans.contains_key(plan), "the interrupted plan {plan} of {name} does not exist");
    }
}

/// Checks that the ranges in `cluster.moving` are sorted, do not overlap and are served by their owner in the slot
/// table, and that their number matches the actions in flight.
fn assert_moving(cluster: &Cluster) {
    cluster.moving.iter().for_each(|moving| assert_served(cluster, moving));
    let mut expected = 0;
    if let Some(record) = cluster.active_plan()
        && let Some(rollout) = &record.rollout
    {
        for action in rollout.in_flight().filter_map(|id| record.plan.body.action(id)) {
            expected += moving_range_count(rollout, action);
        }
    }
    assert_moving_count(cluster, expected);
}

/// Returns the number of entries that `action` has in `Cluster::moving`, one per slot range. If the move was stopped
/// and resumed, `active_part` has only the slots that are moving now.
fn moving_range_count(rollout: &Rollout, action: &Action) -> usize {
    let is_in_flight = rollout.state_of(action.id).is_some_and(ActionState::is_in_flight);
    if is_in_flight && matches!(action.kind, ActionKind::MoveSlots { .. }) {
        rollout.active_part(action).kind.ranges().len()
    } else {
        0
    }
}

/// Checks that the shard which `moving` names as serving its range is the owner in the slot table.
fn assert_served(cluster: &Cluster, moving: &Moving) {
    let name = &cluster.name;
    let range = moving.range;
    let serving = if moving.serving == Serving::To { &moving.to } else { &moving.from };
    assert!(moving.from != moving.to, "range {range} of {name} has the same source and target");
    assert!(owned_by(cluster, &[range], Some(serving)), "moving range {range} of {name} is not served by its owner");
}

fn assert_moving_count(cluster: &Cluster, expected: usize) {
    let name = &cluster.name;
    let disjoint = |a: &Moving, b: &Moving| a.range.last() < b.range.first();
    assert!(cluster.moving.is_sorted_by(disjoint), "moving ranges of {name} overlap or are not ascending");
    assert!(cluster.moving.len() == expected, "moving ranges of {name} do not match the actions in flight");
}

/// Checks that the owners of the plan's slots match the states of its actions.
fn assert_actions(cluster: &Cluster, record: &PlanRecord) {
    let rollout = record.rollout.as_ref().expect("a running plan has a rollout");
    record.plan.body.actions.iter().for_each(|action| assert_action(cluster, rollout, action));
}

fn assert_action(cluster: &Cluster, rollout: &Rollout, action: &Action) {
    // An urgent plan has changed the slots or nodes of an obsolete action, so its state says nothing about their owner.
    if rollout.is_obsolete(action.id) {
        return;
    }
    // A move that has stopped part of the way has slots on both shards.
    if let Some(progress) = rollout.actions.get(&action.id)
        && !progress.moved.is_empty()
    {
        let moved = action.filter_slots(|slot| progress.moved.contains(slot));
        let unmoved = action.filter_slots(|slot| !progress.moved.contains(slot));
        assert_owner(cluster, rollout, &moved, action.kind.target());
        assert_owner(cluster, rollout, &unmoved, action.kind.source());
        return;
    }
    // If the cluster's driver copies data, as for Redis Cluster, slots change their owner when the action or its revert
    // ends. Otherwise they do when it begins.
    let assign_at_start = !cluster.driver.capabilities().moves_data;
    let at_target = match rollout.state_of(action.id) {
        None | Some(ActionState::Stopped | ActionState::Failed | ActionState::Reverted) => false,
        Some(ActionState::Done) => true,
        Some(ActionState::Begun) => assign_at_start,
        Some(ActionState::Reverting) => !assign_at_start,
    };
    let owner = if at_target { action.kind.target() } else { action.kind.source() };
    assert_owner(cluster, rollout, action, owner);
}

fn assert_owner(cluster: &Cluster, rollout: &Rollout, action: &Action, owner: Option<&ShardId>) {
    assert!(
        owned_by(cluster, action.kind.ranges(), owner),
        "slots of {} of plan {} of {} have the wrong owner",
        action.id,
        rollout.plan,
        cluster.name
    );
}

/// Returns whether `owner` has all slots of `ranges`. With `None`, returns whether they are all unassigned.
fn owned_by(cluster: &Cluster, ranges: &[SlotRange], owner: Option<&ShardId>) -> bool {
    let index = match owner {
        None => UNASSIGNED,
        Some(id) => {
            cluster.table.index_of(id).unwrap_or_else(|| panic!("shard {id} of {} does not exist", cluster.name))
        }
    };
    let owners = cluster.table.owners();
    ranges.iter().all(|range| owners[range.first().index()..=range.last().index()].iter().all(|&o| o == index))
}

#[cfg(test)]
mod tests;
