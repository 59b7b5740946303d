//! Atomic changes to a cluster's desired state.

use slotkeeper_core::domain::{NodeId, NodeState, Permission, Rejection};

use super::edit::apply_changes;
use super::{ChangeLog, Context, Outcome, rollout};
use crate::state::{Change, Cluster, PlanRecord, Receipt, UndoLog};

impl Cluster {
    /// Returns a copy of the cluster with `changes` applied, for use as planner input. Its undo log has their
    /// effect, and its epoch is unchanged.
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
        Ok(after)
    }

    /// Returns the cluster as the start of a plan would make it, if no other plan were running.
    ///
    /// # Errors
    /// Fails if the changes of the plan no longer apply.
    pub fn with_plan(&self, record: &PlanRecord) -> Result<Self, Rejection> {
        let changes = &record.derivation.changes;
        if self.is_interrupted_by(changes) {
            return self.with_changes(changes);
        }
        Self { active: None, undo: UndoLog::default(), ..self.clone() }.with_changes(changes)
    }

    /// Whether applying `changes` aborts the active rollout. This happens only if every change marks a node as lost,
    /// and the rollout can stop at once because it moves no data.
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

/// Applies `changes` that need no plan.
pub(super) fn change(cluster: &mut Cluster, context: &Context<'_>, changes: &[Change]) -> Result<Outcome, Rejection> {
    if changes.is_empty() {
        return Err(Rejection::invalid("changes", &"expected at least one change"));
    }
    let mut outcome = admit(cluster, context, changes)?;
    let undo = cluster.undo.clone();
    let log = apply_changes(cluster, changes)?;
    cluster.undo = undo;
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
    let outcome = change(cluster, context, &removals)?;
    for (shard, members) in before {
        let removed = members.into_iter().filter(|node| nodes.contains(&node.id));
        cluster.departed.splice(0..0, removed.map(|node| (shard.clone(), node)));
    }
    cluster.departed.truncate(DEPARTED_MAX);
    Ok(outcome)
}

/// Checks that the submitter may ask for `changes`, and ends the cache rollout that they interrupt.
pub(super) fn admit(cluster: &mut Cluster, context: &Context<'_>, changes: &[Change]) -> Result<Outcome, Rejection> {
    authorize_addresses(cluster, context, changes)?;
    if !cluster.is_interrupted_by(changes) {
        return Ok(Outcome::default());
    }
    let Outcome { audit, events, .. } = rollout::interrupt(cluster, context)?;
    Ok(Outcome { audit, events, ..Outcome::default() })
}

/// Rejects address changes with which an operator could redirect clients without a review.
fn authorize_addresses(cluster: &Cluster, context: &Context<'_>, changes: &[Change]) -> Result<(), Rejection> {
    if context.by.role.may(Permission::Administer) {
        return Ok(());
    }
    for node in changes.iter().filter_map(|change| unverified_move(cluster, change)) {
        let Some(shard) = cluster.shards.containing(node) else { continue };
        let is_target = || {
            let mut actions = cluster.open_plans().flat_map(|open| &open.plan.body.actions);
            actions.any(|action| action.kind.target() == Some(shard))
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
