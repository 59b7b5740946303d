//! Promotion, replica reassignment, slot assignment, repair, verification and fencing.

use std::sync::Arc;
use std::time::Duration;

use redis::cmd;
use slotkeeper_core::domain::{ActionKind, Check, FindingCode, Risk, Slot, SlotRange};
use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, driver, key_in};
use crate::redis::{Credentials, Failpoints, RedisSettings, Secret};
use crate::{Direction, Driver as _, DriverError, Lease, Reason};

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

fn ranges(first: u16, last: u16) -> Vec<SlotRange> {
    vec![SlotRange::new(slot(first), slot(last)).unwrap()]
}

async fn replica_is_promoted_demoted_and_reassigned(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &[]);
    let topology = Arc::new(cluster.topology());
    let driver = driver(RedisSettings::default());
    driver.verify(&topology).await.unwrap();
    let (primary, replica) = (cluster.servers[1].id(), cluster.servers[4].id());
    let promote = ActionKind::Promote { shard: cluster.shard(1), from: primary.clone(), to: replica.clone() };
    let mut job = cluster.job_for(&topology, promote);
    driver.execute(&job).await.unwrap();
    assert!(cluster.servers[4].is_primary());
    driver.execute(&job).await.unwrap();
    assert!(driver.verify(&topology).await.is_err(), "the topology names the former primary");
    driver.verify(&cluster.topology()).await.unwrap();
    // A migration finds the new primary despite the outdated topology.
    cmd("SET").arg(key_in(6000, 1)).arg(1).exec(&mut cluster.servers[4].connect().unwrap()).unwrap();
    driver.execute(&cluster.job(&topology, 1, 2, &[(6000, 6000)])).await.unwrap();
    cluster.assert_owned(6000, 2);
    job.direction = Direction::Back;
    driver.execute(&job).await.unwrap();
    assert!(cluster.servers[1].is_primary() && !cluster.servers[4].is_primary());
    // Move the replica to another shard.
    let reassign = ActionKind::SetReplicaOf { node: replica, shard: cluster.shard(0) };
    driver.execute(&cluster.job_for(&topology, reassign)).await.unwrap();
    assert!(
        cluster.servers[4].text(&["INFO", "replication"]).contains(&format!("master_port:{}", cluster.servers[0].port))
    );
    let reassign = ActionKind::SetReplicaOf { node: primary, shard: cluster.shard(0) };
    let result = driver.execute(&cluster.job_for(&topology, reassign)).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("owns slots")), "{result:?}");
}
test_on!(replica_is_promoted_demoted_and_reassigned: valkey; matrix: redis7, redis8);

#[tokio::test]
async fn promotion_waits_for_former_primary_if_topology_already_names_successor() {
    let cluster = Cluster::start(3, 0, 1, &["--cluster-node-timeout", "60000"]);
    let (former, successor) = (&cluster.servers[1], &cluster.servers[4]);
    let mut topology = cluster.topology();
    let shard = topology.shards.iter_mut().find(|shard| shard.primary.id == former.id()).unwrap();
    std::mem::swap(&mut shard.primary, &mut shard.replicas[0]);
    let promote = ActionKind::Promote { shard: cluster.shard(1), from: former.id(), to: successor.id() };
    let job = cluster.job_for(&Arc::new(topology), promote);
    former.signal("STOP");
    successor.call(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    let early = tokio::time::timeout(Duration::from_secs(2), cluster.execute(&job)).await;
    former.signal("CONT");
    assert!(early.is_err(), "the promotion ended while the shard had two primaries: {early:?}");
    cluster.execute(&job).await.unwrap();
    assert!(successor.is_primary() && !former.is_primary());
}

/// A forced failover promotes a replica however stale it is, which loses acknowledged writes.
async fn forced_promotion_of_stale_replica_requires_acknowledgement(flavor: Flavor) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &["--cluster-replica-no-failover", "yes"]);
    let topology = Arc::new(cluster.topology());
    let (primary, replica) = (cluster.servers[1].id(), cluster.servers[4].id());
    let promote = ActionKind::Promote { shard: cluster.shard(1), from: primary, to: replica };
    let mut job = cluster.job_for(&topology, promote);
    cluster.servers[4].call(&["CONFIG", "SET", "masteruser", "nobody"]);
    cluster.servers[4].call(&["CONFIG", "SET", "masterauth", "wrong"]);
    cluster.servers[1].call(&["CLIENT", "KILL", "TYPE", "replica"]);
    cluster.wait("the link has been down for some seconds", || {
        let info = cluster.servers[4].text(&["INFO", "replication"]);
        ["6", "7", "8"].iter().any(|since| info.contains(&format!("master_link_down_since_seconds:{since}")))
    });
    cluster.servers[1].kill_9();
    cluster.wait("the node is marked as failed", || {
        [0, 2].iter().all(|other: &usize| cluster.servers[*other].text(&["CLUSTER", "NODES"]).contains("master,fail,"))
    });
    // The `data-loss` acknowledgement applies to lost shards and does not cover a stale replica.
    job.acks = Arc::new(["data-loss".parse().unwrap()].into());
    let result = driver(RedisSettings::default()).execute(&job).await;
    let is_expected = |reason: &Reason| {
        reason.contains("cannot force a failover")
            && reason.contains("the replica missed the last ")
            && reason.contains("; hint: restart ")
    };
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if is_expected(reason)), "{result:?}");
    assert!(!cluster.servers[4].is_primary());
    job.acks = Arc::new(["stale-replica".parse().unwrap()].into());
    let warn_about = |index: usize| {
        let risk = Risk::StaleReplica(cluster.servers[index].id().as_str().parse().unwrap());
        Arc::new([Check::ack(FindingCode::StaleReplica, "").with_risks([risk])])
    };
    job.checks = warn_about(3);
    let result = driver(RedisSettings::default()).execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if is_expected(reason)), "{result:?}");
    job.checks = warn_about(4);
    driver(RedisSettings::default()).execute(&job).await.unwrap();
    assert!(cluster.servers[4].is_primary());
}
test_on!(forced_promotion_of_stale_replica_requires_acknowledgement: redis7; matrix: redis8, valkey);

