//! Atomic changes to a cluster's desired state, optionally with a plan.

use std::sync::Arc;

use slotkeeper_core::domain::{NodeId, NodeState, Permission, Plan, Rejection, SLOT_COUNT, Shard, ShardState, Version};

use super::{ChangeLog, Context, Outcome, import, nodes, propose, review, rollout};
use crate::state::cluster::{NODES_MAX, SHARDS_MAX};
use crate::state::{AuditEvent, Change, Cluster, Receipt, UndoLog};

impl Cluster {
    /// Returns a copy of the cluster with `changes` applied, for use as planner input.
    ///
    /// # Errors
    /// Returns the same rejection that committing `changes` would produce.
    pub fn with_changes(&self, changes: &[Change]) -> Result<Self, Rejection> {
        let mut after = if self.is_interrupted_by(changes) {
            self.preview(|cluster, context| rollout::interrupt(cluster, context).map(drop))?
        } else {
            self.clone()
        };
        apply_changes(&mut after, changes)?;
        after.update_epoch(self);
        Ok(after)
    }

    /// Whether applying `changes` aborts the active rollout. This happens only in a cache cluster, and only if every
    /// change marks a node as lost. A cache rollout moves no data, so it can stop at once.
    #[must_use]
    pub fn is_interrupted_by(&self, changes: &[Change]) -> bool {
        let loses_node = |change: &Change| match change {
            Change::DrainNode { node, lost: true } => {
                self.nodes.get(node).is_none_or(|node| node.value.state != NodeState::Lost)
            }
            _ => false,
        };
        self.active.is_some()
            && !self.driver.capabilities().moves_data
            && !changes.is_empty()
            && changes.iter().all(loses_node)
    }
}

pub(super) fn change(
    cluster: &mut Cluster,
    context: &Context<'_>,
    changes: &[Change],
    plan: Option<&Arc<Plan>>,
) -> Result<Outcome, Rejection> {
    if changes.is_empty() && plan.is_none() {
        return Err(Rejection::invalid("changes", &"expected at least one change or a plan"));
    }
    authorize_addresses(cluster, context, changes)?;
    let before = cluster.clone();
    let mut outcome = Outcome::default();
    if cluster.is_interrupted_by(changes) {
        let Outcome { audit, events, .. } = rollout::interrupt(cluster, context)?;
        outcome.audit = audit;
        outcome.events = events;
    }
    let mut log = apply_changes(cluster, changes)?;
    if !cluster.undo.is_empty() && changes.iter().any(|change| needs_review(cluster, change)) {
        cluster.undo.authors.insert(context.by.name.clone());
    }
    if let Some(plan) = plan {
        // A plan is validated against the changed cluster, so the epoch must advance first.
        cluster.update_epoch(&before);
        log.audit.push(propose::propose(cluster, context, plan, &mut outcome.events)?);
        outcome.subject = Some(plan.id.to_string());
        outcome.receipt.plan = Some(plan.id.clone());
    }
    outcome.subject = match (changes, &log) {
        ([_], ChangeLog { node: Some(node), .. }) => Some(node.to_string()),
        ([_], ChangeLog { shard: Some(shard), .. }) => Some(shard.to_string()),
        _ => outcome.subject,
    };
    outcome.audit.extend(log.audit);
    outcome.receipt = Receipt { revision: log.revision, node: log.node, shard: log.shard, ..outcome.receipt };
    Ok(outcome)
}

/// Removes `nodes`, and adds them to [`Cluster::departed`].
pub(super) fn remove_drained(
    cluster: &mut Cluster,
    context: &Context<'_>,
    nodes: &[NodeId],
) -> Result<Outcome, Rejection> {
    const DEPARTED_MAX: usize = 256;
    let before = cluster.plan_nodes();
    let removals: Vec<_> = nodes.iter().map(|node| Change::RemoveNode { node: node.clone(), if_match: None }).collect();
    let outcome = change(cluster, context, &removals, None)?;
    for (shard, members) in before {
        let removed = members.into_iter().filter(|node| nodes.contains(&node.id));
        cluster.departed.splice(0..0, removed.map(|node| (shard.clone(), node)));
    }
    cluster.departed.truncate(DEPARTED_MAX);
    Ok(outcome)
}

