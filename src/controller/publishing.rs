//! Decides when clients get a new topology.
//!
//! Every member runs [`publish_loop`] in the background. It watches the replicated state, and passes each newer
//! topology to the publisher, which serializes it and has it sent to all clients that wait for it.
//!
//! While slots move, the topology changes many times per second, and serving each version to thousands of clients would
//! leave time for nothing else. A cluster therefore *rests* after each publication, and the versions in between are
//! skipped. A failover ends the rest at once, because clients would otherwise keep using a dead server. See
//! `docs/decisions/0019-topology-clients.md`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use slotkeeper_core::domain::{Address, ClusterName, NodeState, Topology, TopologyShard};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::info;

use super::{Controller, tokens};
use crate::raft::off_thread;
use crate::state::Cluster;

/// Bounds of the rest after a publication. Within them, the rest is as long as it took to serve the clients. If that
/// took 200 ms, the next 200 ms are free for new connections and other clusters. The minimum does not apply to a plain
/// table, which has no versions in between to skip.
const REST_MIN: Duration = Duration::from_millis(50);
const REST_MAX: Duration = Duration::from_millis(1500);
/// Minimum time between two checks for changes, because most log entries change no topology.
const CHECK_INTERVAL: Duration = Duration::from_millis(1);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until this member has caught up, then publishes changed clusters and unpublishes deleted ones.
pub(super) async fn publish_loop(controller: &Controller) {
    // After a restart, the state is outdated until this member has applied the leader's committed entries.
    while !controller.status().recovered {
        sleep(RECOVERY_POLL_INTERVAL).await;
    }
    info!("ready to serve client requests");
    let publisher = controller.publisher();
    let mut applied = controller.applied();
    // `applied` changes with each applied Raft entry. `publications` has one `publish_and_rest` per busy cluster.
    let mut publications = FuturesUnordered::new();
    // The clusters that are being published or are resting.
    let mut busy = BTreeSet::new();
    loop {
        applied.borrow_and_update();
        // This is unrelated to topologies, but needs a loop that sees every change of the state: it ends the
        // long-running API requests whose access token has been revoked.
        tokens::note_revocations(controller);
        let clusters = controller.clusters();
        unpublish_deleted(controller, &clusters);
        for cluster in clusters {
            let is_newer = publisher.version(&cluster.name).is_none_or(|published| published < cluster.version());
            // A busy cluster is looked at again when its rest has ended, and then gets its latest version.
            if is_newer && !busy.contains(&cluster.name) {
                busy.insert(cluster.name.clone());
                publications.push(publish_and_rest(controller, cluster));
            }
        }
        tokio::select! {
            biased;
            Some(name) = publications.next() => { busy.remove(&name); }
            changed = wait_for_entries(&mut applied) => if changed.is_err() { return },
        }
    }
}

/// Unpublishes each cluster that is not among `clusters`, which are sorted by name.
fn unpublish_deleted(controller: &Controller, clusters: &[Arc<Cluster>]) {
    let publisher = controller.publisher();
    for name in publisher.published() {
        if clusters.binary_search_by(|cluster| cluster.name.cmp(&name)).is_err() {
            publisher.forget(&name);
        }
    }
}

/// Waits until another Raft entry has been applied. Fails if the Raft task has shut down.
async fn wait_for_entries(applied: &mut watch::Receiver<u64>) -> Result<(), watch::error::RecvError> {
    sleep(CHECK_INTERVAL).await;
    applied.changed().await
}

/// Publishes a cluster, and returns its name once the next version may follow.
async fn publish_and_rest(controller: &Controller, cluster: Arc<Cluster>) -> ClusterName {
    let name = cluster.name.clone();
    let rest_min = if cluster.driver.capabilities().runs_at_once { Duration::ZERO } else { REST_MIN };
    let publisher = controller.publisher().clone();
    let rendering = off_thread(move || {
        let delivery = publisher.publish(&cluster.name, hide_replaced_replicas(cluster.topology()));
        // Measure how long the clients take to be served: the runtime runs this new task after those of the clients
        // that were just woken. It does not wait for a client to read.
        let published_at = Instant::now();
        tokio::spawn(async move { delivery + published_at.elapsed() })
    });
    let serving_time = rendering.await.expect("rendering a topology does not fail");
    let rest = async {
        let duration = serving_time.await.unwrap_or_default().clamp(rest_min, REST_MAX);
        // Any sleep lasts until the next tick of the timer.
        if duration >= CHECK_INTERVAL {
            sleep(duration).await;
        }
    };
    tokio::select! {
        biased;
        () = rest => {}
        () = wait_for_urgent_change(controller, &name) => {}
    }
    name
}

