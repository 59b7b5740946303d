//! Brings back replicas that Redis has moved to another shard by itself.
//!
//! With `cluster-allow-replica-migration yes`, which is the default, one of several replicas of a primary moves to a
//! primary that has none. `job.topology` says where each replica belongs.

use futures::future::join_all;
use slotkeeper_core::domain::{Node, NodeId, NodeState, TopologyShard};
use tracing::info;

use super::replication_state::replicates;
use super::roles::set_replica_of;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::probe::NodeProbe;
use crate::{DriverError, Job};

/// Brings back the replicas of each shard that has lost them all to replica migration, and waits for their sync.
///
/// The removal of the node `leaving` calls this. Until the servers have forgotten that node, they count it as a replica
/// of its own shard, or of the one that took its last slot. A shard with one real replica then seems to have two, so
/// Redis may move the real one to an orphan.
///
/// # Errors
/// Fails if a replica does not return.
pub(super) async fn recall_replicas(pool: &ConnectionPool, job: &Job, leaving: &NodeId) -> Result<(), DriverError> {
    for shard in job.topology.shards.iter().filter(|shard| job.topology.table.count_of(&shard.id) > 0) {
        let staying = || shard.replicas.iter().filter(|node| node.state == NodeState::Active && node.id != *leaving);
        let migrated = join_all(staying().map(|replica| has_migrated(pool, job, shard, replica))).await;
        let has_own_replica = migrated.contains(&false);
        if has_own_replica {
            continue;
        }
        for replica in staying() {
            info!(cluster = %job.cluster, node = %replica, shard = %shard.id, "recalling a replica that has migrated");
            set_replica_of(pool, job, &replica.id, shard).await?;
        }
    }
    Ok(())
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
