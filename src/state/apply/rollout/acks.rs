//! Checks the *acks* with which an operator steers a rollout. An ack accepts a named risk, and is given with `--ack`.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    Ack, ActionKind, ActionState, Exposure, FindingCode, NodeId, PlanId, Rejection, Rollout,
};

use crate::state::effects::name_exposure;
use crate::state::{AuditEvent, Cluster, PlanRecord};

/// The ack that an operator must give to roll back a cache cluster with *plain keys*, which do not change when their
/// slot changes its owner. The slots return to their previous owners, where clients may then find outdated values.
const STALE_CACHE: Ack = Ack::Check(FindingCode::StaleCache);

/// Checks that what the rollout has done so far can be undone, and that the operator accepts the risk of that.
pub(super) fn check_rollback(
    cluster: &Cluster,
    id: &PlanId,
    rollout: &Rollout,
    acks: &BTreeSet<Ack>,
) -> Result<(), Rejection> {
    let body = &cluster.plans[id].plan.body;
    let mut has_removed = false;
    let mut has_assigned = false;
    for action in &body.actions {
        // Only the actions that have begun, and were not skipped as obsolete, have an effect to undo.
        let Some(state) = rollout.state_of(action.id).filter(|_| !rollout.is_obsolete(action.id)) else { continue };
        match action.kind {
            ActionKind::Remove { .. } => has_removed = true,
            ActionKind::AssignSlots { .. } => has_assigned |= state.is_in_flight() || rollout.is_revertible(action.id),
            _ => {}
        }
    }
    // Slots cannot return to a removed node. A plan that only removes nodes has no slots to return.
    if has_removed && !body.is_removal() {
        return Err(Rejection::conflict(format!(
            "cannot roll back plan {id}: it has begun to remove the drained nodes; let the rollout finish, or abort it"
        )));
    }
    // Assigned slots had no live owner, so their data has nowhere to return to.
    if has_assigned && cluster.driver.capabilities().moves_data {
        return Err(Rejection::conflict(format!(
            "cannot roll back plan {id}: no node could take the data that was written to the assigned slots; let the \
             rollout finish, or abort it"
        )));
    }
    let has_progress =
        rollout.in_state(&[ActionState::Begun, ActionState::Done, ActionState::Reverting]).next().is_some();
    if has_progress && cluster.can_revive_values() && !acks.contains(&STALE_CACHE) {
        return Err(Rejection::AcknowledgementMissing { plan: id.to_string(), missing: vec![STALE_CACHE] });
    }
    let single_node = name_exposure(Exposure::NoReplica);
    if removes_last_replica(cluster, &cluster.plans[id], rollout) && !acks.contains(&single_node) {
        return Err(Rejection::AcknowledgementMissing { plan: id.to_string(), missing: vec![single_node] });
    }
    Ok(())
}

/// Returns whether a rollback would leave a shard without a replica that had one before the plan. The shard has then
/// lost a node meanwhile, and relies on those that the plan has added.
fn removes_last_replica(cluster: &Cluster, record: &PlanRecord, rollout: &Rollout) -> bool {
    if !cluster.driver.capabilities().moves_data {
        return false;
    }
    let added = record.effects().admitted;
    let is_given_up = |node: &NodeId| cluster.is_lost(node) || record.acks.contains(&Ack::LostNode(node.clone()));
    for action in &record.plan.body.actions {
        let ActionKind::Join { node, replica_of: Some(id) } = &action.kind else { continue };
        let (Some(planned), Some(shard)) = (record.plan.nodes.get(id), cluster.shards.get(id)) else { continue };
        let has_copy = rollout.state_of(action.id) == Some(ActionState::Done) && !is_given_up(node);
        let before = planned.iter().filter(|node| !added.contains_key(&node.id)).count();
        let after = shard.value.nodes().filter(|node| !added.contains_key(node) && !is_given_up(node)).count();
        if has_copy && before > 1 && after <= 1 {
            return true;
        }
    }
    false
}

/// Returns those of `acks` for which an action in flight can wait, each with its audit event. An ack can name its node
/// by a prefix of the ID, which this expands.
pub(super) fn resolve_action_acks(
    cluster: &Cluster,
    acks: &BTreeSet<Ack>,
) -> Result<Vec<(Ack, AuditEvent)>, Rejection> {
    let mut resolved = Vec::new();
    for ack in acks.iter().filter(|ack| ack.answers_action()) {
        let Some(prefix) = ack.node() else {
            resolved.push((ack.clone(), AuditEvent::RiskAcknowledged { ack: ack.clone() }));
            continue;
        };
        let node = resolve_node_prefix(cluster, prefix)?;
        resolved.push(match ack {
            Ack::DiscardValues(_) => (Ack::DiscardValues(node.clone()), AuditEvent::ValueLossAcknowledged { node }),
            _ => (Ack::LostNode(node.clone()), AuditEvent::NodeLossAcknowledged { node }),
        });
    }
    Ok(resolved)
}

/// Returns the only node whose ID starts with `prefix`.
fn resolve_node_prefix(cluster: &Cluster, prefix: &NodeId) -> Result<NodeId, Rejection> {
    let mut matches = cluster.nodes.keys().filter(|node| node.as_str().starts_with(prefix.as_str()));
    match (matches.next(), matches.next()) {
        (Some(node), None) => Ok(node.clone()),
        _ => Err(Rejection::invalid("acks", &format!("expected the id of one node, got {prefix}"))),
    }
}
