//! A paused or partitioned primary must not claim slots, because its replica may have been promoted in the meantime.

use std::sync::Arc;
use std::time::Duration;

use redis::cmd;
use slotkeeper_cluster_nodes::View;
use slotkeeper_core::domain::{ActionKind, Slot, SlotRange, Topology};
use tokio::time::timeout;

use super::fixture::{Cluster, driver, execute_with_retries, key_in};
use crate::Driver as _;
use crate::redis::{Failpoints, RedisSettings};

const SLOT: u16 = 700;
/// A slot owned by server 1, whose shard a test treats as lost.
const LOST: u16 = 6000;

fn epoch(cluster: &Cluster, index: usize) -> u64 {
    cluster.servers[index].view().myself().unwrap().config_epoch
}

/// Starts a cluster and picks a target that would win a config epoch collision with its replica (the smaller id wins).
fn cluster_and_target() -> (Cluster, usize) {
    loop {
        // Without this default of the servers, a former primary does not follow a successor that has gained a slot.
        let cluster = Cluster::start(4, 0, 1, &["--cluster-allow-replica-migration", "yes"]);
        let wins = |index: &usize| cluster.servers[*index].id() < cluster.servers[4 + index].id();
        if let Some(target) = (1..4).find(wins) {
            return (cluster, target);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_target_claims_no_slots_after_failover() {
    let (cluster, target) = cluster_and_target();
    let topology = Arc::new(cluster.topology());
    let cluster = Arc::new(cluster);
    let target_slot = u16::try_from(target * 4096).unwrap();
    let (key, written) = (key_in(target_slot, 1), key_in(target_slot, 2));
    cmd("SET").arg(&key).arg("before").exec(&mut cluster.servers[target].connect().unwrap()).unwrap();
    cluster.settle_replicas(target);
    // Give another node the highest config epoch, so that the target has to bump its own.
    cluster.servers[0].call(&["CLUSTER", "BUMPEPOCH"]);
    let newest = epoch(&cluster, 0);
    cluster.wait("the target knows the new epoch", || {
        let view = cluster.servers[target].view();
        view.node(&cluster.servers[0].id()).unwrap().config_epoch == newest
    });
    let (shared, once) = (Arc::clone(&cluster), std::sync::Once::new());
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "before-own" {
            once.call_once(|| shared.servers[target].signal("STOP"));
        }
        Box::pin(std::future::ready(()))
    });
    let job = cluster.job(&topology, 0, target, &[(SLOT, SLOT)]);
    let moving =
        tokio::spawn(
            async move { driver(RedisSettings { failpoints, ..RedisSettings::default() }).execute(&job).await },
        );
    let promoted = 4 + target;
    let shared = Arc::clone(&cluster);
    tokio::task::spawn_blocking(move || {
        shared.wait("the replica is promoted", || shared.servers[promoted].is_primary());
        shared.wait("the new primary accepts writes", || {
            cmd("SET").arg(&written).arg("after").exec(&mut shared.servers[promoted].connect().unwrap()).is_ok()
        });
        shared.servers[target].signal("CONT");
        let owns = |index: usize| shared.servers[index].view().myself().is_some_and(|me| !me.ranges.is_empty());
        shared.wait("the shard has a single primary", || !shared.servers[target].is_primary() || !owns(promoted));
        assert!(owns(promoted), "the former primary reclaimed the shard's slots");
        assert_eq!(shared.on_owner::<String>(&written, cmd("GET").arg(&written)), "after");
        assert_eq!(shared.on_owner::<String>(&key, cmd("GET").arg(&key)), "before");
    })
    .await
    .unwrap();
    // The migration continues with the new primary.
    moving.await.unwrap().unwrap();
    cluster.assert_owned(SLOT, promoted);
}

/// The cluster bus can be partitioned while client connections still work. A replica is then promoted, and a claim by
/// the isolated target could override it.
#[tokio::test(flavor = "multi_thread")]
async fn target_cut_off_from_majority_gets_no_slots() {
    let cluster = Cluster::start(4, 1, 0, &["--cluster-node-timeout", "60000"]);
    let topology = Arc::new(cluster.topology());
    let ranges = vec![SlotRange::single(Slot::new(LOST).unwrap())];
    let (lost, from) = (cluster.servers[1].id(), Some(cluster.shard(1)));
    let assign = ActionKind::AssignSlots { from, to: cluster.shard(4), ranges };
    for other in 1..4 {
        cluster.servers[other].signal("STOP");
    }
    let source = cluster.servers[0].id();
    let pending_pings =
        |view: View| view.nodes.iter().filter(|node| node.id != source && node.ping_sent_ms > 0).count();
    cluster.wait("the target has three pending pings", || pending_pings(cluster.servers[4].view()) == 3);
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let job = cluster.job(&topology, 0, 4, &[(SLOT, SLOT)]);
    let driver = driver(RedisSettings::default());
    let result = timeout(Duration::from_secs(3), driver.execute(&job)).await;
    assert!(!matches!(result, Ok(Ok(()))), "{result:?}");
    let owner = cluster.servers[0].view().owner(Slot::new(SLOT).unwrap()).unwrap().id.clone();
    assert_eq!(owner, cluster.servers[0].id());
    // Assigning a lost shard's slots is blocked too. The other two paused primaries are not declared lost, so the
    // target still cannot reach a majority.
    let result = timeout(Duration::from_secs(6), driver.execute(&cluster.job_for(&topology, assign))).await;
    assert!(!matches!(result, Ok(Ok(()))), "{result:?}");
    assert_eq!(cluster.servers[4].view().owner(Slot::new(LOST).unwrap()).unwrap().id, lost);
    for other in 1..4 {
        cluster.servers[other].signal("CONT");
    }
    driver.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 4);
}

