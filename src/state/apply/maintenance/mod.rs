//! Handles `Op::Maintain`. A *maintenance* reserves some nodes, so that an operator or a script may stop them. Its
//! *target* selects the nodes: one node, a host or a zone. See decision 0016.
//!
//! Suppose that a script wants to restart primary A, whose replica is B. It repeats each of its two requests, to begin
//! and to end, until that succeeds. Each repetition submits the next possible step, and the state advances:
//!
//! 1. `Requested`: A is reserved, and is noted in `former_primaries`. A *switchover* plan promotes B.
//! 2. `Granted`: the script may stop A. If A comes back with a new node ID, another plan lets it *rejoin* as a replica.
//! 3. `Restoring`: the script has asked to end the maintenance, and a plan makes A the primary again. For memcached,
//!    the leader copies the cached values back to A. The maintenance ends after that.
//!
//! A plan may need approvals. It is *open* until it starts, and its execution is a *rollout*.
//!
//! The controller has checked the live servers before it submits a step, but two requests can pass that check at the
//! same time, one for A and one for B. `check_primaries` therefore refuses a request that would leave a shard with a
//! reserved primary, which may be down.

mod conflicts;
mod prune;
mod queries;

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionKind, Maintenance, MaintenanceKey, MaintenanceState, NodeId, Permission, Plan, PlanBody, PlanState,
    Rejection, Version,
};

use super::{Context, Outcome, propose, review, roll, rollout};
use crate::state::{AuditEvent, Change, Cluster, MaintenanceStep, SteerVerb};

/// The longest expected duration of a maintenance.
const DURATION_MAX_MS: u64 = 365 * 24 * 3_600_000;

/// Applies one step to the maintenance with this key. The key consists of the target and the principal that began it.
pub(super) fn advance(
    cluster: &mut Cluster,
    context: &Context<'_>,
    key: &MaintenanceKey,
    step: &MaintenanceStep,
) -> Result<Outcome, Rejection> {
    if key.by != context.by.principal.id() && !context.by.role.may(Permission::Operate) {
        let owner = cluster.maintenance_of(key).map_or_else(|| key.by.to_string(), |found| found.by.to_string());
        let action = format!("change a maintenance that {owner} has begun");
        return Err(Rejection::Forbidden { role: context.by.role.to_string(), action });
    }
    let outcome = match step {
        MaintenanceStep::Begin { base, duration_ms, plan } => {
            begin(cluster, context, key, *base, *duration_ms, plan.as_ref())?
        }
        MaintenanceStep::Start => {
            let record = cluster.maintenance_plan(key);
            let plan =
                record.ok_or_else(|| Rejection::not_found("plan for the maintenance of", &key.target))?.plan.id.clone();
            return rollout::start(cluster, context, &plan);
        }
        MaintenanceStep::Rejoin { changes, plan } => rejoin(cluster, context, key, changes, plan)?,
        MaintenanceStep::Refill => refill(cluster, context, key)?,
        MaintenanceStep::UndoRejoin => return undo_rejoin(cluster, context, key),
        MaintenanceStep::End { plan, forced } => end(cluster, context, key, plan.as_ref(), *forced)?,
    };
    Ok(Outcome { subject: Some(key.target.name().to_owned()), ..outcome })
}

