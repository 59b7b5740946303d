//! Checks the load of the servers before and during slot moves, and decides how much to move at once.
//!
//! A rollout backs off while a source or a target exceeds a limit, for example on latency. Each exceeded limit is a
//! `Violation`. There are two sets of limits: those that an operator has set in the cluster's policy, and automatic
//! ones that the `apply` command uses if it runs on its own.
//!
//! `local` is the state that the runner keeps in memory. The runner calls:
//!
//! - `check_load` before it begins moves, for the automatic limits.
//! - `admit` after that, for the limits of the policy. `admit` also merges moves into one transfer.
//! - `stop_if_overloaded` while moves run, for both sets of limits.
//!
//! The second argument of `route_of` would swap the source and the target for a rollback, and is `false` here because
//! no limit applies to one.

use futures::future::join_all;
use slotkeeper_core::domain::{ActionId, Activity, BackoffLimits, PlanState, Rollout, Route};
use slotkeeper_driver::{Driver, StopMode};

use super::backoff::{ShardCheck, Violation, check_shard};
use super::scheduler::{LocalProgress, MergeCandidates, RunnerStep, route_of};
use crate::controller::{Cluster, PlanRecord};

/// Returns the reasons why the automatic back-off delays the actions `ids`. It never delays a repair or a rollback.
pub async fn check_load(
    ids: &[ActionId],
    cluster: &Cluster,
    record: &PlanRecord,
    driver: &dyn Driver,
    local: &mut LocalProgress,
) -> Vec<Violation> {
    // `automatic_backoff` is `None` except in `apply`. After a check has passed, moves begin unchecked until the next
    // one is due. After a check has failed, the next one is due at once.
    let Some(backoff) = local.automatic_backoff.as_mut().filter(|backoff| backoff.is_due()) else { return Vec::new() };
    let body = &record.plan.body;
    let routes: Vec<Route> = ids.iter().filter_map(|id| route_of(body.action(*id)?, false)).collect();
    let is_running = record.state() == PlanState::Running(Activity::Moving);
    if routes.is_empty() || !is_running || body.has_repairs() {
        return Vec::new();
    }
    let topology = cluster.topology();
    let mut shards = Vec::from_iter(&topology.shards);
    shards.retain(|shard| routes.iter().any(|(from, to)| [from, to].contains(&&shard.id)));
    backoff.check(driver, &shards).await
}

/// Checks the shards of the moves among `ids` against the back-off limits of the policy.
async fn check_policy_limits(
    ids: &[ActionId],
    cluster: &Cluster,
    record: &PlanRecord,
    driver: &dyn Driver,
) -> Vec<ShardCheck> {
    let limits = cluster.policy.backoff;
    // A rollback ignores the back-off limits, because rolling back is often what relieves an overloaded node.
    // `is_ending` is true during a rollback or an abort.
    if limits == BackoffLimits::NONE || record.rollout.as_ref().is_some_and(Rollout::is_ending) {
        return Vec::new();
    }
    let routes: Vec<Route> = ids.iter().filter_map(|id| route_of(record.plan.body.action(*id)?, false)).collect();
    let topology = cluster.topology();
    let mut checks = Vec::new();
    for shard in &topology.shards {
        let is_target = routes.iter().any(|(_, to)| *to == shard.id);
        if is_target || routes.iter().any(|(from, _)| *from == shard.id) {
            checks.push(check_shard(driver, limits, shard, is_target));
        }
    }
    join_all(checks).await
}

/// Stops the moves in flight if one of their nodes exceeds a back-off limit. The rollout reports that node when it
/// tries to continue them.
pub async fn stop_if_overloaded(
    cluster: &Cluster,
    record: &PlanRecord,
    driver: &dyn Driver,
    local: &mut LocalProgress,
) {
    // `local.stop_signals` has a signal for each move in flight. A move that is already stopping needs no check.
    let mut moving = Vec::new();
    for (id, signal) in &local.stop_signals {
        let is_move = record.plan.body.action(*id).is_some_and(|action| route_of(action, false).is_some());
        if is_move && !signal.is_requested() {
            moving.push(*id);
        }
    }
    let mut violations = check_load(&moving, cluster, record, driver, local).await;
    for check in check_policy_limits(&moving, cluster, record, driver).await {
        violations.extend(check.violations);
    }
    if !violations.is_empty() {
        for signal in moving.iter().map(|id| &local.stop_signals[id]) {
            // An atomic transfer may finish. If each overload cancelled it, a long one might never end.
            signal.request(StopMode::FinishTransfer);
        }
    }
}

/// Returns the step that begins the actions `ids`. If the first action can be merged with later moves into one
/// transfer, returns the step that begins that transfer instead.
///
/// # Errors
/// Returns the exceeded back-off limits if the rollout must wait.
pub async fn admit(
    ids: Vec<ActionId>,
    cluster: &Cluster,
    record: &PlanRecord,
    driver: &dyn Driver,
    local: &mut LocalProgress,
) -> Result<RunnerStep, Vec<Violation>> {
    // A driver that cannot query its servers has no load to check and no sizes to measure.
    let (Some(nodes), Some(rollout)) = (driver.nodes(), &record.rollout) else { return Ok(RunnerStep::Begin(ids)) };
    let plan = &record.plan;
    // The most data that a merged transfer may have. A single move begins whatever its size is.
    let mut max_bytes = cluster.policy.max_transfer_bytes;
    let mut violations = Vec::new();
    for check in check_policy_limits(&ids, cluster, record, driver).await {
        violations.extend(check.violations);
        if let Some(bytes) = check.headroom_bytes {
            // The concurrent moves to a target share what is left below its memory limit.
            max_bytes = max_bytes.min(bytes / u64::from(plan.limits.moves_per_target));
        }
    }
    if !violations.is_empty() {
        return Err(violations);
    }

    // `ids` is never empty. There are candidates only if the previous move on the route of `ids[0]` was a successful
    // transfer, and further moves on that route are waiting. The size and duration of that transfer decide how many of
    // them are merged.
    let Some(candidates) = MergeCandidates::find(plan, rollout, local, ids[0]) else {
        return Ok(RunnerStep::Begin(ids));
    };
    // No merged transfer could fit, so do not load the source with a sample.
    if max_bytes == 0 {
        return Ok(RunnerStep::Begin(ids));
    }
    let sample = nodes.sample(&cluster.topology(), &candidates.slots()).await;
    // A sample misses rare large keys. They show only as memory that a server uses beyond what the sample accounts for.
    // Assume the worst, that all such memory belongs to this transfer.
    for unexplained in sample.unexplained.values() {
        max_bytes = max_bytes.saturating_sub(unexplained.bytes);
    }
    let merged = candidates.select(&sample.slot_bytes, max_bytes);
    Ok(if merged.len() > 1 { RunnerStep::BeginMerged(merged) } else { RunnerStep::Begin(ids) })
}
