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
//! Each plan is reviewed and queued like any other, so it runs even if the script does not come back.
//!
//! The controller has checked the live servers before it submits a step, but two requests can pass that check at the
//! same time, one for A and one for B. `check_primaries` therefore refuses a request that would leave a shard with a
//! reserved primary, which may be down.

mod conflicts;
mod prune;
mod queries;

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    ActionKind, Maintenance, MaintenanceKey, MaintenanceState, NodeId, Permission, PlanBody, Rejection, Version,
};

use super::{Context, Outcome, propose, review, rollout};
use crate::state::{AuditEvent, Change, Cluster, MaintenanceStep, PlanRecord, Previous, Proposal, SteerVerb};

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
        MaintenanceStep::Begin { base, duration_ms, proposal } => {
            begin(cluster, context, key, *base, *duration_ms, proposal.as_ref())?
        }
        MaintenanceStep::Rejoin { proposal } => rejoin(cluster, context, key, proposal)?,
        MaintenanceStep::Refill => refill(cluster, context, key)?,
        MaintenanceStep::UndoRejoin => return undo_rejoin(cluster, context, key),
        MaintenanceStep::End { proposal, forced } => end(cluster, context, key, proposal.as_ref(), *forced)?,
    };
    Ok(Outcome { subject: Some(key.target.name().to_owned()), ..outcome })
}

/// Creates a maintenance or repeats its request. Without a `proposal`, also grants it. `base` is the topology version
/// for which the controller has checked the live nodes.
fn begin(
    cluster: &mut Cluster,
    context: &Context<'_>,
    key: &MaintenanceKey,
    base: Version,
    duration_ms: Option<u64>,
    proposal: Option<&Proposal>,
) -> Result<Outcome, Rejection> {
    if duration_ms.is_some_and(|duration_ms| !(1..=DURATION_MAX_MS).contains(&duration_ms)) {
        return Err(Rejection::invalid("duration", &"must be between 1ms and 365d"));
    }
    if have_members_changed_since(cluster, base) {
        let changes = vec!["the topology changed while the nodes were checked".to_owned()];
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    let nodes = cluster.select_maintenance_nodes(key)?;
    let plan = proposal.map(|proposal| &proposal.plan);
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
    if let Some(proposal) = proposal {
        outcome.audit.push(AuditEvent::MaintenanceRequested { target });
        outcome.append(propose::submit(cluster, context, proposal)?);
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

/// Proposes a plan that takes the servers which have lost their node IDs back as replicas.
fn rejoin(
    cluster: &mut Cluster,
    context: &Context<'_>,
    key: &MaintenanceKey,
    proposal: &Proposal,
) -> Result<Outcome, Rejection> {
    let granted = cluster.maintenance_of(key).filter(|maintenance| maintenance.state == MaintenanceState::Granted);
    let maintenance = granted.cloned().ok_or_else(|| Rejection::not_found("granted maintenance of", &key.target))?;
    let mut outcome = withdraw_plan(cluster, context, key)?;
    store(cluster, Maintenance { plan: Some(proposal.plan.id.clone()), ..maintenance });
    outcome.append(propose::submit(cluster, context, proposal)?);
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

/// Ends the maintenance. With a `proposal`, which restores the former primaries, it ends only when that plan does.
fn end(
    cluster: &mut Cluster,
    context: &Context<'_>,
    key: &MaintenanceKey,
    proposal: Option<&Proposal>,
    forced: bool,
) -> Result<Outcome, Rejection> {
    let Some(maintenance) = cluster.maintenance_of(key).cloned() else { return Ok(Outcome::default()) };
    let mut outcome = withdraw_plan(cluster, context, key)?;
    if let Some(proposal) = proposal {
        let plan = Some(proposal.plan.id.clone());
        store(cluster, Maintenance { state: MaintenanceState::Restoring, plan, ..maintenance });
        outcome.append(propose::submit(cluster, context, proposal)?);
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

/// Called for each new plan. If it is a refresh of the plan of a maintenance, it takes that plan's place.
///
/// # Errors
/// Fails if the plan of a maintenance does more than switch over or rejoin, because the role `maintainer` may not
/// propose plans in general.
pub(super) fn adopt_plan(cluster: &mut Cluster, record: &PlanRecord) -> Result<(), Rejection> {
    let plan = &record.plan;
    let own_id = match &record.derivation.previous {
        Some(Previous::Refreshed(old)) if !cluster.is_for_maintenance(&plan.id) => old,
        Some(_) if cluster.is_for_maintenance(&plan.id) => {
            return Err(Rejection::invalid("plan", &"must not replace another plan"));
        }
        _ => &plan.id,
    };
    let Some(index) = cluster.maintenance.iter().position(|known| known.plan.as_ref() == Some(own_id)) else {
        return Ok(());
    };

    let effects = record.effects();
    let is_own_replica = |id: &NodeId| cluster.maintenance[index].nodes.contains(id) && !cluster.is_primary(id);
    let only_switches_over = effects.admitted.is_empty() && effects.erased.is_empty() && effects.edits.is_empty();
    let mut added = record.derivation.changes.iter().flat_map(Change::new_nodes);
    let only_rejoins = effects.promotions.is_empty()
        && added.all(|node| cluster.nodes.at(&node.host, node.port).is_some_and(is_own_replica))
        && effects.erased.iter().all(|(node, new_shard)| new_shard.is_none() && is_own_replica(node));
    let is_permitted = if plan.intent.switchover { only_switches_over } else { only_rejoins };
    if !is_permitted || effects.touches_data() {
        let reason = "must only switch primaries over, or replace replicas of the maintenance at their addresses";
        return Err(Rejection::invalid("plan", &reason));
    }
    cluster.maintenance[index].plan = Some(plan.id.clone());
    Ok(())
}