async fn unassigned_and_lost_slots_are_assigned(flavor: Flavor) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (4, 0, 0), &["--cluster-require-full-coverage", "no"]);
    let topology = Arc::new(cluster.topology());
    for server in &cluster.servers {
        server.call(&["CLUSTER", "DELSLOTS", "5", "6"]);
    }
    let (lost, to) = (cluster.shard(3), cluster.shard(2));
    let assign = ActionKind::AssignSlots { from: None, to: to.clone(), ranges: ranges(5, 6) };
    driver(RedisSettings::default()).execute(&cluster.job_for(&topology, assign)).await.unwrap();
    cluster.assert_owned(5, 2);
    let assign = ActionKind::AssignSlots { from: Some(lost), to, ranges: ranges(12288, 16383) };
    let job = cluster.job_for(&topology, assign);
    // The lost node is running, so reassigning its slots would discard client writes.
    let result = driver(RedisSettings::default()).execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Abort(reason)) if reason.contains("is running again")), "{result:?}");
    cluster.assert_owned(12288, 3);
    cluster.servers[3].kill_9();
    cluster.wait("the node is marked as failed", || {
        cluster.primaries().all(|server| server.text(&["CLUSTER", "NODES"]).contains("fail -"))
    });
    driver(RedisSettings::default()).execute(&job).await.unwrap();
    // The node returns after the reassignment. A retry must succeed so that the table records the new owner.
    cluster.servers[3].restart();
    driver(RedisSettings::default()).execute(&job).await.unwrap();
    cluster.assert_owned(12288, 2);
    cluster.assert_owned(16383, 2);
}
test_on!(unassigned_and_lost_slots_are_assigned: redis7; matrix: redis8, valkey);

/// A replica of a lost shard comes back online. If the shard's slots were then reassigned, the replica would follow
/// their new owner and drop the last copy of the data.
async fn lost_slots_are_not_reassigned_after_replica_returns(flavor: Flavor) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &["--cluster-replica-no-failover", "yes"]);
    let topology = Arc::new(cluster.topology());
    cmd("SET").arg(key_in(700, 1)).arg(1).exec(&mut cluster.servers[0].connect().unwrap()).unwrap();
    cluster.settle_replicas(0);
    cluster.servers[3].call(&["SAVE"]);
    let (from, to) = (Some(cluster.shard(0)), cluster.shard(1));
    let job = cluster.job_for(&topology, ActionKind::AssignSlots { from, to, ranges: ranges(0, 5460) });
    for index in [3, 0] {
        cluster.servers[index].kill_9();
    }
    cluster.wait("the primary is marked as failed", || {
        [1, 2].iter().all(|other: &usize| cluster.servers[*other].text(&["CLUSTER", "NODES"]).contains("master,fail,"))
    });
    cluster.servers[3].restart();
    let result = cluster.execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Abort(reason)) if reason.contains("is running again")), "{result:?}");
    assert_eq!(cluster.servers[3].keys_in(700), 1);
    cluster.skip_final_check("a primary is down and failover is disabled");
}
test_on!(lost_slots_are_not_reassigned_after_replica_returns: redis7; matrix: redis8, valkey);

