//! Lists the actions of a plan, such as joining a server, promoting a replica or moving slots.
//!
//! The `draft` module calls [`plan_actions`] with a task. The task's strategy selects one of the functions here. Each
//! lets the planner crate compute the actions on slots, adds the actions on nodes around them, and has the result
//! checked by the planner's independent verifier.
//!
//! For example, a request replaces shard A with a new server X. The task's `difference.changes` edit the recorded
//! topology: add X, and mark A as draining. Its `difference.node_actions` say that the nodes of A must leave. The
//! actions are then: join X, move the slots of A, and remove the nodes of A.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionKind, FindingCode, Limits, PlanBody, Rejection, SLOT_COUNT, ShardId, Slot};
use slotkeeper_driver::drift::COVERED_MAX;
use slotkeeper_planner as planner;
use slotkeeper_planner::{AssemblyInput, Facts, Input, Roles};

use super::history;
use super::inputs::Observations;
use super::promotions::{choose_promotions, has_disk_error, promote_placed};
use super::revert::plan_revert;
use super::roles::{order_joins, order_removals, order_replica_moves};
use super::scope::MoveScope;
use super::task::{NodeActions, Strategy, Task};
use crate::controller::redis::repair_actions;
use crate::controller::{Change, Cluster, ControlError, Switchover};
use crate::raft::run_blocking;

/// Returns the actions for `task`.
///
/// `cluster` is the recorded state with the task's changes already applied. `input` is the part of it that the planner
/// crate reads: the slot table, the shards and the slot statistics. `scope` says whether to rebalance all shards or to
/// resize only some. `limits` restrict the size and the concurrency of the moves.
pub fn plan_actions(
    cluster: &Cluster,
    input: Input<'_>,
    task: &Task,
    scope: &MoveScope,
    limits: &Limits,
    observations: Option<&Observations>,
) -> Result<PlanBody, ControlError> {
    match &task.strategy {
        Strategy::Resize | Strategy::Rebalance(_) | Strategy::MoveSlots(_) | Strategy::Recovery { .. } => {
            run_blocking(|| plan_slot_moves(cluster, input, task, scope, limits, observations))
        }
        Strategy::Repair { .. } | Strategy::CleanUp { .. } => {
            plan_repair(cluster, &input, limits, observations, &task.strategy)
        }
        Strategy::Switchover(switchover) => {
            let facts = observations.map(|observations| &observations.facts);
            plan_switchover(cluster, &input, limits, switchover, facts)
        }
        Strategy::ReplaceReplicas => plan_replacement(cluster, &input, limits, task),
        Strategy::Revert(id) => plan_revert(cluster, &input, limits, id),
    }
}

/// Plans the slot moves within `scope`, and the changes of nodes that go with them. The actions run in this order:
///
/// 1. Replace the primaries that have a disk error.
/// 2. Join the new servers.
/// 3. Move replicas to other shards.
/// 4. Promote replicas and move slots.
/// 5. Repair slots and nodes, if the task is a repair or a primary is lost.
/// 6. Remove the drained nodes.
fn plan_slot_moves(
    cluster: &Cluster,
    input: Input<'_>,
    task: &Task,
    scope: &MoveScope,
    limits: &Limits,
    observations: Option<&Observations>,
) -> Result<PlanBody, ControlError> {
    let facts = observations.map(|observations| &observations.facts);
    let NodeActions { replica_moves, removals, .. } = task.difference.node_actions.clone();
    let promotions = list_promotions(cluster, task, facts);
    // Promotions normally follow the joins, so that a failed join costs no failover. But a new replica cannot copy a
    // primary that has a disk error, so such a primary is replaced before the joins.
    let (early_promotions, promotions): (Vec<_>, Vec<_>) = promotions.into_iter().partition(|kind| match kind {
        ActionKind::Promote { from, to, .. } => has_disk_error(facts, from) && cluster.has_joined(to),
        _ => false,
    });

    // `assemble` plans step 4. `move_slots` is set if the user has named the slots to move, and `history` has the
    // former owners of each slot.
    let body = planner::assemble(&AssemblyInput {
        input,
        goal: scope.goal,
        scope: &scope.shards.clone().unwrap_or_default(),
        move_slots: task.strategy.named_move(),
        limits,
        history: &history::owner_history(cluster, None),
        promotions: &promotions,
    })?;
    // Each call puts its waves before all others, so steps 3 to 1 are added in reverse.
    let body = planner::with_leading_waves(body, order_replica_moves(cluster, replica_moves));
    let joins = if task.strategy.is_failover() { Vec::new() } else { order_joins(cluster) };
    let body = planner::with_leading_waves(body, joins);
    let mut body = planner::with_leading_waves(body, vec![early_promotions]);

    let needs_repairs = task.strategy.repairs() || repair_actions::has_lost_primary(cluster);
    if needs_repairs && let Some(observations) = observations {
        body = repair_actions::add_slot_repairs(body, cluster, &observations.repairs, &observations.facts);
        body =
            repair_actions::add_node_repairs(body, cluster, &task.strategy, &observations.nodes, &observations.facts);
    }
    let mut removals = order_removals(cluster, &body, &removals, &task.strategy)?;
    // Only a Redis server that has joined needs an action to leave, because its peers must forget it. Any other node
    // exists only in the recorded topology, and `draft` notes its removal elsewhere in the plan.
    removals.retain(|node| cluster.needs_plan_to_remove(node));
    Ok(planner::with_removals(body, removals))
}

