//! What reaches a server that stands still is read when it goes on: by then a replica may have taken over, or others may not hear it.

use std::sync::Arc;
use std::time::Duration;

use redis::cmd;
use tokio::time::timeout;

use super::fixture::{Cluster, driver, key_in};
use crate::cluster_nodes::View;
use crate::domain::{ActionKind, Slot, SlotRange};
use crate::driver::Driver as _;
use crate::driver::redis::{Failpoints, Settings};

const SLOT: u16 = 700;
/// One of the second server.
const LOST: u16 = 6000;

fn epoch(cluster: &Cluster, at: usize) -> u64 {
    cluster.servers[at].view().myself().unwrap().config_epoch
}

/// Of two claims that are as new as each other that of the node with the smaller id wins: here the one that stood still.
fn cluster_and_target() -> (Cluster, usize) {
    loop {
        let cluster = Cluster::start(4, 0, 1, &[]);
        let wins = |at: &usize| cluster.servers[*at].id() < cluster.servers[4 + at].id();
        if let Some(target) = (1..4).find(wins) {
            return (cluster, target);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_stood_still_while_it_was_replaced_claims_nothing() {
    let (cluster, target) = cluster_and_target();
    let topology = Arc::new(cluster.topology());
    let cluster = Arc::new(cluster);
    let its_own = u16::try_from(target * 4096).unwrap();
    let (key, written) = (key_in(its_own, 1), key_in(its_own, 2));
    cmd("SET").arg(&key).arg("before").exec(&mut cluster.servers[target].connect().unwrap()).unwrap();
    cluster.settle_replicas(target);
    // Somebody's claim is newer than the target's, so that it raises its own.
    cluster.servers[0].ask(&["CLUSTER", "BUMPEPOCH"]);
    let newest = epoch(&cluster, 0);
    cluster.wait("the target has heard of it", || {
        let view = cluster.servers[target].view();
        view.node(&cluster.servers[0].id()).unwrap().config_epoch == newest
    });
    let (there, once) = (Arc::clone(&cluster), std::sync::Once::new());
    let failpoints = Failpoints::new(move |place| {
        if place == "before-own" {
            once.call_once(|| there.servers[target].signal("STOP"));
        }
        Box::pin(std::future::ready(()))
    });
    let job = cluster.job(&topology, 0, target, &[(SLOT, SLOT)]);
    let moving =
        tokio::spawn(async move { driver(Settings { failpoints, ..Settings::default() }).execute(&job).await });
    let new = 4 + target;
    let there = Arc::clone(&cluster);
    tokio::task::spawn_blocking(move || {
        there.wait("a replica takes over", || there.servers[new].is_master());
        there.wait("it serves", || {
            cmd("SET").arg(&written).arg("after").exec(&mut there.servers[new].connect().unwrap()).is_ok()
        });
        there.servers[target].signal("CONT");
        let owns = |at: usize| there.servers[at].view().myself().is_some_and(|me| !me.ranges.is_empty());
        there.wait("they agree", || !there.servers[target].is_master() || !owns(new));
        assert!(owns(new), "who stood still took everything back");
        assert_eq!(there.on_owner::<String>(&written, cmd("GET").arg(&written)), "after");
        assert_eq!(there.on_owner::<String>(&key, cmd("GET").arg(&key)), "before");
    })
    .await
    .unwrap();
    // The move goes on with the new primary.
    moving.await.unwrap().unwrap();
    cluster.assert_owned(SLOT, new);
}

/// The servers' own connections may be cut where those of clients are not: a replica takes over then, and what the target claims until it
/// hears of that may win.
#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_most_masters_do_not_answer_gets_no_slots() {
    let cluster = Cluster::start(4, 1, 0, &["--cluster-node-timeout", "60000"]);
    let topology = Arc::new(cluster.topology());
    let ranges = vec![SlotRange::single(Slot::new(LOST).unwrap())];
    let (lost, from) = (cluster.servers[1].id(), Some(cluster.shard(1)));
    let assign = ActionKind::AssignSlots { from, to: cluster.shard(4), ranges };
    for other in 1..4 {
        cluster.servers[other].signal("STOP");
    }
    let waits = |view: View| view.nodes.iter().filter(|node| node.ping_sent_ms > 0).count();
    cluster.wait("it waits for their answers", || waits(cluster.servers[4].view()) == 3);
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let job = cluster.job(&topology, 0, 4, &[(SLOT, SLOT)]);
    let driver = driver(Settings::default());
    let refused = timeout(Duration::from_secs(3), driver.execute(&job)).await;
    assert!(!matches!(refused, Ok(Ok(()))), "{refused:?}");
    let owner = cluster.servers[0].view().owner(Slot::new(SLOT).unwrap()).unwrap().id.clone();
    assert_eq!(owner, cluster.servers[0].id());
    // Nor those of one that is given up: the two others are not.
    let refused = timeout(Duration::from_secs(6), driver.execute(&cluster.job_of(&topology, assign))).await;
    assert!(!matches!(refused, Ok(Ok(()))), "{refused:?}");
    assert_eq!(cluster.servers[4].view().owner(Slot::new(LOST).unwrap()).unwrap().id, lost);
    for other in 1..4 {
        cluster.servers[other].signal("CONT");
    }
    driver.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 4);
}

/// It calls itself a master, and with its next claim it would take back its whole shard. Here a master that is newer is the table's replica
/// of it.
#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_others_call_replaced_gets_no_slots() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let (mut topology, to, newer) = (cluster.topology(), cluster.shard(0), cluster.shard(3));
    let at = topology.shards.iter().position(|shard| shard.id == newer).unwrap();
    let newer = topology.shards.remove(at).primary;
    topology.shards.iter_mut().find(|shard| shard.id == to).unwrap().replicas.push(newer);
    let (topology, slot) = (Arc::new(topology), Slot::new(LOST).unwrap());
    let repair = ActionKind::RepairSlot { slot, owner: to.clone() };
    let assign = ActionKind::AssignSlots { from: None, to, ranges: vec![SlotRange::single(slot)] };
    for kind in [repair, assign] {
        let why = cluster.waits(&cluster.job_of(&topology, kind)).await;
        assert!(why.contains("took over from"), "{why}");
    }
    cluster.assert_owned(LOST, 1);
}