/// After a failed reassignment, the topology still lists the replica in its original shard, so the driver must attach
/// it to that shard again.
async fn abort_reverts_replica_that_cannot_sync(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &[]);
    let topology = Arc::new(cluster.topology());
    cluster.servers[0].call(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
    let reassign = ActionKind::SetReplicaOf { node: cluster.servers[4].id(), shard: cluster.shard(0) };
    let mut job = cluster.job_for(&topology, reassign);
    job.ending = true;
    let result = driver(RedisSettings::default()).execute(&job).await;
    assert!(
        matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("did not become a replica")),
        "{result:?}"
    );
    let original_primary = format!("master_port:{}", cluster.servers[1].port);
    assert!(cluster.servers[4].text(&["INFO", "replication"]).contains(&original_primary));
    cluster.settle();
}
test_on!(abort_reverts_replica_that_cannot_sync: redis7; matrix: redis8, valkey);

/// Redis would accept `CLUSTER REPLICATE` and discard the last copy of the shard's data.
async fn replica_of_dead_primary_is_not_reassigned(flavor: Flavor) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &["--cluster-replica-no-failover", "yes"]);
    let topology = Arc::new(cluster.topology());
    for number in 0..20 {
        cmd("SET").arg(key_in(6000, number)).arg(1).exec(&mut cluster.servers[1].connect().unwrap()).unwrap();
    }
    cluster.settle_replicas(1);
    cluster.servers[1].kill_9();
    let reassign = ActionKind::SetReplicaOf { node: cluster.servers[4].id(), shard: cluster.shard(0) };
    let mut job = cluster.job_for(&topology, reassign);
    job.ending = true;
    let result = cluster.execute(&job).await;
    let is_expected = |reason: &Reason| {
        reason.contains("may have the last copy of its shard") && reason.contains("; hint: start the node")
    };
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if is_expected(reason)), "{result:?}");
    let (_, message) = job.progress.first_waiting().unwrap();
    assert!(is_expected(&message), "{message}");
    cluster.servers[4].call(&["CONFIG", "SET", "cluster-replica-no-failover", "no"]);
    cluster.wait("the replica is promoted", || cluster.servers[4].is_primary());
    let result = cluster.execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("owns slots")), "{result:?}");
    assert_eq!(cluster.servers[4].keys_in(6000), 20);
}
test_on!(replica_of_dead_primary_is_not_reassigned: redis7; matrix: redis8, valkey);

/// The replica has none of the dead primary's data, so reassigning it loses nothing.
async fn unsynced_replica_of_dead_primary_returns_to_its_shard(flavor: Flavor) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &["--cluster-replica-no-failover", "yes"]);
    let topology = Arc::new(cluster.topology());
    let revert = ActionKind::SetReplicaOf { node: cluster.servers[4].id(), shard: cluster.shard(1) };
    cluster.servers[0].call(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
    cluster.servers[4].call(&["CLUSTER", "REPLICATE", cluster.servers[0].id().as_str()]);
    cluster.servers[0].kill_9();
    cluster.execute(&cluster.job_for(&topology, revert)).await.unwrap();
    let original_primary = format!("master_port:{}", cluster.servers[1].port);
    assert!(cluster.servers[4].text(&["INFO", "replication"]).contains(&original_primary));
    cluster.servers[0].restart();
    cluster.settle();
}
test_on!(unsynced_replica_of_dead_primary_returns_to_its_shard: valkey; matrix: redis7, redis8);

/// The failover would replace the other shard's healthy primary.
async fn replica_of_another_shard_is_not_force_promoted(flavor: Flavor) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &["--cluster-replica-no-failover", "yes"]);
    let topology = Arc::new(cluster.topology());
    let (primary, replica) = (cluster.servers[1].id(), cluster.servers[4].id());
    let promote = ActionKind::Promote { shard: cluster.shard(1), from: primary, to: replica };
    let job = cluster.job_for(&topology, promote);
    cluster.servers[4].call(&["CLUSTER", "REPLICATE", cluster.servers[0].id().as_str()]);
    cluster.settle();
    cluster.servers[1].kill_9();
    cluster.wait("the node is marked as failed", || {
        [0, 2].iter().all(|other: &usize| cluster.servers[*other].text(&["CLUSTER", "NODES"]).contains("master,fail,"))
    });
    let message = tokio::select! {
        result = cluster.execute(&job) => panic!("{result:?}"),
        () = job.progress.changed() => job.progress.first_waiting().unwrap().1,
    };
    assert!(message.contains("the node is not a replica of "), "{message}");
    assert!(cluster.servers[0].is_primary() && !cluster.servers[4].is_primary());
    cluster.servers[1].restart();
    cluster.settle();
}
test_on!(replica_of_another_shard_is_not_force_promoted: redis7; matrix: redis8, valkey);