/// Returns the promotions that replace draining or lost primaries, that spread the primaries over the hosts, and that a
/// repair needs.
fn list_promotions(cluster: &Cluster, task: &Task, facts: Option<&Facts>) -> Vec<ActionKind> {
    let NodeActions { replica_moves, primaries, .. } = &task.difference.node_actions;
    let mut promotions = choose_promotions(cluster, facts, replica_moves, &task.difference.failing);
    promote_placed(&mut promotions, cluster, facts, primaries);
    if task.strategy.is_failover() {
        promotions.retain(
            |kind| matches!(kind, ActionKind::Promote { from, to, .. } if cluster.is_lost(from) && cluster.has_joined(to)),
        );
    }
    if let Some(facts) = facts
        && task.strategy.repairs()
    {
        // Only a primary can send its stray keys away, so a repair promotes the replicas that have some. That is left
        // to a later plan while a primary is being replaced, because the cluster may be unable to vote. It also waits
        // while a slot has drift, because the old primary's `MIGRATING` and `IMPORTING` flags would be lost.
        let replaces_primary = !promotions.is_empty();
        let has_slot_drift = facts.drift.iter().any(|drift| !drift.slots.is_empty());
        if !replaces_primary && !has_slot_drift {
            repair_actions::add_key_promotions(&mut promotions, cluster, facts);
        }
    }
    promotions
}

/// Plans the removal of nodes, one at a time, after the join of the replicas that take their places.
fn plan_replacement(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    task: &Task,
) -> Result<PlanBody, ControlError> {
    let mut leaving = task.difference.node_actions.removals.clone();
    leaving.retain(|node| cluster.has_joined(node));
    // A primary can be removed only after its replicas.
    leaving.sort_by_key(|node| cluster.is_primary(node));
    cluster.check_removals(&leaving)?;
    let waves = leaving.into_iter().map(|node| vec![ActionKind::Remove { node }]).collect();
    let body = plan_node_actions(input, limits, waves, "the nodes were already removed")?;

    let mut joins = Vec::new();
    for node in task.difference.changes.iter().flat_map(Change::new_nodes) {
        let replica_of = cluster.shards.containing(&node.id).cloned();
        joins.push(ActionKind::Join { node: node.id.clone(), replica_of });
    }
    Ok(planner::with_leading_waves(body, vec![joins]))
}

/// Plans promotions and nothing else.
fn plan_switchover(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    switchover: &Switchover,
    facts: Option<&Facts>,
) -> Result<PlanBody, ControlError> {
    // The reserved nodes are those under maintenance, on which no plan may rely.
    let roles = Roles { topology: &cluster.topology(), facts, reserved: &cluster.reserved_nodes() };
    let (promotions, no_plan_reason) = match switchover {
        Switchover::Balance => (run_blocking(|| roles.balance()), "no switchover spreads the primaries more evenly"),
        Switchover::Shards(shards) => {
            let promotions = roles.switch(shards).map_err(|refusal| Rejection::conflict(refusal.reason))?;
            (promotions, "the node is already the primary")
        }
    };
    plan_node_actions(input, limits, vec![promotions], no_plan_reason)
}

