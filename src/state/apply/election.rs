//! Handles `Op::ReportElection`, which records a new primary in a cluster with the `manual` driver.
//!
//! Such a cluster is the user's own service. It elects its primaries itself and reports the result, because the
//! controller cannot know which replica is current.
//!
//! When a shard gets a new primary, the leases that involve it are released, and any mover can lease those actions
//! again.

use slotkeeper_core::domain::{ActionKind, Rejection, Rollout, ShardId};

use super::active::end_when_idle;
use super::{Context, Outcome, leases, observe, rollout};
use crate::state::{Cluster, Failover};

/// Makes the elected replica the primary of its shard, also during a rollout.
pub(super) fn record(cluster: &mut Cluster, context: &Context<'_>, failover: &Failover) -> Result<Outcome, Rejection> {
    if !cluster.driver.capabilities().external_movers {
        return Err(Rejection::conflict(format!("cluster {} does not use the manual driver", cluster.name)));
    }
    // The node is the primary already, so a repeated report changes nothing.
    if cluster.shards.get(&failover.shard).is_some_and(|shard| shard.value.primary == failover.to) {
        return Ok(Outcome::default());
    }
    // The leases end first, because a failover is refused while an action in flight changes one of its nodes.
    let mut outcome = restart_actions(cluster, context, &failover.shard)?;
    outcome.append(observe::record_failovers(cluster, context.now, std::slice::from_ref(failover))?);
    Ok(outcome)
}

/// Releases the leases that involve `shard`, because their movers work on its former primary. Also retries all failed
/// actions of the rollout, since the loss of that primary may be why they failed.
fn restart_actions(cluster: &mut Cluster, context: &Context<'_>, shard: &ShardId) -> Result<Outcome, Rejection> {
    let Some(record) = cluster.active_plan().cloned() else { return Ok(Outcome::default()) };
    let id = &record.plan.id;
    let mut outcome = rollout::retry(cluster, context, id)?;
    let mut audit = Vec::new();
    let in_flight = record.rollout.iter().flat_map(Rollout::in_flight);
    for action in in_flight.filter_map(|id| record.plan.body.action(id)) {
        if involves(cluster, &action.kind, shard) {
            audit.push(leases::release(cluster, context, id, action)?);
        }
    }
    // A pause or an abort may have been waiting only for the released actions. If so, it completes now.
    if !audit.is_empty() {
        outcome.append(end_when_idle(cluster, context, id, audit));
    }
    Ok(outcome)
}

fn involves(cluster: &Cluster, action: &ActionKind, shard: &ShardId) -> bool {
    action.source() == Some(shard)
        || action.target() == Some(shard)
        || action.nodes().into_iter().any(|node| cluster.shards.containing(node) == Some(shard))
}
