//! Applies changes to the nodes and shards of a cluster, and checks their combined result. All changes pass through
//! [`apply_changes`]: those that apply at once, those that the start of a plan applies, and those that are only tried
//! on a copy of the cluster. `nodes` and `import` implement the single changes.
//!
//! `Op::Change` applies changes at once, without a plan or a review. Examples are a new zone for a node, and the
//! removal of a drained node that needs no action on any server.
//!
//! Such a change can arrive during a rollout. There are three cases:
//!
//! - A harmless change, such as a new zone, applies and leaves the rollout alone.
//! - A drain or a removal applies if its node is lost or not part of any rollout. The active rollout then skips the
//!   actions that have become impossible.
//! - Any other change is rejected until the rollouts have ended.

use slotkeeper_core::domain::{NodeId, Permission, Rejection, SLOT_COUNT, Shard, ShardId, ShardState};

use super::{
    ChangeLog, Context, Outcome, actions, import, nodes, probes_and_failover, remainder, review, rollout, size,
};
use crate::state::{Change, Closing, Cluster, CommandReceipt, PlanRecord, UndoLog, VERSION_18};

/// Applies `changes` that need no plan.
pub(super) fn change(cluster: &mut Cluster, context: &Context<'_>, changes: &[Change]) -> Result<Outcome, Rejection> {
    if changes.is_empty() {
        return Err(Rejection::invalid("changes", &"expected at least one change"));
    }
    authorize_addresses(cluster, context, changes)?;
    if !changes.iter().all(|change| cluster.may_overtake_rollouts(change)) {
        cluster.ensure_no_rollout()?;
    }
    let mut outcome = Outcome::default();
    let affects_rollout = !changes.iter().all(|change| cluster.is_harmless(change));
    // `remainder::adapt` below skips the rollout's impossible actions, but rejects the command if one of them is
    // already running. With a driver that moves no data, such as that for caches, a running move has already changed
    // the slot owners, so `finish_early` marks it as done first. For Redis Cluster, it does nothing.
    if affects_rollout {
        let finished = actions::finish_early(cluster, context)?;
        outcome.audit = finished.audit;
        outcome.events = finished.events;
    }

    // The changes are final. If they entered the rollout's log of replaced values, its rollback would undo them.
    let undo = std::mem::take(&mut cluster.undo);
    let log = apply_changes(cluster, changes, context.version >= VERSION_18)?;
    // This reads the fresh undo log, so it must come before the old one is put back. It is true if a whole shard was
    // added, drained or resized. That changes how many slots each shard should own, on which a rollout's plan is based.
    if cluster.changes_shares() {
        cluster.ensure_no_rollout()?;
    }
    probes_and_failover::note_unreviewed_shares(cluster, 0);
    cluster.undo = undo;

    // The audit record names a node or a shard only if the command has a single change.
    outcome.subject = match (changes, &log) {
        ([_], ChangeLog { node: Some(node), .. }) => Some(node.to_string()),
        ([_], ChangeLog { shard: Some(shard), .. }) => Some(shard.to_string()),
        _ => None,
    };
    outcome.audit.extend(log.audit);
    outcome.receipt =
        CommandReceipt { revision: log.revision, node: log.node, shard: log.shard, ..CommandReceipt::default() };
    if affects_rollout && let Some(active) = cluster.active.clone() {
        outcome.audit.extend(remainder::adapt(cluster, context, &active)?);
        outcome.audit.extend(rollout::stop_for_new_risk(cluster, &active)?);
    }
    Ok(outcome)
}

/// Removes `nodes`, and remembers them in [`Cluster::departed`]. If the user repeats the request to drain them, it then
/// has nothing to do, instead of failing on an unknown node.
pub(super) fn remove_drained(
    cluster: &mut Cluster,
    context: &Context<'_>,
    nodes: &[NodeId],
) -> Result<Outcome, Rejection> {
    // Bounds the replicated state. The newest entries come first, so the oldest are dropped.
    const DEPARTED_MAX: usize = 256;
    let before = cluster.plan_nodes();
    let removals: Vec<_> = nodes.iter().map(|node| Change::RemoveNode { node: node.clone(), if_match: None }).collect();
    let outcome = change(cluster, context, &removals)?;
    for (shard, members) in before {
        let removed = members.into_iter().filter(|node| nodes.contains(&node.id));
        cluster.departed.splice(0..0, removed.map(|node| (shard.clone(), node)));
    }
    cluster.departed.truncate(DEPARTED_MAX);
    Ok(outcome)
}