/// Applies `changes` that need no rollout. Clears the undo log, so earlier pending changes can no longer be discarded.
/// Withdraws the open plan if it is now stale.
pub(super) fn settle(
    cluster: &mut Cluster,
    context: &Context<'_>,
    changes: &[Change],
    base: Version,
) -> Result<Outcome, Rejection> {
    // A node that waits to join does not change the version, but it always needs a rollout.
    let needs_join = cluster.active.is_none()
        && cluster.unjoined.keys().any(|node| cluster.nodes[node].value.state == NodeState::Active);
    if (base != cluster.version() || needs_join) && !cluster.undo.is_empty() {
        let changes = vec!["another request changed the cluster".to_owned()];
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes });
    }
    if !cluster.is_interrupted_by(changes) {
        cluster.ensure_no_rollout()?;
    }
    let had_pending = cluster.active.is_none() && !cluster.undo.is_empty();
    let mut outcome = if changes.is_empty() { Outcome::default() } else { change(cluster, context, changes, None)? };
    if had_pending && !cluster.undo.is_empty() {
        outcome.audit.push(AuditEvent::ChangesSettled);
    }
    cluster.undo = UndoLog::default();
    if let Some(open) = cluster.open_plan().filter(|open| !cluster.stale_reasons(&open.plan).is_empty()) {
        let plan = open.plan.id.clone();
        let context = Context { reason: Some("a later change made the plan unnecessary"), ..*context };
        outcome.events.extend(review::end(cluster, &context, &plan, review::Decision::Withdrawn)?.events);
        outcome.audit.push(AuditEvent::PlanObsolete { plan });
    }
    Ok(outcome)
}

/// Whether the submitter of `change` becomes an author of the plan that includes it.
fn needs_review(cluster: &Cluster, change: &Change) -> bool {
    match change {
        Change::Import { .. } | Change::RemoveNode { .. } => false,
        Change::SetNode { node, .. } => cluster.undo.added.contains_key(node) || !cluster.has_joined(node),
        _ => true,
    }
}

/// Rejects address changes with which an operator could redirect clients without a review. A node that is still being
/// added is exempt: its address is part of the plan, so changing it requires new approvals.
fn authorize_addresses(cluster: &Cluster, context: &Context<'_>, changes: &[Change]) -> Result<(), Rejection> {
    if context.by.role.may(Permission::Administer) {
        return Ok(());
    }
    for node in changes.iter().filter_map(|change| unverified_move(cluster, change)) {
        let Some(shard) = cluster.shards.containing(node) else { continue };
        let is_target = || {
            let mut actions = cluster.open_plan().into_iter().flat_map(|open| &open.plan.body.actions);
            !cluster.undo.added.contains_key(node) && actions.any(|action| action.kind.target() == Some(shard))
        };
        if cluster.table.count_of(shard) > 0 || cluster.active.is_some() || is_target() {
            let action = format!(
                "change the address of node {node}: its shard serves or is about to serve slots, and the driver could \
                 not verify that the new address is the same server; propose a plan that adds the new address and \
                 drains this node, or ask an admin"
            );
            return Err(Rejection::Forbidden { role: context.by.role.to_string(), action });
        }
    }
    Ok(())
}

/// If `change` sets a new host or port that the driver has not verified, returns the id of the affected node.
pub(super) fn unverified_move<'a>(cluster: &Cluster, change: &'a Change) -> Option<&'a NodeId> {
    let Change::SetNode { node, host, port, verified: false, .. } = change else { return None };
    let current = &cluster.nodes.get(node)?.value;
    let moves =
        host.as_ref().is_some_and(|host| *host != current.host) || port.is_some_and(|port| port != current.port);
    moves.then_some(node)
}

