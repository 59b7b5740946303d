//! Handles `Op::Maintain`, looks up maintenances, keeps plans from relying on reserved nodes, and adapts each
//! maintenance to the nodes and plans that a command has changed. A maintenance selects one node, a host or a zone. See
//! decision 0016.
//!
//! Suppose that a script wants to restart primary A, whose replica is B. It repeats each of its two requests, to begin
//! and to end, until that succeeds. Each repetition submits the next possible step, and the state advances:
//!
//! 1. `Requested`: A is reserved, and is noted in `former_primaries`. A switchover plan promotes B.
//! 2. `Granted`: the script may stop A. If A comes back with a new node ID, another plan lets it rejoin as a replica.
//! 3. `Restoring`: the script has asked to end the maintenance, and a plan makes A the primary again. For memcached,
//!    the leader copies the cached values back to A. The maintenance ends after that.
//!
//! Each plan is reviewed and queued like any other, so it runs even if the script does not come back.
//!
//! The controller has checked the live servers before it submits a step, but two requests can pass that check at the
//! same time, one for A and one for B. `check_primaries` therefore refuses a request that would leave a shard with a
//! reserved primary, which may be down.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionKind, Address, Maintenance, MaintenanceKey, MaintenanceState, MaintenanceTarget, NodeId, NodeState,
    Permission, PlanBody, Rejection, ShardId, Version,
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
    if !is_rejoin || !record.state().is_blocked() {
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

impl Cluster {
    /// Returns the maintenance that has this key.
    #[must_use]
    pub fn maintenance_of(&self, key: &MaintenanceKey) -> Option<&Maintenance> {
        self.maintenance.iter().find(|maintenance| maintenance.key == *key)
    }

    /// Returns the target that identifies the maintenance of `target`. If a server has rejoined with a new node ID, its
    /// maintenance is still stored under the old one.
    #[must_use]
    pub fn resolve_maintenance_target(&self, target: MaintenanceTarget) -> MaintenanceTarget {
        let MaintenanceTarget::Node(id) = &target else { return target };
        for maintenance in &self.maintenance {
            if matches!(maintenance.key.target, MaintenanceTarget::Node(_)) && maintenance.nodes.contains(id) {
                return maintenance.key.target.clone();
            }
        }
        target
    }

    /// Returns the plan of the maintenance that has this key, if that plan is open or running.
    #[must_use]
    pub fn maintenance_plan(&self, key: &MaintenanceKey) -> Option<&Arc<PlanRecord>> {
        self.plans.get(self.maintenance_of(key)?.plan.as_ref()?).filter(|record| record.state().can_act())
    }

    /// Returns the nodes that are in any maintenance.
    #[must_use]
    pub fn reserved_nodes(&self) -> BTreeSet<NodeId> {
        self.maintenance.iter().flat_map(Maintenance::reserved_nodes).cloned().collect()
    }

    /// Whether the node is in a maintenance that is requested or granted.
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

    /// Whether an outage of the node is no cause for alarm. That holds for a node in maintenance, unless the servers
    /// have elected it as a primary meanwhile.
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
        // A repeated request keeps the nodes that it has reserved earlier, even if the target no longer covers them.
        nodes.extend(existing.iter().flat_map(|existing| &existing.nodes).cloned());
        if nodes.is_empty() { Err(Rejection::not_found(target.kind(), &target.name())) } else { Ok(nodes) }
    }
}

impl Cluster {
    /// Returns why a plan must not run during the present maintenances, or `None` if it may. A plan must not need a
    /// reserved node. Nor may it take another node out of that node's shard, which has one copy of the data fewer
    /// already.
    #[must_use]
    pub fn find_maintenance_conflict(&self, body: &PlanBody) -> Option<String> {
        if self.maintenance.is_empty() {
            return None;
        }
        let conflict = body.actions.iter().find_map(|action| self.find_needed_reserved_node(&action.kind));
        conflict.or_else(|| self.find_leaving_copy(body))
    }

