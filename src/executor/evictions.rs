//! Detects that the targets of a rollout's moves have evicted keys. See `docs/decisions/0011-memory.md`.
//!
//! A Redis server at its `maxmemory` accepts moved keys without an error, and silently drops others. Before a shard
//! receives its first move, the leader therefore commits a checkpoint of it, which includes the server's `evicted_keys`
//! counter. This file compares the current counter with that one.
//!
//! The runner calls `check` before it begins actions and before the rollout ends. An eviction blocks the rollout,
//! unless an operator has acknowledged that risk or the target is a full cache.
//!
//! What the leader has committed is the rollout's `evidence`. Besides the checkpoints, it says for each target whether
//! it is a full cache, and how many evictions were found on it earlier.

use std::collections::BTreeSet;

use futures::future::join_all;
use slotkeeper_core::domain::{
    Address, Cause, CauseCode, FindingCode, Remedy, ShardId, TargetMemory, TopologyShard, plural,
};
use slotkeeper_driver::nodes::NodesError;

use super::scheduler::{RunnerStep, route_of};
use super::shards::RolloutShards;

/// Returns a step to commit if a target has evicted keys that no operator has agreed to lose. The first call that finds
/// evictions returns the step that records their number, and the next one returns the step that blocks the rollout.
///
/// # Errors
/// Fails if a target cannot be queried.
pub async fn check(shards: &RolloutShards<'_>) -> Result<Option<RunnerStep>, NodesError> {
    // Evictions do not block an abort or a rollback, nor a rollout whose memory risk an operator has accepted.
    if shards.rollout.is_ending() || shards.record.acks.contains(&FindingCode::Memory.into()) {
        return Ok(None);
    }
    let evidence = &shards.rollout.evidence;
    let used_targets = list_used_targets(shards);
    let mut targets = Vec::from_iter(&shards.topology.shards);
    targets.retain(|shard| used_targets.contains(&shard.id) && !evidence.memory_of(&shard.id).is_full_cache);
    let counts = join_all(targets.iter().map(|shard| count_on_server(shards, shard))).await;
    for (shard, count) in targets.into_iter().zip(counts) {
        let recorded = evidence.memory_of(&shard.id);
        if recorded.evicted_keys > 0 {
            let remedy = Remedy::AcceptEvictions.or(Remedy::AbortAndReplan);
            return Ok(describe(shards).await.map(|cause| RunnerStep::Block(cause.with_remedy(remedy))));
        }
        let evicted_keys = count?;
        if evicted_keys > 0 {
            // The count is committed first, so that a restart of the server cannot end the block.
            return Ok(Some(RunnerStep::SetTargetMemory(shard.id.clone(), TargetMemory { evicted_keys, ..recorded })));
        }
    }
    Ok(None)
}

/// Returns the targets of the moves that have begun.
pub fn list_used_targets(shards: &RolloutShards<'_>) -> BTreeSet<ShardId> {
    let begun = shards.rollout.actions.keys().filter_map(|id| shards.record.plan.body.action(*id));
    begun.filter_map(|action| route_of(action, false)).map(|(_, to)| to).collect()
}

/// Returns the warning with which a rollout ends, unless no key was evicted or the rollout has that warning already.
pub async fn find_warning(shards: &RolloutShards<'_>) -> Option<Cause> {
    if shards.rollout.warnings.iter().any(|warning| warning.code == CauseCode::KeysEvicted) {
        return None;
    }
    describe(shards).await
}

/// Names the keys that each target has evicted since its first move, if there are any.
pub async fn describe(shards: &RolloutShards<'_>) -> Option<Cause> {
    let counts = join_all(shards.topology.shards.iter().map(|shard| count_on_server(shards, shard))).await;
    let mut phrases = Vec::new();
    for (shard, count) in shards.topology.shards.iter().zip(counts) {
        // The recorded number covers a server that has restarted or does not reply.
        let keys = count.unwrap_or(0).max(shards.rollout.evidence.memory_of(&shard.id).evicted_keys);
        if keys > 0 {
            phrases.push(format!("{} evicted {}", Address::from(&shard.primary), plural(keys, "key")));
        }
    }
    if phrases.is_empty() {
        return None;
    }
    Some(Cause::new(CauseCode::KeysEvicted, format!("during the rollout, {}", phrases.join(", "))))
}

/// Returns the keys that the shard's primary has evicted since its first checkpoint.
async fn count_on_server(shards: &RolloutShards<'_>, shard: &TopologyShard) -> Result<u64, NodesError> {
    let Some(checkpoints) = shards.rollout.evidence.checkpoints_of(&shard.id) else { return Ok(0) };
    let Some(memory) = shards.driver.read_memory(shard).await? else { return Ok(0) };
    // A shard gets another checkpoint after each restart or failover. A restart resets the counter, so only a
    // checkpoint with the same `run_id`, which identifies the server process, can be compared with it.
    let mut same_process = checkpoints.iter().filter(|(_, checkpoint)| checkpoint.run_id == memory.run_id);
    let Some(before) = same_process.find_map(|(_, checkpoint)| checkpoint.evicted_keys) else { return Ok(0) };
    // The counter is lower after `CONFIG RESETSTAT`.
    Ok(memory.facts.evicted_keys.checked_sub(before).unwrap_or(memory.facts.evicted_keys))
}
