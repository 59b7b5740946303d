//! Makes the rollout of a cache wait for the jobs that copy values. The runner calls `hold_for_values` before each
//! step.
//!
//! A promotion waits until its replica is filled, and until the values of the slots that the shard has given away have
//! left it. The end of the rollout waits until its new replicas are filled.

use slotkeeper_core::domain::{ActionId, ActionKind, Cause, CauseCode, FillState, NodeId, Rollout, ShardId};

use crate::controller::{Cluster, PlanRecord};
use crate::executor::scheduler::LocalProgress;

/// Tells `local` which values and overlaps the rollout must wait for, with the message that explains the wait.
pub(in crate::executor) fn hold_for_values(cluster: &Cluster, record: &PlanRecord, local: &mut LocalProgress) {
    local.held_promotions.clear();
    local.filling.clear();
    local.slots_without_overlap = cluster.list_slots_without_overlap();
    let Some(rollout) = &record.rollout else { return };
    for action in &record.plan.body.actions {
        let reason = match &action.kind {
            ActionKind::Promote { shard, from, to } if rollout.is_queued(action.id) => {
                // A rollback promotes the former primary again.
                let successor = if rollout.is_ending() { from } else { to };
                hold_promotion(cluster, rollout, action.id, shard, successor, local)
            }
            ActionKind::Join { node, .. } | ActionKind::SetReplicaOf { node, .. } if !rollout.is_ending() => {
                let reason = describe_fill(cluster, node);
                if reason.is_some() {
                    local.filling.insert(node.clone());
                }
                reason
            }
            _ => None,
        };
        // The operator sees only the first reason.
        if local.action_wait.is_none()
            && let Some(reason) = reason
        {
            local.action_wait = Some(Cause::new(CauseCode::ActionWaiting, reason).for_action(action.id));
        }
    }
    if local.action_wait.is_none() && !rollout.unmoved_values.is_empty() && !record.state().is_paused() {
        let message = "the slots have their new owners, and the controller has yet to move the remaining values";
        local.action_wait = Some(Cause::new(CauseCode::ActionWaiting, message));
    }
}

/// Keeps the promotion of `successor` from beginning, if it must not yet. Returns the reason if it only has to wait.
fn hold_promotion(
    cluster: &Cluster,
    rollout: &Rollout,
    action: ActionId,
    shard: &ShardId,
    successor: &NodeId,
    local: &mut LocalProgress,
) -> Option<String> {
    if !rollout.is_ending()
        && let Some(cause) = refuse_partial_successor(cluster, shard, successor)
    {
        local.held_promotions.insert(action);
        local.block_request = Some(cause.for_action(action));
        return None;
    }
    let reason = describe_fill(cluster, successor).or_else(|| describe_unmoved_values(cluster, shard))?;
    local.held_promotions.insert(action);
    Some(reason)
}

/// Returns why a memcached replica must not replace a primary that has the values which it lacks.
fn refuse_partial_successor(cluster: &Cluster, shard: &ShardId, successor: &NodeId) -> Option<Cause> {
    let primary = &cluster.shards.get(shard)?.value.primary;
    // `Partial` means that the fill has failed. If the primary is lost, its values are gone anyway, and a partial
    // replica is better than none.
    let is_partial = cluster.fill_state(successor) == Some(FillState::Partial) && cluster.is_memcached(successor);
    if !is_partial || cluster.is_lost(primary) {
        return None;
    }
    let [successor, primary] = [successor, primary].map(|id| &cluster.nodes[id].value);
    let message = format!(
        "{successor} could not be filled, so its promotion would lose values; restart it and resume the rollout, abort \
         the rollout, or drain {primary} as lost to give up the values"
    );
    Some(Cause { needs_decision: true, ..Cause::new(CauseCode::ValuesLeft, message) })
}

fn describe_fill(cluster: &Cluster, replica: &NodeId) -> Option<String> {
    cluster.find_fill(replica)?;
    Some(format!("{} is being filled with the values of its shard", cluster.nodes[replica].value))
}

/// Returns why the shard's primary must not be replaced yet. A promotion ends the overlaps in which that primary is the
/// previous owner, and would strand its values.
fn describe_unmoved_values(cluster: &Cluster, shard: &ShardId) -> Option<String> {
    let primary = &cluster.nodes[&cluster.shards.get(shard)?.value.primary].value;
    let moves = cluster.published_moves();
    let is_source = moves.iter().any(|moving| moving.from == *shard && cluster.awaits_values(moving.range));
    is_source.then(|| format!("{primary} still has values that a rollout must move first"))
}
