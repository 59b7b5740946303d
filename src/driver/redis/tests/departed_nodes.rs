//! Servers without slots that left the cluster, and the table still has them: they were reset, or went to another one.

use std::sync::Arc;

use redis::cmd;

use super::fixture::{Cluster, Server, driver, key_in};
use crate::cluster_nodes::Health;
use crate::domain::{ActionKind, Slot, SlotRange, Topology};
use crate::driver::redis::Settings;
use crate::driver::{Driver as _, DriverError, Job};

const SLOT: u16 = 700;
const OTHER: u16 = 701;

/// Closes the slot, which its owner has open to another server.
fn repair(cluster: &Cluster, topology: &Arc<Topology>) -> Job {
    let [owner, other] = [0, 1].map(|at: usize| &cluster.servers[at]);
    cmd("SET").arg(key_in(SLOT, 1)).arg("ours").exec(&mut owner.connect().unwrap()).unwrap();
    owner.ask(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "MIGRATING", other.id().as_str()]);
    cluster.job_of(topology, ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) })
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_waits_for_servers_without_slots_that_were_reset() {
    let cluster = Cluster::start(3, 2, 0, &[]);
    let topology = Arc::new(cluster.topology());
    // The second one has another id from then on.
    let gone = cluster.servers[4].id();
    cluster.servers[3].ask(&["CLUSTER", "RESET", "SOFT"]);
    cluster.servers[4].ask(&["CLUSTER", "RESET", "HARD"]);
    cluster.wait("the others miss the one that it was", || {
        let misses = |server: &Server| server.view().node(&gone).is_some_and(|seen| seen.health >= Health::Failed);
        cluster.servers[..3].iter().all(misses)
    });
    let driver = driver(Settings::default());
    driver.execute(&repair(&cluster, &topology)).await.unwrap();
    assert_eq!(cluster.servers[0].view().flag(Slot::new(SLOT).unwrap()), None);
    driver.verify(&topology).await.unwrap();
    cluster.ends_damaged("two servers were reset");
}

/// It has the same slot there, with a key of the same name.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_went_to_another_cluster_gives_no_keys_and_gets_no_slots() {
    let cluster = Cluster::start(3, 1, 0, &["--cluster-require-full-coverage", "no"]);
    let (topology, gone) = (Arc::new(cluster.topology()), &cluster.servers[3]);
    gone.ask(&["CLUSTER", "RESET", "SOFT"]);
    for server in &cluster.servers[..3] {
        server.ask(&["CLUSTER", "FORGET", gone.id().as_str()]);
        server.ask(&["CLUSTER", "DELSLOTS", &OTHER.to_string()]);
    }
    gone.ask(&["CLUSTER", "ADDSLOTS", &SLOT.to_string()]);
    gone.wait_whole();
    cmd("SET").arg(key_in(SLOT, 1)).arg("theirs").exec(&mut gone.connect().unwrap()).unwrap();

    cluster.execute(&repair(&cluster, &topology)).await.unwrap();
    assert_eq!([0, 3].map(|at: usize| cluster.servers[at].keys_in(SLOT)), [1, 1]);
    let value: String = cmd("GET").arg(key_in(SLOT, 1)).query(&mut cluster.servers[0].connect().unwrap()).unwrap();
    assert_eq!(value, "ours");

    let assign = |to: usize| {
        let ranges = vec![SlotRange::single(Slot::new(OTHER).unwrap())];
        cluster.job_of(&topology, ActionKind::AssignSlots { from: None, to: cluster.shard(to), ranges })
    };
    let refused = cluster.execute(&assign(3)).await;
    assert!(matches!(&refused, Err(DriverError::Pause(why)) if why.contains("not know this cluster")), "{refused:?}");
    cluster.execute(&assign(0)).await.unwrap();
}