/// The topology lists the node as a replica, but it has none of the shard's keys.
async fn promotion_rejects_primary_without_slots(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 1, 0), &[]);
    let mut topology = cluster.topology();
    let index = topology.shards.iter().position(|shard| shard.primary.id == cluster.servers[3].id()).unwrap();
    let empty = topology.shards.remove(index).primary;
    let shard = topology.shards.iter_mut().find(|shard| shard.primary.id == cluster.servers[1].id()).unwrap();
    shard.replicas.push(empty.clone());
    let promote = ActionKind::Promote { shard: shard.id.clone(), from: shard.primary.id.clone(), to: empty.id };
    let result = driver(RedisSettings::default()).execute(&cluster.job_for(&Arc::new(topology), promote)).await;
    assert!(
        matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("primary without slots")),
        "{result:?}"
    );
}
test_on!(promotion_rejects_primary_without_slots: redis7; matrix: redis8, valkey);

/// By default, a primary that loses its last slot becomes a replica, which leaves its shard without a primary.
async fn repair_succeeds_after_empty_shard_becomes_replica(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 1, 0), &[]);
    let topology = Arc::new(cluster.topology());
    let repair = ActionKind::RepairSlot { slot: slot(5), owner: cluster.shard(0) };
    let job = cluster.job_for(&topology, repair);
    let (owner, other) = (cluster.servers[0].id(), cluster.servers[1].id());
    cluster.servers[3].call(&["CLUSTER", "REPLICATE", owner.as_str()]);
    cluster.wait("all nodes know the new replica", || {
        let replica_entry = format!("slave {owner}");
        cluster.servers.iter().all(|server| server.text(&["CLUSTER", "NODES"]).contains(&replica_entry))
    });
    cluster.servers[0].call(&["CLUSTER", "SETSLOT", "5", "MIGRATING", other.as_str()]);
    driver(RedisSettings::default()).execute(&job).await.unwrap();
    assert!(cluster.servers[0].view().flag(slot(5)).is_none());
}
test_on!(repair_succeeds_after_empty_shard_becomes_replica: redis7; matrix: redis8, valkey);

async fn repair_consolidates_slot_on_one_owner(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 0, 0), &[]);
    let topology = Arc::new(cluster.topology());
    let [first, second, third] = [0, 1, 2].map(|index| &cluster.servers[index]);
    let set = |server: &super::fixture::Server, state: &[&str]| {
        server.call(&[&["CLUSTER", "SETSLOT", "800"], state].concat())
    };
    cmd("SET").arg(key_in(800, 1)).arg("mine").exec(&mut first.connect().unwrap()).unwrap();
    // The owner is migrating the slot to one node, while a different node imports it and has a key.
    set(first, &["MIGRATING", second.id().as_str()]);
    set(third, &["IMPORTING", first.id().as_str()]);
    let mut connection = third.connect().unwrap();
    cmd("ASKING").exec(&mut connection).unwrap();
    cmd("SET").arg(key_in(800, 2)).arg("theirs").exec(&mut connection).unwrap();
    let driver = driver(RedisSettings::default());
    let result = driver.verify(&topology).await;
    assert!(matches!(&result, Err(DriverError::Retry(reason)) if reason.contains("slot 800: ")), "{result:?}");
    for owner in [1, 0, 2] {
        let repair = ActionKind::RepairSlot { slot: slot(800), owner: cluster.shard(owner) };
        driver.execute(&cluster.job_for(&topology, repair)).await.unwrap();
        cluster.assert_owned(800, owner);
        assert_eq!(cluster.servers[owner].keys_in(800), 2);
        assert_eq!(cluster.servers.iter().map(|server| server.keys_in(800)).sum::<i64>(), 2);
    }
    let result = driver.verify(&topology).await;
    let finding = format!("slot 800: owned by 127.0.0.1:{}; recorded owner", third.port);
    assert!(matches!(&result, Err(DriverError::Retry(reason)) if reason.contains(&finding)), "{result:?}");
}
test_on!(repair_consolidates_slot_on_one_owner: redis7; matrix: redis8, valkey);

