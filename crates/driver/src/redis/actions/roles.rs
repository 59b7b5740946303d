//! Makes a node a replica of a shard, for the plan action `SetReplicaOf` and for joins, promotions and repairs.
//!
//! `CLUSTER REPLICATE` discards the node's data. It is therefore not sent while the node has slots or keys of its own,
//! or may be the last copy of its former shard.

use std::time::Duration;

use slotkeeper_core::domain::{ActionKind, Address, Node, NodeId, NodeState, Remedy, SlotSet, TopologyShard};
use tokio::time::Instant;

use super::replication_state::{owns_for, replicates, replication};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, text};
use crate::redis::probe::{NodeError, NodeProbe, has_keys, members, probe_primary};
use crate::redis::replication::{measure_sync, serves_full_sync};
use crate::redis::setslot::{SetSlot, set_slot};
use crate::redis::wait::{Interval, PollTimer};
use crate::redis::{deadline, hints};
use crate::{DriverError, Job, Reason};

const POLL_INTERVAL: Interval = Interval::Doubling { min: Duration::from_millis(50), max: Duration::from_millis(400) };
/// How long a node may take to rejoin its original shard after its move to another shard is abandoned.
const REVERT_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes a node a replica of `shard` and waits for the initial sync.
///
/// If that is impossible, or stalls during an abort or a rollback, the action is *abandoned*: the node returns to its
/// original shard, and the result is `Failed`. Any other stall returns `Incomplete`, and the action is retried.
pub(crate) async fn set_replica_of(
    pool: &ConnectionPool,
    job: &Job,
    node: &NodeId,
    shard: &TopologyShard,
) -> Result<(), DriverError> {
    let known = job.topology.shards.iter().flat_map(members).find(|known| known.id == *node);
    let Some(node) = known else {
        return Err(DriverError::Failed(format!("the cluster has no node {node}").into()));
    };
    let mut timer = PollTimer::start(POLL_INTERVAL);
    let mut sync_started = None::<Instant>;
    // The loop below reports any failure that lasts.
    drop(redial_primary(pool, job, node, shard).await);
    loop {
        job.lease.held().await;
        let reason = match advance_replication(pool, job, node, shard).await {
            Ok(SyncState::InSync) => return Ok(()),
            Ok(SyncState::Syncing(primary)) => {
                // A full sync has no timeout unless the rollout is aborting or rolling back.
                if !job.is_ending() {
                    timer.reset_elapsed();
                }
                let started = *sync_started.get_or_insert_with(Instant::now);
                let (reason, progressed_at) = measure_sync(pool, job, node, &primary).await;
                if started.elapsed() >= hints::REPORT_AFTER {
                    job.progress.set_waiting_since(job.action.id, reason.clone(), progressed_at);
                }
                reason
            }
            Ok(SyncState::Waiting(reason)) | Err(NodeError::Transient(reason)) => {
                hints::report_wait(job, timer.started_at(), || reason.clone());
                reason
            }
            Err(NodeError::Permanent(reason)) => return Err(abandon(pool, job, node, shard, reason).await),
        };
        if job.must_make_way() {
            if matches!(job.action.kind, ActionKind::Join { .. }) {
                job.progress.record_unmoved(job.action.id, SlotSet::new());
                return Ok(());
            }
            let reason = reason.context(format_args!("the copy to {node} makes way for an urgent plan"));
            return Err(abandon(pool, job, node, shard, reason).await);
        }
        if timer.has_lasted(pool.settings().action_timeouts.stall) {
            let reason = reason.context(format_args!("{node} did not become a replica of shard {}", shard.id));
            // `is_ending()` notices an abort or a rollback that begins while this job runs, but is always false for a
            // job that undoes an action. The field `ending` covers that case.
            if job.ending || job.is_ending() {
                return Err(abandon(pool, job, node, shard, reason).await);
            }
            return Err(DriverError::Incomplete(reason));
        }
        timer.pause().await;
    }
}

/// Tells `node` to replicate `shard` if that is safe now, and does not wait for its copy.
pub(super) async fn begin_replication(
    pool: &ConnectionPool,
    job: &Job,
    node: &Node,
    shard: &TopologyShard,
) -> Result<(), NodeError> {
    advance_replication(pool, job, node, shard).await.map(drop)
}