/// Omits the replicas whose addresses other servers have taken.
///
/// A Redis server that restarts without its `nodes.conf` has a new node ID. The new node gets the address, and the old
/// one keeps a made-up host name (`is_former`) until it is removed. Clients cannot connect to that name.
fn hide_replaced_replicas(mut topology: Topology) -> Topology {
    for shard in &mut topology.shards {
        shard.replicas.retain(|replica| !Address::from(replica).is_former());
    }
    topology
}

/// Waits until the cluster is deleted or has a failover that is not published.
async fn wait_for_urgent_change(controller: &Controller, name: &ClusterName) {
    let Some(published) = controller.publisher().newest(name) else { return };
    let mut checked = published.topology.version;
    let mut applied = controller.applied();
    loop {
        applied.borrow_and_update();
        let Ok(cluster) = controller.cluster(name) else { return };
        if cluster.version() > checked {
            checked = cluster.version();
            let published = Arc::clone(&published);
            let comparison = off_thread(move || has_failover(&published.topology, &cluster.topology()));
            if comparison.await.expect("comparing topologies does not fail") {
                return;
            }
        }
        if wait_for_entries(&mut applied).await.is_err() {
            return;
        }
    }
}

/// Returns whether a client that has `old` may be sending commands to a server that no longer serves them.
fn has_failover(old: &Topology, new: &Topology) -> bool {
    let new_counts = new.table.counts();
    for (before, slots_before) in old.shards.iter().zip(old.table.counts()) {
        // Clients send nothing to a shard without slots.
        if slots_before == 0 {
            continue;
        }
        // The shard had slots and has since been removed.
        let Ok(index) = new.shards.binary_search_by(|shard| shard.id.cmp(&before.id)) else { return true };
        let primary = &new.shards[index].primary;
        let is_lost = primary.state == NodeState::Lost;
        let was_lost = before.primary.state == NodeState::Lost;
        let is_other_server =
            primary.id != before.primary.id || Address::from(primary) != Address::from(&before.primary);
        // The slots of a lost primary can reach their new owners over several versions, and each of them ends an
        // outage.
        let are_slots_reassigned = is_lost && new_counts[index] < slots_before;
        if is_other_server || is_lost != was_lost || are_slots_reassigned || has_lost_copy(before, old, new) {
            return true;
        }
    }
    false
}

/// Returns whether `new` tells cache clients to stop writing to a node of `shard`. In a cache cluster, `keys.nodes`
/// lists the nodes that are in service. A client writes each value to all listed nodes of its shard, so its writes fail
/// as long as a dead node is listed.
fn has_lost_copy(shard: &TopologyShard, old: &Topology, new: &Topology) -> bool {
    shard.nodes().any(|node| old.keys.nodes.contains_key(&node.id) && !new.keys.nodes.contains_key(&node.id))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slotkeeper_core::wire::TopologyBody;

    use super::*;

    /// Returns the topology of shards `a` and `b`, in which `b` owns the slots from `boundary`.
    fn topology(boundary: u16) -> Topology {
        let shard = |name: &str, port: u16, range: [u16; 2]| {
            let node = |id: String, port: u16| json!({"id": id, "host": "h", "port": port, "ownership": 1});
            json!({"id": name, "weight": 1, "state": "active", "primary": node(format!("{name}1"), port),
                "replicas": [node(format!("{name}2"), port + 1)], "ranges": [range]})
        };
        let body = json!({"kind": "full", "cluster_id": "c", "generation": 1, "epoch": 1, "slots": 16384,
            "key_hash": "crc16-xmodem", "hash_tag": "{}", "unassigned": [], "moving": [], "ownership": [[0, 16383, 1]],
            "shards": [shard("a", 10, [0, boundary - 1]), shard("b", 20, [boundary, 16383])]});
        serde_json::from_value::<TopologyBody>(body).unwrap().try_into().unwrap()
    }

    #[test]
    fn failover_is_a_change_that_leaves_a_failed_server() {
        let old = topology(100);
        assert!(!has_failover(&old, &topology(50)), "a move between running shards");

        let mut promoted = old.clone();
        let shard = &mut promoted.shards[0];
        std::mem::swap(&mut shard.primary, &mut shard.replicas[0]);
        assert!(has_failover(&old, &promoted));

        let mut without_copy = old.clone();
        without_copy.keys.nodes.remove(&old.shards[0].replicas[0].id);
        assert!(has_failover(&old, &without_copy));

        let lose_first = |mut topology: Topology| {
            topology.shards[0].primary.state = NodeState::Lost;
            topology
        };
        let lost = lose_first(old.clone());
        assert!(has_failover(&old, &lost) && has_failover(&lost, &lose_first(topology(50))));
        assert!(!has_failover(&lost, &lost));
    }
}
