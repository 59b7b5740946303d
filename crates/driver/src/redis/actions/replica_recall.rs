//! Brings back replicas that Redis has moved to another shard by itself.
//!
//! With `cluster-allow-replica-migration yes`, which is the default, one of several replicas of a primary moves to a
//! primary that has none. `job.topology` says where each replica belongs.

use futures::future::join_all;
use slotkeeper_core::domain::{ActionKind, Node, NodeId, NodeState, TopologyShard};
use tracing::info;

use super::replication_state::replicates;
use super::roles::{begin_replication, set_replica_of};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::probe::NodeProbe;
use crate::{DriverError, Job};

/// Brings back the replicas that [`list_displaced`] finds, and waits for their sync.
///
/// # Errors
/// Fails if a replica does not return.
pub(super) async fn recall_replicas(pool: &ConnectionPool, job: &Job, leaving: &NodeId) -> Result<(), DriverError> {
    for (replica, shard) in list_displaced(pool, job, leaving).await {
        info!(cluster = %job.cluster, node = %replica, shard = %shard.id, "recalling a replica that has migrated");
        set_replica_of(pool, job, &replica.id, shard).await?;
    }
    Ok(())
}

/// Like [`recall_replicas`], but does not wait, so that it holds up no abort.
pub(super) async fn begin_recall(pool: &ConnectionPool, job: &Job, leaving: &NodeId) {
    for (replica, shard) in list_displaced(pool, job, leaving).await {
        send_home(pool, job, replica, shard).await;
    }
}

/// Sends back the replicas that have migrated to `source`, which is about to lose its last slot. They would otherwise
/// follow that slot to a third shard.
pub(super) async fn dismiss_guests(pool: &ConnectionPool, job: &Job, source: &TopologyShard) {
    if !source.replicas.is_empty() {
        return;
    }
    let Some(probe) = try_probe(pool, job, &source.primary).await else { return };
    for home in &job.topology.shards {
        for replica in home.replicas.iter().filter(|replica| replica.state != NodeState::Lost) {
            if probe.entry(&replica.id).is_some_and(|entry| entry.follows(&source.primary.id)) {
                send_home(pool, job, replica, home).await;
            }
        }
    }
}

async fn send_home(pool: &ConnectionPool, job: &Job, replica: &Node, home: &TopologyShard) {
    info!(cluster = %job.cluster, node = %replica, shard = %home.id, "recalling a replica that has migrated");
    if let Err(error) = begin_replication(pool, job, replica, home).await {
        job.warn(&format!("{replica} has migrated to another shard: {}; check the cluster", error.reason().message));
    }
}

/// Returns the replicas of each shard that has lost them all to replica migration, apart from the node `leaving`.
///
/// Until the servers have forgotten that node, they count it as a replica of its own shard, or of the one that took its
/// last slot. A shard with one real replica then seems to have two, so Redis may move the real one to an orphan.
async fn list_displaced<'j>(
    pool: &ConnectionPool,
    job: &'j Job,
    leaving: &NodeId,
) -> Vec<(&'j Node, &'j TopologyShard)> {
    // If a join is undone, the draining replica that the new one was to replace stays after all.
    let undoes_join = matches!(job.action.kind, ActionKind::Join { .. });
    let stays = |node: &&Node| match node.state {
        NodeState::Active => node.id != *leaving,
        NodeState::Draining => node.id != *leaving && undoes_join,
        NodeState::Lost => false,
    };
    let mut displaced = Vec::new();
    for shard in job.topology.shards.iter().filter(|shard| job.topology.table.count_of(&shard.id) > 0) {
        let staying = || shard.replicas.iter().filter(stays);
        let migrated = join_all(staying().map(|replica| has_migrated(pool, job, shard, replica))).await;
        let has_own_replica = migrated.contains(&false);
        if !has_own_replica {
            displaced.extend(staying().map(|replica| (replica, shard)));
        }
    }
    displaced
}

/// Returns whether `replica` has left the running primary of `shard` for a shard without replicas.
///
/// Bringing it back does not start a cycle. When a primary loses its last replica, Redis stops choosing it as a
/// destination for migration (`clusterNodeRemoveSlave` in Redis 7.0).
pub(super) async fn has_migrated(pool: &ConnectionPool, job: &Job, shard: &TopologyShard, replica: &Node) -> bool {
    let orphans: Vec<_> = job.topology.shards.iter().filter(|other| other.replicas.is_empty()).collect();
    if orphans.is_empty() {
        return false;
    }
    // A replica that is down must not hold up the action. If it has migrated, the regular comparison of the nodes with
    // the topology reports that later.
    let Some(probe) = try_probe(pool, job, replica).await else { return false };
    let is_running = |shard: &TopologyShard| probe.sees_as_running(&shard.primary.id);
    is_running(shard) && orphans.iter().any(|orphan| replicates(&probe, orphan) && is_running(orphan))
}

pub(super) async fn try_probe(pool: &ConnectionPool, job: &Job, node: &Node) -> Option<NodeProbe> {
    NodeProbe::fetch(&*pool.shared(&job.cluster, node).await.ok()?, node, &[]).await.ok()
}