/// Applies all parts of a request that needs no plan.
pub(super) fn settle(
    cluster: &mut Cluster,
    context: &Context<'_>,
    changes: &[Change],
    removals: &[NodeId],
    closing: Option<&Closing>,
) -> Result<Outcome, Rejection> {
    let mut outcome = Outcome::default();
    if !changes.is_empty() {
        outcome.append(change(cluster, context, changes)?);
    }
    if !removals.is_empty() {
        outcome.append(remove_drained(cluster, context, removals)?);
    }
    let closed = match closing {
        None => return Ok(outcome),
        Some(Closing::Withdraw(plan)) => review::end(cluster, context, plan, review::Decision::Withdrawn)?,
        Some(Closing::Conclude(plan, shortfalls)) => review::conclude(cluster, context, plan, shortfalls)?,
    };
    // A retry takes the plan of the receipt for that of its request, which has none.
    outcome.append(Outcome { receipt: CommandReceipt::default(), ..closed });
    Ok(outcome)
}

/// Rejects address changes with which an operator could redirect clients without a review.
///
/// An admin may change any address. Others may set an address that the driver has not verified only if the policy
/// requires no review, and the node's shard has no slots and cannot be about to get any.
pub(super) fn authorize_addresses(
    cluster: &Cluster,
    context: &Context<'_>,
    changes: &[Change],
) -> Result<(), Rejection> {
    if context.by.role.may(Permission::Administer) {
        return Ok(());
    }
    for node in changes.iter().filter_map(|change| unverified_move(cluster, change)) {
        let Some(shard) = cluster.shards.containing(node) else { continue };
        let serves_slots = cluster.table.count_of(shard) > 0;
        // A failover can give slots to any shard.
        if cluster.policy.approvals > 0
            || serves_slots
            || cluster.has_rollout()
            || is_target_of_open_plan(cluster, shard)
        {
            let action = format!(
                "change the address of node {node}: its shard serves or may come to serve slots, and the driver could \
                 not verify that the new address is the same server; propose a plan that adds the new address and \
                 drains this node, or ask an admin"
            );
            return Err(Rejection::Forbidden { role: context.by.role.to_string(), action });
        }
    }
    Ok(())
}

/// Returns whether a plan that has yet to start would move slots to `shard`.
fn is_target_of_open_plan(cluster: &Cluster, shard: &ShardId) -> bool {
    let mut actions = cluster.open_plans().flat_map(|open| &open.plan.body.actions);
    actions.any(|action| action.kind.target() == Some(shard))
}

/// If `change` sets a new host or port that the driver has not verified, returns the id of the affected node.
pub(super) fn unverified_move<'a>(cluster: &Cluster, change: &'a Change) -> Option<&'a NodeId> {
    let Change::SetNode { node, host, port, verified: false, .. } = change else { return None };
    let current = &cluster.nodes.get(node)?.value;
    let moves =
        host.as_ref().is_some_and(|host| *host != current.host) || port.is_some_and(|port| port != current.port);
    moves.then_some(node)
}

impl Cluster {
    /// Returns a copy of the cluster with `changes` applied, for use as planner input. In the copy, the active rollout
    /// counts as interrupted where it is now, and has taken its undo log along. The copy's undo log therefore shows the
    /// effect of `changes` and nothing else. The copy keeps the epoch of the original.
    ///
    /// # Errors
    /// Fails if the changes do not apply.
    pub fn with_changes(&self, changes: &[Change]) -> Result<Self, Rejection> {
        self.with_changes_by_rules(changes, true)
    }

    /// Like [`Self::with_changes`], for the state machine, in which an old plan keeps the rules of its version.
    pub(super) fn with_changes_by_rules(&self, changes: &[Change], has_rules_of_18: bool) -> Result<Self, Rejection> {
        let mut after = self.at_interruption();
        apply_changes(&mut after, changes, has_rules_of_18)?;
        Ok(after)
    }

    /// Returns a copy of the cluster as it will be right after the plan starts: with the plan's changes to nodes and
    /// shards, but before any of its actions.
    ///
    /// # Errors
    /// Fails if the changes of the plan no longer apply.
    pub fn with_plan(&self, record: &PlanRecord) -> Result<Self, Rejection> {
        let follows_rollouts = !record.is_urgent;
        self.at_plan_start(follows_rollouts).with_changes(&record.derivation.changes)
    }

    /// Returns whether `change`, which needs no plan, cannot disturb the actions of any rollout.
    fn is_harmless(&self, change: &Change) -> bool {
        match change {
            Change::SetNode { host: None, port: None, .. } => true,
            // A new address is harmless only for Redis Cluster (`observes_nodes`). Plans refer to nodes by ID, and that
            // driver checks the ID of the server at each address.
            Change::SetNode { .. } => self.driver.capabilities().observes_nodes,
            _ => false,
        }
    }

