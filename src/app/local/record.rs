//! Reads what earlier runs of `apply --seed` have recorded about a cluster, without contacting a server.
//!
//! The local controller keeps its store in a state directory. The store has facts that the Redis servers do not: the
//! zones of the nodes, the weights of the shards, and whether a rollout is unfinished. The CLI calls [`read`] so that
//! these are not lost when the user later hands the cluster to a group.

use std::path::Path;
use std::time::Duration;

use slotkeeper_cli::local::{LocalError, LocalRecord};
use slotkeeper_core::domain::{NodeId, ShardState, Weight};
use tokio::time::{sleep, timeout};

use super::state_dir::StateDir;
use super::{UNUSED_PEER_ADDRESS, describe_open_error, failed};
use crate::controller::Cluster;
use crate::raft::{self, Raft};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Returns what the state under `root` knows about the cluster that has `nodes`, or `None` if it has no state.
///
/// # Errors
/// Fails if the state is in use or cannot be opened.
pub fn read(root: &Path, nodes: &[NodeId]) -> Result<Option<LocalRecord>, LocalError> {
    let Some(state_dir) = StateDir::find(root, nodes)? else { return Ok(None) };
    let runtime = tokio::runtime::Runtime::new().map_err(|error| failed("cannot start the async runtime", &error))?;
    runtime.block_on(async {
        let config = raft::MemberConfig::new(&state_dir.store_path(), UNUSED_PEER_ADDRESS);
        let (raft, _) = Raft::open(config).await.map_err(|error| describe_open_error(error, "this cluster"))?;
        // The state is complete only once the member has elected itself and applied its log.
        let recovered = timeout(RECOVERY_TIMEOUT, async {
            while raft.linearize().await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        })
        .await;
        // The store of `apply` has only one cluster.
        let cluster = raft.read(|state| state.clusters.values().next().cloned());
        // Shut down before reporting a timeout, so that the store is closed in either case.
        raft.shutdown().await;
        recovered.map_err(|error| failed(&format!("cannot read {}", state_dir.path().display()), &error))?;
        Ok(cluster.map(|cluster| summarize(&cluster, state_dir.path())))
    })
}

/// Extracts the zones and the weights. A weight is a shard's share of the slots. It is recorded for each node of the
/// shard, so that it is still found after a failover.
fn summarize(cluster: &Cluster, dir: &Path) -> LocalRecord {
    let topology = cluster.topology();
    let mut weights = Vec::new();
    for shard in &topology.shards {
        // The user can empty a shard and keep it in the cluster. The servers do not show that, so the controller group
        // would give it slots again. The weight 0 prevents this.
        let is_drained = shard.state == ShardState::Draining && topology.table.count_of(&shard.id) == 0;
        let weight = if is_drained { Weight::ZERO } else { shard.weight };
        for node in std::iter::once(&shard.primary).chain(&shard.replicas) {
            weights.push((node.id.clone(), weight));
        }
    }
    LocalRecord {
        dir: dir.to_owned(),
        has_unfinished_rollout: cluster.has_rollout(),
        zones: topology.nodes().filter_map(|node| Some((node.id.clone(), node.zone.clone()?))).collect(),
        weights: weights.into_iter().collect(),
    }
}