/// Creates a maintenance or repeats its request. Without a `plan`, also grants it. `base` is the topology version for
/// which the controller has checked the live nodes.
fn begin(
    cluster: &mut Cluster,
    context: &Context<'_>,
    key: &MaintenanceKey,
    base: Version,
    duration_ms: Option<u64>,
    plan: Option<&Arc<Plan>>,
) -> Result<Outcome, Rejection> {
    if duration_ms.is_some_and(|duration_ms| !(1..=DURATION_MAX_MS).contains(&duration_ms)) {
        return Err(Rejection::invalid("duration", &"must be between 1ms and 365d"));
    }
    if have_members_changed_since(cluster, base) {
        let changes = vec!["the topology changed while the nodes were checked".to_owned()];
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    let nodes = cluster.select_maintenance_nodes(key)?;
    // This request replaces the plan of an earlier one, if that has not started.
    let mut outcome = withdraw_plan(cluster, context, key)?;
    let before = cluster.maintenance_of(key).cloned();
    let mut maintenance = before.clone().unwrap_or_else(|| Maintenance {
        key: key.clone(),
        by: context.by.principal.clone(),
        nodes: BTreeSet::new(),
        former_primaries: BTreeSet::new(),
        state: MaintenanceState::Requested,
        plan: None,
        reason: context.reason.map(str::to_owned),
        began_at: context.now,
        due_at: context.now.plus_ms(Maintenance::DEFAULT_DURATION_MS),
    });
    // Only the nodes that this request adds can become former primaries. A node that was reserved as a replica may have
    // won an election since. It was no primary before the maintenance, so it has no role to get back.
    let added = nodes.difference(&maintenance.nodes);
    maintenance.former_primaries.extend(added.filter(|node| cluster.serves_slots(node)).cloned());
    maintenance.nodes = nodes;
    if let Some(duration_ms) = duration_ms {
        maintenance.due_at = context.now.plus_ms(duration_ms);
    }
    if let Some(plan) = plan {
        maintenance.plan = Some(plan.id.clone());
    }
    // A grant is never revoked, because the nodes may already be stopped.
    let is_granted = plan.is_none() || maintenance.state == MaintenanceState::Granted;
    maintenance.state = if is_granted { MaintenanceState::Granted } else { MaintenanceState::Requested };
    let is_changed = before.as_ref() != Some(&maintenance);

    // The maintenance is stored first, so that the check counts its own nodes as reserved. If the check fails, the
    // whole command is rejected, and the change is discarded.
    store(cluster, maintenance.clone());
    check_primaries(cluster, &maintenance.nodes, plan.map(|plan| &plan.body))?;
    let target = key.target.clone();
    if let Some(plan) = plan {
        outcome.audit.push(AuditEvent::MaintenanceRequested { target });
        outcome.append(switch_over(cluster, context, plan)?);
    } else if is_changed {
        outcome.audit.push(AuditEvent::MaintenanceGranted { target });
    }
    Ok(outcome)
}

/// Returns whether a node or a shard has changed since the topology version `base`. Moves of slots do not count,
/// because `check_primaries` sees their present owners.
fn have_members_changed_since(cluster: &Cluster, base: Version) -> bool {
    let epochs_with_present_members = cluster.members_epoch..=cluster.epoch;
    base.generation != cluster.generation || !epochs_with_present_members.contains(&base.epoch)
}

/// Runs a plan that takes the servers which have lost their node IDs back as replicas.
fn rejoin(
    cluster: &mut Cluster,
    context: &Context<'_>,
    key: &MaintenanceKey,
    changes: &[Change],
    plan: &Arc<Plan>,
) -> Result<Outcome, Rejection> {
    let granted = cluster.maintenance_of(key).filter(|maintenance| maintenance.state == MaintenanceState::Granted);
    let maintenance = granted.cloned().ok_or_else(|| Rejection::not_found("granted maintenance of", &key.target))?;
    // The role `maintainer` may not propose plans in general, so this plan must do nothing else.
    let is_own_replica = |id: &NodeId| maintenance.nodes.contains(id) && !cluster.is_primary(id);
    let mut added = changes.iter().flat_map(Change::new_nodes);
    let keeps_addresses = added.all(|node| cluster.nodes.at(&node.host, node.port).is_some_and(is_own_replica));
    let only_replaces = plan.body.actions.iter().all(|action| match &action.kind {
        ActionKind::Join { replica_of, .. } => replica_of.is_some(),
        ActionKind::Remove { node } => is_own_replica(node),
        _ => false,
    });
    if !keeps_addresses || !only_replaces {
        return Err(Rejection::invalid("plan", &"must only replace replicas of the maintenance at their addresses"));
    }
    let mut outcome = withdraw_plan(cluster, context, key)?;
    store(cluster, Maintenance { plan: Some(plan.id.clone()), ..maintenance });
    outcome.append(run_plan(cluster, context, plan, changes.to_vec())?);
    Ok(outcome)
}

/// Rolls back the plan of a rejoin if it is blocked, so that another can replace it.
fn undo_rejoin(cluster: &mut Cluster, context: &Context<'_>, key: &MaintenanceKey) -> Result<Outcome, Rejection> {
    let Some(record) = cluster.maintenance_plan(key) else { return Ok(Outcome::default()) };
    // A maintenance has only two kinds of plan: switchovers and rejoins.
    let is_rejoin = !record.plan.intent.switchover;
    // After a restore from a backup, only an operator may decide how a rollout goes on.
    if !is_rejoin || !record.state.is_blocked() {
        return Ok(Outcome::default());
    }
    let plan = record.plan.id.clone();
    rollout::steer(cluster, context, &plan, SteerVerb::RollBack, &BTreeSet::new())
}

/// Lets clients write to the memcached nodes again. The maintenance lasts until the leader has copied the values back.
fn refill(cluster: &mut Cluster, context: &Context<'_>, key: &MaintenanceKey) -> Result<Outcome, Rejection> {
    let granted = cluster.maintenance_of(key).filter(|maintenance| maintenance.state == MaintenanceState::Granted);
    let Some(maintenance) = granted.cloned() else { return Ok(Outcome::default()) };
    let mut outcome = withdraw_plan(cluster, context, key)?;
    store(cluster, Maintenance { state: MaintenanceState::Restoring, plan: None, ..maintenance });
    outcome.audit.push(AuditEvent::MaintenanceRefilling { target: key.target.clone() });
    Ok(outcome)
}

/// Ends the maintenance. With a `plan`, which restores the former primaries, it ends only when that plan does.
fn end(
    cluster: &mut Cluster,
    context: &Context<'_>,
    key: &MaintenanceKey,
    plan: Option<&Arc<Plan>>,
    forced: bool,
) -> Result<Outcome, Rejection> {
    let Some(maintenance) = cluster.maintenance_of(key).cloned() else { return Ok(Outcome::default()) };
    let mut outcome = withdraw_plan(cluster, context, key)?;
    if let Some(plan) = plan {
        store(cluster, Maintenance { state: MaintenanceState::Restoring, plan: Some(plan.id.clone()), ..maintenance });
        outcome.append(switch_over(cluster, context, plan)?);
    } else {
        cluster.maintenance.retain(|other| other.key != *key);
        outcome.audit.push(AuditEvent::MaintenanceEnded { target: key.target.clone(), forced });
    }
    Ok(outcome)
}

fn store(cluster: &mut Cluster, maintenance: Maintenance) {
    match cluster.maintenance.iter_mut().find(|known| known.key == maintenance.key) {
        Some(known) => *known = maintenance,
        None => cluster.maintenance.push(maintenance),
    }
}

/// Checks that each shard with slots and one of `nodes` has a primary outside all maintenance after `plan`.
fn check_primaries(cluster: &Cluster, nodes: &BTreeSet<NodeId>, plan: Option<&PlanBody>) -> Result<(), Rejection> {
    for shard in nodes.iter().filter_map(|node| cluster.shard_of(node)).map(|shard| &shard.value) {
        let promoted = plan.iter().flat_map(|body| &body.actions).find_map(|action| match &action.kind {
            ActionKind::Promote { shard: id, to, .. } if *id == shard.id => Some(to),
            _ => None,
        });
        let primary = promoted.unwrap_or(&shard.primary);
        if cluster.is_reserved(primary) && cluster.table.count_of(&shard.id) > 0 {
            let reason = format!(
                "the shard of {} would have no synchronized copy outside maintenance: {} is in maintenance",
                cluster.nodes[&shard.primary].value, cluster.nodes[primary].value
            );
            return Err(Rejection::MaintenanceRefused { shard: Some(shard.id.to_string()), reason });
        }
    }
    Ok(())
}

/// Withdraws the plan of the maintenance if it has not started.
fn withdraw_plan(cluster: &mut Cluster, context: &Context<'_>, key: &MaintenanceKey) -> Result<Outcome, Rejection> {
    let open = cluster.maintenance_plan(key).filter(|record| record.rollout.is_none());
    let Some(plan) = open.map(|record| record.plan.id.clone()) else { return Ok(Outcome::default()) };
    review::end(cluster, context, &plan, review::Decision::Withdrawn)
}

/// Runs a plan that may do nothing but switch over, and replace no other plan.
fn switch_over(cluster: &mut Cluster, context: &Context<'_>, plan: &Arc<Plan>) -> Result<Outcome, Rejection> {
    let promotes = plan.body.actions.iter().all(|action| matches!(action.kind, ActionKind::Promote { .. }));
    if !promotes || !plan.intent.switchover || plan.supersedes.is_some() {
        return Err(Rejection::invalid("plan", &"must only switch primaries over"));
    }
    run_plan(cluster, context, plan, Vec::new())
}

/// Proposes `plan`, and starts it if it needs no review and no other rollout is unfinished.
fn run_plan(
    cluster: &mut Cluster,
    context: &Context<'_>,
    plan: &Arc<Plan>,
    changes: Vec<Change>,
) -> Result<Outcome, Rejection> {
    let mut outcome = propose::propose_own(cluster, context, changes, plan)?;
    // A *roll* restarts all nodes in turn. The approval of its first plan also covers the later ones.
    outcome.audit.extend(roll::approve_if_covered(cluster, plan, context.now)?);
    // If the plan cannot start here, the caller's next request submits `MaintenanceStep::Start`.
    let record = &cluster.plans[&plan.id];
    if record.state == PlanState::Approved && !cluster.has_rollout() {
        outcome.append(rollout::start(cluster, context, &plan.id)?);
    }
    Ok(outcome)
}
