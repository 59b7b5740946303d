//! Maintenance: reserves nodes so that they can be stopped.
//!
//! The controller checks the live nodes. This module decides between concurrent requests with one rule: the primary of
//! every shard that a request affects is outside all maintenance, or the request's plan promotes such a node.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionKind, Address, Maintenance, MaintenanceKey, MaintenanceState, MaintenanceTarget, NodeId, NodeState,
    Permission, Plan, PlanBody, PlanState, Rejection, RolloutState, ShardId, Version,
};

use super::{Context, Outcome, propose, review, roll, rollout};
use crate::state::{AuditEvent, Change, Cluster, MaintenanceStep, PlanRecord, SteerVerb};

/// The longest expected duration of a maintenance.
const DURATION_MAX_MS: u64 = 365 * 24 * 3_600_000;

impl Cluster {
    /// Returns the maintenance that has this key.
    #[must_use]
    pub fn maintenance_of(&self, key: &MaintenanceKey) -> Option<&Maintenance> {
        self.maintenance.iter().find(|maintenance| maintenance.key == *key)
    }

    /// Returns the target under which `target` is in maintenance. A node that has rejoined keeps that of its old ID.
    #[must_use]
    pub fn resolve_maintenance_target(&self, target: MaintenanceTarget) -> MaintenanceTarget {
        let MaintenanceTarget::Node(id) = &target else { return target };
        let mut all = self.maintenance.iter();
        let own = all.find(|other| matches!(other.key.target, MaintenanceTarget::Node(_)) && other.nodes.contains(id));
        own.map_or(target, |maintenance| maintenance.key.target.clone())
    }

    /// Returns the plan of the maintenance that has this key, if that plan is open or running.
    #[must_use]
    pub fn maintenance_plan(&self, key: &MaintenanceKey) -> Option<&Arc<PlanRecord>> {
        self.plans.get(self.maintenance_of(key)?.plan.as_ref()?).filter(|record| !record.state.is_final())
    }

    /// Returns the nodes that are in any maintenance.
    #[must_use]
    pub fn reserved_nodes(&self) -> BTreeSet<NodeId> {
        self.maintenance.iter().flat_map(Maintenance::reserved_nodes).cloned().collect()
    }

    /// Whether the node is in any maintenance.
    #[must_use]
    pub fn is_reserved(&self, node: &NodeId) -> bool {
        let is_reserving = |maintenance: &&Maintenance| maintenance.state != MaintenanceState::Restoring;
        self.maintenance.iter().filter(is_reserving).any(|maintenance| maintenance.nodes.contains(node))
    }

    /// Whether the node is the primary of a shard that owns slots.
    #[must_use]
    pub fn serves_slots(&self, node: &NodeId) -> bool {
        self.shard_of(node)
            .is_some_and(|shard| shard.value.primary == *node && self.table.count_of(&shard.value.id) > 0)
    }

    /// Whether an outage of the node is no cause for alarm. The servers can still elect a node that is in maintenance.
    #[must_use]
    pub fn may_be_down(&self, node: &NodeId) -> bool {
        self.is_reserved(node) && !self.serves_slots(node)
    }

    /// Returns the nodes that the maintenance with this key would have after a request to begin it.
    ///
    /// # Errors
    /// Fails if there are none.
    pub fn select_maintenance_nodes(&self, key: &MaintenanceKey) -> Result<BTreeSet<NodeId>, Rejection> {
        let target = &key.target;
        let existing = self.maintenance_of(key);
        let covered = self.nodes.values().map(|node| &node.value).filter(|node| target.covers(node));
        let mut nodes: BTreeSet<NodeId> =
            covered.map(|node| node.id.clone()).filter(|id| self.has_joined(id)).collect();
        nodes.extend(existing.iter().flat_map(|existing| &existing.nodes).cloned());
        if nodes.is_empty() { Err(Rejection::not_found(target.kind(), &target.name())) } else { Ok(nodes) }
    }

