//! Reads the state of `apply` without contacting a server.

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
        let config = raft::Config::new(&state_dir.store_path(), UNUSED_PEER_ADDRESS);
        let (raft, _) = Raft::open(config).await.map_err(|error| describe_open_error(error, "this cluster"))?;
        let recovered = timeout(RECOVERY_TIMEOUT, async {
            while raft.linearize().await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        })
        .await;
        let cluster = raft.read(|state| state.clusters.values().next().cloned());
        raft.shutdown().await;
        recovered.map_err(|error| failed(&format!("cannot read {}", state_dir.path().display()), &error))?;
        Ok(cluster.map(|cluster| summarize(&cluster, state_dir.path())))
    })
}

fn summarize(cluster: &Cluster, dir: &Path) -> LocalRecord {
    let topology = cluster.topology();
    let weights = topology.shards.iter().flat_map(|shard| {
        // With any other weight, the group would fill a shard that was drained and kept.
        let is_drained = shard.state == ShardState::Draining && topology.table.count_of(&shard.id) == 0;
        let weight = if is_drained { Weight::new(0).expect("0 is a valid weight") } else { shard.weight };
        std::iter::once(&shard.primary).chain(&shard.replicas).map(move |node| (node.id.clone(), weight))
    });
    LocalRecord {
        dir: dir.to_owned(),
        has_unfinished_rollout: cluster.has_rollout(),
        zones: topology.nodes().filter_map(|node| Some((node.id.clone(), node.zone.clone()?))).collect(),
        weights: weights.collect(),
    }
}
