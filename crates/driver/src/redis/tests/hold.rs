//! The hold of a cluster, on real servers. Takeovers from a stopped process are tested through `apply`.

use std::sync::Arc;

use futures::future::join_all;
use slotkeeper_core::domain::{ClusterId, Topology};

use super::fixture::Cluster;
use crate::Lease;
use crate::hold::{Hold, HoldRequest, HoldState};
use crate::redis::{ConnectionError, ConnectionPool, RedisSettings};

fn request(pool: &ConnectionPool, cluster: &Cluster, topology: &Topology, id: &str) -> Hold {
    let nodes = topology.nodes().cloned().collect();
    pool.hold(&cluster.name, HoldRequest { cluster: ClusterId::new(id).unwrap(), nodes, plan: None })
}

fn new_pool() -> Arc<ConnectionPool> {
    Arc::new(ConnectionPool::new(RedisSettings::default()))
}

async fn is_held(hold: &mut Hold) -> bool {
    matches!(hold.wait_for_answer().await, HoldState::Held { .. })
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_bidders_hold_one_after_the_other() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let topology = cluster.topology();
    let mut holds = Vec::from(["a", "b", "c", "d"].map(|id| request(&new_pool(), &cluster, &topology, id)));
    while !holds.is_empty() {
        let answers = join_all(holds.iter_mut().map(is_held)).await;
        assert!(answers.iter().filter(|is_held| **is_held).count() <= 1, "{answers:?}");
        if let Some(winner) = answers.iter().position(|is_held| *is_held) {
            holds.remove(winner);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_outlasts_a_restart_of_each_server() {
    let mut cluster = Cluster::start(3, 0, 0, &[]);
    let topology = cluster.topology();
    let mut hold = request(&new_pool(), &cluster, &topology, "a");
    assert!(is_held(&mut hold).await);
    for index in 0..3 {
        cluster.servers[index].kill_9();
        cluster.servers[index].restart();
        let clients = || cluster.servers[index].text(&["CLIENT", "LIST"]);
        let has_heartbeat = |line: &str| line.contains("slotkeeper-hold:a:") && line.contains("client|setname");
        cluster.wait("the hold is back", || clients().lines().any(has_heartbeat));
    }
    assert_eq!(hold.wait_for_answer().await, HoldState::Held { was_interrupted: false });
    assert!(!is_held(&mut request(&new_pool(), &cluster, &topology, "b")).await);
}

/// The runtime has one thread, so the holder does not run between the takeover and its next command.
#[tokio::test]
async fn former_holder_gets_no_connection_although_its_successor_has_left() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let topology = cluster.topology();
    let pool = new_pool();
    let mut hold = request(&pool, &cluster, &topology, topology.cluster_id.as_str());
    assert!(is_held(&mut hold).await);
    pool.fence(&cluster.name, &topology, &Lease::new(1, || true)).await.unwrap();
    for server in &cluster.servers {
        server.call(&["CLIENT", "KILL", "TYPE", "normal"]);
    }
    let node = &topology.shards[0].primary;
    tokio::select! {
        biased;
        () = hold.wait_for_change() => {}
        result = pool.connect(&cluster.name, node) => {
            assert!(matches!(result, Err(ConnectionError::NotHeld { .. })), "{result:?}");
            hold.wait_for_change().await;
        }
    }
    assert_eq!(hold.wait_for_answer().await, HoldState::Held { was_interrupted: true });
    pool.connect(&cluster.name, node).await.unwrap();
}
