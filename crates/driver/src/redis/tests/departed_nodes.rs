//! Nodes without slots that are still in the topology but were reset or joined another cluster.

use std::sync::Arc;

use redis::cmd;
use slotkeeper_cluster_nodes::FlagHealth;
use slotkeeper_core::domain::{ActionKind, Slot, SlotRange, Topology};

use super::fixture::{Cluster, Server, driver, key_in};
use crate::redis::RedisSettings;
use crate::{Driver as _, DriverError, Job};

const SLOT: u16 = 700;
const OTHER: u16 = 701;

/// Marks `SLOT` as migrating on its owner and returns the job that repairs it.
fn repair(cluster: &Cluster, topology: &Arc<Topology>) -> Job {
    let [owner, other] = [0, 1].map(|index: usize| &cluster.servers[index]);
    cmd("SET").arg(key_in(SLOT, 1)).arg("ours").exec(&mut owner.connect().unwrap()).unwrap();
    owner.call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "MIGRATING", other.id().as_str()]);
    cluster.job_for(topology, ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) })
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_empty_nodes_do_not_block_repair_or_verification() {
    let cluster = Cluster::start(3, 2, 0, &[]);
    let topology = Arc::new(cluster.topology());
    // Save the node id first, because the hard reset changes it.
    let departed = cluster.servers[4].id();
    cluster.servers[3].call(&["CLUSTER", "RESET", "SOFT"]);
    cluster.servers[4].call(&["CLUSTER", "RESET", "HARD"]);
    cluster.wait("the old node id is marked as failed", || {
        let reports_failed =
            |server: &Server| server.view().node(&departed).is_some_and(|entry| entry.health >= FlagHealth::Failed);
        cluster.servers[..3].iter().all(reports_failed)
    });
    let driver = driver(RedisSettings::default());
    driver.execute(&repair(&cluster, &topology)).await.unwrap();
    assert_eq!(cluster.servers[0].view().flag(Slot::new(SLOT).unwrap()), None);
    driver.verify(&topology).await.unwrap();
    cluster.skip_final_check("two servers were reset");
}

/// The node has joined another cluster, in which it owns the same slot number and has a key with the same name. The
/// driver must not touch that key.
#[tokio::test(flavor = "multi_thread")]
async fn node_in_another_cluster_keeps_its_keys_and_gets_no_slots() {
    let cluster = Cluster::start(3, 1, 0, &["--cluster-require-full-coverage", "no"]);
    let (topology, departed) = (Arc::new(cluster.topology()), &cluster.servers[3]);
    departed.call(&["CLUSTER", "RESET", "SOFT"]);
    for server in &cluster.servers[..3] {
        server.call(&["CLUSTER", "FORGET", departed.id().as_str()]);
        server.call(&["CLUSTER", "DELSLOTS", &OTHER.to_string()]);
    }
    departed.call(&["CLUSTER", "ADDSLOTS", &SLOT.to_string()]);
    departed.wait_until_healthy();
    cmd("SET").arg(key_in(SLOT, 1)).arg("theirs").exec(&mut departed.connect().unwrap()).unwrap();

    cluster.execute(&repair(&cluster, &topology)).await.unwrap();
    assert_eq!([0, 3].map(|index: usize| cluster.servers[index].keys_in(SLOT)), [1, 1]);
    let value: String = cmd("GET").arg(key_in(SLOT, 1)).query(&mut cluster.servers[0].connect().unwrap()).unwrap();
    assert_eq!(value, "ours");

    let assign = |to: usize| {
        let ranges = vec![SlotRange::single(Slot::new(OTHER).unwrap())];
        cluster.job_for(&topology, ActionKind::AssignSlots { from: None, to: cluster.shard(to), ranges })
    };
    let result = cluster.execute(&assign(3)).await;
    assert!(
        matches!(&result, Err(DriverError::Pause(reason)) if reason.contains("not know this cluster")),
        "{result:?}"
    );
    cluster.execute(&assign(0)).await.unwrap();
}