/// Makes a replica of `shard` whose link is down use the address that it has learned for its primary.
///
/// The primary can have a new address that the replica knows from gossip, while its replication link still dials the
/// old one. Repeating `CLUSTER REPLICATE` corrects that.
async fn redial_primary(pool: &ConnectionPool, job: &Job, node: &Node, shard: &TopologyShard) -> Result<(), NodeError> {
    let conn = pool.shared(&job.cluster, node).await?;
    let current = NodeProbe::fetch(&conn, node, &[]).await?;
    let primary = current.followed_primary().filter(|id| **id == shard.primary.id).and_then(|id| current.entry(id));
    let Some(primary) = primary else { return Ok(()) };
    let learned_address = primary.host.clone().map(|host| Address { host, port: primary.port });
    let state = replication(pool, job, node).await?;
    let is_disconnected = !state.link_up && !state.in_progress;
    if is_disconnected && state.upstream != learned_address {
        job.lease.held().await;
        conn.call(&command(&["CLUSTER", "REPLICATE", primary.id.as_str()])).await?;
    }
    Ok(())
}

/// How far a node is from being a replica of a shard.
enum SyncState {
    InSync,
    /// The node waits for or receives a full copy of this primary.
    Syncing(Node),
    Waiting(Reason),
}

/// Reads how far `node` is from being a replica of `shard`, and sends `CLUSTER REPLICATE` if that is needed and safe.
async fn advance_replication(
    pool: &ConnectionPool,
    job: &Job,
    node: &Node,
    shard: &TopologyShard,
) -> Result<SyncState, NodeError> {
    let primary = probe_primary(pool, job.into(), shard, &shard.primary.id, &[]).await?;
    if primary.id == node.id {
        return Err(NodeError::Permanent(format!("{node} is the primary of shard {}", shard.id).into()));
    }
    let conn = pool.shared(&job.cluster, node).await?;
    let current = NodeProbe::fetch(&conn, node, &[]).await;
    // A server may reject the probe while it loads its copy.
    if current.is_err() && !conn.is_broken() && replication(pool, job, node).await.is_ok_and(|state| state.in_progress)
    {
        return Ok(SyncState::Syncing(primary.node.clone()));
    }
    let current = current?;
    if current.follows(&primary.id) {
        return read_sync_state(pool, job, node, &primary.node).await;
    }
    if current.is_primary && current.has_slots() {
        return Err(NodeError::Permanent(
            format!("{node} owns slots; making it a replica would delete their keys").into(),
        ));
    }
    if !current.knows(&primary.id) {
        return Ok(SyncState::Waiting(format!("the node does not know {} yet", primary.node).into()));
    }
    if let Some(reason) = last_copy_risk(pool, job, &current, &primary).await? {
        return Ok(SyncState::Waiting(reason));
    }
    if current.is_primary {
        prepare_demotion(pool, job, &current).await?;
    }
    let mut replicate = command(&["CLUSTER", "REPLICATE"]);
    replicate.arg(primary.id.as_str());
    job.lease.held().await;
    conn.call(&replicate).await?;
    Ok(SyncState::Waiting("waiting for CLUSTER REPLICATE to take effect".into()))
}

/// Returns the state of `replica`, which already follows `primary`.
async fn read_sync_state(
    pool: &ConnectionPool,
    job: &Job,
    replica: &Node,
    primary: &Node,
) -> Result<SyncState, NodeError> {
    let state = replication(pool, job, replica).await?;
    if state.link_up {
        return Ok(SyncState::InSync);
    }
    if state.in_progress || awaits_snapshot(pool, job, primary).await {
        return Ok(SyncState::Syncing(primary.clone()));
    }
    Ok(SyncState::Waiting(format!("the replication link to {primary} is down").into()))
}

/// Returns whether `primary` has accepted a replica for a full sync. By default, it waits 5 s for more replicas.
async fn awaits_snapshot(pool: &ConnectionPool, job: &Job, primary: &Node) -> bool {
    let Ok(conn) = pool.shared(&job.cluster, primary).await else { return false };
    let info = conn.call(&command(&["INFO", "replication"])).await.ok();
    info.as_ref().and_then(text).is_some_and(serves_full_sync)
}