    /// Describes an action of a plan that relies on a node in maintenance, or takes away a copy that a grant relies on.
    #[must_use]
    pub fn find_maintenance_conflict(&self, body: &PlanBody) -> Option<String> {
        if self.maintenance.is_empty() {
            return None;
        }
        let primary_of = |shard: &ShardId| Some(&self.shards.get(shard)?.value.primary);
        let conflict = body.actions.iter().find_map(|action| {
            let (needed, task) = match &action.kind {
                // Without this promotion, the slots of a dead cache server would have no server at all.
                ActionKind::Promote { from, .. } if self.is_lost(from) && self.driver.capabilities().caches_values => {
                    return None;
                }
                ActionKind::Promote { to, .. } => ([Some(to), None], "be promoted"),
                ActionKind::MoveSlots { from, to, .. } => ([primary_of(to), primary_of(from)], "move slots"),
                ActionKind::AssignSlots { to, .. } => ([primary_of(to), None], "receive slots"),
                ActionKind::SetReplicaOf { node, shard } => ([Some(node), primary_of(shard)], "change its replication"),
                ActionKind::Join { replica_of, .. } => {
                    ([replica_of.as_ref().and_then(primary_of), None], "get a replica")
                }
                ActionKind::Remove { .. } | ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } => {
                    return None;
                }
            };
            let node = needed.into_iter().flatten().find(|node| self.is_reserved(node))?;
            Some(format!("{} is in maintenance and cannot {task}", self.nodes[node].value))
        });
        conflict.or_else(|| self.find_withdrawn_copy(body))
    }

    /// Describes a node that the plan takes out of a shard while another node of that shard stays in maintenance.
    fn find_withdrawn_copy(&self, body: &PlanBody) -> Option<String> {
        let stays_reserved = |id: &&NodeId| self.is_reserved(id) && body.removed_nodes().all(|node| node != *id);
        body.actions.iter().find_map(|action| {
            let (ActionKind::Remove { node } | ActionKind::SetReplicaOf { node, .. }) = &action.kind else {
                return None;
            };
            let shard = &self.shard_of(node)?.value;
            let leaves = !matches!(&action.kind, ActionKind::SetReplicaOf { shard: id, .. } if *id == shard.id);
            let copy = &self.nodes[node].value;
            let is_needed = leaves && copy.state != NodeState::Lost && !self.is_reserved(node);
            let reserved = shard.nodes().find(stays_reserved).filter(|_| is_needed)?;
            Some(format!("{copy} cannot leave its shard while {} is in maintenance", self.nodes[reserved].value))
        })
    }

    /// Gives each node that the running plan of a maintenance joins the place of the old node, in every maintenance.
    fn reserve_rejoining_nodes(&mut self) {
        let is_own = self.maintenance.iter().any(|maintenance| maintenance.plan == self.active);
        let Some(record) = self.active_plan().filter(|_| is_own).cloned() else { return };
        for new in record.derivation.changes.iter().flat_map(Change::new_nodes) {
            let Some(old) = self.find_replaced_at(&Address::from(new)).cloned() else {
                continue;
            };
            let sets = self.maintenance.iter_mut().flat_map(|entry| [&mut entry.nodes, &mut entry.former_primaries]);
            for set in sets.filter(|set| set.contains(&old)) {
                set.insert(new.id.clone());
            }
        }
    }

    /// Drops removed nodes from each maintenance. Ends a maintenance that has no node left, that has restored its
    /// primaries, or whose plan has ended without success before it was granted.
    pub(super) fn prune_maintenance(&mut self) -> Vec<AuditEvent> {
        self.reserve_rejoining_nodes();
        let mut events = Vec::new();
        self.maintenance.retain_mut(|maintenance| {
            maintenance.nodes.retain(|node| self.nodes.contains_key(node));
            maintenance.former_primaries.retain(|node| self.nodes.contains_key(node));
            let plan = maintenance.plan.as_ref().and_then(|id| self.plans.get(id)).map(|record| record.state);
            let is_over = match (maintenance.state, plan.filter(|state| state.is_final())) {
                (MaintenanceState::Requested, Some(state)) => state != PlanState::Succeeded,
                (MaintenanceState::Restoring, Some(_)) => true,
                _ => false,
            };
            let has_ended = is_over || maintenance.nodes.is_empty();
            let target = maintenance.key.target.clone();
            events.extend(has_ended.then_some(AuditEvent::MaintenanceEnded { target, forced: false }));
            !has_ended
        });
        events
    }
}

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
    // Slots can move meanwhile. `check_primaries` sees their present owners.
    if base.generation != cluster.generation || !(cluster.members_epoch..=cluster.epoch).contains(&base.epoch) {
        let changes = vec!["the topology changed while the nodes were checked".to_owned()];
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    let nodes = cluster.select_maintenance_nodes(key)?;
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
    // A node that the servers have elected during the maintenance is no former primary.
    let added = nodes.difference(&maintenance.nodes);
    maintenance.former_primaries.extend(added.filter(|node| cluster.serves_slots(node)).cloned());
    maintenance.nodes = nodes;
    maintenance.due_at = duration_ms.map_or(maintenance.due_at, |duration_ms| context.now.plus_ms(duration_ms));
    maintenance.plan = plan.map(|plan| plan.id.clone()).or(maintenance.plan);
    maintenance.state = match (plan, maintenance.state) {
        (None, _) | (_, MaintenanceState::Granted) => MaintenanceState::Granted,
        _ => MaintenanceState::Requested,
    };
    let is_changed = before.as_ref() != Some(&maintenance);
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

fn rejoin(
    cluster: &mut Cluster,
    context: &Context<'_>,
    key: &MaintenanceKey,
    changes: &[Change],
    plan: &Arc<Plan>,
) -> Result<Outcome, Rejection> {
    let granted = cluster.maintenance_of(key).filter(|maintenance| maintenance.state == MaintenanceState::Granted);
    let maintenance = granted.cloned().ok_or_else(|| Rejection::not_found("granted maintenance of", &key.target))?;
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

fn undo_rejoin(cluster: &mut Cluster, context: &Context<'_>, key: &MaintenanceKey) -> Result<Outcome, Rejection> {
    let record = cluster.maintenance_plan(key).filter(|record| !record.plan.intent.switchover);
    let blocked = record.filter(|record| {
        record.rollout.as_ref().is_some_and(|rollout| rollout.state == RolloutState::Blocked && !rollout.restored)
    });
    let Some(plan) = blocked.map(|record| record.plan.id.clone()) else { return Ok(Outcome::default()) };
    rollout::steer(cluster, context, &plan, SteerVerb::RollBack, &BTreeSet::new())
}

fn refill(cluster: &mut Cluster, context: &Context<'_>, key: &MaintenanceKey) -> Result<Outcome, Rejection> {
    let granted = cluster.maintenance_of(key).filter(|maintenance| maintenance.state == MaintenanceState::Granted);
    let Some(maintenance) = granted.cloned() else { return Ok(Outcome::default()) };
    let mut outcome = withdraw_plan(cluster, context, key)?;
    store(cluster, Maintenance { state: MaintenanceState::Restoring, plan: None, ..maintenance });
    outcome.audit.push(AuditEvent::MaintenanceRefilling { target: key.target.clone() });
    Ok(outcome)
}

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

/// Proposes `plan`, and starts it if it needs no review and no rollout must yield first.
fn run_plan(
    cluster: &mut Cluster,
    context: &Context<'_>,
    plan: &Arc<Plan>,
    changes: Vec<Change>,
) -> Result<Outcome, Rejection> {
    let mut outcome = propose::propose_own(cluster, context, changes, plan)?;
    outcome.audit.extend(roll::approve_if_covered(cluster, plan, context.now)?);
    let record = &cluster.plans[&plan.id];
    if record.state == PlanState::Approved && !cluster.has_rollout() {
        outcome.append(rollout::start(cluster, context, &plan.id)?);
    }
    Ok(outcome)
}