    /// Returns whether `change`, which needs no plan, may take effect before the unfinished rollouts have ended.
    #[must_use]
    pub fn may_overtake_rollouts(&self, change: &Change) -> bool {
        match change {
            // A node can die at any time, so declaring it lost never waits.
            Change::DrainNode { lost: true, .. } => true,
            Change::DrainNode { node, .. } | Change::RemoveNode { node, .. } => {
                self.is_lost(node) || !self.list_rollouts().any(|record| record.involves_node(node))
            }
            _ => self.is_harmless(change),
        }
    }
}

/// Applies `changes` in order, and records their effect in the undo log. After an error, `cluster` is partly changed,
/// and the caller must discard it.
///
/// The undo log serves an abort or a rollback of the plan. The returned `ChangeLog` has the events for the audit log.
pub(super) fn apply_changes(
    cluster: &mut Cluster,
    changes: &[Change],
    has_rules_of_18: bool,
) -> Result<ChangeLog, Rejection> {
    let mut log = ChangeLog::default();
    if changes.is_empty() {
        return Ok(log);
    }
    let initial = cluster.clone();
    let mut imported = None;
    for change in changes {
        match change {
            Change::Import { nodes, shards, table, replaces } => {
                import::import(cluster, nodes, shards, table, *replaces, &mut log)?;
                // An import replaces all nodes, shards and slot owners, and cannot be undone. Only the changes after it
                // go into the undo log.
                cluster.undo = UndoLog::default();
                imported = Some(cluster.clone());
            }
            Change::AddNode { node, place } => {
                nodes::add(cluster, node, place, &mut log)?;
                // `removed` lists former nodes, so that the operator is warned if one reappears in the cluster. This
                // one is wanted again.
                cluster.removed.retain(|removed| *removed != node.id);
            }
            // `if_match` is the revision that the node must still have. `verified` says that the same server was found
            // at the new address, which matters only for the permission check in `change`.
            Change::SetNode { node, if_match, host, port, zone, verified: _ } => {
                nodes::set(cluster, node, *if_match, host.as_ref(), *port, zone.as_ref(), &mut log)?;
            }
            Change::DrainNode { node, lost } => nodes::drain(cluster, node, *lost, &mut log)?,
            Change::EjectNode { node, probe } => {
                nodes::drain(cluster, node, true, &mut log)?;
                probes_and_failover::note_ejection(cluster, node, probe);
            }
            Change::UndrainNode { node } => nodes::undrain(cluster, node, &mut log)?,
            Change::RemoveNode { node, if_match } => {
                // A server that has joined a Redis cluster must also be reset and forgotten by its peers, which only a
                // plan does.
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
    cluster.record_undo(imported.as_ref().unwrap_or(&initial));
    size::check(&initial, cluster, has_rules_of_18)?;
    check_weights(cluster, changes)?;
    Ok(log)
}

/// Checks that some shard can still own slots. It must not be draining, and must have a weight above 0.
///
/// Runs once after all `changes` are applied, so their order does not matter. Only drains and removals require an
/// active shard to remain. An import must be able to record a cluster in which every shard is dead and thus draining.
fn check_weights(cluster: &Cluster, changes: &[Change]) -> Result<(), Rejection> {
    for change in changes {
        match change {
            Change::DrainNode { .. }
            | Change::EjectNode { .. }
            | Change::DrainShard { .. }
            | Change::RemoveNode { .. } => {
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

/// Fails if slots are assigned but no shard is active. A cluster without assigned slots may lose its last shard.
fn check_some_active(cluster: &Cluster) -> Result<(), Rejection> {
    if active_shards(cluster).next().is_some() {
        return Ok(());
    }
    match SLOT_COUNT - cluster.table.unassigned_count() {
        0 => Ok(()),
        owned => Err(Rejection::conflict(format!("no active shard would be left for the {owned} assigned slots"))),
    }
}

fn check_some_weight(cluster: &Cluster) -> Result<(), Rejection> {
    let mut weights = active_shards(cluster).map(|shard| shard.weight.get()).peekable();
    if weights.peek().is_some() && weights.all(|weight| weight == 0) {
        return Err(Rejection::invalid("weight", &"the weights of all active shards would be zero"));
    }
    Ok(())
}

fn active_shards(cluster: &Cluster) -> impl Iterator<Item = &Shard> {
    cluster.shards.values().map(|shard| &shard.value).filter(|shard| shard.state == ShardState::Active)
}