/// Returns a reason not to reassign `replica` yet if its current shard has no working primary. The replica may then
/// hold the last copy of that shard's data, which `CLUSTER REPLICATE` would discard without warning.
async fn last_copy_risk(
    pool: &ConnectionPool,
    job: &Job,
    replica: &NodeProbe,
    next_primary: &NodeProbe,
) -> Result<Option<Reason>, NodeError> {
    let Some(shard) = job.topology.shards.iter().find(|shard| replicates(replica, shard)) else { return Ok(None) };
    let is_lost = members(shard).all(|node| node.state == NodeState::Lost);
    // There is nothing to protect if an operator has given up the whole shard, or if it owns no slots.
    if is_lost || !next_primary.entries().any(|node| owns_for(shard, node)) {
        return Ok(None);
    }
    // The shard's primary works if it replies, and `next_primary` reports it neither as failed nor as replaced.
    let followed = replica.followed_primary().unwrap_or(&shard.primary.id);
    let primary_failure = match probe_primary(pool, job.into(), shard, followed, &[]).await {
        Ok(current) => current.disputed_by(next_primary, shard).map(Reason::from),
        Err(error) => Some(error.reason().clone()),
    };
    let Some(reason) = primary_failure else { return Ok(None) };
    // A replica that has the data of `next_primary` never completed a sync with its current shard, and loses nothing.
    let replica_state = replication(pool, job, &replica.node).await?;
    let primary_state = replication(pool, job, &next_primary.node).await?;
    if replica_state.is_copy_of(&primary_state) {
        return Ok(None);
    }
    Ok(Some(reason.context(format_args!("{} may have the last copy of its shard", replica.node))))
}

/// Prepares a primary without slots to become a replica. Fails if it holds keys. Clears any `MIGRATING` or `IMPORTING`
/// flags that remain from before a failover.
async fn prepare_demotion(pool: &ConnectionPool, job: &Job, server: &NodeProbe) -> Result<(), NodeError> {
    let node = &server.node;
    let conn = pool.shared(&job.cluster, node).await?;
    if has_keys(&conn).await? {
        let reason = format!("{node} owns no slots but holds keys; making it a replica would delete them");
        return Err(NodeError::Permanent(Reason::new(reason, Remedy::AbortAndRepair)));
    }
    for open in server.open_slots() {
        job.lease.held().await;
        deadline::exec_with_deadline(&conn, server, set_slot(open.slot, SetSlot::Stable)).await?;
    }
    Ok(())
}

/// Abandons a replica move by making the node replicate its original shard again. Returns `Failed`, which ends the
/// action, or `Incomplete` if the node has not moved back yet and the action must be retried.
async fn abandon(
    pool: &ConnectionPool,
    job: &Job,
    node: &Node,
    destination: &TopologyShard,
    reason: Reason,
) -> DriverError {
    let original = job.topology.shards.iter().find(|shard| members(shard).any(|member| member.id == node.id));
    // Only a node that the topology lists as a replica of another shard has a place to return to.
    let Some(original) = original.filter(|original| original.id != destination.id && original.primary.id != node.id)
    else {
        return DriverError::Failed(reason);
    };
    let may_end = revert_replica(pool, job, node, original).await;
    if may_end { DriverError::Failed(reason) } else { DriverError::Incomplete(reason) }
}

/// Makes the node replicate its original shard and returns whether the action may end. It may also end if the node has
/// become a primary or is unreachable, because the leader's periodic check of the cluster handles those cases.
async fn revert_replica(pool: &ConnectionPool, job: &Job, node: &Node, original: &TopologyShard) -> bool {
    let mut timer = PollTimer::start(POLL_INTERVAL);
    let probe_node = async || -> Result<NodeProbe, NodeError> {
        let conn = pool.shared(&job.cluster, node).await?;
        NodeProbe::fetch(&conn, node, &[]).await
    };
    loop {
        job.lease.held().await;
        let result = advance_replication(pool, job, node, original).await;
        let current = probe_node().await;
        // A permanent error means that the node cannot be made a replica, for example because it was promoted.
        if matches!(result, Err(NodeError::Permanent(_)))
            || current.as_ref().is_ok_and(|current| replicates(current, original))
        {
            return true;
        }
        if timer.has_lasted(REVERT_TIMEOUT) {
            return current.is_err();
        }
        timer.pause().await;
    }
}