/// Returns a topology in which server 3, an empty primary with the highest config epoch, is a replica of server 0.
fn record_as_replica(cluster: &Cluster) -> Arc<Topology> {
    let (mut topology, to, newer) = (cluster.topology(), cluster.shard(0), cluster.shard(3));
    let index = topology.shards.iter().position(|shard| shard.id == newer).unwrap();
    let newer = topology.shards.remove(index).primary;
    topology.shards.iter_mut().find(|shard| shard.id == to).unwrap().replicas.push(newer);
    Arc::new(topology)
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_was_reset_has_not_replaced_its_primary() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    assert!(epoch(&cluster, 3) > epoch(&cluster, 0));
    let repair = ActionKind::RepairSlot { slot: Slot::new(LOST).unwrap(), owner: cluster.shard(0) };
    let job = cluster.job_for(&record_as_replica(&cluster), repair);
    execute_with_retries(&driver(RedisSettings::default()), &job).await.unwrap();
    cluster.assert_owned(LOST, 0);
}

/// A primary that was replaced in a failover must not receive slots: that would raise its config epoch, and it would
/// win back all slots of its shard. To simulate the failover, a recorded replica takes one of those slots.
#[tokio::test(flavor = "multi_thread")]
async fn replaced_primary_gets_no_slots() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let (topology, to, slot) = (record_as_replica(&cluster), cluster.shard(0), Slot::new(LOST).unwrap());
    let newer = &cluster.servers[3];
    newer.call(&["CLUSTER", "SETSLOT", "0", "IMPORTING", cluster.servers[0].id().as_str()]);
    newer.call(&["CLUSTER", "SETSLOT", "0", "NODE", newer.id().as_str()]);
    cluster.settle();
    let repair = ActionKind::RepairSlot { slot, owner: to.clone() };
    let assign = ActionKind::AssignSlots { from: None, to, ranges: vec![SlotRange::single(slot)] };
    for kind in [repair, assign] {
        let reason = cluster.wait_reason(&cluster.job_for(&topology, kind)).await;
        assert!(reason.contains("took over from"), "{reason}");
    }
    cluster.assert_owned(LOST, 1);
}
