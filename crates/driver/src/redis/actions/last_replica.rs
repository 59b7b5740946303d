//! Keeps the only synchronized replica of a shard until another one has the data.
//!
//! A plan counts the recorded replicas of a shard. One of them can be empty, for example after a restart, and then
//! protects nothing until its full sync has ended.

use std::time::Duration;

use slotkeeper_core::domain::{Node, NodeId, NodeState, Topology, TopologyShard};

use super::replication_state::replication;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::hints;
use crate::redis::replication::measure_sync;
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job};

const POLL_INTERVAL: Interval = Interval::Doubling { min: Duration::from_millis(50), max: Duration::from_millis(400) };

/// Waits while `leaving` is a synchronized replica of a shard with slots, whose other replicas are not.
///
/// A shard that keeps no replica at all is a risk of the plan, which its reviewers have accepted.
///
/// # Errors
/// Fails without a change if the rollout ends meanwhile, or must make way for an urgent plan.
pub(in crate::redis) async fn wait_for_other_copy(
    pool: &ConnectionPool,
    job: &Job,
    topology: &Topology,
    leaving: &NodeId,
) -> Result<(), DriverError> {
    let Some((shard, leaving)) = find_replica(topology, leaving) else { return Ok(()) };
    if leaving.state == NodeState::Lost || topology.table.count_of(&shard.id) == 0 {
        return Ok(());
    }
    let staying: Vec<_> =
        shard.replicas.iter().filter(|node| node.state == NodeState::Active && node.id != leaving.id).collect();
    let Some(first) = staying.first() else { return Ok(()) };

    let mut timer = PollTimer::start(POLL_INTERVAL);
    while is_only_copy(pool, job, leaving, &staying).await {
        let (reason, progressed_at) = measure_sync(pool, job, first, &shard.primary).await;
        let reason = reason.context(format_args!("{leaving} is the only synchronized replica of its shard"));
        if job.is_ending() || job.must_make_way() {
            return Err(DriverError::Failed(reason));
        }
        if timer.elapsed() >= hints::REPORT_AFTER {
            job.progress.set_waiting_since(job.action.id, reason, progressed_at);
        }
        timer.pause().await;
    }
    Ok(())
}

fn find_replica<'t>(topology: &'t Topology, id: &NodeId) -> Option<(&'t TopologyShard, &'t Node)> {
    for shard in &topology.shards {
        if let Some(replica) = shard.replicas.iter().find(|node| node.id == *id) {
            return Some((shard, replica));
        }
    }
    None
}

/// A node that does not reply ends the wait. The action then reports it, with the advice to start it or give it up.
async fn is_only_copy(pool: &ConnectionPool, job: &Job, leaving: &Node, staying: &[&Node]) -> bool {
    for replica in staying {
        if !replication(pool, job, replica).await.is_ok_and(|state| !state.link_up) {
            return false;
        }
    }
    replication(pool, job, leaving).await.is_ok_and(|state| state.link_up)
}
