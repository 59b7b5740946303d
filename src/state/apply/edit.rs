//! Applies a list of [`Change`]s to the nodes and shards of a cluster, and checks their combined result.
//!
//! A change is an operator's edit of the controller's records, such as adding a node, draining a shard or setting a
//! weight. It touches no server. All changes take this path: those that apply at once, those that the start of a plan
//! applies, and those that are only tried on a copy of the cluster. `nodes` and `import` implement the single changes.
//!
//! There are two logs. `cluster.undo`, the *undo log*, keeps the replaced values, so that an abort or a rollback of the
//! plan can restore them. The returned `ChangeLog` has the events for the audit trail.

use slotkeeper_core::domain::{Rejection, SLOT_COUNT, Shard, ShardState};

use super::{ChangeLog, health, import, nodes};
use crate::state::cluster::{NODES_MAX, SHARDS_MAX};
use crate::state::{Change, Cluster, UndoLog};

/// Applies `changes` in order, and records their effect in the undo log. After an error, `cluster` is partly changed,
/// and the caller must discard it.
pub(super) fn apply_changes(cluster: &mut Cluster, changes: &[Change]) -> Result<ChangeLog, Rejection> {
    let mut log = ChangeLog::default();
    if changes.is_empty() {
        return Ok(log);
    }
    let mut before = cluster.clone();
    for change in changes {
        match change {
            Change::Import { nodes, shards, table, replaces } => {
                import::import(cluster, nodes, shards, table, *replaces, &mut log)?;
                // An import replaces all nodes, shards and slot owners, and cannot be undone. Only the changes after it
                // go into the undo log.
                cluster.undo = UndoLog::default();
                before.clone_from(cluster);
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
                health::note_ejection(cluster, node, probe);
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

/// Checks that some shard can still own slots. It must be *active*, which means not draining, and have a weight above
/// 0.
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