fn apply_changes(cluster: &mut Cluster, changes: &[Change]) -> Result<ChangeLog, Rejection> {
    let mut log = ChangeLog::default();
    if changes.is_empty() {
        return Ok(log);
    }
    // Address changes are allowed during a rollout if the driver queries its nodes. Plans refer to nodes by id, and
    // such a driver checks the id at each address.
    let sets_addresses = changes.iter().all(|change| matches!(change, Change::SetNode { zone: None, .. }));
    if !sets_addresses || !cluster.driver.capabilities().observes_nodes {
        cluster.ensure_no_rollout()?;
    }
    let mut before = cluster.clone();
    for change in changes {
        match change {
            Change::Import { nodes, shards, table, replaces } => {
                import::import(cluster, nodes, shards, table, *replaces, &mut log)?;
                // An import replaces the whole topology and cannot be discarded, so the undo log no longer applies.
                cluster.undo = UndoLog::default();
                before.clone_from(cluster);
            }
            Change::AddNode { node, place } => {
                nodes::add(cluster, node, place, &mut log)?;
                cluster.removed.retain(|removed| *removed != node.id);
            }
            Change::SetNode { node, if_match, host, port, zone, verified: _ } => {
                nodes::set(cluster, node, *if_match, host.as_ref(), *port, zone.as_ref(), &mut log)?;
            }
            Change::DrainNode { node, lost } => nodes::drain(cluster, node, *lost, &mut log)?,
            Change::UndrainNode { node } => nodes::undrain(cluster, node, &mut log)?,
            Change::RemoveNode { node, if_match } => {
                if cluster.needs_plan_to_remove(node) {
                    return Err(Rejection::conflict(format!("node {node} has joined, so only a plan can remove it")));
                }
                nodes::remove(cluster, node, *if_match, &mut log)?;
            }
            Change::SetShard { .. } => nodes::set_shard(cluster, change, &mut log)?,
            Change::DrainShard { shard } => nodes::drain_shard(cluster, shard, &mut log)?,
            Change::UndrainShard { shard } => nodes::undrain_shard(cluster, shard, &mut log)?,
        }
    }
    cluster.record_undo(&before);
    check_size_limits(cluster)?;
    check_weights(cluster, changes)?;
    Ok(log)
}

fn check_size_limits(cluster: &Cluster) -> Result<(), Rejection> {
    let exceeded =
        |what: &str, limit: usize| Err(Rejection::LimitExceeded { what: what.to_owned(), limit: limit as u64 });
    if cluster.nodes.len() > NODES_MAX {
        return exceeded("nodes in the cluster", NODES_MAX);
    }
    if cluster.shards.len() > SHARDS_MAX {
        return exceeded("shards in the cluster", SHARDS_MAX);
    }
    Ok(())
}

/// Checks that some shard can still own slots.
///
/// Runs once after all `changes` are applied, so their order does not matter. Only drains and removals require an
/// active shard to remain, because an imported cluster may consist entirely of lost shards.
fn check_weights(cluster: &Cluster, changes: &[Change]) -> Result<(), Rejection> {
    for change in changes {
        match change {
            Change::DrainNode { .. } | Change::DrainShard { .. } | Change::RemoveNode { .. } => {
                check_some_active(cluster)?;
                check_some_weight(cluster)?;
            }
            Change::SetShard { weight: Some(_), .. } | Change::Import { .. } | Change::AddNode { .. } => {
                check_some_weight(cluster)?;
            }
            Change::SetShard { weight: None, .. }
            | Change::SetNode { .. }
            | Change::UndrainNode { .. }
            | Change::UndrainShard { .. } => {}
        }
    }
    Ok(())
}

fn check_some_active(cluster: &Cluster) -> Result<(), Rejection> {
    if active(cluster).next().is_some() {
        return Ok(());
    }
    match SLOT_COUNT - cluster.table.unassigned_count() {
        0 => Ok(()),
        owned => Err(Rejection::conflict(format!("no active shard would be left for the {owned} assigned slots"))),
    }
}

fn check_some_weight(cluster: &Cluster) -> Result<(), Rejection> {
    let mut weights = active(cluster).map(|shard| shard.weight.get()).peekable();
    if weights.peek().is_some() && weights.all(|weight| weight == 0) {
        return Err(Rejection::invalid("weight", &"the weights of all active shards would be zero"));
    }
    Ok(())
}

fn active(cluster: &Cluster) -> impl Iterator<Item = &Shard> {
    cluster.shards.values().map(|shard| &shard.value).filter(|shard| shard.state == ShardState::Active)
}
