//! Records what the leader has measured on the servers during a rollout. If a shard that has received slots restarts or
//! fails over, any later leader can compare it with this *evidence*, and so detect lost keys.

use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionId, ActionState, Arrival, Checkpoint, Migrated, PlanId, Rejection, ShardId, TargetMemory,
};

use crate::state::apply::active::{active_rollout, active_rollout_mut};
use crate::state::apply::review::plan_outcome;
use crate::state::apply::{Context, Outcome};
use crate::state::{AuditEvent, Cluster};

/// Records the process ID (`run_id`) and the replication offset of the primary of each receiving shard. A later reading
/// shows whether that primary has restarted or failed over, and so may have lost keys.
pub(in crate::state::apply) fn add_checkpoints(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    checkpoints: &[(ShardId, Checkpoint)],
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "record a checkpoint")?;
    let evidence = &mut active_rollout_mut(cluster, id)?.evidence;
    let mut audit = Vec::new();
    for (shard, checkpoint) in checkpoints {
        evidence.add_checkpoint(shard, context.now, checkpoint.clone());
        audit.push(AuditEvent::CheckpointAdded { shard: shard.clone(), node: checkpoint.node.clone() });
    }
    Ok(plan_outcome(cluster, id, audit))
}

/// Records the slots that the target of an unfinished move has announced as its own, or is about to, with their key
/// counts. If a failover gives such a slot back to the source, the target deletes its keys, and this record lets any
/// leader notice that. `None` clears the record.
pub(in crate::state::apply) fn set_claim(
    cluster: &mut Cluster,
    id: &PlanId,
    action: ActionId,
    claim: Option<&Arrival>,
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "record a claim")?;
    let rollout = active_rollout_mut(cluster, id)?;
    if !rollout.state_of(action).is_some_and(ActionState::is_in_flight) {
        return Err(Rejection::conflict(format!("cannot record a claim: action {action} is not in flight")));
    }
    match claim {
        Some(claim) => rollout.evidence.claims.insert(action, Arc::new(claim.clone())),
        None => rollout.evidence.claims.remove(&action),
    };
    let slots = claim.iter().flat_map(|claim| &claim.keys).map(|(slot, _)| *slot).collect();
    Ok(plan_outcome(cluster, id, vec![AuditEvent::SlotsClaimed { action, slots }]))
}

/// Records what the executor has measured on a shard that receives slots: its memory growth and its evictions.
pub(in crate::state::apply) fn set_target_memory(
    cluster: &mut Cluster,
    id: &PlanId,
    shard: &ShardId,
    memory: TargetMemory,
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "record the memory of a target")?;
    active_rollout_mut(cluster, id)?.evidence.memory.insert(shard.clone(), memory);
    Ok(plan_outcome(cluster, id, vec![AuditEvent::MemoryMeasured { shard: shard.clone(), memory }]))
}

/// Records how many keys and bytes the rollout has moved so far.
pub(in crate::state::apply) fn set_migrated(
    cluster: &mut Cluster,
    id: &PlanId,
    total: Migrated,
) -> Result<Outcome, Rejection> {
    active_rollout(cluster, id, "record progress")?;
    active_rollout_mut(cluster, id)?.migrated = total;
    Ok(plan_outcome(cluster, id, vec![AuditEvent::KeysMigrated { keys: total.keys, bytes: total.bytes }]))
}