    /// Describes a node that `action` needs, but that is in maintenance and may therefore be down.
    fn find_needed_reserved_node(&self, action: &ActionKind) -> Option<String> {
        let primary_of = |shard: &ShardId| Some(&self.shards.get(shard)?.value.primary);
        // `needed` has up to two nodes that must be running, and `task` completes the message.
        let (needed, task) = match action {
            // In a cache cluster (memcached or standalone Redis), even a reserved replica may replace a primary that
            // was declared dead. The slots would otherwise have no server at all.
            ActionKind::Promote { from, .. } if self.is_lost(from) && self.driver.capabilities().caches_values => {
                return None;
            }
            ActionKind::Promote { to, .. } => ([Some(to), None], "be promoted"),
            ActionKind::MoveSlots { from, to, .. } => ([primary_of(to), primary_of(from)], "move slots"),
            ActionKind::AssignSlots { to, .. } => ([primary_of(to), None], "receive slots"),
            ActionKind::SetReplicaOf { node, shard } => ([Some(node), primary_of(shard)], "change its replication"),
            ActionKind::Join { replica_of, .. } => ([replica_of.as_ref().and_then(primary_of), None], "get a replica"),
            ActionKind::Remove { .. } | ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } => return None,
        };
        let node = needed.into_iter().flatten().find(|node| self.is_reserved(node))?;
        // In the cluster that a rollout will leave, a maintenance can still name a node that is gone.
        Some(format!("{} is in maintenance and cannot {task}", self.nodes.get(node)?.value))
    }

    /// Describes a node that the plan takes out of a shard while another node of that shard stays in maintenance.
    fn find_leaving_copy(&self, body: &PlanBody) -> Option<String> {
        for action in &body.actions {
            let (node, new_shard) = match &action.kind {
                ActionKind::Remove { node } => (node, None),
                ActionKind::SetReplicaOf { node, shard } => (node, Some(shard)),
                _ => continue,
            };
            let Some(shard) = self.shard_of(node).map(|shard| &shard.value) else { continue };
            let stays_in_shard = new_shard == Some(&shard.id);
            let copy = &self.nodes[node].value;
            // No maintenance relies on a node that is lost or in maintenance itself.
            if stays_in_shard || copy.state == NodeState::Lost || self.is_reserved(node) {
                continue;
            }
            // A reserved node that the plan removes too needs no protection.
            for other in shard.nodes() {
                if self.is_reserved(other) && body.removed_nodes().all(|removed| removed != other) {
                    let reserved = &self.nodes[other].value;
                    return Some(format!("{copy} cannot leave its shard while {reserved} is in maintenance"));
                }
            }
        }
        None
    }
}

impl Cluster {
    /// Drops removed nodes from each maintenance. Ends a maintenance that has no node left, that has restored its
    /// primaries, or whose plan has ended without success before it was granted.
    ///
    /// This runs after every command that changes the cluster.
    pub(super) fn prune_maintenance(&mut self) -> Vec<AuditEvent> {
        self.reserve_rejoining_nodes();
        let mut events = Vec::new();
        self.maintenance.retain_mut(|maintenance| {
            maintenance.nodes.retain(|node| self.nodes.contains_key(node));
            maintenance.former_primaries.retain(|node| self.nodes.contains_key(node));
            let plan = maintenance.plan.as_ref().and_then(|id| self.plans.get(id)).map(|record| record.state());
            let final_plan_state = plan.filter(|state| !state.can_act());
            let is_over = match (maintenance.state, final_plan_state) {
                // After a successful switchover, the maintenance stays, and the caller's next request is granted.
                (MaintenanceState::Requested, Some(state)) => !state.has_succeeded(),
                (MaintenanceState::Restoring, Some(_)) => true,
                _ => false,
            };
            let has_ended = is_over || maintenance.nodes.is_empty();
            if has_ended {
                events.push(AuditEvent::MaintenanceEnded { target: maintenance.key.target.clone(), forced: false });
            }
            !has_ended
        });
        events
    }

    /// If the running plan takes a server back under a new node ID, adds that ID wherever a maintenance has the old
    /// one. Otherwise the server would leave its maintenance when the plan removes the old node.
    fn reserve_rejoining_nodes(&mut self) {
        let Some(record) = self.active_plan().cloned() else { return };
        if !self.is_for_maintenance(&record.plan.id) {
            return;
        }
        for new in record.derivation.changes.iter().flat_map(Change::new_nodes) {
            // The old and the new node have the same address, which the state does not allow. The old one is therefore
            // stored under a placeholder address until its removal, and this finds it there.
            let Some(old) = self.find_replaced_at(&Address::from(new)).cloned() else { continue };
            for maintenance in &mut self.maintenance {
                for nodes in [&mut maintenance.nodes, &mut maintenance.former_primaries] {
                    if nodes.contains(&old) {
                        nodes.insert(new.id.clone());
                    }
                }
            }
        }
    }
}