/// Returns a verified plan that consists of `waves` and changes no slot. The user sees `no_plan_reason` if it is empty.
fn plan_node_actions(
    input: &Input<'_>,
    limits: &Limits,
    waves: Vec<Vec<ActionKind>>,
    no_plan_reason: &str,
) -> Result<PlanBody, ControlError> {
    // The repair of no slots serves as an empty plan.
    let mut body = planner::repair(input, &BTreeMap::new(), limits)?;
    body.no_plan_reason = Some(no_plan_reason.to_owned());
    let body = planner::with_leading_waves(body, waves);
    planner::check_repair(input, limits, &body).map_err(ControlError::PlanDefect)?;
    Ok(body)
}

/// Plans the repair of nodes and slots that differ from the topology, including slots unassigned in the table.
fn plan_repair(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    observations: Option<&Observations>,
    strategy: &Strategy,
) -> Result<PlanBody, ControlError> {
    let Some(observations) = observations else {
        let name = &cluster.name;
        let driver = cluster.driver.as_str();
        let reason = format!("cannot repair cluster {name}: the {driver} driver does not query nodes");
        return Err(Rejection::conflict(reason).into());
    };
    // A clean-up only closes what an interrupted rollout has left open. A full repair also assigns the slots that have
    // no owner.
    let mut slots = if matches!(strategy, Strategy::CleanUp { .. }) {
        BTreeMap::new()
    } else {
        cover_unclaimed_slots(cluster, &observations.facts)
    };
    for (slot, owner) in &observations.repairs {
        // The slot table may have changed since the nodes were queried. Drop the repairs that no longer match it.
        let matches_table = cluster.table.owner(*slot).is_none_or(|current| current == owner);
        if matches_table && cluster.shards.contains_key(owner) {
            slots.insert(*slot, owner.clone());
        }
    }
    let body = planner::repair(input, &slots, limits)?;
    let mut body = repair_actions::add_node_repairs(body, cluster, strategy, &observations.nodes, &observations.facts);
    if body.actions.is_empty()
        && let Some(drift) = observations.facts.drift.iter().find(|drift| !drift.slots.is_empty())
    {
        body.no_plan_reason =
            Some(format!("a repair cannot fix this drift: {drift}; a check of the cluster shows what to do"));
    }
    planner::check_repair(input, limits, &body).map_err(ControlError::PlanDefect)?;
    Ok(body)
}

/// Chooses an owner for each slot that has none, neither in the slot table nor on a server. While such a slot exists,
/// the cluster is down, and no other repair can migrate keys.
fn cover_unclaimed_slots(cluster: &Cluster, facts: &Facts) -> BTreeMap<Slot, ShardId> {
    let mut owners = BTreeMap::new();
    let unassigned = cluster.table.unassigned();
    // Each slot here gets an action of its own, which also collects its keys. With more than `COVERED_MAX` slots, the
    // repair is planned as `Strategy::Recovery`, which assigns whole ranges.
    if unassigned.len() > COVERED_MAX {
        return owners;
    }
    for slot in unassigned.iter() {
        // Other drift of the slot, such as a node that claims it, shows who should own it. The caller adds that repair.
        let has_own_drift =
            facts.drift.iter().any(|drift| drift.code() != FindingCode::ClusterDown && drift.slots.contains(slot));
        if !has_own_drift && let Some(owner) = find_nearest_owner(cluster, slot) {
            owners.insert(slot, owner.clone());
        }
    }
    owners
}

/// Returns the owner of the nearest assigned slot, which most likely has the keys of `slot` too. Skips the shards whose
/// primary has no data. A draining shard counts, because it still has its keys.
fn find_nearest_owner(cluster: &Cluster, slot: Slot) -> Option<&ShardId> {
    for distance in 1..SLOT_COUNT {
        let below = slot.index().checked_sub(distance);
        let above = Some(slot.index() + distance);
        for index in [below, above].into_iter().flatten() {
            if index < SLOT_COUNT
                && let Some(owner) = cluster.table.owner(Slot::at(index))
                && cluster.may_hold_data(&cluster.shards[owner].value.primary)
            {
                return Some(owner);
            }
        }
    }
    None
}