async fn fence_rejects_deposed_leader(flavor: Flavor) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let topology = Arc::new(cluster.topology());
    let (old, new) = (driver(RedisSettings::default()), driver(RedisSettings::default()));
    let lease = |term| Lease::new(term, || true);
    old.fence(&cluster.name, &topology, &lease(4)).await.unwrap();
    for number in 0..20 {
        cmd("SET").arg(key_in(900, number)).arg(1).exec(&mut cluster.servers[0].connect().unwrap()).unwrap();
    }
    let job = |first, last| cluster.job(&topology, 0, 1, &[(first, last)]);
    old.execute(&job(900, 900)).await.unwrap();
    assert_eq!(cluster.servers[1].keys_in(900), 20);
    let clients = cluster.servers[0].text(&["CLIENT", "LIST"]);
    assert!(clients.contains("name=slotkeeper:live-1:4"), "{clients}");
    new.fence(&cluster.name, &topology, &lease(5)).await.unwrap();
    new.execute(&job(901, 901)).await.unwrap();
    // The old leader can neither migrate slots nor fence again.
    let result = old.execute(&job(902, 902)).await;
    assert!(result.is_err(), "{result:?}");
    cluster.assert_owned(902, 0);
    let result = old.fence(&cluster.name, &topology, &lease(4)).await;
    assert!(matches!(result, Err(DriverError::Retry(_))), "{result:?}");
    // The current leader names its new connections after a restart too.
    cluster.servers[1].kill_9();
    cluster.servers[1].restart();
    cluster.settle();
    let job = cluster.job(&topology, 0, 1, &[(903, 903)]);
    new.execute(&job).await.unwrap();
    cluster.assert_owned(903, 1);
    assert!(cluster.servers[1].text(&["CLIENT", "LIST"]).contains("name=slotkeeper:live-1:5"));
    new.step_down();
}
test_on!(fence_rejects_deposed_leader: redis7, valkey; matrix: redis8);

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_fenced_after_restart_during_migration() {
    let args = "--appendonly yes --appendfsync always --user admin on >canary ~* &* +@all";
    let args: Vec<&str> = args.split(' ').collect();
    for victim in [0, 1] {
        let mut cluster = Cluster::start(2, 0, 0, &args);
        let topology = Arc::new(cluster.topology());
        for slot in 100..110 {
            for number in 0..20 {
                let key = key_in(slot, number);
                cmd("SET").arg(key).arg(number).exec(&mut cluster.servers[0].connect().unwrap()).unwrap();
            }
        }
        let admin = Credentials { username: Some("admin".to_owned()), password: Secret::new("canary") };
        let (reached_tx, reached_rx) = std::sync::mpsc::channel::<()>();
        let (resume_tx, resume_rx) = std::sync::mpsc::channel::<()>();
        let (once, resume_rx) = (std::sync::Once::new(), std::sync::Mutex::new(resume_rx));
        let failpoints = Failpoints::new(move |failpoint| {
            if failpoint == "before-drain" {
                once.call_once(|| {
                    reached_tx.send(()).unwrap();
                    resume_rx.lock().unwrap().recv().unwrap();
                });
            }
            Box::pin(std::future::ready(()))
        });
        let settings = RedisSettings { credentials: Some(admin), failpoints, ..RedisSettings::default() };
        let driver = driver(settings);
        driver.fence(&cluster.name, &topology, &Lease::new(7, || true)).await.unwrap();
        let mut job = cluster.job(&topology, 0, 1, &[(100, 109)]);
        job.lease = Lease::new(7, || true);
        let moving = tokio::spawn(async move { driver.execute(&job).await.map(|()| driver) });
        let cluster = tokio::task::spawn_blocking(move || {
            reached_rx.recv().unwrap();
            cluster.servers[victim].kill_9();
            cluster.servers[victim].restart();
            resume_tx.send(()).unwrap();
            cluster
        })
        .await
        .unwrap();
        let _driver = moving.await.unwrap().unwrap();
        for slot in 100..110 {
            cluster.assert_owned(slot, 1);
            assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (0, 20), "{victim}");
        }
        let clients = cluster.servers[victim].text(&["CLIENT", "LIST"]);
        assert!(clients.contains("name=slotkeeper:live-1:7"), "{clients}");
    }
}
