//! Atomic changes to a cluster's desired state, optionally with a plan.

use std::sync::Arc;

use super::{ChangeLog, Context, Outcome, import, nodes, propose};
use crate::domain::{Plan, Rejection, SLOT_COUNT, Shard, ShardState};
use crate::state::cluster::{NODES_MAX, SHARDS_MAX};
use crate::state::{Change, Cluster, Receipt, StagedChanges};

impl Cluster {
    /// Returns a copy of the cluster with `changes` applied, for use as planner input.
    ///
    /// # Errors
    /// Returns the rejection that applying the command would produce.
    pub fn with_changes(&self, changes: &[Change]) -> Result<Self, Rejection> {
        let mut after = self.clone();
        apply_changes(&mut after, changes)?;
        after.update_epoch(self);
        Ok(after)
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
    // A plan is validated against the changed cluster, so the epoch must advance first.
    let planned = plan.map(|plan| (plan, cluster.clone()));
    let mut log = apply_changes(cluster, changes)?;
    let mut outcome = Outcome::default();
    if let Some((plan, before)) = planned {
        cluster.update_epoch(&before);
        let staged = StagedChanges::from_changes(changes, &before, cluster);
        log.audit.push(propose::propose(cluster, context, plan, staged, &mut outcome.events)?);
        outcome.subject = Some(plan.id.to_string());
        outcome.receipt.plan = Some(plan.id.clone());
    }
    outcome.subject = match (changes, &log) {
        ([_], ChangeLog { node: Some(node), .. }) => Some(node.to_string()),
        ([_], ChangeLog { shard: Some(shard), .. }) => Some(shard.to_string()),
        _ => outcome.subject,
    };
    outcome.audit = log.audit;
    outcome.receipt = Receipt { revision: log.revision, node: log.node, shard: log.shard, ..outcome.receipt };
    Ok(outcome)
}

fn apply_changes(cluster: &mut Cluster, changes: &[Change]) -> Result<ChangeLog, Rejection> {
    let mut log = ChangeLog::default();
    if changes.is_empty() {
        return Ok(log);
    }
    cluster.ensure_no_rollout()?;
    for change in changes {
        match change {
            Change::Import { nodes, shards, table, replaces } => {
                import::import(cluster, nodes, shards, table, *replaces, &mut log)?;
            }
            Change::AddNode { node, place } => {
                nodes::add(cluster, node, place, &mut log)?;
                cluster.removed.retain(|removed| *removed != node.id);
            }
            Change::SetNode { node, if_match, host, port, zone } => {
                nodes::set(cluster, node, *if_match, host.as_ref(), *port, zone.as_ref(), &mut log)?;
            }
            Change::DrainNode { node, lost } => nodes::drain(cluster, node, *lost, &mut log)?,
            Change::UndrainNode { node } => nodes::undrain(cluster, node, &mut log)?,
            Change::RemoveNode { node, if_match } => {
                nodes::remove(cluster, node, *if_match, &mut log)?;
                nodes::add_tombstone(cluster, node);
            }
            Change::SetShard { .. } => nodes::set_shard(cluster, change, &mut log)?,
            Change::DrainShard { shard } => nodes::drain_shard(cluster, shard, &mut log)?,
            Change::UndrainShard { shard } => nodes::undrain_shard(cluster, shard, &mut log)?,
        }
    }
    nodes::prune_staged_changes(cluster, &log);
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
/// Runs after all changes, so their order does not matter. Only changes that can reduce capacity trigger the check,
/// because an imported cluster may consist entirely of lost shards.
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

pub(super) fn check_some_active(cluster: &Cluster) -> Result<(), Rejection> {
    if active(cluster).next().is_some() {
        return Ok(());
    }
    match SLOT_COUNT - cluster.table.unassigned_count() {
        0 => Ok(()),
        owned => Err(Rejection::conflict(format!("no active shard would be left for the {owned} assigned slots"))),
    }
}

pub(super) fn check_some_weight(cluster: &Cluster) -> Result<(), Rejection> {
    let mut weights = active(cluster).map(|shard| shard.weight.get()).peekable();
    if weights.peek().is_some() && weights.all(|weight| weight == 0) {
        return Err(Rejection::invalid("weight", &"the weights of all active shards would be zero"));
    }
    Ok(())
}

fn active(cluster: &Cluster) -> impl Iterator<Item = &Shard> {
    cluster.shards.values().map(|shard| &shard.value).filter(|shard| shard.state == ShardState::Active)
}
